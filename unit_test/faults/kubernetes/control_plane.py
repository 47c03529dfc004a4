"""A real etcd, API server and controller manager, on the loopback of a network namespace."""

import http.client
import json
import os
import secrets
import shutil
import ssl
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
from launch.process import ROOT, Process, wait_until
from measure.partitions.network import Host

from unit_test.support.services import NOT_INSTALLED, require

PROGRAMS = ROOT / ".services/kubernetes/bin"
DEPLOY = ROOT / "config/deploy/kubernetes"
PORT = 6443
PATIENT_S = 150.0
"""The longest wait for anything that must happen, on a busy machine."""
CONTROLLERS = "deployment,replicaset,statefulset,endpointslice,disruption,serviceaccount"


def require_programs(*debian: str) -> None:
    """Skip the test without Kubernetes or these programs; fail it where they are required."""
    if not (PROGRAMS / "helm").exists():
        if not shutil.which("micromamba"):  # as for Consul, `make services` could not install it
            pytest.skip(f"{NOT_INSTALLED}kubernetes (installing it needs micromamba)")
        require("kubernetes")
    require(", ".join(each for each in debian if not shutil.which(each)))


def shell(script: str, folder: Path, around: Sequence[str] = ()) -> subprocess.CompletedProcess:
    """Run commands in `folder`, whose file `kubeconfig` is the only one that they can find."""
    path = [str(PROGRAMS), str(Path(sys.executable).parent), os.environ["PATH"]]
    environment = {name: os.environ[name] for name in os.environ if name.startswith("PYTHON")}
    environment |= {"PATH": ":".join(path), "HOME": str(folder)}
    environment["KUBECONFIG"] = str(folder / "kubeconfig")
    words = [*around, "sh", "-ec", script]
    return subprocess.run(
        words, cwd=folder, env=environment, capture_output=True, text=True, timeout=PATIENT_S
    )


class ApiError(Exception):
    """The API server has refused a request; the text has its status and message."""


class ControlPlane:
    """Runs the three programs on `node` until `stack` is closed. Requests are thread-safe.

    Args:
        services: the range of the services' addresses, which decides between IPv4 and IPv6.
    """

    def __init__(self, stack: ExitStack, node: Host, folder: Path, services: str) -> None:
        self._stack, self._node, self._folder = stack, node, folder
        self._token = secrets.token_hex(16)
        self._write_credentials()
        self._start("etcd", f"--data-dir={folder}/etcd", "--listen-peer-urls=http://127.0.0.1:2380")
        server = self._start(
            PROGRAMS / "kube-apiserver",
            *("--bind-address=127.0.0.1", f"--secure-port={PORT}"),
            *(f"--advertise-address={node.address}", f"--service-cluster-ip-range={services}"),
            *("--etcd-servers=http://127.0.0.1:2379", f"--token-auth-file={folder}/tokens"),
            *(f"--tls-cert-file={folder}/api.crt", f"--tls-private-key-file={folder}/api.key"),
            f"--service-account-key-file={folder}/api.crt",
            f"--service-account-signing-key-file={folder}/api.key",
            "--service-account-issuer=test",
        )
        self._context = ssl.create_default_context(cafile=folder / "api.crt")
        wait_until(lambda: server.ended or self._is_ready(), PATIENT_S, server.log_tail)
        assert server.alive, server.log_tail()
        self._start(
            PROGRAMS / "kube-controller-manager",
            *(f"--kubeconfig={folder}/kubeconfig", f"--controllers={CONTROLLERS}"),
            *("--leader-elect=false", "--secure-port=0"),
        )

    def start_scheduler(self) -> None:
        options = f"--kubeconfig={self._folder}/kubeconfig", "--leader-elect=false"
        self._start(PROGRAMS / "kube-scheduler", *options, "--secure-port=0")

    def _write_credentials(self) -> None:
        self.run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=api"
            " -addext subjectAltName=IP:127.0.0.1 -keyout api.key -out api.crt"
        )
        (self._folder / "tokens").write_text(f"{self._token},test,test,system:masters\n")
        cluster = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": "api.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self._folder / "kubeconfig").touch(0o600)
        (self._folder / "kubeconfig").write_text(json.dumps(config))

    def _start(self, program: str | Path, *words: str) -> Process:
        log = self._folder / f"{Path(program).name}.log"
        process = Process([str(program), *words], log, around=self._node.words, piped=False)
        self._stack.callback(process.kill)
        return process.start()

    def _is_ready(self) -> bool:
        with suppress(OSError, ApiError):
            return self.ask("GET", "/readyz") == "ok"
        return False

    def run(self, command: str) -> str:
        """Run a command such as kubectl or helm, and return its output. It must succeed."""
        # Without `exec`, a timeout would end only the shell.
        done = shell(f"exec {command}", self._folder, self._node.words)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        # For a Deployment or StatefulSet, a breach of the pod security standard is only a warning.
        assert "warning" not in done.stderr.lower(), f"{command}\n{done.stderr}"
        return done.stdout

    def ask(self, method: str, path: str, body: object = None) -> Any:
        """Send a request to the API server, and return its answer.

        Raises:
            ApiError: it has refused.
        """
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        connection = http.client.HTTPSConnection(
            "127.0.0.1", PORT, timeout=PATIENT_S, context=self._context
        )
        with self._node.inside(), closing(connection):
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            reply = connection.getresponse()
            text = reply.read().decode()
        if reply.status >= 300:
            raise ApiError(f"{reply.status} {text}")
        return json.loads(text) if text.startswith("{") else text
