"""Start the processes of network.py, give them orders, and read what they use."""

import json
import os
import select
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NoReturn

from launch.process import Process, ServiceError

MIB = 2**20
TIMEOUT_S = 300.0
"""Deadline of a call that is measured. A message of 50 MiB can take minutes on a lossy link."""
ANSWER_S = 2 * TIMEOUT_S
"""Longest wait for a line of a child."""


class Child:
    """A process that runs a function of a file in this folder. It ends with `stack`. One thread.

    Args:
        role: the module and the function, such as `network_grpc.serve`. The module must call
            `play` when it is run.
        arguments: for the function; they travel as JSON.
        around: see `Process`.
    """

    def __init__(
        self, stack: ExitStack, role: str, *arguments: object, around: Sequence[str] = ()
    ) -> None:
        module, function = role.split(".")
        program = Path(__file__).resolve().with_name(f"{module}.py")
        log = Path(stack.enter_context(TemporaryDirectory()), f"{role}.log")
        words = [sys.executable, str(program), function, json.dumps(arguments)]
        self.process = Process(words, log, around=around).start()
        stack.callback(self.process.kill)
        self._resident_bytes = 0

    @cached_property
    def address(self) -> str:
        """Wait until it has started; return where it listens, if it does."""
        return str(self._answer())

    def ask(self, order: str, *arguments: object) -> Any:
        """Call a method of the object that the child has passed to `obey`; return the result."""
        _ = self.address  # its first line answers no order
        with suppress(BrokenPipeError):  # `_answer` shows the log of a child that has ended
            self.process.stdin.write(json.dumps([order, *arguments]).encode() + b"\n")
            self.process.stdin.flush()
        return self._answer()

    def _answer(self) -> Any:
        output = self.process.stdout
        if not (select.select([output], [], [], ANSWER_S)[0] and (line := output.readline())):
            raise ServiceError(f"{self.process.name} gave no answer\n{self.process.log_tail()}")
        return json.loads(line)

    def processor_s(self) -> float:
        """Return the processor time of all its threads, more exactly than in ticks of 10 ms."""
        return time.clock_gettime(~self.process.pid << 3 | 2)  # as clock_getcpuclockid(3) does

    def watch_memory(self) -> None:
        """Let `grown_bytes` count from now."""
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")  # resets the peak; see proc(5)
        self._resident_bytes = self.process.memory_bytes()

    def grown_bytes(self) -> int:
        """Return how far its resident memory has risen, at the peak, since `watch_memory`."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return max(0, int(status.partition("VmHWM:")[2].split()[0]) * 1024 - self._resident_bytes)


# -- in the child --------------------------------------------------------------------------------


def play(functions: Mapping[str, Any]) -> None:
    """Run the function that `Child` has named."""
    functions[sys.argv[1]](*json.loads(sys.argv[2]))


def announce(address: str = "") -> None:
    """Tell the parent that this child has started."""
    print(json.dumps(address), flush=True)


def obey(servant: object) -> NoReturn:
    """Call a method of `servant` for each `Child.ask`, until the parent ends."""
    announce()
    for line in sys.stdin:
        order, *arguments = json.loads(line)
        print(json.dumps(getattr(servant, order)(*arguments)), flush=True)
    os._exit(0)
