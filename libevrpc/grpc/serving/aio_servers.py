"""`server`: takes the place of `grpc.aio.server`. See docs/howto/grpc.md."""

import asyncio
from collections.abc import Iterable
from concurrent.futures import Executor
from functools import partial
from typing import TYPE_CHECKING, Any, Unpack

import grpc

from libevrpc.grpc.installation import warn_of_skipped_agents
from libevrpc.grpc.options import Options
from libevrpc.grpc.serving.host import Host, ServerBase
from libevrpc.net.asyncio_bridge import running_loop

if TYPE_CHECKING:
    from libevrpc.server.arguments import ServerKeywords


class Server(ServerBase, grpc.aio.Server):
    """Implements `grpc.aio.Server` on top of an `RpcServer`. Use it on the loop that starts it."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._stopped = asyncio.Event()

    async def start(self) -> None:
        """Start serving, unless it has started; the async handlers run on the running loop."""
        if not self._rpc_host_.started:
            self._watch_host()
            self._rpc_host_.use_loop(asyncio.get_running_loop())
            await self._rpc_host_.start_hooks()
            self._rpc_host_.start()

    async def stop(self, grace: float | None) -> None:
        """Refuse new calls, cancel the running ones after `grace` seconds, and wait for the end.

        None cancels them at once. A later call can shorten the grace period. The server stops even
        if this task is cancelled.
        """
        if not self._stopped.is_set():
            self._watch_host()
            self._rpc_host_.begin_stop(grace or 0.0)
            await self._stopped.wait()

    def _watch_host(self) -> None:
        self._rpc_host_.on_stopped = partial(running_loop().post, self._stopped.set)

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait until the server has stopped; return True if `timeout` expires first."""
        try:
            async with asyncio.timeout(timeout):
                await self._stopped.wait()
        except TimeoutError:
            return True
        return False


def server(
    migration_thread_pool: Executor | None = None,
    handlers: Iterable[grpc.GenericRpcHandler] | None = None,
    interceptors: Iterable[Any] | None = None,
    options: Options | None = None,
    maximum_concurrent_rpcs: int | None = None,
    compression: grpc.Compression | None = None,
    **settings: "Unpack[ServerKeywords]",
) -> Server:
    """Return a server with the interface of `grpc.aio.Server`; see `libevrpc.grpc.server`.

    `migration_thread_pool` applies to handlers that are not async. grpcio interceptors must be
    instances of `grpc.aio.ServerInterceptor`.
    """
    pool, limit = migration_thread_pool, maximum_concurrent_rpcs
    host = Host(pool, interceptors, options, limit, compression, settings, on_loop=True)
    host.add_generic(handlers or ())
    warn_of_skipped_agents("grpc.aio.server")
    return Server(host)
