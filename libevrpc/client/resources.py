"""`Resources`: what a client has opened, which its close or its garbage collection ends."""

import contextlib
import os
import sys
import threading
import warnings

from libevrpc.client.router import Router
from libevrpc.clock import monotonic_s
from libevrpc.net.background_loop import acquire_loop, release_loop
from libevrpc.net.eventloop import on_any_loop
from libevrpc.registry.base import Resolver

FLUSH_S = 1.0
"""How long a close or the exit waits until the servers have read their one-way requests."""


class Resources:
    """The background loop, the routers and the resolvers of one client, from its first call on.

    The client refers to them, and so does every call in flight: when the last reference is gone
    and the client was not closed, they warn as sockets and files do, and close themselves. For
    that, nothing in here may refer to this object.

    Args:
        target: of the client, for the warning.
    """

    def __init__(self, target: str) -> None:
        self._open = False
        self._target = target
        self._process = os.getpid()
        self._routers: list[Router] = []
        self._resolvers: list[Resolver] = []
        self.loop = acquire_loop()
        self._open = True

    def add(self, router: Router, resolver: Resolver) -> None:
        """Close these with the client. Called under the client's lock."""
        self._routers.append(router)
        self._resolvers.append(resolver)

    def close(self) -> None:
        """Close everything; calls in flight fail. Called once, by the client."""
        self._open = False
        _close_all(self._routers, self._resolvers)

    def __del__(self) -> None:
        # a forked child must not close what is its parent's; a process that ends closes all anyway
        if not self._open or self._process != os.getpid() or sys.is_finalizing():
            return
        self._open = False
        # on a thread of its own: the last reference may be dropped under any lock of this package
        given = (self._routers, self._resolvers)
        with contextlib.suppress(RuntimeError):  # the system has no more threads
            threading.Thread(
                target=_close_all, args=given, name="libevrpc-drop", daemon=True
            ).start()
        warnings.warn(
            f"unclosed RpcClient of {self._target}: close() it, or use it in a with statement",
            ResourceWarning,
            source=self,
            stacklevel=2,
        )


def _close_all(routers: list[Router], resolvers: list[Resolver]) -> None:
    """Wait for one-way calls, then close resolvers, routers and the loop. Any thread."""
    began_s = monotonic_s()
    for router in routers:
        router.outbox.drain(began_s)
    for resolver in resolvers:
        resolver.close()
    until_s = monotonic_s()
    if not on_any_loop():
        until_s += FLUSH_S
    for router in routers:
        router.drain_oneway(until_s)
        router.close("client is closed")
    release_loop()
