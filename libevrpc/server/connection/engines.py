"""`Engines`: finds the protocol of each message on a connection, and keeps an engine for each."""

from collections.abc import Callable, Sequence

from libevrpc.call.binding import Binding, BindingOwner
from libevrpc.net.transport import Transport
from libevrpc.protocols.detection import ProtocolAdapter, detect
from libevrpc.protocols.engine import ServerEngine


class Engines:
    """The engines of one connection, each with its binding. Loop thread only, but for `binding_of`.

    Args:
        names_with: see `ServerEngine.set_identities`.

    Attributes:
        current: reads the next bytes; None while their protocol is not known.
        bindings: in the order of their first messages.
        names: the names of their protocols; one that HTTP's CONNECT has led to is not listed.
        undecided: the first bytes of a message whose protocol is not known yet.
    """

    __slots__ = (
        "_adapters",
        "_names_with",
        "_owner",
        "_transport",
        "bindings",
        "current",
        "names",
        "undecided",
    )

    def __init__(
        self,
        adapters: Sequence[ProtocolAdapter],
        transport: Transport,
        owner: BindingOwner,
        names_with: Callable[[bytes | None], tuple[str, ...]] = lambda _: (),
    ) -> None:
        self._names_with = names_with
        self._adapters = adapters
        self._transport = transport
        self._owner = owner
        self.undecided = b""
        self.current: Binding[ServerEngine] | None = None
        self.bindings: tuple[Binding[ServerEngine], ...] = ()
        self.names: tuple[str, ...] = ()

    @property
    def partial(self) -> bool:
        """True in the middle of a message."""
        if self.current is None:
            return bool(self.undecided)
        return self.current.engine.partial

    @property
    def greeted(self) -> bool:
        """True if the peer has sent a hello."""
        return any(binding.engine.greeted for binding in self.bindings)

    @property
    def lack_heartbeats(self) -> bool:
        """True if the peer has used a protocol without hello and heartbeats."""
        return any(not binding.engine.features.heartbeats for binding in self.bindings)

    @property
    def unsent_bytes(self) -> int:
        """What waits in the engines for the peer's window."""
        return sum(binding.engine.unsent_bytes for binding in self.bindings)

    @property
    def end_may_be_answer(self) -> bool:
        """True while the peer may be one that takes the end of the connection for an answer."""
        return not self.bindings and any(adapter.resets for adapter in self._adapters)

    def on_closed(self, owner: BindingOwner) -> None:
        """Send further events of the engines to another owner: the connection has ended."""
        self._owner = owner
        for binding in self.bindings:
            binding.owner = owner
            binding.engine.on_closed()

    def binding_of(self, engine: ServerEngine) -> Binding[ServerEngine]:
        """Return the binding of an engine. Thread-safe."""
        for binding in self.bindings:
            if binding.engine is engine or binding.engine is engine.carrier:
                return binding
        raise AssertionError("the engine is of another connection")

    def choose(self, data: bytes) -> bytes:
        """Detect the protocol of the next message, and set `current` to its engine.

        Returns:
            The bytes of the message so far, or none if more are needed to decide.

        Raises:
            ProtocolError: the message belongs to no protocol of this port.
        """
        data = self.undecided + data
        self.undecided = b""
        adapter = detect(self._adapters, data, not self.bindings)
        if adapter is None:
            self.undecided = data
            return b""
        if adapter.resets:
            self._transport.reset_at_end()
        elif self.end_may_be_answer:
            self._transport.end_plainly()
        if adapter.name not in self.names:
            engine = adapter.open()
            engine.set_identities(self._names_with)
            self.bindings += (Binding(engine, self._transport, self._owner),)
            self.names += (adapter.name,)
        self.current = self.bindings[self.names.index(adapter.name)]
        return data

    def switch_to(self, engine: ServerEngine | None) -> None:
        """Let an engine read to the end of the connection; None: detect the next protocol."""
        if engine is not None and all(binding.engine is not engine for binding in self.bindings):
            self.bindings += (Binding(engine, self._transport, self._owner),)
        self.current = None if engine is None else self.binding_of(engine)
