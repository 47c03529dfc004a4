"""A server behind a proxy: `proxied_process.py LISTEN SETTINGS_AS_JSON`. Serves `Kinds`."""

import json
import logging
import os
import sys

from libevrpc import RpcServer
from unit_test.support.streams import Kinds


class Telling(Kinds):
    """Tells which process has answered, and on which connection."""

    def one(self, request, controller):
        controller.response_fields = {"pid": str(os.getpid()), "peer": controller.peer}
        return request


def main() -> None:
    listen, settings = sys.argv[1:]
    logging.basicConfig(level="INFO", stream=sys.stderr)
    server = RpcServer(listen, threads=1, **json.loads(settings))
    server.add_service(Telling())
    server.run(started=lambda: print(f"listening on {server.address}", flush=True))  # noqa: T201


if __name__ == "__main__":
    main()
