"""Valid conversations between h2 and each of our ends, in random order and in random pieces.

h2 raises if we exceed a window or a frame size, or send on a closed stream. At the end every call
that was not reset must have got all its messages, and our engine must hold nothing.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any

from h2 import events as theirs
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes

from libevrpc.protocols import events as ours
from libevrpc.protocols.detection import AdapterContext
from libevrpc.protocols.engine import ROUND_BYTES_MAX, RequestExtras
from libevrpc.protocols.events import BOTH_STREAMS, UNARY
from libevrpc.protocols.grpc.client import GrpcClient, GrpcEncoder
from libevrpc.protocols.grpc.messages import PREFIX
from libevrpc.protocols.grpc.server import GrpcServer

LIMITS = ours.MessageLimits(body_bytes_max=400_000)
"""Low, so that long messages have to wait for each other."""
_SIZES = (0, 1, 30, 30, 30, 4091, 4092, 20_000, 70_000, 400_000)
_BLOB = Random(0).randbytes(500_000)


def server_engine(
    calls_max: int = 100,
    clock: Callable[[], float] | None = None,
    limits: ours.MessageLimits = LIMITS,
) -> GrpcServer:
    """Return a server that has every method; those named Many or Both stream in both directions."""

    def find(service: str, method: str) -> Any:
        streams = BOTH_STREAMS if method in ("Many", "Both") else UNARY
        return SimpleNamespace(service=service, method=method, shape=None, streams=streams)

    context = AdapterContext(limits, find, str, bool, lambda _: True, calls_max=calls_max)
    return GrpcServer(context, None, clock or count().__next__)  # so fast, nothing is a flood


def request_head(method: str) -> list[tuple[str, str]]:
    """Return the headers of a call to `server_engine`."""
    pseudo = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": f"/a.B/{method}"}
    return [*pseudo.items(), ("content-type", "application/grpc")]


@dataclass
class _Call:
    """A call whose requests are sent back as its responses."""

    many: bool
    messages: list[bytes]
    unsent: bytearray = field(default_factory=bytearray)  # by h2
    echoed: bytearray = field(default_factory=bytearray)
    may_end: bool = False  # h2 ends its side once `unsent` is empty
    done: bool = False
    reset: bool = False


def _framed(messages: list[bytes]) -> bytes:
    return b"".join(PREFIX.pack(0, len(each)) + each for each in messages)


class _Conversation(ABC):
    """What both directions have in common: two links, h2's windows, and work that is put off."""

    def __init__(self, rng: Random, engine: Any, is_client: bool) -> None:
        self.rng, self.engine = rng, engine
        self.peer = H2Connection(H2Configuration(not is_client, "latin-1"))
        self.peer.initiate_connection()
        self.to_ours, self.to_theirs = bytearray(), bytearray()
        self.calls: dict[int, _Call] = {}  # by stream
        self.later: deque[Callable[[], object]] = deque()
        self.settings_sent = 1

    def new_call(self) -> _Call:
        rng, many = self.rng, self.rng.randrange(2) == 0
        sizes = rng.choices(_SIZES, k=rng.randrange(4) if many else 1)
        return _Call(many, [_BLOB[(at := rng.randrange(999)) : at + size] for size in sizes])

    def run(self) -> int:
        rng = self.rng
        chosen = (self.begin, self.reset, self.change_settings, lambda: self.peer.ping(bytes(8)))
        usual = (self.send, self.deliver_to_ours, self.deliver_to_theirs, self.work)
        for step in rng.choices((*chosen, *usual), (4, 1, 2, 1, 8, 8, 8, 8), k=rng.randrange(150)):
            step()
        for _ in range(5000):
            if self.is_over():
                break
            for step in usual:
                step()
        assert self.is_over(), "the calls do not end"
        assert not self.engine.unsent_bytes
        assert not self.engine.stream_counts()[0]
        assert not [number for number in self.calls if self.engine.has_room(number)]
        return len(self.calls)

    def is_over(self) -> bool:
        self.to_ours += self.peer.data_to_send()
        self.collect(False)
        ended = all(call.done or call.reset for call in self.calls.values())
        return ended and not (self.to_ours or self.to_theirs or self.later)

    def is_open(self, number: int) -> bool:
        stream = self.peer.streams.get(number)
        return stream is not None and not stream.closed

    def change_settings(self) -> None:
        if not self.settings_sent:  # h2 applies all that are outstanding at the first answer
            self.settings_sent = 1
            key, values = self.rng.choice(
                (
                    (SettingCodes.INITIAL_WINDOW_SIZE, (9000, 65535, 2**20)),
                    (SettingCodes.MAX_FRAME_SIZE, (2**14, 2**15, 2**22)),
                    (SettingCodes.HEADER_TABLE_SIZE, (0, 100, 4096)),
                )
            )
            self.peer.update_settings({key: self.rng.choice(values)})

    def reset(self) -> None:
        if numbers := list(filter(self.is_open, self.calls)):
            self.peer.reset_stream(number := self.rng.choice(numbers), 8)
            self.calls[number].reset = True

    def send(self) -> None:
        for number, call in self.calls.items():
            if not self.is_open(number) or self.rng.randrange(3) == 0:
                continue
            padding = self.rng.choice((None, None, 0, 9))
            room = min(
                self.peer.local_flow_control_window(number), self.peer.max_outbound_frame_size
            )
            size = min(room - 10, self.rng.choice((2, 7, 5000, 2**20, 2**20)))
            if call.unsent and size > 0:
                self.peer.send_data(number, bytes(call.unsent[:size]), pad_length=padding)
                del call.unsent[:size]
            elif call.may_end and not call.unsent:
                call.may_end = False
                self.end(number)

    def piece_of(self, link: bytearray) -> bytes:
        piece = bytes(link[: self.rng.choice((1, 8, 100, 30_000, 2**21, 2**21))])
        del link[: len(piece)]
        return piece

    def deliver_to_ours(self) -> None:
        self.to_ours += self.peer.data_to_send()
        if self.to_ours:
            self.engine.receive(self.piece_of(self.to_ours))
        self.collect(self.rng.randrange(4) == 0)

    def collect(self, crowded: bool) -> None:
        self.engine.round_bytes = 0 if crowded else ROUND_BYTES_MAX
        while frames := self.engine.data_to_send():
            self.to_theirs += b"".join(map(bytes, frames))
        for event in self.engine.take_events():
            assert not isinstance(event, ours.Broken | ours.Rejected), event
            self.on_our_event(event)

    def deliver_to_theirs(self) -> None:
        piece = self.piece_of(self.to_theirs)
        # h2 applies its settings only between reads, so it gets less than a frame beyond them.
        step = 9 if self.settings_sent and len(piece) < 300 else 2**14
        for start in range(0, len(piece), step):
            for event in self.peer.receive_data(piece[start : start + step]):
                if isinstance(event, theirs.DataReceived):
                    self.later.append(partial(self.open_windows, event))
                self.settings_sent -= isinstance(event, theirs.SettingsAcknowledged)
                assert not isinstance(event, theirs.ConnectionTerminated), event
                self.on_their_event(event)

    def open_windows(self, event: Any) -> None:
        if size := event.flow_controlled_length:
            self.peer.increment_flow_control_window(size)
            if self.is_open(event.stream_id):
                self.peer.increment_flow_control_window(size, event.stream_id)

    def work(self) -> None:
        for _ in range(self.rng.randrange(len(self.later) + 1)):
            self.later.popleft()()

    @abstractmethod
    def begin(self) -> None:
        """Let the client start a call."""

    @abstractmethod
    def end(self, number: int) -> None:
        """Let h2 end its side of a stream."""

    @abstractmethod
    def on_our_event(self, event: Any) -> None:
        """Check or answer an event of our engine."""

    @abstractmethod
    def on_their_event(self, event: Any) -> None:
        """Check or answer an event of h2."""


