"""The program `python -m center`: run one center."""

import argparse
import functools
import logging
import signal
import sys
from typing import NoReturn

from center.memory import RareCollections, keep_one_heap
from center.startup import load_center
from libevrpc import gil
from libevrpc.errors import ConfigError
from libevrpc.logqueue import LogQueue
from libevrpc.system import system

log = logging.getLogger("center")

USAGE_STATUS = 2
DESCRIPTORS_MAX = 65_536
"""Most open files that are requested. Every open connection needs one, and so does each write."""
MEMORY_CHECK_MS = 5000
REFUSAL = "refused: "
"""Start of the line that a child process prints on standard output if it cannot start."""


class Parser(argparse.ArgumentParser):
    """Raise a `ConfigError` for a wrong command line instead of ending the program."""

    def error(self, message: str) -> NoReturn:
        """Raise the error.

        Raises:
            ConfigError: always.
        """
        raise ConfigError(f"{message}; see {self.prog} --help")


def parser(program: str = "python -m center") -> Parser:
    """Return the command line of `program`."""
    made = Parser(
        prog=program,
        description="One center: elects a leader with the others of the list, and tells"
        " servers and clients of each other.",
    )
    made.add_argument("--id", type=int, help="own id; may be left out if one line is local")
    made.add_argument(
        "--centers-list", metavar="FILE", help="./centers_list, then /tmp/centers_list"
    )
    made.add_argument("--config", metavar="FILE", help="ini file, section [center]")
    made.add_argument("--data-dir", metavar="DIR", help="folder of the durable state")
    made.add_argument(
        "--new-cluster",
        action="store_true",
        help="vote at once although the disk is empty: this cluster has never run before",
    )
    made.add_argument(
        "--parent-fd", type=open_descriptor, action="append", default=[], help=argparse.SUPPRESS
    )
    made.add_argument("--prefix-of-id", default="", help=argparse.SUPPRESS)  # for `dev`
    made.add_argument("--log-level", choices=("debug", "info", "warning", "error"))
    made.add_argument("--token-file", metavar="FILE", help="file with the tokens of callers")
    made.add_argument(
        "--register",
        metavar="RULES",
        action="append",
        help="who may register which service, as in 'Stock=stock, *=ops'; others are read-only",
    )
    return made


def open_descriptor(word: str) -> int:
    """Return the number of a descriptor that is open.

    Raises:
        ArgumentTypeError: it is not.
    """
    if not (word.isdecimal() and system.is_open(int(word))):
        raise argparse.ArgumentTypeError(f"{word!r} is not an open descriptor")
    return int(word)


def main(arguments: list[str] | None = None, *, program: str = "python -m center") -> int:
    """Run a center until SIGTERM or SIGINT; return the exit status."""
    given = None
    try:
        given = parser(program).parse_args(arguments)
        return run(given)
    except ConfigError as exc:
        print(f"center: {exc}", file=sys.stderr)
        if given is not None and given.parent_fd:  # the parent process reads only this line
            print(f"{REFUSAL}{exc}", flush=True)
        return USAGE_STATUS


def run(given: argparse.Namespace) -> int:
    """Start the center, wait for its end and return the exit status.

    Raises:
        ConfigError: an argument, a file or an address is wrong.
    """
    parent = system.parent_id()
    # Made at its first use, so that a refused start leaves the signal handlers as they are.
    wakeup = functools.cache(lambda: Wakeup(handle_interrupt=not given.parent_fd))

    def pause(span_s: float) -> None:
        if wakeup().wait(given.parent_fd, round(span_s * 1000)):
            sys.exit(0)

    config = load_center(
        given.id,
        given.centers_list,
        config=given.config,
        new_cluster=given.new_cluster,
        pause=pause,
        settings={
            "data_dir": given.data_dir,
            "log_level": given.log_level,
            "token_file": given.token_file,
            "register": given.register and ",".join(given.register),
        },
    )
    system.raise_descriptors(DESCRIPTORS_MAX)
    keep_one_heap()
    # Log lines are queued: a center must not block when its standard error is not read.
    logging.basicConfig(level=config.settings.log_level.upper(), handlers=[LogQueue()])
    for warning in config.warnings:
        log.warning("%s", warning)
    runner = config.runner(wakeup().wake, pause)
    runner.prefix_cluster_id(given.prefix_of_id)
    runner.start()
    if gil.was_turned_on():
        log.warning(gil.TURNED_ON)
    # One write keeps a log entry out of this line, also with unbuffered output.
    print(f"center {config.id} listening on {runner.address}\n", end="", flush=True)
    collections = RareCollections(runner.connections)
    while not wakeup().wait(given.parent_fd, MEMORY_CHECK_MS):
        # Without `os.pidfd_open`, the parent's forks keep all its descriptors from being closed.
        if given.parent_fd and system.parent_id() != parent:
            break
        collections.check()
    runner.stop()
    return int(runner.failed)


class Wakeup:
    """Wake the main thread by a signal, the end of the node, or the end of the parent process.

    It uses a pipe, since a signal handler must not use a lock that the main thread may hold.

    Args:
        handle_interrupt: whether Ctrl-C ends this process. A child process ignores it: its parent
            gets the signal too, and may need the center until its own end.
    """

    def __init__(self, *, handle_interrupt: bool) -> None:
        self._read_fd, self._write_fd = system.open_pipe()
        signal.set_wakeup_fd(self._write_fd)
        for number in system.stop_signals:
            is_ignored = number != signal.SIGTERM and not handle_interrupt
            signal.signal(number, signal.SIG_IGN if is_ignored else lambda number, frame: None)

    def wake(self) -> None:
        """Wake the main thread. Thread-safe."""
        system.write_pipe(self._write_fd, b"!")

    def wait(self, parent_fds: list[int], timeout_ms: int) -> bool:
        """Return True at `wake`, a signal, or if one of `parent_fds` is readable or closed."""
        return bool(system.poll_readable(self._read_fd, *parent_fds).poll(timeout_ms))


if __name__ == "__main__":
    sys.exit(main())
