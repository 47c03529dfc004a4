"""The data plane; its source is in plane_c."""

from typing import Any

def decode(data: bytes, request: bool, /) -> tuple[bytes, int, int, int, bytes] | None:
    """Return names, id, time-out, content type and payload of a usual frame. For tests."""

class Poller:
    def __init__(
        self,
        loop: object,
        thread: object,
        workers: object,
        connections: dict[int, Any],
        epoll_fd: int,
        body_reply_calls_max: tuple[int, int, int],
        longest_warn_fast_s: tuple[float, float, float],
        context_scope_variable_and_class: tuple[object, object, type],
        /,
    ) -> None: ...
    def poll(self, timeout_s: float, /) -> list[tuple[int, int]] | tuple[Any, bool]:
        """Serve usual requests until the loop has something to do; return the events left to it.

        A thread that has lost the role gets its call's outcome, and whether the handler returned.
        """
    def stand_by(self) -> tuple[Any, Any, bytes, bytes, bytes, Any] | None:
        """Wait for the role; return connection, method and meta of the overtaken call, the unsent
        replies, the unread bytes and the call's scope. None after `close`.
        """
    def is_lent(self) -> bool:
        """Return True within a worker's handler that `poll` has called."""
    def lent_s(self) -> float:
        """Return the seconds spent in such handlers, up to now."""
    def give_up(self) -> None:
        """Have the role moved now. For such a handler."""
    def abandon(self) -> None:
        """Take the role from a handler that has forked. In the child."""
    def close(self) -> None: ...

class Reader:
    def __init__(
        self, fd: int, body_bytes_max: int, calls_max: int, reply_class: type, /, *stages: object
    ) -> None: ...
    def run(self, connection: object, call: object, frame: object, /) -> bool:
        """Do `Connection.run`; return False, having done nothing, where Python has to."""
    def deliver(self, connection: object, data: bytes, /) -> bytes:
        """Complete the calls of usual replies, on the loop; return what follows them."""
