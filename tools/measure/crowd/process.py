"""Run an object in a process of its own, and call its methods."""

import multiprocessing
import resource
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import psutil
from launch.process import ServiceError

ANSWER_S = 180.0


class Remote:
    """The object that `make(*arguments)` returns in a new process; `with` ends that."""

    def __init__(self, make: Callable[..., object], *arguments: object) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, make, arguments), daemon=True)
        self._process.start()
        theirs.close()

    def begin(self, method: str, *arguments: object) -> None:
        """Call a method; `result` waits for it."""
        self._pipe.send((method, arguments))

    def result(self) -> Any:
        """Return the result of the oldest call; raise ServiceError if it takes too long."""
        if not self._pipe.poll(ANSWER_S):
            raise ServiceError(f"a process of the benchmark has not answered for {ANSWER_S:g} s")
        return self._pipe.recv()

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method and return its result."""
        self.begin(method, *arguments)
        return self.result()

    def processor_s(self) -> float:
        """Return the processor time that the process has used, in user and kernel mode."""
        times = psutil.Process(self._process.pid).cpu_times()
        return float(times.user + times.system)

    def __enter__(self) -> Remote:
        return self

    def __exit__(self, *exception: object) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _serve(pipe: Connection, make: Callable[..., object], arguments: tuple[object, ...]) -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    made = make(*arguments)
    while True:
        method, arguments = pipe.recv()
        pipe.send(getattr(made, method)(*arguments))
