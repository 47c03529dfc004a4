"""The `lars://` target: the agent of this host lists the servers and chooses among them."""

from libevrpc.balancing.backoff import Randomness
from libevrpc.balancing.balancers import LarsBalancer
from libevrpc.balancing.breaker import BreakerPolicy
from libevrpc.config.client_settings import ClientSettings
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.net.addresses import Endpoint, format_address
from libevrpc.protocols.lars.codec import Module, parse_module
from libevrpc.registry.backends.lars.client import LarsClient
from libevrpc.registry.session import ConnectionlessSession, RegistryError
from libevrpc.registry.state_file import state_folder
from libevrpc.registry.targets import Target
from libevrpc.registry.watcher import SessionResolver, WatchPolicy

EVERY_S = 1.0
"""How often the agent is asked for the list."""
ANSWER_S = 0.02
"""How long a call waits for the agent's choice. It holds the client's lock meanwhile."""
PAUSE_S = 1.0
"""How long the client chooses by itself after the agent has not answered."""


class LarsResolver(SessionResolver):
    """Follows the hosts of one module. See `Resolver`."""

    def __init__(self, target: Target, service: str, settings: ClientSettings) -> None:
        module = parse_module(target.path)
        assert module is not None
        order = target.query.get("ip_order", "host")
        self._module = module
        self._agent = agent = LarsClient(target.endpoints[0].address, ip_order=order)
        super().__init__(
            target.text,
            service,
            lambda: _AgentSession(agent, module),
            state_folder(settings.state_dir),
            WatchPolicy(refresh_s=target.seconds("every", EVERY_S)),
        )

    def error_state(self) -> RpcError | None:
        """See `Resolver.error_state`: the agent has modules, not services."""
        error = self.last_error
        current = self.current
        module = "module {}.{}".format(*self._module)
        if error:
            return RpcError.from_errno(Errno.FAILED_SOCKET, f"{module}: {error}")
        if current is not None and not current.endpoints:
            return RpcError(StatusCode.UNAVAILABLE, f"{module} has no host")
        return super().error_state()

    def make_balancer(self, rng: Randomness, policy: BreakerPolicy) -> LarsBalancer:
        """See `ChoosingResolver`."""
        return _AgentBalancer(rng, policy, self._agent, self._module)

    def close(self) -> None:
        """See `Resolver.close`."""
        super().close()
        self._agent.close()


class _AgentBalancer(LarsBalancer):
    """Lets the agent choose, and reports to it. The inherited queues serve while it cannot."""

    def __init__(
        self, rng: Randomness, policy: BreakerPolicy, agent: LarsClient, module: Module
    ) -> None:
        super().__init__(rng, policy=policy)
        self._agent = agent
        self._module = module
        self._ask_at_s = 0.0

    def suggestion(self, now_s: float) -> str:
        if now_s >= self._ask_at_s:
            try:
                return format_address(*self._agent.get_host(*self._module, timeout_s=ANSWER_S))
            except RpcError as exc:
                if exc.code is not StatusCode.RESOURCE_EXHAUSTED:
                    self._ask_at_s = now_s + PAUSE_S
        return ""

    def _finished_(
        self, endpoint: Endpoint, now_s: float, latency_s: float, ok: bool | None
    ) -> None:
        super()._finished_(endpoint, now_s, latency_s, ok)
        if ok is not None:
            self._agent.report(*self._module, endpoint.host, endpoint.port, int(not ok))


class _AgentSession(ConnectionlessSession):
    """Polls the route of one module; there is no connection. See `WatchSession`."""

    def __init__(self, agent: LarsClient, module: Module) -> None:
        super().__init__()
        self._agent = agent
        self._module = module

    def fetch(self) -> tuple[Endpoint, ...]:
        try:
            return tuple(Endpoint(*each) for each in self._agent.get_route(*self._module))
        except RpcError as exc:
            raise RegistryError(exc.text) from None


resolver = LarsResolver
"""What `open_resolver` calls."""
