"""`server`: takes the place of `grpc.server`. See docs/howto/grpc.md."""

import threading
from collections.abc import Iterable
from concurrent.futures import Executor
from typing import TYPE_CHECKING, Any, Unpack

import grpc

from libevrpc.errors import UsageError
from libevrpc.grpc.installation import warn_of_skipped_agents
from libevrpc.grpc.options import Options
from libevrpc.grpc.serving.host import Host, ServerBase

if TYPE_CHECKING:
    from libevrpc.server.arguments import ServerKeywords


class Server(ServerBase, grpc.Server):
    """Implements `grpc.Server` on top of an `RpcServer`. It is thread-safe once it has started."""

    def start(self) -> None:
        """Start serving; raise ValueError the second time."""
        if self._rpc_host_.started:
            raise ValueError("the server was started before")
        self._rpc_host_.start()

    def stop(self, grace: float | None) -> threading.Event:
        """Refuse new calls, and cancel the running ones after `grace` seconds.

        With None it cancels them at once, and blocks until the server has stopped. A later call can
        shorten the grace period. The event that it returns is set when the server has stopped.
        """
        if grace is None:
            return self._rpc_host_.stop_now()
        stopped = self._rpc_host_.begin_stop(grace)
        self._rpc_host_.wait_until_refusing()
        return stopped

    def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Block until the server has stopped; return True if `timeout` expires first."""
        return not self._rpc_host_.wait(timeout)


def server(
    thread_pool: Executor | None = None,
    handlers: Iterable[grpc.GenericRpcHandler] | None = None,
    interceptors: Iterable[Any] | None = None,
    options: Options | None = None,
    maximum_concurrent_rpcs: int | None = None,
    compression: grpc.Compression | None = None,
    xds: bool = False,
    **settings: "Unpack[ServerKeywords]",
) -> Server:
    """Return a server with the interface of `grpc.Server`.

    Args:
        thread_pool: a plain `ThreadPoolExecutor` only supplies the `workers` setting. Any other
            executor, including a subclass or one with an initializer, runs the handlers itself,
            which costs two thread switches.
        handlers: generic RPC handlers.
        interceptors: `grpc.ServerInterceptor` objects or libevrpc interceptors. libevrpc's run
            outside grpcio's.
        options: grpcio's channel arguments. A warning names those that have no effect.
        maximum_concurrent_rpcs: calls beyond this number fail with `RESOURCE_EXHAUSTED`.
        compression: the compression of responses.
        xds: must be False.
        **settings: any argument of `RpcServer` except `listen`, such as `registry`.

    Raises:
        UsageError: `xds` is set, or `compression` is invalid.
        ConfigError: an option or a setting is invalid.
        ValueError: an interceptor is of neither kind.
    """
    if xds:
        raise UsageError("xds is not supported: clients find this server by the argument registry")
    limit = maximum_concurrent_rpcs
    host = Host(thread_pool, interceptors, options, limit, compression, settings, on_loop=False)
    host.add_generic(handlers or ())
    warn_of_skipped_agents("grpc.server")
    return Server(host)
