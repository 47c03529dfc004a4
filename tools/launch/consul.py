"""Start a Consul agent that is its own server."""

import http.client
import json
import shutil
import uuid
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Self

from launch.certificates import ServerFiles, http_connection
from launch.process import HOST, ROOT, WAIT_S, Process, ServiceError, free_ports, wait_until

__all__ = ["CONSUL", "ConsulAgent"]

CONSUL = shutil.which(str(ROOT / ".services/consul/bin/consul"))
"""Only the release of `make services`: another one may open ports that are not turned off here."""


class ConsulAgent(Process):
    """Runs an agent that keeps its data in memory and denies everything without a token.

    With `tls`, its API requires HTTPS and a client certificate. `more` adds to its configuration.

    Attributes:
        address: of its HTTP API.
        token: allows everything.
    """

    def __init__(self, folder: Path, tls: ServerFiles | None = None, **more: object) -> None:
        api = "https" if tls else "http"
        ports = dict(zip((api, "server", "serf_lan"), free_ports(3, HOST), strict=True))
        self.address = f"{HOST}:{ports[api]}"
        self._tls = tls
        self.token = str(uuid.uuid4())
        tokens = {"master": self.token, "agent": self.token}
        settings: dict[str, object] = {
            "node_name": "test",
            "bind_addr": HOST,
            "client_addr": HOST,
            "ports": {"http": -1, **ports, "dns": -1, "grpc": -1, "serf_wan": -1},
            "disable_update_check": True,
            "connect": {"enabled": False},
            "primary_datacenter": "dc1",
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        }
        if tls:
            settings |= {"ca_file": str(tls.ca), "verify_incoming_https": True}
            settings |= {"cert_file": str(tls.cert), "key_file": str(tls.key)}
        path = folder / "consul.json"
        path.write_text(json.dumps(settings | more))
        words = [str(CONSUL), "agent", "-dev", f"-config-file={path}"]
        super().__init__(words, folder / "consul.log", piped=False)

    def start(self) -> Self:
        """Start it, and wait until its catalog answers."""
        super().start()
        wait_until(self._ready, what=self.log_tail)
        return self

    def ask(self, method: str, path: str, body: object = None) -> Any:
        """Send a request for `path` below /v1/; return the JSON value of the answer.

        Raises:
            ServiceError: the agent refuses it.
        """
        with closing(http_connection(self.address, WAIT_S, self._tls)) as connection:
            sent = None if body is None else json.dumps(body)
            connection.request(method, f"/v1/{path}", sent, {"X-Consul-Token": self.token})
            answer = connection.getresponse()
            if answer.status != http.client.OK:
                raise ServiceError(f"{path}: {answer.status} {answer.read()!r}")
            return json.loads(answer.read() or "null")

    def _ready(self) -> bool:
        with suppress(OSError, ServiceError):
            return bool(self.ask("GET", "catalog/nodes") and self.ask("GET", "acl/tokens"))
        return False
