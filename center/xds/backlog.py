"""Count the responses that wait for clients to read them, and find the clients that do not read."""

from collections.abc import Iterable

from libevrpc.server.subscriptions import Subscriber

BYTES_MAX = 128 << 20
"""Of all responses that wait. Beyond it, only short ones are sent."""
SHORT_BYTES = 8192
"""The resources of a short response have at most this size, which is about 150 servers."""
UNREAD_S, PROGRESS_BYTES = 5.0, 16 << 10
"""A client does not read if responses wait for it, and it takes fewer bytes in this time."""
_OVERHEAD_BYTES = 4096
"""Stands for the objects of a call, which a response that waits keeps after the call's end."""


class Backlog:
    """See the module. A response counts in full until its last byte is taken: it is one object."""

    def __init__(self) -> None:
        self._sizes: dict[Subscriber, list[int]] = {}  # the oldest response first
        self._recent: set[Subscriber] = set()  # sent to since they were last counted
        self._progress: dict[Subscriber, tuple[float, int]] = {}  # time, and bytes taken until then
        self._bytes = 0

    def __bool__(self) -> bool:
        return bool(self._sizes)

    @property
    def is_full(self) -> bool:
        """True beyond `BYTES_MAX`."""
        return self._bytes > BYTES_MAX

    def room_for(self, subscriber: Subscriber) -> int | None:
        """Return the largest size that may be sent to a subscriber now; None: any."""
        if self._bytes <= BYTES_MAX:
            return None
        return 0 if subscriber.unsent_bytes else SHORT_BYTES

    def add(self, subscriber: Subscriber, size: int) -> None:
        """Count a response that has just been sent."""
        self._sizes.setdefault(subscriber, []).append(size)
        self._recent.add(subscriber)
        self._bytes += size + _OVERHEAD_BYTES

    def count_recent(self) -> None:
        """Forget what the kernel has taken at once, before that fills the backlog."""
        if self._bytes > BYTES_MAX // 2:
            self._count(self._recent)
            self._recent.clear()

    def count_all(self, now_s: float) -> list[Subscriber]:
        """Forget all that has been taken; return the subscribers that do not read."""
        self._count(list(self._sizes))
        self._recent.clear()
        for subscriber in self._sizes:
            taken, before = subscriber.transport.bytes_out, self._progress.get(subscriber)
            if before is None or taken - before[1] >= PROGRESS_BYTES:
                self._progress[subscriber] = now_s, taken
        return [each for each, (at_s, _) in self._progress.items() if now_s - at_s >= UNREAD_S]

    def _count(self, subscribers: Iterable[Subscriber]) -> None:
        for subscriber in subscribers:
            sizes, unsent = self._sizes[subscriber], subscriber.unsent_bytes
            taken = len(sizes)
            while taken and unsent > 0:
                taken -= 1
                unsent -= sizes[taken]
            self._bytes -= sum(sizes[:taken]) + taken * _OVERHEAD_BYTES
            del sizes[:taken]
            if not sizes:
                del self._sizes[subscriber]
                self._progress.pop(subscriber, None)
