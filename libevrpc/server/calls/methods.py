"""The methods of a server: one entry for each, and the table that finds them without a lock."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from libevrpc.call.stream import UNARY, Streams
from libevrpc.errors import Errno, UsageError
from libevrpc.observe.metrics import QUICK_S
from libevrpc.protocols.adapter import MissingMethod, ObjectShape
from libevrpc.protocols.prpc.codec import encode_names
from libevrpc.server.calls.handler_times import HandlerTimes, MethodStatistics
from libevrpc.server.calls.limiter import Limiter

__all__ = ["END_OF_STREAM", "Handling", "MethodEntry", "MethodTable"]

END_OF_STREAM = object()
"""The result of a call whose responses were streamed; it is encoded as nothing."""
FAST_HANDLER_S = QUICK_S
"""A handler that usually takes less counts as fast: waking another worker would take longer."""
_MEAN_SHARE = 1 / 16
"""Weight of a new duration in the running mean."""
_NAMED_MAX = 20
"""Methods, and services, that an error text names."""


class Handling(Enum):
    """The arguments of a handler."""

    REQUEST = "request"
    REQUEST_AND_CONTROLLER = "request and controller"
    CALL = "request and call"  # for the internal service, which needs the session


class MethodEntry:
    """One method: its handler, and how its messages are read and written. Thread-safe.

    Attributes:
        service, method: full service name and method name, as in requests.
        inline: the handler runs on the pool thread.
        decode: makes the handler's arguments of request bytes and content type; raises RpcError.
        encode: makes reply bytes of the handler's result and content type; raises RpcError.
        handler: takes the arguments, and what `handling` adds.
        shape: of a plain object's method; None for protobuf services.
        mean_s: running mean of how long the handler takes, for scheduling. Many threads write it
            without a lock, which can lose a value and does no other harm.
        fast: a run takes less time than waking another worker.
        times: processor and waiting time of some of its runs.
        latency: of all its calls.
        calls: how often it was called; written without a lock, as `mean_s`.
        warn_again_s: when the next warning may name this inline method as slow.
        is_async, streams: the kind of its handler.
        messages: of a protobuf method, the parser of its request and the class of its result.
        callers: identities that may call it; None: all.
        limiter: of its calls at once.
        usual: a plain handler without rules or interceptors, which needs no `ChainedCall`.

    Raises:
        UsageError: an inline handler would have to wait.
    """

    __slots__ = (
        "callers",
        "calls",
        "decode",
        "encode",
        "fast",
        "handler",
        "handling",
        "inline",
        "is_async",
        "latency",
        "limiter",
        "mean_s",
        "messages",
        "method",
        "service",
        "shape",
        "streams",
        "times",
        "usual",
        "warn_again_s",
    )

    def __init__(
        self,
        service: str,
        method: str,
        handler: Callable[..., Any],
        *,
        handling: Handling,
        inline: bool,
        decode: Callable[[bytes, int], Any],
        encode: Callable[[Any, int], bytes],
        shape: ObjectShape | None = None,
        is_async: bool = False,
        streams: Streams = UNARY,
        messages: tuple[Any, Any] = (None, None),
    ) -> None:
        self.messages = messages
        self.is_async, self.streams = is_async, streams
        self.usual = not is_async and streams == UNARY
        if inline and not self.usual:
            kind = "is async" if is_async else "streams"
            raise UsageError(f"{service}.{method} {kind}, so it cannot be inline")
        self.callers: frozenset[str] | None = None
        self.limiter: Limiter | None = None
        self.service = service
        self.method = method
        self.handler = handler
        self.handling = handling
        self.inline = inline
        self.decode = decode
        self.encode = encode
        if streams[1]:
            self.encode = lambda each, kind: b"" if each is END_OF_STREAM else encode(each, kind)
        self.shape = shape
        self.times = HandlerTimes(handler)
        self.latency = self.times.latency
        self.fast = False
        self.calls = 0
        self.warn_again_s = 0.0
        self.mean_s = 1.0  # counts as slow until the first run is measured

    def measured(self, seconds: float) -> None:
        """Add the duration of one run to the mean."""
        share = _MEAN_SHARE if self.mean_s < 1.0 else 1.0
        self.mean_s += (seconds - self.mean_s) * share
        self.fast = self.mean_s < FAST_HANDLER_S

    @property
    def direct(self) -> bool:
        """True if its calls need no `ServerCall`, so that the data plane can run them."""
        return self.usual and self.handling is Handling.REQUEST

    @property
    def label(self) -> str:
        """Name for logs and error texts."""
        return f"{self.service}.{self.method}"

    @property
    def internal(self) -> bool:
        """True for the internal service, which also a stopping server serves."""
        return self.handling is Handling.CALL


@dataclass(frozen=True, slots=True)
class MethodTable:
    """All methods of a server. Immutable: a service is added by making a new table, so pool
    threads need no lock.

    Attributes:
        by_name: the methods by full service name and method name.
        routes: what the data plane needs of its methods, by their encoded names.
    """

    by_name: dict[tuple[str, str], MethodEntry] = field(default_factory=dict)
    _services: dict[str, list[str]] = field(default_factory=dict)
    _short: dict[str, str | None] = field(default_factory=dict)
    routes: dict[bytes, tuple[Any, ...]] = field(default_factory=dict)

    def find(self, service: str, method: str) -> MethodEntry | MissingMethod:
        """Return the method by the full name of its service, or by a short name if it is unique.

        The error numbers are brpc's: 1001 for an unknown short name, 1002 for an unknown full name
        or method.
        """
        entry = self.by_name.get((service, method))
        if entry is not None:
            return entry
        full = service
        if service not in self._services:
            resolved = self._short.get(service)
            if resolved is None:
                errno = Errno.NO_METHOD if "." in service else Errno.NO_SERVICE
                whole = f"{service}.{method}"
                if whole in self._services:
                    return MissingMethod(
                        errno,
                        f"no method is named: service {whole!r} has {self._methods_of(whole)}",
                    )
                return MissingMethod(
                    errno, f"no service {service!r} here; services: {self._service_names()}"
                )
            full = resolved
        entry = self.by_name.get((full, method))
        if entry is None:
            text = f"service {full!r} has no method {method!r}; it has {self._methods_of(full)}"
            return MissingMethod(Errno.NO_METHOD, text, service_known=True)
        return entry

    def statistics(self) -> tuple[MethodStatistics, ...]:
        """Return calls and times of the methods that were called."""
        return tuple(
            MethodStatistics(
                f"{each.service}/{each.method}",
                each.inline,
                each.calls,
                each.times.cpu_s,
                each.times.wait_s,
            )
            for each in self.by_name.values()
            if each.calls and not each.internal
        )

    def _methods_of(self, service: str) -> str:
        return ", ".join(self._services[service][:_NAMED_MAX])

    def _service_names(self) -> str:
        """Return the services for an error text, as many as fit into a line."""
        names = sorted(
            service
            for service, methods in self._services.items()
            if not self.by_name[service, methods[0]].internal
        )
        more = len(names) - _NAMED_MAX
        shown = ", ".join(names[:_NAMED_MAX]) or "none"
        return f"{shown} and {more} more" if more > 0 else shown

    def with_entries(self, entries: Iterable[MethodEntry]) -> MethodTable:
        """Return a table that also has `entries`.

        Raises:
            UsageError: one of their services is served already.
        """
        by_name = {(entry.service, entry.method): entry for entry in entries}
        services: dict[str, list[str]] = {}
        for service, method in by_name:
            services.setdefault(service, []).append(method)
        short = self._short.copy()
        for service in services:
            if service in self._services:
                raise UsageError(f"service {service!r} is served already")
            name = service.rpartition(".")[2]
            short[name] = None if name in short else service  # None: ambiguous
        routes = {
            encode_names(*name): (
                each,
                each.handler,
                each.times,
                each.latency.plane,
                each.inline,
                *each.messages,
            )
            for name, each in by_name.items()
            if each.direct
        }
        # Merged, since building them anew for each of a thousand services took seconds.
        return MethodTable(
            self.by_name | by_name, self._services | services, short, self.routes | routes
        )

    def without(self, service: str) -> MethodTable:
        """Return a table without `service`.

        Raises:
            UsageError: it is not served.
        """
        if service not in self._services:
            known = ", ".join(self._services) or "none"
            raise UsageError(f"service {service!r} is not served; services: {known}")
        kept = (entry for entry in self.by_name.values() if entry.service != service)
        return MethodTable().with_entries(kept)
