"""Interceptors for clients and servers: a log, Prometheus metrics, OpenTelemetry spans."""

import logging
import threading
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from libevrpc.call.interception import Call
from libevrpc.call.variables import clear_in_new_threads
from libevrpc.clock import monotonic_s
from libevrpc.errors import ConfigError, RpcError, StatusCode
from libevrpc.net.addresses import UNIX_PREFIX
from libevrpc.observe import exporters
from libevrpc.observe.metrics import BUCKETS_S
from libevrpc.observe.oneline import one_line
from libevrpc.registry.targets import DIRECT, Target

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider
    from prometheus_client import CollectorRegistry

__all__ = ["Metrics", "Tracing", "log_call", "status_of"]

log = logging.getLogger("libevrpc.calls")

_SERVER_FAULTS = (
    StatusCode.UNKNOWN,
    StatusCode.DEADLINE_EXCEEDED,
    StatusCode.UNIMPLEMENTED,
    StatusCode.INTERNAL,
    StatusCode.UNAVAILABLE,
    StatusCode.DATA_LOSS,
)
"""These make a server's span an error (OpenTelemetry's semantic conventions for gRPC)."""


def status_of(error: BaseException) -> StatusCode:
    """Return the status code of an exception that was raised at an interceptor's `yield`."""
    if isinstance(error, RpcError):
        return error.code
    return StatusCode.UNKNOWN if isinstance(error, Exception) else StatusCode.CANCELLED


def log_call(call: Call) -> Iterator[None]:
    """Log one line at the end of each call: at INFO, or at WARNING if it has failed."""
    began_s, code = monotonic_s(), StatusCode.OK
    try:
        yield
    except BaseException as exc:
        code = status_of(exc)
        raise
    finally:
        caller = getattr(call.controller, "identity", "")
        text = f"{call.side} method={call.service}/{call.method} peer={call.controller.peer or '-'}"
        text += f" identity={caller}" if caller else ""
        level, took_ms = logging.WARNING if code else logging.INFO, (monotonic_s() - began_s) * 1000
        log.log(level, "%s ms=%.3f %s", one_line(text), took_ms, code.name)


_families: weakref.WeakKeyDictionary[Any, tuple[Any, Any, Any]] = weakref.WeakKeyDictionary()
"""Of each registry, which takes a name only once."""
_families_lock = threading.Lock()


class Metrics:
    """Counts and times every call, by side, service, method and status.

    Args:
        registry: a registry of `prometheus_client`; by default the global one.

    Raises:
        ConfigError: the `metrics` extra is missing.
    """

    def __init__(self, registry: "CollectorRegistry | None" = None) -> None:
        try:
            from prometheus_client import REGISTRY, Counter, Gauge, Histogram
        except ImportError:
            raise ConfigError(
                "Metrics needs prometheus_client: pip install 'libevrpc[metrics]'"
            ) from None
        own = REGISTRY if registry is None else registry
        labels = ("side", "service", "method")
        with _families_lock:
            if own not in _families:
                _families[own] = (
                    Counter(
                        "libevrpc_calls_total",
                        "Calls that have ended",
                        (*labels, "code"),
                        registry=own,
                    ),
                    Gauge("libevrpc_calls_in_flight", "Calls that run", labels, registry=own),
                    Histogram(
                        "libevrpc_call_seconds",
                        "Duration of calls",
                        labels,
                        registry=own,
                        buckets=BUCKETS_S,
                    ),
                )
            self._calls, self._in_flight, self._seconds = _families[own]

    def __call__(self, call: Call) -> Iterator[None]:
        """Count and time one call."""
        labels, began_s, code = (call.side, call.service, call.method), monotonic_s(), StatusCode.OK
        in_flight = self._in_flight.labels(*labels)
        in_flight.inc()
        try:
            yield
        except BaseException as exc:
            code = status_of(exc)
            raise
        finally:
            in_flight.dec()
            self._calls.labels(*labels, code.name).inc()
            self._seconds.labels(*labels).observe(monotonic_s() - began_s)


def _leave_trace() -> None:
    """Remove the current span and its baggage, which have come from a call's metadata."""
    from opentelemetry import context

    context.attach(context.Context())


def _address_attributes(prefix: str, address: str) -> dict[str, str | int]:
    """Return the host and port of an address, or the path of its Unix socket."""
    if path := address.partition(UNIX_PREFIX)[2]:  # A server's peer has words before the prefix.
        return {f"{prefix}.address": path}
    host, _, port = address.rpartition(":")
    if not port.isdecimal():
        return {}
    return {f"{prefix}.address": host.strip("[]"), f"{prefix}.port": int(port)}


def _target_attributes(target: Target, service: str) -> dict[str, str | int]:
    """Return the name of a client's group of servers: one host, or else the target."""
    if target.scheme == DIRECT and not target.endpoints:  # A test's client may have no target.
        return {}
    if target.scheme in (DIRECT, "dns"):
        return _address_attributes("server", target.endpoints[0].address)
    return {"server.address": target.naming(service).partition("?")[0]}  # Options name files.


def _error_type(error: BaseException) -> str:
    """Return the status of an error that has one, and else the full name of its class."""
    if isinstance(error, RpcError) or not isinstance(error, Exception):
        return status_of(error).name
    return f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")


class Tracing:
    """Makes a span of every call, and passes the trace context on in the metadata.

    The spans follow OpenTelemetry's semantic conventions 1.46 for RPC, and those for gRPC where the
    general ones leave a choice.

    Args:
        provider: an OpenTelemetry tracer provider; by default the global one.

    Raises:
        ConfigError: the `otel` extra is missing.
    """

    def __init__(self, provider: "TracerProvider | None" = None) -> None:
        try:
            from opentelemetry import trace
        except ImportError:
            raise ConfigError("Tracing needs opentelemetry: pip install 'libevrpc[otel]'") from None
        self._tracer = trace.get_tracer("libevrpc", tracer_provider=provider)
        # A tracer does not keep its provider alive, which a child process flushes at its end.
        self._provider = provider
        if provider is not None:
            exporters.providers.add(provider)
        clear_in_new_threads(_leave_trace)

    def __call__(self, call: Call) -> Iterator[None]:
        """Trace one call."""
        from opentelemetry import context, propagate, trace

        serves, code = call.side == "server", StatusCode.OK
        parent = propagate.extract(call.metadata) if serves else None
        # The names of opentelemetry.semconv.attributes.rpc_attributes.
        method = f"{call.service}/{call.method}"
        names: dict[str, str | int] = {"rpc.system.name": "libevrpc", "rpc.method": method}
        if not serves:  # Samplers see only the attributes that a span has at its start.
            names |= _target_attributes(call._holder_.settings.target, call.service)
        kind = trace.SpanKind.SERVER if serves else trace.SpanKind.CLIENT
        span = self._tracer.start_span(method, parent, kind, names)
        token = context.attach(trace.set_span_in_context(span, parent))
        try:
            if not serves:
                propagate.inject(call.metadata)
            yield
        except BaseException as exc:
            code = status_of(exc)
            if not serves or code in _SERVER_FAULTS:
                text = exc.text if isinstance(exc, RpcError) else exc  # without the status
                span.set_status(trace.StatusCode.ERROR, one_line(str(text)))
                span.set_attribute("error.type", _error_type(exc))
            raise
        finally:
            context.detach(token)
            span.set_attributes(_address_attributes("network.peer", call.controller.peer))
            span.set_attribute("rpc.status_code", code.name)
            span.end()
