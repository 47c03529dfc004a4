"""`Exposure`: what a port answers beside gRPC, and which settings ask for each part of it."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from libevrpc.config.loading import EDITION_VARIABLE
from libevrpc.config.server_settings import ServerSettings
from libevrpc.protocols.detection import AdapterContext, ProtocolAdapter
from libevrpc.server.connection.adapters import ADAPTERS, named_wires, open_adapters

log = logging.getLogger(__name__)

_first_warning = threading.Lock()  # taken once, and never released


@dataclass(frozen=True, slots=True)
class Exposure:
    """The parts that the user of an installed server has asked for.

    Attributes:
        named: the protocols beside gRPC that `wires` names. Each is served whole, with its
            descriptions and probes.
        prpc_calls: the clients of a registry call by PRPC, unless they are told otherwise.
        commands: those of `admins` arrive by PRPC.
        http_calls: the pages of `cors_origins` call by HTTP.
        monitor_pages: the setting is given, and true.
    """

    named: frozenset[str]
    prpc_calls: bool
    commands: bool
    http_calls: bool
    monitor_pages: bool

    @classmethod
    def asked_by(cls, settings: ServerSettings) -> Exposure:
        """Read the settings of the user, without the defaults of the server."""
        given = settings._given_names_()
        named = named_wires(settings.wires if "wires" in given else ()) - {"grpc"}
        return cls(
            named,
            prpc_calls="prpc" in named or bool(settings.registry.strip()),
            commands=bool(settings.admins),
            http_calls="http" in named or bool(settings.cors_origins),
            monitor_pages="monitor_pages" in given and settings.monitor_pages,
        )

    @property
    def takes_json(self) -> bool:
        """True if the user has asked for a protocol whose calls may be in JSON."""
        return bool(self.named) or self.http_calls

    def open_adapters(
        self, wires: Collection[str], context: AdapterContext
    ) -> Sequence[ProtocolAdapter]:
        """Make the adapters of gRPC and of the parts that were asked for.

        Raises:
            ConfigError: `wires` is invalid, or a part needs a library that is not installed.
        """
        wanted = ["grpc", *(wires if self.named else ())]
        if self.http_calls or self.monitor_pages:
            wanted.append("http")
        context = replace(
            context,
            takes_prpc_calls=self.prpc_calls,
            takes_http_calls=self.http_calls,
            has_http_builtins="http" in self.named,
            names_methods=False,
        )
        has_prpc = self.prpc_calls or self.commands
        return [each for each in open_adapters(wanted, context) if has_prpc or each.name != "prpc"]

    def warn_of_rest(
        self, settings: ServerSettings, adapters: Sequence[ProtocolAdapter], is_local: bool
    ) -> None:
        """Log what a server that serves everything makes public unasked; once for a process.

        Args:
            is_local: no other machine can reach the server.
        """
        # Others may parse the standard output of an unchanged program, so a log there is not used.
        has_log = log.hasHandlers() and not _logs_to_standard_output()
        # Version 0.3.0 has left the standard error alone, and a local port is no reason to stop.
        if is_local and not has_log:
            return
        public = self._unasked(settings, {each.name for each in adapters})
        if not (public and _first_warning.acquire(blocking=False)):
            return
        text = (
            f"unlike on grpcio, anyone who reaches this server's ports gets: {'; '.join(public)};"
            f" set {EDITION_VARIABLE}=0.4 to serve only gRPC and what your settings ask for"
        )
        if has_log:
            log.warning("%s", text)
        elif log.isEnabledFor(logging.WARNING):
            sys.stderr.write(f"{text}\n")

    def _unasked(self, settings: ServerSettings, served: Collection[str]) -> list[str]:
        unnamed = [name for name in ("prpc", *ADAPTERS) if name in served and name != "grpc"]
        unnamed = [name for name in unnamed if name not in self.named]
        probes = ["/health"] if "http" in unnamed else []
        if settings.token_file:  # All else needs the token.
            return probes
        public = []
        if "http" in served and settings.monitor_pages and not self.monitor_pages:
            public.append("the program's /metrics, and the pages /status, /connections and /rpcz")
        if "prpc" in unnamed or "http" in unnamed:
            public.append("descriptions of the services")
        asked_calls = {"prpc": self.prpc_calls, "http": self.http_calls}
        if calls := [name for name in unnamed if not asked_calls.get(name)]:
            public.append(f"calls over {', '.join(calls)}")
        return public + probes


def _logs_to_standard_output() -> bool:
    """Return True if a handler that gets this module's records writes them to `sys.stdout`."""
    logger: logging.Logger | None = log
    while logger is not None:
        streams = (each.stream for each in logger.handlers if hasattr(each, "stream"))
        if any(each is sys.stdout for each in streams):
            return True
        logger = logger.parent if logger.propagate else None
    return False
