"""The sending half of PRPC: long frames and the frames of streams take turns. Pure.

A short call is sent at once, and so passes all that waits here. Frames wait in *queues*, which keep
their order: one for each stream and each long call. For a peer that reads fragments, a long frame
is cut so that it can take many turns.
"""

from abc import abstractmethod
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final

from libevrpc.net.pieces import LONG_BYTES, Frame, Part, Pieces, frame_of, move_parts
from libevrpc.protocols.engine import STREAM_UNSENT_BYTES, TURN_BYTES, Engine, Sender
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.prpc.codec import FRAGMENT_MAGIC, FRAGMENT_SLOTS, HEADER

WHOLE_BYTES: Final = 128 * 1024
"""A frame up to this length is never cut. No first fragment is shorter, so it has the meta."""


@dataclass(slots=True, eq=False)
class _Queue:
    """Frames that are sent in order.

    Attributes:
        is_call: they count as `unsent_call_bytes`.
        sender: the call whose request is its only frame.
        parts, sizes: the bytes of the frames, and how many are left of each.
        slot: of its first frame, while that is sent in fragments.
    """

    key: Hashable
    is_call: bool
    sender: Sender | None
    parts: deque[Part] = field(default_factory=deque)
    sizes: deque[int] = field(default_factory=deque)
    unsent_bytes: int = 0
    slot: int | None = None


class PrpcSender(Engine):
    """Writes the frames of one connection; see `Engine`.

    Attributes:
        peer_reads_fragments: the peer has announced them, with the other extensions of transfers.
        awaits_peer: that is about to be known, and no queue has a turn until then.
    """

    __slots__ = (
        "_queues",
        "_slot_waiters",
        "_slots",
        "_turns",
        "awaits_peer",
        "peer_reads_fragments",
    )

    def __init__(self, limits: MessageLimits) -> None:
        super().__init__(limits)
        self.peer_reads_fragments = False
        self.awaits_peer = False
        self._queues: dict[Hashable, _Queue] = {}
        # Each queue is in one of these two, whose keys are in the order of their turns.
        self._turns: dict[_Queue, None] = {}
        self._slot_waiters: dict[_Queue, None] = {}
        self._slots: frozenset[int] = _NO_SLOTS  # those in use

    def send_call(self, key: Hashable, frame: Frame, sender: Sender | None = None) -> bool:
        """Queue a request or a reply if it has to take turns; return False if it need not."""
        size = len(frame)
        if size < LONG_BYTES:
            return False
        fits = size <= self.round_bytes and not self._queues
        if (fits or not self.peer_reads_fragments) and not self.awaits_peer:
            return False
        self._append(self._new_queue(key, True, sender), frame)
        return True

    def send_in_order(self, key: Hashable, frame: Frame, is_message: bool) -> None:
        """Send a frame behind the earlier ones with this key. Only messages wait for a turn."""
        is_first_in_turn = not self._queues and len(frame) <= self.round_bytes
        if is_first_in_turn or not (is_message or len(frame) >= LONG_BYTES or key in self._queues):
            self.output.append(frame)
        else:
            self._append(self._queues.get(key) or self._new_queue(key, False, None), frame)

    def queued_bytes(self, key: Hashable) -> int:
        """Return how much waits with this key. Needs no lock."""
        queue = self._queues.get(key)
        return 0 if queue is None else queue.unsent_bytes

    def drop_queue(self, key: Hashable) -> bool:
        """Send no more of what waits with this key; return False if nothing does."""
        if (queue := self._queues.pop(key, None)) is None:
            return False
        self._turns.pop(queue, None)
        self._slot_waiters.pop(queue, None)
        self._count(queue, -queue.unsent_bytes)
        if queue.slot is not None:  # an empty fragment makes the peer drop the earlier ones
            self.output.append(HEADER.pack(FRAGMENT_MAGIC, 0, queue.slot))
            self._free_slot(queue)
        return True

    def data_to_send(self) -> list[Frame]:
        """See `Engine`. The queues send in turn, about `round_bytes` together."""
        output = self.output
        self.output = []
        if not (self._turns and self.round_bytes) or self.awaits_peer:
            return output
        turns = self._turns
        parts: list[Part] = []
        taken_bytes = 0
        while turns and (left_bytes := self.round_bytes - taken_bytes) > 0:
            queue = next(iter(turns))
            del turns[queue]
            turn_bytes = min(TURN_BYTES, left_bytes) if turns else left_bytes
            taken_bytes += self._take_turn(queue, turn_bytes, parts)
            if not queue.sizes:
                del self._queues[queue.key]
                if queue.sender is not None:  # before its last byte, a request cannot have run
                    queue.sender.offset = -1
            elif queue not in self._slot_waiters:
                turns[queue] = None
        output.append(frame_of(parts, taken_bytes))
        return output

    def _take_turn(self, queue: _Queue, turn_bytes: int, parts: list[Part]) -> int:
        """Move whole frames or one fragment from a queue to `parts`; return how many bytes."""
        sizes = queue.sizes
        whole_bytes = max(turn_bytes, WHOLE_BYTES)
        size = 0
        if queue.slot is None and (sizes[0] <= whole_bytes or not self.peer_reads_fragments):
            size = sizes.popleft()
            while sizes and size + sizes[0] <= turn_bytes:
                size += sizes.popleft()
        elif queue.slot is not None or self._take_slot(queue):
            size = min(sizes[0], whole_bytes)
            parts.append(HEADER.pack(FRAGMENT_MAGIC, size, queue.slot))
            sizes[0] -= size
            if not sizes[0]:
                sizes.popleft()
                self._free_slot(queue)
        move_parts(queue.parts, size, parts)
        was_full = queue.unsent_bytes >= STREAM_UNSENT_BYTES
        self._count(queue, -size)
        if was_full and queue.unsent_bytes < STREAM_UNSENT_BYTES and not queue.is_call:
            self.on_room(queue.key)
        return size

    def _take_slot(self, queue: _Queue) -> bool:
        """Give a queue a slot for the fragments of its first frame, or let it wait for one."""
        for slot in range(FRAGMENT_SLOTS):
            if slot not in self._slots:
                self._slots |= {slot}
                queue.slot = slot
                return True
        self._slot_waiters[queue] = None
        return False

    def _free_slot(self, queue: _Queue) -> None:
        if self._slot_waiters:
            waiter = next(iter(self._slot_waiters))
            del self._slot_waiters[waiter]
            waiter.slot = queue.slot
            self._turns[waiter] = None
        else:
            self._slots -= {queue.slot}
        queue.slot = None

    def _new_queue(self, key: Hashable, is_call: bool, sender: Sender | None) -> _Queue:
        queue = _Queue(key, is_call, sender)
        self._queues[key] = queue
        self._turns[queue] = None
        return queue

    def _append(self, queue: _Queue, frame: Frame) -> None:
        queue.parts += filter(None, frame.parts) if isinstance(frame, Pieces) else (frame,)
        queue.sizes.append(len(frame))
        self._count(queue, len(frame))

    def _count(self, queue: _Queue, change_bytes: int) -> None:
        queue.unsent_bytes += change_bytes
        self.unsent_bytes += change_bytes
        if queue.is_call:
            self.unsent_call_bytes += change_bytes

    @abstractmethod
    def on_room(self, key: Hashable) -> None:
        """Note that less than `STREAM_UNSENT_BYTES` wait with a key of `send_in_order` now."""


_NO_SLOTS: Final = frozenset[int]()
