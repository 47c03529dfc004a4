"""`WrappingResolver`: the base of resolvers that ask the servers of another resolver's list."""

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

    Attributes:
        on_update: gets the lists that are passed on; None before `start` and after `close`.
        listed, passed: the last list of the inner resolver, and the last one that was passed on.
    """

    def __init__(
        self, inner: Resolver, loop: EventLoop, open_channel: Callable[[Endpoint], Channel]
    ) -> None:
        self.inner = inner
        self.loop = loop
        self.open_channel = open_channel
        self.on_update: Callable[[EndpointSet], object] | None = None
        self.listed = EndpointSet(())
        self.passed: EndpointSet | None = None

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        """See `Resolver`."""
        self.on_update = on_update
        self.inner.start(lambda listed: self.loop.post(partial(self.take_list, listed)))

    def error_state(self) -> RpcError | None:
        """See `Resolver`."""
        return self.inner.error_state()

    def refresh(self) -> None:
        """See `Resolver`."""
        self.inner.refresh()

    def close(self) -> None:
        """See `Resolver`."""
        self.inner.close()
        self.on_update = None
        self.loop.post(self.stop_asking)

    @abstractmethod
    def take_list(self, listed: EndpointSet) -> None:
        """Take a list of the inner resolver, which may arrive after `close`."""

    @abstractmethod
    def stop_asking(self) -> None:
        """End all questions to servers."""

    def publish(self, made: EndpointSet) -> None:
        """Pass a list on, unless it equals the last one."""
        if made != self.passed and (on_update := self.on_update) is not None:
            self.passed = made
            on_update(made)
