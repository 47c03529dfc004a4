"""The methods of a server: one entry for each, and the table that finds them without a lock."""

import contextlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from libevrpc.call.nested import Dependencies
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, UsageError
from libevrpc.native import Lock
from libevrpc.observe.failures import get_logger
from libevrpc.observe.metrics import Histogram
from libevrpc.observe.throttle import Throttle
from libevrpc.protocols.engine import ANY_METHOD, NOT_FOUND, MissingMethod, ObjectShape
from libevrpc.protocols.events import BOTH_STREAMS, UNARY, Streams
from libevrpc.server.calls.limiter import Limiter
from libevrpc.server.calls.overload import DeadlineLimiter, MethodQueue
from libevrpc.server.services.handler_times import HandlerTimes, MethodStatistics

log = get_logger(__name__)

END_OF_STREAM = object()
"""The result of a call whose responses were streamed; it is encoded as nothing."""
FALLBACK = ANY_METHOD, ANY_METHOD
"""Service and method of the entry that gets the streams for all methods that have no entry."""
FALLBACK_STREAMS: Streams = BOTH_STREAMS
"""Its kind. A gRPC request does not show the kind of its method, and this one covers all four."""
FAST_HANDLER_S = 0.0001
"""A handler that usually takes less counts as fast: waking another worker would take longer."""
_MEAN_SHARE = 1 / 16
"""Weight of a new duration in the running mean."""
_NAMED_MAX = 20
"""Methods, and services, that an error text names."""


