"""A server as a process: `echo_process.py LISTEN TARGET STATE_DIR`. Serves a plain Echo."""

import logging
import os
import sys

from libevrpc import RpcServer


class Echo:
    """Echoes, and returns its process id."""

    def echo(self, text: str) -> str:
        return text

    def pid(self) -> int:
        return os.getpid()


def main() -> None:
    listen, target, state_dir = sys.argv[1:]
    logging.basicConfig(level="INFO", stream=sys.stderr)
    server = RpcServer(listen, registry=target, state_dir=state_dir, threads=1)
    server.add_object(Echo())
    server.run(started=lambda: print(f"listening on {server.address}", flush=True))  # noqa: T201


if __name__ == "__main__":
    main()
