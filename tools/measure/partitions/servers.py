"""Run several servers in one process: `servers.py HOST TARGET STATE_DIR COUNT SERVICE`.

Each serves a plain object called SERVICE on its own port and reports to the registry itself. So one
signal can freeze them all at once. Prints their addresses in one line.
"""

import sys

from libevrpc import RpcServer


class Echo:
    """Echoes."""

    def echo(self, text: str) -> str:
        return text


def main() -> None:
    host, target, state_dir, count, service = sys.argv[1:]
    servers = [
        RpcServer(f"{host}:0", registry=target, state_dir=state_dir, threads=1, workers=2)
        for _ in range(int(count))
    ]
    for server in servers:
        server.add_object(Echo(), name=service)
        server.start()
    addresses = " ".join(server.address for server in servers)
    servers[0].run(started=lambda: print(f"listening on {addresses}", flush=True))
    for server in servers[1:]:
        server.stop(1.0)


if __name__ == "__main__":
    main()
