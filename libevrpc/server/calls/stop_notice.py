"""`StopNotice`: lets the handlers that still run learn that their server is stopping."""

import contextlib
import threading
from collections.abc import Callable, Iterator


class StopNotice(threading.Event):
    """An event that also wakes those who wait for something else as well. Thread-safe."""

    def __init__(self) -> None:
        super().__init__()
        self._wakers: dict[object, Callable[[], object]] = {}

    def set(self) -> None:
        """Set the event, and call the functions of `waking`."""
        super().set()  # before the functions are read: `waking` does the reverse
        for wake in self._wakers.copy().values():
            wake()

    @contextlib.contextmanager
    def waking(self, wake: Callable[[], object]) -> Iterator[None]:
        """Call `wake` if the event is set before the `with` block ends; perhaps twice."""
        self._wakers[key := object()] = wake
        try:
            if self.is_set():
                wake()
            yield
        finally:
            del self._wakers[key]
