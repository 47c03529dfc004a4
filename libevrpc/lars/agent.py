"""The agent: chooses hosts for the callers of one machine, and learns from their reports.

Each of its three UDP loops owns the modules of its port. Two more loops keep the connections to a
route service and a reporter.
"""

import random
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Unpack

from libevrpc.balancing.overload import HostQueues
from libevrpc.clock import unix_s
from libevrpc.config.lars_settings import AgentSettings
from libevrpc.config.loading import load_settings
from libevrpc.errors import ConfigError
from libevrpc.gen import lars_pb2
from libevrpc.lars.reactor import UNSENT_PAUSE_BYTES, Connection, Hook, Peer, TcpClient, UdpServer
from libevrpc.lars.service import Service
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer
from libevrpc.protocols.lars import codec
from libevrpc.protocols.lars.codec import Module

if TYPE_CHECKING:
    from libevrpc.gen.arguments import AgentArguments

WAITING_MAX = 64
"""Requests that wait for the first route of a module; further ones are answered at once."""
HEARTBEATS = 3
"""Requests that a route service leaves unanswered within `routes_timeout_s`."""
COUNT_MAX = 2**32 - 1
"""Of a count in a report, which grows while no reporter is reachable."""
TOTAL_MAX = 2**31 - 1
"""Of a running total: the original reporter puts it in a signed column (base/sql/lars_dns.sql)."""


class _ModuleState:
    """What the agent has of one module. Its loop's thread only.

    Attributes:
        known: a route service has sent its route.
        waiting: answers to send when it does; None once `route_wait_s` is over.
        unreported: host -> successes and errors that no reporter has yet.
        totals: host -> successes and errors of its last report, if reports have running totals.
        pulled_s: when the route was last asked for.
        timer, due_s: for the next report or the next end of a window.
    """

    def __init__(self, module: Module, loop: EventLoop, settings: AgentSettings) -> None:
        self.module = module
        self.loop = loop
        self.queues: HostQueues[int] = HostQueues(settings)
        self.known = False
        self.waiting: list[Callable[[], object]] | None = []
        self.unreported: dict[int, list[int]] = {}
        self.totals: dict[int, tuple[int, int]] = {}
        self.pulled_s = -inf
        self.timer: Timer | None = None
        self.due_s = inf

    def end_wait(self) -> None:
        waiting, self.waiting = self.waiting, None
        for answer in waiting or ():
            answer()


