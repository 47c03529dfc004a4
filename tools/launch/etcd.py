"""Start clusters of Debian's etcd."""

import http.client
import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launch.certificates import ServerFiles, http_connection
from launch.cluster import Cluster

__all__ = ["DEFAULT", "FAST", "EtcdCluster", "EtcdProfile", "missing"]

ASK_S = 1.0


@dataclass(frozen=True, slots=True)
class EtcdProfile:
    """Timing of a cluster, in milliseconds."""

    heartbeat_ms: int = 100
    election_ms: int = 1000


DEFAULT = EtcdProfile()
FAST = EtcdProfile(heartbeat_ms=10, election_ms=100)


def missing() -> str:
    """Return the name of a missing program; empty if etcd can run."""
    return "" if shutil.which("etcd") else "etcd"


class EtcdCluster(Cluster):
    """A cluster. See `Cluster`.

    With `tls`, its client ports require TLS and a client certificate.
    """

    kind = "etcd"
    token = "etcd-cluster"
    """Members without data derive the cluster's id from this."""

    def __init__(
        self,
        folder: Path,
        size: int,
        profile: EtcdProfile = DEFAULT,
        tls: ServerFiles | None = None,
    ) -> None:
        self.profile = profile
        self.tls = tls
        super().__init__(folder, size, ports_each=2)

    def command(self, node: int) -> tuple[list[str], Mapping[str, str]]:
        """See `Cluster.command`."""
        peers = {each: f"http://127.0.0.1:{self.ports[each][0]}" for each in self.ids}
        client = f"{'https' if self.tls else 'http'}://{self.address(node)}"
        words = [
            *("etcd", "--name", f"n{node}"),
            *("--data-dir", str(self.folder / f"etcd-data-{node}")),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peers[node], "--initial-advertise-peer-urls", peers[node]),
            *("--initial-cluster", ",".join(f"n{i}={url}" for i, url in peers.items())),
            *("--initial-cluster-state", "new", "--initial-cluster-token", self.token),
            *("--heartbeat-interval", str(self.profile.heartbeat_ms)),
            *("--election-timeout", str(self.profile.election_ms)),
            *("--logger", "zap", "--log-outputs", "stderr"),
        ]
        if self.tls:
            words += ["--client-cert-auth", "--trusted-ca-file", str(self.tls.ca)]
            words += ["--cert-file", str(self.tls.cert), "--key-file", str(self.tls.key)]
        return words, {}

    def leader_seen_by(self, node: int) -> int | None:
        """See `Cluster.leader_seen_by`: the leader's id is one of the members' own."""
        if not self.healthy(node):
            return None
        seen = self._status(node).get("leader", "0")
        for each in self.running():
            header = self._status(each).get("header", {})
            if header.get("member_id") == seen:
                return each
        return None

    def healthy(self, node: int) -> bool:
        """Return whether the node answers and has a leader."""
        return self.ask(node, "GET", "/health", "").get("health") == "true"

    def term(self, node: int) -> int:
        """Return the number of the leadership, as a node knows it; 0 without an answer."""
        return int(self._status(node).get("raftTerm", 0))

    def _status(self, node: int) -> dict[str, Any]:
        return self.ask(node, "POST", "/v3/maintenance/status", "{}")

    def ask(self, node: int, method: str, path: str, body: str) -> dict[str, Any]:
        """Send a request to a node's gateway; return its answer, or else an empty one."""
        connection = http_connection(self.address(node), ASK_S, self.tls)
        try:
            connection.request(method, path, body or None)
            answer: dict[str, Any] = json.loads(connection.getresponse().read())
        except OSError, http.client.HTTPException, ValueError:
            return {}
        finally:
            connection.close()
        return answer
