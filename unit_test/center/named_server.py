"""A server whose service returns its address. Arguments: the service's name, settings as JSON."""

import json
import sys

from libevrpc import RpcServer


class Named:
    def owner(self):
        return server.address


server = RpcServer(**{"listen": "127.0.0.1:0", "threads": 1, **json.loads(sys.argv[2])})
server.add_object(Named(), sys.argv[1])
server.start()
print(server.address, flush=True)  # noqa: T201
server.run()
