"""Describe the work that a caller asks for, and the bytes that only its messages may have."""

from collections.abc import Iterator
from dataclasses import dataclass

ONWARD = "/onward"
"""Ends the name of a run that the method `hop` has asked for."""


@dataclass
class Job:
    """Tells a handler what to do.

    Attributes:
        name: the call's own name, whose first letter is the caller's identity.
        ballast: makes the request long; see `make_ballast`.
        size: the least size of each further message.
        count: how many messages each of the call's streams has.
        sleep_s: how long the handler takes.
        fails: the handler ends with NOT_FOUND and the call's name.
        is_onward: the method `hop` has passed the job on.
    """

    name: str
    ballast: bytes = b""
    size: int = 0
    count: int = 1
    sleep_s: float = 0.0
    fails: bool = False
    is_onward: bool = False

    @property
    def identity(self) -> str:
        """The name of the caller's token."""
        return self.name[0]

    def message(self, number: int) -> bytes:
        """Return the reply, or the message of a stream, that has this number."""
        word = f"{self.name}/{number};".encode()
        return word * (1 + self.size // len(word))

    def messages(self) -> Iterator[bytes]:
        """Yield the messages of a stream."""
        for number in range(self.count):
            yield self.message(number)

    def make_ballast(self, size: int) -> bytes:
        """Return so many bytes that the handler can recognise as this job's."""
        word = f"{self.name};".encode()
        return (word * (1 + size // len(word)))[:size]
