"""Write and read the events of a seed, which all of its processes append to one file.

Times are those of the monotonic clock, which the processes of one Linux system share.
"""

import os
from pathlib import Path
from typing import Literal

import msgspec

from swarm.drawing import LONG_S, Fault, Method, Protocol, Service, Style

LEFT = "LEFT"
"""The status of a call whose caller has dropped its stream or cancelled its task."""
WRITE_THROUGH = "through"
"""Begins the keys whose counts are written in each call. The others are written by `save`."""


class Began(msgspec.Struct, tag=True):
    """A handler has begun. `run` is its number within the process."""

    name: str
    pid: int
    run: int
    at_s: float


class Finished(msgspec.Struct, tag=True):
    """A handler has ended. It was `interrupted` if it was cancelled or its stream broke."""

    pid: int
    run: int
    interrupted: bool = False


class Called(msgspec.Struct, tag=True):
    """A call has ended at its caller.

    Attributes:
        role: who made the call. A `flood` is ordered, a `backlog` is known to be accepted, a
            `stalled` call waits in a stalled link, and a `probe` meets a server at rest.
        status: the name of the status code, `LEFT`, or the class of another exception.
        count, received: how many replies a successful call has, and how many have arrived.
        fails: the handler was told to fail.
        cancels: the caller was going to cancel the call.
        closed: the closing of its client had begun when the call ended.
        key, answer: of a call to a counter.
        routed: its client follows the center's map, and thus knows the owners.
    """

    name: str
    role: Literal["load", "flood", "bystander", "backlog", "stalled", "probe"] = "load"
    service: Service = "typed"
    method: Method = "thread"
    style: Style = "blocking"
    timeout_s: float = LONG_S
    idempotent: bool = False
    count: int = 1
    fails: bool = False
    cancels: bool = False
    began_s: float = 0.0
    ended_s: float = 0.0
    status: str = "OK"
    errno: int = 0
    text: str = ""
    received: int = 0
    closed: bool = False
    protocol: Protocol = "prpc"
    key: str = ""
    answer: int = 0
    routed: bool = False

    @property
    def is_patient(self) -> bool:
        """Whether the call has the long deadline."""
        return self.timeout_s >= LONG_S

    @property
    def reads_stream(self) -> bool:
        """Whether the responses are a stream."""
        return self.method.endswith(("down", "both"))

    @property
    def sends_stream(self) -> bool:
        """Whether the requests are a stream."""
        return self.method.endswith(("up", "both"))


class Used(msgspec.Struct, tag=True):
    """A key's load has begun, the call `name` has added to it, or its save is done.

    The last event of each key has the count that is `stored` after all servers have stopped.
    """

    what: Literal["load", "add", "save", "stored"]
    key: str
    pid: int = 0
    count: int = 0
    fence: int = 0
    name: str = ""


class Struck(msgspec.Struct, tag=True):
    """A fault is over. `killed` is the process that got SIGKILL, if any did."""

    fault: Fault
    node: int
    began_s: float
    ended_s: float
    killed: int = 0


class Violation(msgspec.Struct, tag=True):
    """A rule was broken. The report shows the first violation of each `kind`."""

    kind: str
    text: str


Event = Began | Finished | Called | Used | Struck | Violation


class History:
    """Appends events to a file. Threads and processes may share it, since each is one write."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def add(self, event: Event) -> None:
        """Write an event without a buffer, so that a SIGKILL does not lose it."""
        os.write(self._descriptor, msgspec.json.encode(event) + b"\n")

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)


def read_history(path: Path) -> list[Event]:
    """Return the events of a file, in the order in which they were written."""
    events: list[Event] = msgspec.json.Decoder(Event).decode_lines(path.read_bytes())
    return events
