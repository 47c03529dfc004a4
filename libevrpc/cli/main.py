"""Choose and run a command of the `libevrpc` program."""

import argparse
import logging
import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Protocol

from libevrpc.cli.arguments import EARLY_LOGGERS, Parser
from libevrpc.cli.output import ExitStatus, print_error, replace_unencodable, status_of_error
from libevrpc.cli.version import PrintVersion
from libevrpc.errors import EvrpcError
from libevrpc.net.allocator import owning_process


class Command(Protocol):
    """A module or an object that implements one command."""

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Add the command's arguments."""

    def run(self, given: argparse.Namespace) -> ExitStatus:
        """Run the command."""


COMMANDS: dict[str, tuple[str, str]] = {
    "serve": ("serve", "serve a class, an object, or what a function makes"),
    "dev": ("dev", "run a temporary cluster on this machine, and restart services after edits"),
    "run": ("run", "run a grpcio program, unchanged, on the servers and channels of libevrpc"),
    "call": ("call", "call a method; the request is JSON"),
    "list": ("listing", "list the services and methods of a server or of a cluster"),
    "describe": ("describe", "show a service, method, message, class or enum, and example calls"),
    "breaking": ("breaking", "compare two versions of typed services, and name what breaks"),
    "health": ("health", "ask every server of a target whether it serves"),
    "bench": ("bench", "measure how fast calls of one method are answered"),
    "status": ("status", "show the state of a cluster: its centers and servers"),
    "drain": ("steer:DRAIN", "send the clients of a server to the other servers"),
    "resume": ("steer:RESUME", "let a drained server get calls again"),
    "weight": ("steer:WEIGHT", "set the weight of a running server"),
    "share": ("steer:SHARE", "give a running server a fixed share of the calls, as for a canary"),
    "register": ("register", "keep a server of another language in a registry while it is healthy"),
    "xds": ("xds", "print the bootstrap file with which gRPC's own clients ask the centers"),
    "registry": ("registry", "run an HTTP registry for servers of libevrpc, TinyRPC and gee-rpc"),
    "keygen": ("keygen", "make the certificates, keys and settings of a secured cluster"),
    "gen": ("gen", "write messages, typed clients and service bases for .proto files"),
    "routes": ("routes", "serve, show and change the routes of Lars"),
    "agent": ("lars:AGENT", "run the Lars agent of this host"),
    "reporter": ("lars:REPORTER", "run a Lars reporter, which stores what agents count"),
}
"""Where each `Command` lies in `commands`, and what it does."""


def parser(chosen: str = "") -> Parser:
    """Return the parser of the command line.

    It lists all commands, but imports only the `chosen` one, and knows only its arguments.
    """
    made = Parser(
        prog="libevrpc",
        description="Run, call and inspect servers, run the centers of a cluster, make keys.",
        epilog="exit status: 0 ok, 1 the call failed, 2 usage or configuration, 3 unreachable,"
        " 130 interrupted",
    )
    made.formatter_class = argparse.RawDescriptionHelpFormatter  # keeps these two lines
    about_version = "show program's version number and exit"
    made.add_argument(
        "--version", action=PrintVersion, nargs=0, default=argparse.SUPPRESS, help=about_version
    )
    commands = made.add_subparsers(dest="command", metavar="COMMAND", required=True)
    for name, (place, about) in COMMANDS.items():
        each = commands.add_parser(name, help=about, description=f"{about[0].upper()}{about[1:]}.")
        if name == chosen:
            module_name, _, attribute = place.partition(":")
            module = import_module(f"libevrpc.cli.commands.{module_name}")
            command: Command = getattr(module, attribute) if attribute else module
            command.add_arguments(each)
            each.set_defaults(run=command.run)
    # Only for the help text: _run() hands the arguments of `center` to its own parser.
    commands.add_parser("center", help="run one center of a cluster", add_help=False)
    return made


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; return the exit status."""
    words = sys.argv[1:] if arguments is None else list(arguments)
    # Errors are printed below, so the library's log stays silent.
    logging.getLogger("libevrpc").addHandler(logging.NullHandler())
    if logging.lastResort is not None:
        for name in EARLY_LOGGERS:
            logging.getLogger(name).addHandler(logging.lastResort)
    replace_unencodable()
    _trace_children_too()
    try:
        result = _run(words, as_json="--json" in words)
        sys.stdout.flush()
    except BrokenPipeError:  # the reader of the output, such as `head`, has ended
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitStatus.FAILED
    return result


def _trace_children_too() -> None:
    """Let `opentelemetry-instrument` reach the processes that `serve`, `dev` and `run` start."""
    # Before 0.63b0, its `initialize` takes the folder of its sitecustomize.py off PYTHONPATH.
    agent = sys.modules.get("opentelemetry.instrumentation.auto_instrumentation")
    paths = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    if agent and (folder := agent.__path__[0]) in sys.path and folder not in paths:
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (folder, *paths)))


def _run(words: list[str], as_json: bool) -> int:
    try:
        if words[:1] == ["center"]:
            return _run_center(words[1:])
        # No option of the program itself takes a value, so this word is the command.
        chosen = next((each for each in words if not each.startswith("-")), "")
        given = parser(chosen).parse_args(words, argparse.Namespace(words=words))
        from libevrpc.config.rules import KEEP_FREED_BYTES  # `--help` ends before it needs this.

        with owning_process(KEEP_FREED_BYTES):
            result: ExitStatus = given.run(given)
    except EvrpcError as exc:
        print_error(exc, as_json)
        return status_of_error(exc)
    except KeyboardInterrupt as exc:
        print_error(exc, as_json)
        return ExitStatus.INTERRUPTED
    return result


def _run_center(words: list[str]) -> int:
    """Run a center; return its exit status.

    The package `center` is found by its entry point, since libevrpc must not import it.
    """
    from importlib.metadata import entry_points

    main_of_center: Callable[..., int] = entry_points(group="libevrpc.commands")["center"].load()
    return main_of_center(words, program="libevrpc center")
