"""The type of `Call.controller`. It is a stub, since no module of this layer may import these."""

from collections.abc import Mapping
from typing import Any

from libevrpc.client.controller import ClientController
from libevrpc.server.calls.controller import ServerController

class EitherController(ClientController, ServerController):
    """Has the members of both controllers.

    With a union, an interceptor that is written for one side would need a cast.
    """

    # A server's controller only reads these, but a client's may set them.
    attachment: bytes
    log_id: int
    metadata: Mapping[str, str]

    def code(self) -> Any: ...
