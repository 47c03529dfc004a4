"""`TemporaryCenter`: the only center of a cluster that lives as long as `libevrpc dev`."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from libevrpc import RpcClient
from libevrpc.balancing.tags import NOT_READY
from libevrpc.cli.children import Child
from libevrpc.cli.dev.log import CENTER_LABEL, LabelledLog, read_lines
from libevrpc.cli.dev.ports import free_port
from libevrpc.cluster.clustermap import TEMPORARY_PREFIX
from libevrpc.cluster.findings import Kind
from libevrpc.config.loading import INTERNAL, PREFIX
from libevrpc.errors import ConfigError, RpcError
from libevrpc.gen import center_pb2
from libevrpc.net.addresses import format_address

USUAL_PORT = 8899
PAUSE_MAX_S = 3000.0
"""How long a service may be silent. The debugger of an IDE stops all threads of its process."""
_TRIES_MAX = 3
"""Another program may take a free port before the center has started."""
_STOP_S = 2.0
_TEXT_CHARS_MAX = 500
_CENTER = center_pb2.DESCRIPTOR.services_by_name["Center"]


class TemporaryCenter:
    """Starts a center on a loopback address, with its files in `folder`.

    Attributes:
        address: of its client port.

    Raises:
        ConfigError: it cannot start.
    """

    def __init__(self, host: str, folder: Path, log: LabelledLog) -> None:
        for _ in range(_TRIES_MAX):
            port = free_port(host, USUAL_PORT)
            first_line = self._start(host, port, folder, log)
            if " listening on " in first_line:
                break
            self._child.stop(_STOP_S)
        else:
            if first_line:  # Its log has only the same reason.
                log.close()
            reason = first_line.removeprefix("refused: ") or "see its log"
            raise ConfigError(f"the center cannot start: {reason}")
        self.address = format_address(host, port)
        self._failed: dict[str, str] = {}  # the sessions of `report_failure`
        # The caller's settings, such as those of TLS, are for the services.
        self._client = RpcClient(self.address, tls="off", token_file="", wire="prpc", **INTERNAL)

    def _start(self, host: str, port: int, folder: Path, log: LabelledLog) -> str:
        """Start the process, and return its first line."""
        centers_list = folder / "centers_list"
        centers_list.write_text(f"1 {host} {free_port(host)} {port}\n")
        environment = {name: each for name, each in os.environ.items() if not _is_setting(name)}
        environment[f"{PREFIX}CENTER_SLOW_START_S"] = "0"
        # The end of a process is still noticed at once, since its port then refuses connections.
        environment[f"{PREFIX}CENTER_EXPIRY_S"] = str(PAUSE_MAX_S)
        environment[f"{PREFIX}CENTER_SUSPECT_MAX_S"] = str(PAUSE_MAX_S + 1)
        files = "--centers-list", str(centers_list), "--data-dir", str(folder / "center")
        cluster = "--id", "1", "--new-cluster", "--prefix-of-id", TEMPORARY_PREFIX
        self._child = Child(
            # With -P, a module of the user's is not taken for the package `center`.
            [sys.executable, "-P", "-m", "center", "--parent-fd"],
            [*cluster, "--log-level", "warning", *files],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        process = self._child.process
        assert process.stdout is not None
        assert process.stderr is not None
        read_lines(process.stderr, partial(log.write, CENTER_LABEL))
        with process.stdout:
            return str(process.stdout.readline(), errors="replace").strip()

    @property
    def has_ended(self) -> bool:
        """True if its process has ended."""
        return self._child.process.poll() is not None

    def servers(self) -> list[center_pb2.ServerView]:
        """Return the registered servers; none if the center does not answer."""
        try:
            status = self._client.stub(_CENTER).Status(center_pb2.StatusRequest())
        except RpcError:
            return []
        return list(status.servers)

    def report_failure(self, address: str, services: Sequence[str], text: str) -> None:
        """Report in place of a server that cannot start, so that the cluster's page shows why."""
        finding = center_pb2.Finding(kind=Kind.DOWN, text=text[:_TEXT_CHARS_MAX])
        report = center_pb2.ReportRequest(
            address=address,
            tags=[NOT_READY + each for each in services],
            session=self._failed.setdefault(address, os.urandom(8).hex()),
            digest=center_pb2.Digest(span_s=1.0, findings=[finding]).SerializeToString(),
        )
        with contextlib.suppress(RpcError):
            self._client.stub(_CENTER).Report(report)

    def end_failure(self, address: str) -> None:
        """Undo `report_failure`, if it was called."""
        if session := self._failed.pop(address, ""):
            goodbye = center_pb2.GoodbyeRequest(address=address, session=session)
            with contextlib.suppress(RpcError):
                self._client.stub(_CENTER).Goodbye(goodbye)

    def stop(self) -> None:
        """End the process."""
        self._client.close()
        self._child.stop(_STOP_S)


def _is_setting(variable: str) -> bool:
    """Return True for a variable that could give the center the settings of a real cluster."""
    return variable.startswith((f"{PREFIX}CENTER_", f"{PREFIX}CONFIG"))
