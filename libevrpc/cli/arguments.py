"""Arguments that several commands take, and the types of their values."""

import argparse
import logging
import math
import sys
from pathlib import Path
from typing import Any, NoReturn

from libevrpc.errors import UsageError
from libevrpc.observe.failures import is_no_repeat

EARLY_LOGGERS = ("libevrpc.config.loading", "libevrpc.server.slow_start")
"""Their warnings are printed even without a log: those about a misspelled environment variable, a
missing ini section or a slow import appear nowhere else."""


class Parser(argparse.ArgumentParser):
    """Raises `UsageError` for a wrong command line instead of ending the program."""

    def error(self, message: str) -> NoReturn:
        """Raise the UsageError.

        Raises:
            UsageError: always.
        """
        raise UsageError(f"{message}; see {self.prog} --help")

    def parse_known_args(self, *arguments: Any, **keywords: Any) -> Any:
        """Refuse unknown arguments here, so that the error names the help of their command."""
        given, unknown = super().parse_known_args(*arguments, **keywords)
        if unknown:
            self.error(f"unrecognized arguments: {' '.join(unknown)}")
        return given, unknown


def start_logging(given: argparse.Namespace, form: str = logging.BASIC_FORMAT) -> None:
    """Log to standard error at the level of `--log-level`, for a command that keeps running."""
    handler = logging.StreamHandler(sys.stderr)
    handler.addFilter(is_no_repeat)
    logging.basicConfig(level=given.log_level.upper(), handlers=[handler], format=form)
    for name in EARLY_LOGGERS:  # The handler of `main` would print each warning a second time.
        logging.getLogger(name).handlers.clear()


def add_client_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of every command that calls a server."""
    parser.epilog = "For TLS use --config, or variables such as LIBEVRPC_CLIENT_TLS_CA_FILE."
    parser.add_argument(
        "--config", metavar="FILE", help="ini file with the client's settings, section [client]"
    )
    parser.add_argument(
        "--timeout",
        type=seconds,
        metavar="S",
        help="longest duration of a call, in seconds (default: 5; of a stream: 3600)",
    )
    parser.add_argument(
        "--token-file",
        metavar="FILE",
        help="file with the cluster's token (default: LIBEVRPC_CLIENT_TOKEN_FILE, else no token)",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the result, or the error, as JSON"
    )


def add_log_level(parser: argparse.ArgumentParser, is_shown: bool = True) -> None:
    """Add the option of every command that serves; `is_shown` says whether the help has it."""
    text = "least severe messages that are logged to standard error (default: %(default)s)"
    parser.add_argument(
        "--log-level",
        choices=("debug", "info", "warning", "error"),
        default="info",
        help=text if is_shown else argparse.SUPPRESS,
    )


def add_target(parser: argparse.ArgumentParser) -> None:
    """Add the argument that names the servers."""
    parser.add_argument(
        "target",
        help="a server (host:port or unix:///path), several (list://host:port,host:port), or a"
        " registry that knows them (center://host:port, zk://, etcd://, consul://,"
        " http://, dns://, file://,"
        " lars://)",
    )


def add_method_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that describe one call: target, method and request."""
    add_target(parser)
    parser.add_argument("method", help="package.Service/Method or Service.Method")
    parser.add_argument(
        "-d",
        "--data",
        metavar="JSON",
        help="the request (default: empty). For a protobuf service: the message as a JSON object."
        " For a plain object: an array of arguments, or an object of named arguments. @FILE reads"
        " it from a file, - from standard input",
    )
    parser.add_argument(
        "--proto",
        metavar="FILE",
        help="the .proto file of the service, for a server that does not describe its services",
    )
    add_include(parser, "root of the imports of --proto, as for protoc")
    add_client_arguments(parser)


def add_include(parser: argparse.ArgumentParser, purpose: str) -> None:
    """Add the option of every command that compiles .proto files."""
    parser.add_argument(
        "-I",
        "--include",
        metavar="DIR",
        action="append",
        type=Path,
        help=f"{purpose}; may be given several times",
    )


def seconds(text: str) -> float:
    """Parse a duration in seconds.

    Raises:
        ArgumentTypeError: it is not a number, not above 0, or longer than a week.
    """
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0.0 < value <= 7 * 86400.0:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a number of seconds above 0, at most 604800"
        )
    return value


def positive_count(text: str) -> int:
    """Parse a whole number.

    Raises:
        ArgumentTypeError: it is not a whole number, or below 1.
    """
    if not (text.isascii() and text.isdecimal() and int(text) >= 1):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of at least 1")
    return int(text)
