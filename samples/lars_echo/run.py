"""Start the echo server on a free port, and measure it for two seconds."""

import sys

from echo import echo
from qps import measure

from libevrpc.lars import TcpClient, TcpServer


def main() -> int:
    server = TcpServer("127.0.0.1:0")
    server.add_handler(1, echo)
    with server, TcpClient(server.address, on_open=lambda peer: peer.send(2, b"")):
        echoes = measure(server.address, threads=1, seconds=2)
        print(f"wrong call: messages without a handler: {server.statistics()['unknown_id']}")
    return 0 if echoes else 1


if __name__ == "__main__":
    sys.exit(main())
