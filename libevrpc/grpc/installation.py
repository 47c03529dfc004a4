"""`install`: replaces grpcio's factories, so that a program moves over without a change.

This module imports no server and no client. A program may import `grpc` and never use it, and
gevent must be able to patch `ssl` and `threading` afterwards.
"""

import functools
import logging
import sys
import threading
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple

import grpc

from libevrpc.errors import UsageError
from libevrpc.grpc.private import hooked_internals, module_of

log = logging.getLogger(__name__)


class _Factory(NamedTuple):
    """A function of grpcio, and the function of this package that takes its place.

    Attributes:
        home: the module that defines grpcio's function.
        place: the module below this package, and the function there. That function gets grpcio's
            function before the program's arguments.
    """

    module: ModuleType
    name: str
    home: str
    place: str

    def __str__(self) -> str:
        return f"{self.module.__name__}.{self.name}"


_FACTORIES = (
    _Factory(grpc, "server", "grpc", "serving.installed:server"),
    _Factory(grpc, "insecure_channel", "grpc", "calling.installed:insecure_channel"),
    _Factory(grpc, "secure_channel", "grpc", "calling.installed:secure_channel"),
    _Factory(grpc.aio, "server", "grpc.aio._server", "serving.installed:aio_server"),
    _Factory(
        grpc.aio, "insecure_channel", "grpc.aio._channel", "calling.installed:aio_insecure_channel"
    ),
    _Factory(
        grpc.aio, "secure_channel", "grpc.aio._channel", "calling.installed:aio_secure_channel"
    ),
)
_BY_NAME = {str(each): each for each in _FACTORIES}
_CREDENTIALS = tuple(
    _Factory(grpc, name, "grpc", f"serving.installed:{name}")
    for name in (
        "ssl_server_credentials",
        "ssl_server_certificate_configuration",
        "dynamic_ssl_server_credentials",
        "local_server_credentials",
        "insecure_server_credentials",
    )
)
"""grpcio hides the keys of a server. Those of a channel are readable, so their functions stay."""

_WARNINGS_MAX = 1000
"""A program with more different targets than this gets no further warnings."""

_lock = threading.Lock()
_installed = False
_reported: set[str] = set()


def install() -> None:
    """Make grpcio's functions return the servers and channels of libevrpc. It is thread-safe.

    Call it before a tracing agent starts, and before any `from grpc import ...`. Further calls do
    nothing. What only grpcio can serve, such as xDS and ALTS, stays with grpcio and is logged.

    Raises:
        UsageError: an agent has already wrapped one of the functions, and would see no more calls.
    """
    global _installed
    with _lock:
        if _installed:
            return
        if wrapped := [str(each) for each in _FACTORIES if _is_wrapped(each)]:
            raise UsageError(
                f"{', '.join(wrapped)}: already wrapped, as by a tracing agent, which would see no"
                " more calls; call install() before the agent starts, or use `libevrpc run`"
            )
        alias = sys.modules.get("grpc.experimental.aio")  # a later import copies the replacements
        for each in (*_FACTORIES, *_CREDENTIALS):
            replacement = _replacement(getattr(each.module, each.name), each.place)
            setattr(each.module, each.name, replacement)
            if alias is not None and each.module is grpc.aio:
                setattr(alias, each.name, replacement)
        _installed = True


def _replacement(original: Callable[..., Any], place: str) -> Callable[..., Any]:
    module_name, _, name = place.partition(":")

    @functools.wraps(original)  # Datadog's tracer tells the factories apart by their names.
    def replacement(*arguments: Any, **keywords: Any) -> Any:
        function = getattr(import_module(f"{__package__}.{module_name}"), name)
        return function(original, *arguments, **keywords)

    return replacement


def _is_wrapped(factory: _Factory) -> bool:
    """Return True unless the factory is grpcio's, or any function of this package."""
    module_name = module_of(getattr(factory.module, factory.name))
    return module_name != factory.home and not module_name.startswith(f"{__package__}.")


def warn_of_skipped_agents(skipped: str = "") -> None:
    """Log once for each hook of an agent that a new server or channel will not pass.

    Args:
        skipped: the factory of grpcio that the program has not called, such as `grpc.server`.
    """
    if skipped and _is_wrapped(_BY_NAME[skipped]):
        _warn_once(
            f"{skipped} is wrapped, as by a tracing agent, and libevrpc.{skipped} skips that"
            f" wrapper; to keep it, call {skipped} under `libevrpc run`, or after"
            " libevrpc.grpc.install()"
        )
    for hook in hooked_internals():
        _warn_once(f"an agent observes grpcio through {hook}, and sees no call of libevrpc")


def log_left_to_grpcio(what: str, reason: object) -> None:
    """Log once that grpcio serves a channel, a server or a port."""
    _warn_once(f"grpcio serves {what}: {reason}")


def _warn_once(text: str) -> None:
    if text not in _reported and len(_reported) < _WARNINGS_MAX:
        _reported.add(text)
        log.warning("%s", text)
