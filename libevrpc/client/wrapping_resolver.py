"""`WrappingResolver`: the base of resolvers that ask the servers of another resolver's list."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.channel.channel import Channel
from libevrpc.errors import RpcError
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.registry.base import Resolver


class WrappingResolver(ABC):
    """Takes the lists of another resolver, and passes on changed ones; see `Resolver`.

    All state belongs to the background loop.

    Args:
        open_channel: makes the channel on which a server is asked.
    """

    def __init__(
        self, inner: Resolver, loop: EventLoop, open_channel: Callable[[Endpoint], Channel]
    ) -> None:
        self._inner = inner
        self._loop = loop
        self._open_channel = open_channel
        self._on_update: Callable[[EndpointSet], object] | None = None  # None also after `close`
        self._listed = EndpointSet(())
        self._passed: EndpointSet | None = None

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        """See `Resolver`."""
        self._on_update = on_update
        self._inner.start(lambda listed: self._loop.post(partial(self._take_list, listed)))

    def error_state(self) -> RpcError | None:
        """See `Resolver`."""
        return self._inner.error_state()

    def refresh(self) -> None:
        """See `Resolver`."""
        self._inner.refresh()

    def close(self) -> None:
        """See `Resolver`."""
        self._inner.close()
        self._on_update = None
        self._loop.post(self._close)

    @abstractmethod
    def _take_list(self, listed: EndpointSet) -> None:
        """Take a list of the inner resolver, which may arrive after `close`."""

    @abstractmethod
    def _close(self) -> None:
        """End all questions to servers."""

    def _publish(self, made: EndpointSet) -> None:
        """Pass a list on, unless it equals the last one."""
        if made != self._passed and (on_update := self._on_update) is not None:
            self._passed = made
            on_update(made)
