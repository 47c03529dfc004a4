"""Let the readiness of an unchanged server follow its own `HealthServicer`."""

import inspect
from collections.abc import Callable
from types import MethodType
from typing import Any

from libevrpc.grpc.private import module_of
from libevrpc.server.membership.readiness import CheckFailedError

CHECK = "/grpc.health.v1.Health/Check"
_SERVING = 1
_MODULES = "grpc_health.v1.health", "grpc_health.v1._async"


def ready_check_of(handler: Any) -> Callable[[], bool] | None:
    """Return a `ready_check` for the handler of `CHECK`, if grpcio-health-checking has written it.

    Any other handler may do work, which its program does not expect every second.
    """
    function: Any = getattr(handler, "unary_unary", None)
    if type(function) is not MethodType or module_of(function.__func__) not in _MODULES:
        return None

    def check() -> bool:
        # For the whole server, both kinds of servicer neither wait nor use their context.
        response = function(handler.request_deserializer(b""), None)
        if inspect.iscoroutine(response):
            response = _result_of(response)
        if response.status != _SERVING:
            raise CheckFailedError("it does not report SERVING")
        return True

    return check


def _result_of(coroutine: Any) -> Any:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    coroutine.close()
    raise CheckFailedError("it waits instead of answering")