class _WithOurServer(_Conversation):
    def __init__(self, rng: Random) -> None:
        super().__init__(rng, server_engine(), is_client=False)
        self.requests: dict[int, ours.Request] = {}

    def begin(self) -> None:
        call = self.calls[number := self.peer.get_next_available_stream_id()] = self.new_call()
        call.unsent, call.may_end = bytearray(_framed(call.messages)), True
        head = [*request_head("Many" if call.many else "One"), ("number", str(number))]
        if self.rng.randrange(40):
            self.peer.send_headers(number, head, priority_weight=self.rng.choice((None, 7)))
        else:  # with a priority too, h2 would exceed the size of a frame
            self.peer.send_headers(number, [*head, ("long", "~" * 11_000)])

    def end(self, number: int) -> None:
        if self.rng.randrange(4):
            self.peer.end_stream(number)
        else:
            self.peer.send_headers(number, [("a", "trailer")], end_stream=True)

    def on_our_event(self, event: Any) -> None:
        engine = self.engine
        if isinstance(event, ours.Request):
            assert (event.user_fields or {})["number"] == str(event.correlation_id)
            self.requests[event.correlation_id] = event
            if event.streams is None:
                self.later.append(partial(engine.respond, event, event.payload))
        elif isinstance(event, ours.Message):
            self.later.append(partial(engine.consumed, event.stream_id, len(event.data)))
            self.later.append(partial(engine.send_message, event.stream_id, event.data))
        elif isinstance(event, ours.StreamEnd) and event.stream_id in self.requests:
            self.later.append(partial(engine.respond, self.requests[event.stream_id], b""))

    def on_their_event(self, event: Any) -> None:
        call = self.calls.get(getattr(event, "stream_id", 0))
        if call is not None and isinstance(event, theirs.DataReceived):
            call.echoed += event.data
        elif call is not None and isinstance(event, theirs.StreamEnded):
            assert call.echoed == _framed(call.messages)
            call.done = True
        assert not isinstance(event, theirs.StreamReset), event


