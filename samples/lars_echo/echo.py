"""Echo message 1, until SIGTERM."""

import argparse

from echo_message_pb2 import EchoMessage

from libevrpc import ConfigError
from libevrpc.lars import Peer, TcpServer


def echo(peer: Peer, body: bytes) -> None:
    peer.send(1, EchoMessage.FromString(body).SerializeToString())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--listen", default="127.0.0.1:7777", metavar="HOST:PORT")
    parser.add_argument("--threads", type=int, default=1)
    given = parser.parse_args()
    try:
        server = TcpServer(given.listen, threads=given.threads)
        server.add_handler(1, echo)
        server.run(lambda: print(f"listening on {server.address}", flush=True))
    except ConfigError as error:
        parser.exit(2, f"echo.py: {error}\n")


if __name__ == "__main__":
    main()
