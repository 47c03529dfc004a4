"""Send the next message as soon as the last one is echoed; print the rate of each connection."""

import argparse
import sys
import threading
from contextlib import ExitStack, suppress

from echo_message_pb2 import EchoMessage

from libevrpc import ConfigError
from libevrpc.lars import Peer, TcpClient


def send_next(peer: Peer, body: bytes = b"") -> None:
    last = EchoMessage.FromString(body)
    peer.send(1, EchoMessage(content="Hello Lars!!!", id=(last.id + 1) % 2**31).SerializeToString())


def measure(server: str, threads: int, seconds: int) -> int:
    """Print the rates; return the number of echoes."""
    counts = {TcpClient(server, on_open=send_next): 0 for _ in range(threads)}
    with ExitStack() as stack, suppress(KeyboardInterrupt):
        for client in counts:
            client.add_handler(1, send_next)
            stack.enter_context(client)
        for _ in range(seconds):
            threading.Event().wait(1.0)
            for client, before in counts.items():
                counts[client] = client.statistics()["messages"]
                print(f"---> qps = {counts[client] - before} <----", flush=True)
    return sum(counts.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("threads", type=int, help="connections, each with a thread")
    parser.add_argument("--server", default="127.0.0.1:7777", metavar="HOST:PORT")
    parser.add_argument("--seconds", type=int, default=sys.maxsize, help="default: until Ctrl-C")
    given = parser.parse_args()
    if given.threads < 1:
        parser.error("threads must be at least 1")
    try:
        return 0 if measure(given.server, given.threads, given.seconds) else 3
    except ConfigError as error:
        parser.exit(2, f"qps.py: {error}\n")


if __name__ == "__main__":
    sys.exit(main())