class _WithOurClient(_Conversation):
    def __init__(self, rng: Random) -> None:
        clock = count().__next__
        super().__init__(rng, GrpcClient(LIMITS, ("http", "a"), bytes, clock), is_client=True)
        self.unopened: dict[int, list[bytes]] = {}  # their messages wait for room

    def begin(self) -> None:
        # The streams are opened in this order, so each has the id of its call.
        call = self.calls[number := 2 * len(self.calls) + 1] = self.new_call()
        extras = RequestExtras(streams=BOTH_STREAMS) if call.many else None
        fields = {"long": "~" * 20_000} if self.rng.randrange(9) == 0 else None
        body = b"" if call.many else call.messages[0]
        prepared = GrpcEncoder("a.B", "C", 0).encode(number, body, 0, fields, extras)
        self.engine.request(SimpleNamespace(correlation_id=number, deadline_s=1e7), prepared)
        if call.many:
            self.unopened[number] = call.messages

    def reset(self) -> None:
        if self.rng.randrange(2):
            super().reset()
        elif numbers := [each for each in self.calls if self.engine.has_room(each)]:
            self.engine.cancel(number := self.rng.choice(numbers), False)
            self.calls[number].reset = True

    def end(self, number: int) -> None:
        self.peer.send_headers(number, [("grpc-status", "0")], end_stream=True)

    def on_our_event(self, event: Any) -> None:
        if isinstance(event, ours.Writable) and event.stream_id in self.unopened:
            for message in self.unopened.pop(event.stream_id):
                self.later.append(partial(self.engine.send_message, event.stream_id, message))
            self.later.append(partial(self.engine.end_stream, event.stream_id))
        elif isinstance(event, ours.Message):
            self.calls[event.stream_id].echoed += _framed([event.data])
            self.later.append(partial(self.engine.consumed, event.stream_id, len(event.data)))
        elif isinstance(event, ours.Reply):
            call = self.calls[event.correlation_id]
            call.done, echoed = True, call.echoed if call.many else _framed([event.payload])
            assert call.reset or (not event.error_code and echoed == _framed(call.messages))

    def on_their_event(self, event: Any) -> None:
        call = self.calls.get(getattr(event, "stream_id", 0))
        if isinstance(event, theirs.RequestReceived) and self.is_open(event.stream_id):
            self.peer.send_headers(event.stream_id, [(":status", "200")])
        elif call is not None and isinstance(event, theirs.DataReceived):
            call.unsent += event.data
        elif call is not None and isinstance(event, theirs.StreamEnded):
            call.may_end = True
        elif call is not None and isinstance(event, theirs.StreamReset):
            assert call.reset, event


def converse_with_our_server(rng: Random) -> int:
    """Let h2 call our server; return the number of calls."""
    return _WithOurServer(rng).run()


def converse_with_our_client(rng: Random) -> int:
    """Let our client call h2; return the number of calls."""
    return _WithOurClient(rng).run()