class MethodEntry:
    """One method: its handler, and how its messages are read and written. Thread-safe.

    Its counts are exact. Its mean times are estimates, which threads update without a lock.

    Attributes:
        service, method: full service name and method name, as in requests.
        inline: the handler runs on the pool thread.
        internal: it is of the internal service, whose requests are no calls.
        decode, encode, shape, admits_certificates: see `Callee`.
        doc: the docstring of a protobuf method's handler, which `/docs` shows.
        handler: takes the arguments, and the controller if `takes_controller`.
        around: runs the handler within interceptors, streams or a task; see `chain.compose`.
        holds_deferred: a deferred reply is sent only when the interceptors have ended.
        declared: returns the error for an exception that its service declares; see `sent_for`.
        declared_kinds: the classes of those exceptions.
        is_async, streams: the kind of its handler.
        batcher: the `Batcher` of a handler that is batched.
        gate: `Gate.in_front_of`, if its service declares a key; see `keys/gate.py`.
        has_owners: that key may not spill.
        keeps_state: it may not spill, and the object has a `PerKey`.
        request_type: the descriptor of its request, or the hints of its parameters if it is typed.
        check_forwarder: takes a forwarded request's head and the names in its peer's certificate,
            and returns why it is refused. None: the method takes no forwarded calls.
        decode_result: of a typed method: reads a result in a content type.
        keyword_places: of its parameters; see `option_keywords`.
        callers: identities that may call it; None: all.
        limiter: of its calls at once.
        deadline_limiter: of an async method without a rule; it is the `limiter` while it watches.
        queue: its part of the queue for workers or batches, under the lock of that queue.
        needs_admission_checks: its requests cannot skip `CallTable.screen`; see `shortcuts`.
        fast: a run takes less time than waking another worker.
        unremarkable_s: a shorter run changes nothing, so it need not be `measured`.
        times: processor and waiting time of some of its runs.
        latency: of all its calls.
        calls, calls_lock: how often it was called, and what loops hold while they count in Python.
        errors, refusals: its requests without a result, and those of them that were no `calls`.
        dependencies: count the calls of its handler, with those of its service's other handlers.
        warnings: about an inline handler that is slow, and one-way calls that do not run.

    Raises:
        UsageError: an inline handler would have to wait.
    """

    __slots__ = (
        "_mean_s",
        "_overload_warnings",
        "admits_certificates",
        "around",
        "batcher",
        "callers",
        "calls",
        "calls_lock",
        "check_forwarder",
        "deadline_limiter",
        "declared",
        "declared_kinds",
        "decode",
        "decode_result",
        "dependencies",
        "doc",
        "encode",
        "errors",
        "fast",
        "gate",
        "handler",
        "has_owners",
        "holds_deferred",
        "inline",
        "internal",
        "is_async",
        "keeps_state",
        "keyword_places",
        "latency",
        "limiter",
        "method",
        "needs_admission_checks",
        "queue",
        "refusals",
        "request_type",
        "service",
        "shape",
        "streams",
        "takes_controller",
        "times",
        "unremarkable_s",
        "warnings",
    )

    def __init__(
        self,
        service: str,
        method: str,
        handler: Callable[..., Any],
        *,
        takes_controller: bool,
        inline: bool,
        decode: Callable[[bytes, int], Any],
        encode: Callable[[Any, int], bytes],
        shape: ObjectShape | None = None,
        is_async: bool = False,
        streams: Streams = UNARY,
        batcher: Any = None,
        doc: str = "",
        request_type: Any = None,
    ) -> None:
        if inline and batcher is not None:
            raise UsageError(f"{service}.{method} is batched, so it cannot be inline")
        if inline and (is_async or any(streams)):
            kind = "is async" if is_async else "streams"
            raise UsageError(f"{service}.{method} {kind}, so it cannot be inline")
        self.service, self.method = service, method
        self.handler, self.takes_controller = handler, takes_controller
        self.inline, self.is_async, self.streams = inline, is_async, streams
        self.decode, self.encode, self.shape = decode, encode, shape
        if streams[1]:
            self.encode = lambda each, kind: b"" if each is END_OF_STREAM else encode(each, kind)
        self.around: Callable[[Any, Any], Any] | None = None
        self.holds_deferred = False
        self.declared: Callable[[BaseException], BaseException] | None = None
        self.declared_kinds: tuple[type, ...] = ()
        self.batcher = batcher
        self.doc = doc
        self.gate: Callable[[MethodEntry, Any], Callable[[Any, Any], Any]] | None = None
        self.has_owners = self.keeps_state = False
        self.request_type = request_type
        self.check_forwarder: Callable[[Any, tuple[str, ...]], RpcError | None] | None = None
        self.decode_result: Callable[[bytes, int], Any] | None = None
        self.keyword_places: dict[str, float] = {}
        self.callers: frozenset[str] | None = None
        self.limiter: Limiter | None = None
        self.deadline_limiter: DeadlineLimiter | None = None
        self.queue = MethodQueue()
        self._overload_warnings = Throttle()
        self.needs_admission_checks = True  # until `CallPolicy.update_shortcut` finds no rule
        self.internal = self.fast = self.admits_certificates = False
        self.times, self.latency, self.warnings = HandlerTimes(handler), Histogram(), Throttle()
        if self.suspends:  # calling it only makes an awaitable, so there is nothing to measure
            self.times.due_s = inf
        self.calls = self.errors = self.refusals = 0
        self.calls_lock = Lock()
        self.dependencies = Dependencies()
        self._mean_s = 1.0  # counts as slow until the first run is measured
        self.unremarkable_s = FAST_HANDLER_S if inline else inf if self.suspends else 0.0

    @property
    def suspends(self) -> bool:
        """True if its calls run as coroutines: on the asyncio loop, or by their batcher."""
        return self.is_async or self.batcher is not None

    def surround(self, inner: Callable[[Any, Any], Any] | None) -> None:
        """Set `around` to what a chain has composed, behind the `gate` if there is one."""
        self.around = inner if self.gate is None else self.gate(self, inner)

    def measured(self, seconds: float) -> None:
        """Add the duration of a run on a worker to the running mean."""
        share = _MEAN_SHARE if self._mean_s < 1.0 else 1.0
        self._mean_s += (seconds - self._mean_s) * share
        # A stream waits for its peer, however fast its last handler was.
        self.fast = self._mean_s < FAST_HANDLER_S and not any(self.streams)
        self.unremarkable_s = max(0.0, FAST_HANDLER_S - 2.0 * self._mean_s)

    def sent_for(self, exc: BaseException) -> BaseException:
        """Return the `RpcError` that carries a declared exception; any other one as it is."""
        return exc if self.declared is None else self.declared(exc)

    def note_overdue(self) -> None:
        """Count as slow until the next run is measured: one has kept a loop waiting."""
        self.fast, self.unremarkable_s = False, 0.0

    def note_overload(self) -> RpcError:
        """Warn now and then that it drops calls; return the error that refuses one."""
        if count := self._overload_warnings.due(monotonic_s()):
            with contextlib.suppress(Exception):  # logging runs the program's filters
                log.warning("overload: calls are dropped method=%s count=%d", self.label, count)
        text = f"{self.label} is overloaded: waiting makes its calls miss their deadlines"
        return RpcError.from_errno(Errno.LIMIT, text)

    @property
    def label(self) -> str:
        """Name for logs and error texts."""
        return f"{self.service}.{self.method}"


