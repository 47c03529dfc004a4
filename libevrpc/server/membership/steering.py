"""What operators change about a running server: whether it is drained, its weight, its share."""

import logging
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import product
from typing import TYPE_CHECKING

from libevrpc.clock import monotonic_s
from libevrpc.config.loading import adjusted
from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import ConfigError, RpcError, StatusCode
from libevrpc.gen.internal_pb2 import SteerRequest, SteerResponse
from libevrpc.observe.oneline import one_line
from libevrpc.registry.base import client_settings_of, look_up, why_no_weights
from libevrpc.registry.state_file import StateFile, fixed_address, state_folder
from libevrpc.registry.targets import Target, parse_targets

if TYPE_CHECKING:
    from libevrpc.server.monitoring.statistics import ServerStatistics

log = logging.getLogger(__name__)

FORMAT = 1
"""First element of the stored record, a msgpack array; the fields of `Overrides` follow."""
KIND = "steering"
_LOOK_UP_S = 3.0
_CHECK_S = 0.05
_FORCE = "; --force (force=True) drains it all the same"


@dataclass(frozen=True, slots=True)
class Overrides:
    """The commands that are in effect. None: the setting of that name holds."""

    drained: bool = False
    weight: float | None = None
    share_percent: float | None = None

    def over(self, settings: ServerSettings) -> ServerSettings:
        """Return the settings with this weight and share; raise ConfigError if one is invalid."""
        return adjusted(settings, {"weight": self.weight, "share_percent": self.share_percent})

    def __str__(self) -> str:
        values = asdict(self).items()
        return " ".join(f"{name}={value}" for name, value in values if value is not None)


@dataclass(frozen=True, slots=True)
class SteeredServer:
    """The server as `Steering` uses it. The functions are thread-safe.

    Attributes:
        settings, statistics: return those of the server.
        ready: returns whether the application can serve, in this process.
        services: returns the services that clients call it for at present.
        addresses: returns those under which its processes are registered.
        announce: makes the overrides known to its registries and its processes.
    """

    settings: Callable[[], ServerSettings]
    statistics: Callable[[], ServerStatistics]
    ready: Callable[[], bool]
    services: Callable[[], Collection[str]]
    addresses: Callable[[], Collection[str]]
    announce: Callable[[], None]


