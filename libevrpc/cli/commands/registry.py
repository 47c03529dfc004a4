"""`libevrpc registry`: an HTTP registry with the protocol of TinyRPC and gee-rpc."""

import argparse

from libevrpc.cli.arguments import add_log_level, positive_count, start_logging
from libevrpc.cli.output import ExitStatus, print_line
from libevrpc.server.http_registry import EXPIRY_S, SERVERS_MAX, HttpRegistry
from libevrpc.server.server import RpcServer

LISTEN = "127.0.0.1:9999"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "--listen",
        metavar="HOST:PORT",
        default=LISTEN,
        help="address to listen on (default: %(default)s)",
    )
    parser.add_argument(
        "--state",
        metavar="FILE",
        help="file that keeps the list of servers over a restart (default: none)",
    )
    parser.add_argument(
        "--expiry",
        metavar="S",
        type=float,
        default=EXPIRY_S,
        help="remove a server that has not reported for this many seconds; 0: never"
        f" (default: {EXPIRY_S:g})",
    )
    parser.add_argument(
        "--servers-max",
        metavar="N",
        type=positive_count,
        default=SERVERS_MAX,
        help="most servers in the list; further ones are refused (default: %(default)s)",
    )
    parser.add_argument(
        "--token-file",
        metavar="FILE",
        help="file with the token that servers and clients must send (default: none is needed)",
    )
    parser.add_argument(
        "--config", metavar="FILE", help="ini file with further settings, section [server]"
    )
    add_log_level(parser)
    parser.add_argument("--json", action="store_true", help="print an error as JSON")


def run(given: argparse.Namespace) -> ExitStatus:
    """Serve until SIGTERM or SIGINT.

    Raises:
        ConfigError: an argument is wrong, the port is in use, or --state names a file of another
            program.
    """
    start_logging(given)
    server = RpcServer(
        given.listen,
        token_file=given.token_file,
        config=given.config,
        registry="",
        ready_needs_registry=False,
        wires=["http"],
        processes=1,  # the list is in its memory
    )
    registry = HttpRegistry(
        server,
        expiry_s=given.expiry,
        state_file=given.state,
        servers_max=given.servers_max,
    )
    with registry:
        server.run(started=lambda: print_line(f"listening on {server.address}", flush=True))
    return ExitStatus.OK