class Agent(Service):
    """Chooses hosts for `LarsClient`, for `lars://` targets and for Lars's own clients.

    Args:
        listen: the address of the first of three UDP ports; `127.0.0.1:8888` by default.
        config: the path of an ini file. `config/agent.ini` lists every setting.
        **settings: any other setting of that file.

    Attributes:
        settings: the settings in effect.

    Raises:
        ConfigError: a setting is invalid.
    """

    def __init__(
        self,
        listen: str | None = None,
        *,
        config: str | Path | None = None,
        **settings: "Unpack[AgentArguments]",
    ) -> None:
        super().__init__()
        arguments = {"listen": listen, **settings}
        self.settings = own = load_settings(AgentSettings, config=config, arguments=arguments)
        self._swapped = own.ip_order == "network"
        self._modules: list[dict[Module, _ModuleState]] = [{} for _ in range(codec.AGENT_PORTS)]
        self._unanswered = 0
        with own.located("listen"):
            if own.caller and codec.parse_host(own.caller, 1) is None:
                raise ConfigError(f"caller = {own.caller}: must be an IPv4 address")
            self._server = UdpServer(
                own.listen, ports=codec.AGENT_PORTS, security=own.security, counters=self.counters
            )
        with own.located("routes"):
            self._routes = self._client(own.routes, "route service", self._subscribe)
        with own.located("reporter"):
            self._reporter = self._client(own.reporter, "reporter") if own.reporter else None
        self._server.add_handler(codec.GET_HOST, self._on_get_host)
        self._server.add_handler(codec.REPORT, self._on_report)
        self._server.add_handler(codec.API_GET_ROUTE, self._on_get_route)
        self._routes.add_handler(codec.ROUTE, self._on_route)

    def statistics(self) -> Counter[str]:
        """Return the counters by name. A missing counter reads as 0. It is thread-safe."""
        states = [state for modules in self._modules for state in modules.copy().values()]
        return self._server.statistics() + Counter(
            connections=sum(
                bool(each and each.connection) for each in (self._routes, self._reporter)
            ),
            modules=len(states),
            hosts=sum(len(state.queues.states) for state in states),
            overloaded=sum(len(state.queues.overloaded) for state in states),
        )

    def _client(
        self, servers: tuple[str, ...], role: str, on_open: Hook | None = None
    ) -> TcpClient:
        shuffled = random.sample(servers, len(servers))  # agents with one configuration spread out
        return TcpClient(shuffled, on_open=on_open, role=role, counters=self.counters)

    def _open_resources_(self, resources: ExitStack) -> None:
        """See `Service`."""
        if self._reporter is not None:
            resources.callback(self._reporter.stop)  # last, after the final reports
        with self.settings.located("listen"):
            self.address = resources.enter_context(self._server).address
        resources.callback(self._for_each_module, self._send_last_report)
        resources.enter_context(self._routes)
        if self._reporter is not None:
            self._reporter.start()
        self._server.post(self._forget_unused)

    def _for_each_module(self, step: Callable[[_ModuleState], object]) -> None:
        def run(number: int) -> None:
            for state in self._modules[number].values():
                step(state)

        self._server.post(run)

    # -- callers: the loop of the module ------------------------------------------------

    def _on_get_host(self, peer: Peer, body: bytes) -> None:
        request = lars_pb2.GetHostRequest.FromString(body)
        modid, cmdid = request.modid, request.cmdid
        response = lars_pb2.GetHostResponse(seq=request.seq, modid=modid, cmdid=cmdid)
        state = self._use(peer, (modid, cmdid))
        if state is None:
            response.retcode = codec.SYSTEM_ERROR
            peer.send(codec.HOST, codec.encode_body(response))
        elif state.waiting is not None and len(state.waiting) < WAITING_MAX:
            state.waiting.append(partial(self._send_host, peer, state, response))
        else:
            self._send_host(peer, state, response)

    def _send_host(
        self, peer: Peer, state: _ModuleState, response: lars_pb2.GetHostResponse
    ) -> None:
        host = state.queues.choose()
        if host is not None:
            info = response.host
            info.ip, info.port = codec.encode_host(host, self._swapped)
        else:
            response.retcode = codec.OVERLOADED if state.queues.states else codec.NO_MODULE
            response.pending = not state.known
        peer.send(codec.HOST, codec.encode_body(response))

    def _on_get_route(self, peer: Peer, body: bytes) -> None:
        request = lars_pb2.GetRouteRequest.FromString(body)
        module = request.modid, request.cmdid
        state = self._use(peer, module)

        def answer() -> None:
            hosts = state.queues.states if state is not None and state.known else None
            peer.send(codec.API_ROUTE, codec.encode_route(module, hosts, self._swapped))

        if state is not None and state.waiting is not None and len(state.waiting) < WAITING_MAX:
            state.waiting.append(answer)
        else:
            answer()

    def _use(self, peer: Peer, module: Module) -> _ModuleState | None:
        """Return the state of a module, and ask for its route if that is old; None: refused."""
        state = self._modules[peer.loop].get(module) or self._add(peer, module)
        if state is not None and state.loop.now_s - state.pulled_s > self.settings.update_timeout_s:
            state.pulled_s = state.loop.now_s
            self._pull(state)
        return state

    def _add(self, peer: Peer, module: Module) -> _ModuleState | None:
        text = f"module {module[0]}.{module[1]} from {peer.address}"
        if min(module) < 0:
            self.counters.fault("bad_module", text)
        elif sum(module) % codec.AGENT_PORTS != peer.loop:
            self.counters.fault("wrong_port", f"{text}; take the first + (modid + cmdid) mod 3")
        elif sum(map(len, self._modules)) >= self.settings.modules_max:
            self.counters.fault("too_many_modules", f"{text}; see modules_max")
        else:
            loop = self._server._loops_[peer.loop]
            state = self._modules[peer.loop][module] = _ModuleState(module, loop, self.settings)
            loop.call_at(loop.now_s + self.settings.route_wait_s, state.end_wait)
            return state
        return None

    def _forget_unused(self, number: int) -> None:
        """Drop modules without hosts that callers no longer ask for, and repeat that."""
        loop, span_s = self._server._loops_[number], self.settings.update_timeout_s
        self._modules[number] = {
            module: state
            for module, state in self._modules[number].items()
            if state.queues.states or state.waiting or loop.now_s - state.pulled_s < 2 * span_s
        }
        loop.call_at(loop.now_s + span_s, partial(self._forget_unused, number))

    # -- results: the loop of the module ------------------------------------------------

    def _on_report(self, peer: Peer, body: bytes) -> None:
        request = lars_pb2.ReportRequest.FromString(body)
        info, failed = request.host, request.retcode != 0
        state = self._modules[peer.loop].get((request.modid, request.cmdid))
        host = codec.decode_host(info.ip, info.port, self._swapped)
        if state is None or host is None or host not in state.queues.states:
            text = f"a report about a host that module {request.modid}.{request.cmdid} lacks"
            self.counters.fault("unknown_host", text)
            return
        state.queues.report(host, not failed, state.loop.now_s)
        idle = not state.unreported
        state.unreported.setdefault(host, [0, 0])[failed] += 1
        if idle or state.queues.due_s < state.due_s:
            self._arm(state)

    def _arm(self, state: _ModuleState) -> None:
        """Set the module's own timer: a pass over all modules would stall the loop."""
        due_s = state.queues.due_s
        if state.unreported or state.queues.overloaded:
            due_s = min(due_s, state.loop.now_s + self.settings.report_s)
        if due_s < state.due_s:
            if state.timer is not None:
                state.loop.cancel(state.timer)
            state.due_s = due_s
            state.timer = state.loop.call_at(due_s, partial(self._on_timer, state))

    def _on_timer(self, state: _ModuleState) -> None:
        state.timer, state.due_s = None, inf
        for host in (*state.queues.expire(state.loop.now_s), *state.queues.overloaded):
            state.unreported.setdefault(host, [0, 0])
        self._send_report(state)
        self._arm(state)

    def _send_report(self, state: _ModuleState) -> None:
        """Send the counts, at most once; without a reporter that reads they go on growing."""
        if self._reporter is None:
            state.unreported.clear()
            return
        link = self._reporter.connection
        if not state.unreported or link is None or link.unsent_bytes > UNSENT_PAUSE_BYTES:
            return
        caller = codec.parse_host(self.settings.caller or link.local_ip, 1) or 0
        incremental = self.settings.report_counts == "increments"
        most = COUNT_MAX if incremental else TOTAL_MAX
        report = lars_pb2.ReportStatusRequest(ts=unix_s(), incremental=incremental)
        report.modid, report.cmdid = state.module
        report.caller, _ = codec.encode_host(caller)
        for host, (successes, errors) in state.unreported.items():
            result, before = report.results.add(), state.totals.get(host, (0, 0))
            result.succ = min(before[0] + successes, most)
            result.err = min(before[1] + errors, most)
            result.ip, result.port = codec.encode_host(host)
            result.overload = state.queues.states[host].overloaded
        if link.send(codec.REPORT_STATUS, codec.encode_body(report)):
            if not incremental:
                for host, result in zip(state.unreported, report.results, strict=True):
                    state.totals[host] = result.succ, result.err
            state.unreported.clear()

    def _send_last_report(self, state: _ModuleState, hosts: set[int] | None = None) -> None:
        """Send the counts; if that fails, those of `hosts` (None: all) are lost."""
        self._send_report(state)
        counts = state.unreported
        if lost := sum(sum(counts.pop(host, ())) for host in hosts or list(counts)):
            text = "no reporter took the counts before their host was deleted or the agent stopped"
            self.counters.fault("lost_calls", text, lost)

    # -- routes -------------------------------------------------------------------------

    def _pull(self, state: _ModuleState) -> None:
        request = lars_pb2.GetRouteRequest(modid=state.module[0], cmdid=state.module[1])
        self._routes.send(codec.GET_ROUTE, codec.encode_body(request))

    def _subscribe(self, connection: Connection) -> None:
        self._unanswered = 0
        self._heartbeat(connection)
        self._for_each_module(self._pull)

    def _heartbeat(self, connection: Connection) -> None:
        """Ask for module 0.0, since the protocol has no ping; leave a silent route service."""
        loop, timeout_s = self._routes._loops_[0], self.settings.routes_timeout_s
        if connection is not self._routes.connection:
            return
        if self._unanswered >= HEARTBEATS:
            connection.close(f"no answer within {timeout_s:g} s")
            return
        self._unanswered += 1
        connection.send(codec.GET_ROUTE, codec.encode_body(lars_pb2.GetRouteRequest()))
        loop.call_at(loop.now_s + timeout_s / HEARTBEATS, partial(self._heartbeat, connection))

    def _on_route(self, connection: Connection, body: bytes) -> None:
        response = lars_pb2.GetRouteResponse.FromString(body)
        self._unanswered = 0
        module = response.modid, response.cmdid
        decoded = (codec.decode_host(each.ip, each.port) for each in response.host)
        hosts = list(filter(None, decoded))[: codec.HOSTS_MAX]
        if left_out := len(response.host) - len(hosts):
            text = f"in the route of module {module[0]}.{module[1]} from {connection.address}"
            self.counters.fault("bad_host", text, left_out)
        self._server.post(partial(self._set_route, module, hosts), sum(module) % codec.AGENT_PORTS)

    def _set_route(self, module: Module, hosts: list[int], number: int) -> None:
        state = self._modules[number].get(module)
        if state is None:
            return
        if removed := state.unreported.keys() - hosts:
            self._send_last_report(state, removed)
        for host in state.totals.keys() - hosts:
            del state.totals[host]
        state.queues.update(hosts)
        state.known = True
        state.end_wait()