class Steering:
    """Carries out commands, and keeps their result in `state_dir`. Thread-safe.

    Attributes:
        overrides: at first the stored ones.
        ask_parent: in a child process, passes a command on: the parent has the state of all.
    """

    def __init__(self, server: SteeredServer) -> None:
        self._server = server
        self._lock = threading.Lock()  # one command at a time
        self._stored = False
        self.overrides = self._read()
        self.ask_parent: Callable[[SteerRequest, str], SteerResponse] | None = None

    def steer(self, request: SteerRequest, who: str = "the program") -> SteerResponse:
        """Carry out a command, and return the state after it. It may wait for the registries.

        Raises:
            ConfigError: a value is out of its range.
            RpcError: FAILED_PRECONDITION, a registry cannot carry the change, or a service would
                be left without a server.
        """
        _changed(self.overrides, request).over(self._server.settings())
        state = (self.ask_parent or self._carry_out)(request, who)
        state.application_ready = self._server.ready()
        return state

    def _carry_out(self, request: SteerRequest, who: str) -> SteerResponse:
        settings = self._server.settings()
        if request.command:
            with self._lock:
                wanted = _changed(self.overrides, request)
                targets = parse_targets(settings.registry) if settings.registry else ()
                self._check(request, wanted, targets)
                self.overrides = wanted
                self._server.announce()
                self._stored = self._write(wanted)
                log.warning("%s by %s: %s", request.command, one_line(who), wanted)
                if request.command == "drain" and not request.force:
                    self._await_listed_as_drained(targets)
        settings = self.overrides.over(settings)
        counts = self._server.statistics()
        return SteerResponse(
            drained=self.overrides.drained,
            weight=settings.weight,
            share_percent=settings.share_percent,
            weight_adapts=_adapts(settings),
            stored=self._stored,
            in_flight=counts.in_flight,
            calls=counts.calls,
            processes=settings.processes,
            unfinished=counts.unfinished,
        )

    def _check(self, request: SteerRequest, wanted: Overrides, targets: Collection[Target]) -> None:
        """Refuse a command that clients would not learn of, or that leaves them no server."""
        if request.command == "resume" or request.reset or wanted == self.overrides:
            return
        if not targets and not request.force:
            text = "this server has no registry, so its clients would not learn of the change"
            raise _refusal(text + _FORCE * (request.command == "drain"))
        settings = client_settings_of(self._server.settings())
        for target in targets:
            if reason := why_no_weights(target, settings):
                raise _refusal(f"registry {target.text} cannot carry this change: {reason}")
        if request.command != "drain" or request.force:
            return
        own = self._server.addresses()
        for target in targets:
            for service in self._server.services():
                try:
                    listed, _ = look_up(target, service, settings, _LOOK_UP_S)
                except RpcError as exc:
                    text = f"cannot tell whether {service} has another server: {exc.text}"
                    raise _refusal(text + _FORCE) from None
                if not any(each.weight and each.address not in own for each in listed):
                    raise _refusal(f"this is the last server of {service} that is up{_FORCE}")

    def _await_listed_as_drained(self, targets: Collection[Target]) -> None:
        """Wait for the registries, for a few seconds: the next server's drain asks them."""
        settings = client_settings_of(self._server.settings())
        own = self._server.addresses()
        until_s = monotonic_s() + _LOOK_UP_S
        with suppress(RpcError):
            for target, service in product(targets, self._server.services()):
                while (left_s := until_s - monotonic_s()) > 0.0 and any(
                    each.weight and each.address in own
                    for each in look_up(target, service, settings, left_s)[0]
                ):
                    threading.Event().wait(_CHECK_S)

    def _file(self) -> StateFile | None:
        """Return None if no later start would find the file."""
        settings = self._server.settings()
        folder = state_folder(settings.state_dir)
        address = fixed_address(settings)
        return StateFile(folder, KIND, address, durable=True) if folder and address else None

    def _write(self, overrides: Overrides) -> bool:
        import msgpack  # a server that was never steered does not need it

        file = self._file()
        record = msgpack.packb([FORMAT, *asdict(overrides).values()])
        return file is not None and file.write(record)

    def _read(self) -> Overrides:
        settings = self._server.settings()
        file = self._file() if StateFile.any_of(state_folder(settings.state_dir), KIND) else None
        if file is None or (record := file.read()) is None:
            return Overrides()
        import msgpack

        try:
            record_format, *values = msgpack.unpackb(record)
            stored = Overrides(*values)
            if record_format != FORMAT or not isinstance(stored.drained, bool):
                raise ValueError(f"format {record_format!r}")
            stored.over(settings)
        except (ValueError, TypeError, ConfigError) as exc:
            log.warning("the stored drain, weight and share are unreadable, so not used: %s", exc)
            return Overrides()
        self._stored = True
        if stored != Overrides():
            text = "earlier commands still hold: %s; `libevrpc resume %s --reset` ends them"
            log.warning(text, stored, fixed_address(settings))
        return stored

    def after_fork(self) -> None:
        """Replace the lock in a forked child: its holder may be in the parent."""
        self._lock = threading.Lock()


def _changed(overrides: Overrides, request: SteerRequest) -> Overrides:
    value = None if request.reset else request.value
    match request.command:
        case "":
            return overrides
        case "drain":
            return replace(overrides, drained=True)
        case "resume":
            return Overrides() if request.reset else replace(overrides, drained=False)
        case "weight":
            return replace(overrides, weight=value)
        case "share":
            return replace(overrides, share_percent=value)
    raise ConfigError(f"this server does not know the command {request.command!r}")


def _adapts(settings: ServerSettings) -> bool:
    return settings.adapt_weight and not settings.share_percent and "center://" in settings.registry


def _refusal(text: str) -> RpcError:
    return RpcError(StatusCode.FAILED_PRECONDITION, text)
