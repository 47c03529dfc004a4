"""OpenTelemetry's exporting threads in the child processes of a server."""

import sys
import weakref
from typing import Any

THREAD_PREFIXES = ("OtelBatch", "OtelPeriodicExportingMetricReader")
"""Begin the names of the threads that export spans, logs and metrics. Each starts anew in a forked
child (`_at_fork_reinit` in opentelemetry-sdk)."""
_FLUSH_MS = 5000
_GLOBAL_PROVIDERS = (
    ("opentelemetry.trace", "get_tracer_provider"),
    ("opentelemetry._logs", "get_logger_provider"),
    ("opentelemetry.metrics", "get_meter_provider"),
)

providers: weakref.WeakSet[Any] = weakref.WeakSet()
"""Those that a program has passed to `Tracing`."""


def flush_providers() -> None:
    """Export what is queued. A child does not run the exit functions that its parent would."""
    found = (getattr(sys.modules.get(module), name, None) for module, name in _GLOBAL_PROVIDERS)
    for provider in {*providers, *(get() for get in found if get is not None)}:
        if hasattr(provider, "force_flush"):  # those of the API alone export nothing
            provider.force_flush(_FLUSH_MS)
