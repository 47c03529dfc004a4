"""The instrumentor that `opentelemetry-instrument` finds by its entry point."""

from collections.abc import Collection, Iterable, Iterator
from typing import Any

from opentelemetry.instrumentation.instrumentor import BaseInstrumentor
from opentelemetry.instrumentation.utils import is_instrumentation_enabled

from libevrpc.call.interception import Call, Interceptor, automatic
from libevrpc.interceptors import Tracing

__all__ = ["LibevrpcInstrumentor"]


class _AutomaticTracing(Tracing):
    def __call__(self, call: Call) -> Iterator[None]:
        # An exporter suppresses spans. Under `libevrpc run`, each export would cause another.
        if is_instrumentation_enabled():
            yield from super().__call__(call)
        else:
            yield

    def __reduce__(self) -> tuple[Any, ...]:
        """Let a client be copied and pickled, which a tracer cannot be."""
        return type(self), ()

    def around(self, own: tuple[Interceptor, ...]) -> Iterable[Interceptor]:
        return own if any(isinstance(each, Tracing) for each in own) else (self, *own)


class LibevrpcInstrumentor(BaseInstrumentor):
    """Adds `Tracing` to the servers and clients that are made later, unless they have it.

    Its `instrument` takes the keyword `tracer_provider`; by default it uses the global provider.
    """

    def instrumentation_dependencies(self) -> Collection[str]:
        """Return nothing, since the instrumentor is a part of the library."""
        return ()

    def _instrument(self, **kwargs: Any) -> None:
        automatic.append(_AutomaticTracing(kwargs.get("tracer_provider")).around)

    def _uninstrument(self, **kwargs: Any) -> None:
        automatic.clear()