@dataclass(frozen=True, slots=True)
class MethodTable:
    """All methods of a server. Immutable: a service is added by making a new table, so pool
    threads need no lock.

    Attributes:
        by_name: the methods by full service name and method name.
        names_others: the error for a missing method lists those that are served.
    """

    by_name: dict[tuple[str, str], MethodEntry] = field(default_factory=dict)
    _services: dict[str, list[str]] = field(default_factory=dict)
    _short: dict[str, str | None] = field(default_factory=dict)
    _withdrawn: dict[str, float] = field(default_factory=dict)  # see `without`
    _shadowed: frozenset[str] = frozenset()  # see `without`
    names_others: bool = True

    def find(
        self, service: str, method: str, streams: Streams | None = FALLBACK_STREAMS
    ) -> MethodEntry | MissingMethod:
        """Return the entry for a request that offers these streams: its own, or the `FALLBACK`."""
        found = self.by_name.get((service, method)) or self._search(service, method)
        missing = isinstance(found, MissingMethod) and service not in self._withdrawn
        return (
            self.by_name.get(FALLBACK, found) if missing and streams == FALLBACK_STREAMS else found
        )

    def _search(self, service: str, method: str) -> MethodEntry | MissingMethod:
        """Return the method by the full name of its service, or by a short name if it is unique.

        The error numbers are brpc's: 1001 for an unknown short name, 1002 for an unknown full name
        or method.
        """
        full = service
        if service not in self._services:
            resolved = self._short.get(service)
            if resolved is None or service in self._shadowed:
                if monotonic_s() < self._withdrawn.get(service, 0.0):
                    return MissingMethod(
                        Errno.STOPPING, f"service {service!r} has left this server"
                    )
                if not self.names_others:
                    return MissingMethod(Errno.NO_METHOD, NOT_FOUND)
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
        if entry is None and not self.names_others:
            return MissingMethod(Errno.NO_METHOD, NOT_FOUND, service_known=True)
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
            if each.calls
        )

    def _methods_of(self, service: str) -> str:
        """Return the methods that all may call, since an error text is the same for all."""
        methods = (e for e in self._services[service] if self.by_name[service, e].callers is None)
        return ", ".join(list(methods)[:_NAMED_MAX]) or "only restricted methods"

    def _service_names(self) -> str:
        """Return the services for an error text, as many as fit into a line."""
        names = sorted(
            service
            for service, methods in self._services.items()
            if not self.by_name[service, methods[0]].internal and service != ANY_METHOD
            if any(self.by_name[service, each].callers is None for each in methods)
        )
        more = len(names) - _NAMED_MAX
        shown = ", ".join(names[:_NAMED_MAX]) or "none that all may call"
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
        # Merged, since building them anew for each of a thousand services took seconds.
        return MethodTable(
            self.by_name | by_name,
            self._services | services,
            short,
            self._withdrawn,
            self._shadowed,
            self.names_others,
        )

    def without(self, service: str, redirect_s: float = 0.0) -> MethodTable:
        """Return a table without `service`.

        For `redirect_s`, its calls are refused with the number that makes clients repeat them at
        another server.
        """
        now_s = monotonic_s()
        withdrawn = {name: until_s for name, until_s in self._withdrawn.items() if until_s > now_s}
        withdrawn[service] = withdrawn[service.rpartition(".")[2]] = now_s + redirect_s
        kept = (entry for entry in self.by_name.values() if entry.service != service)
        # The calls of a removed `Orders` must not reach `admin.Orders` by its short name.
        shadowed = self._shadowed | ({service} if self._short.get(service, "") is None else set())
        rest = MethodTable(_withdrawn=withdrawn, _shadowed=shadowed, names_others=self.names_others)
        return rest.with_entries(kept)
