"""Run a center as part of another program: as a child process, or on threads of the program.

A child process is the default. On threads of the program, a function that keeps Python's lock for
longer than the leader's lease would end the leadership.
"""

import contextlib
import dataclasses
import logging
import os
import subprocess
import sys
import threading
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Unpack

from center.__main__ import REFUSAL
from center.runner import Runner, credentials_of
from center.startup import CenterConfig, load_center
from libevrpc import RpcClient, UsageError
from libevrpc.clock import monotonic_s
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.loading import CONFIG_VARIABLE, FILE_PLACE, INTERNAL, is_overridden
from libevrpc.config.protections import PROTECTIONS
from libevrpc.errors import ConfigError
from libevrpc.gen import center_pb2
from libevrpc.system import system

if TYPE_CHECKING:
    from libevrpc.gen.arguments import CenterArguments

__all__ = ["CenterNode"]

log = logging.getLogger(__name__)

RESTART_MIN_S = 0.1
RESTART_MAX_S = 5.0
"""A child that has ended is started again after a delay that doubles up to this."""
STEADY_S = 10.0
"""After a child has run for longer, the delay is RESTART_MIN_S again."""
STOP_S = 5.0
"""How long a child process may take to end before it is killed."""
CENTER = center_pb2.DESCRIPTOR.services_by_name["Center"]


class CenterNode:
    """Runs one center of a cluster from within this program. It is not thread-safe.

    Without `center_id`, the constructor must resolve the names in the list to find its line. Pass
    it if the center's name may not be in DNS yet.

    Args:
        center_id: the center's id. By default, the line with an address of this machine gives it.
        centers_list: the path of the list; by default `./centers_list`, then `/tmp/centers_list`.
        config: the path of an ini file, such as `config/center.ini`.
        new_cluster: allow the center to vote although it has no stored state.
        in_process: run on threads of this process instead of in a child process.
        **settings: any center setting; see docs/reference/configuration.md.

    Raises:
        ConfigError: an argument, a file or the environment is invalid.
    """

    def __init__(
        self,
        center_id: int | None = None,
        centers_list: str | Path | None = None,
        *,
        config: str | Path | None = None,
        new_cluster: bool = False,
        in_process: bool = False,
        **settings: "Unpack[CenterArguments]",
    ) -> None:
        self._config = load_center(
            center_id, centers_list, config=config, new_cluster=new_cluster, settings=settings
        )
        self._in_process = in_process
        self._folder: str | None = None
        with contextlib.suppress(FileNotFoundError):  # the folder was removed
            self._folder = os.getcwd()
        self._runner: Runner | None = None
        self._child: _Child | None = None

    @property
    def id(self) -> int:
        """The center's id."""
        return self._config.id

    @property
    def address(self) -> str:
        """The address of the center's client port, as the centers list gives it."""
        return self._config.centers.center(self.id).client_address

    @property
    def target(self) -> str:
        """The target for servers and clients: all centers of the list, this one first."""
        listed = (each.client_address for each in self._config.centers.centers)
        return "center://" + ",".join(dict.fromkeys((self.address, *listed)))

    def start(self) -> None:
        """Start the center; return once its client port accepts connections.

        If the center's name is not in DNS yet, this logs a warning and waits up to 60 s for it.

        Raises:
            ConfigError: a port or the data folder cannot be used.
            UsageError: the center is running.
        """
        if self._runner is not None or self._child is not None:
            raise UsageError("this center is already running")
        if self._in_process:
            for warning in self._config.warnings:
                log.warning("%s", warning)
            runner = self._config.runner()
            runner.start()
            self._runner = runner
        else:
            child = _Child(self._config, self._folder)
            child.start()
            self._child = child

    def stop(self) -> None:
        """Stop the center. Repeated calls are harmless."""
        runner, self._runner = self._runner, None
        child, self._child = self._child, None
        if runner is not None:
            runner.stop()
        if child is not None:
            child.stop()

    def status(self, timeout_s: float = 1.0) -> center_pb2.StatusResponse:
        """Return the status of the center.

        Raises:
            RpcError: it does not answer within `timeout_s`.
        """
        settings = self._config.settings
        # The center's own certificate is the trust anchor, whoever has issued it.
        own: dict[str, Any] = credentials_of(settings) | {"tls_ca_file": settings.tls_cert_file}
        if settings.tls_client_cert == "optional":  # the port may not accept it from a client
            own.update(tls_cert_file="", tls_key_file="")
        with RpcClient(self.address, timeout_s=timeout_s, **own, **INTERNAL) as client:
            found: center_pb2.StatusResponse = client.stub(CENTER).Status(
                center_pb2.StatusRequest()
            )
            return found

    def __enter__(self) -> CenterNode:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()


class _Child:
    """The child process, and the thread that starts it again after it has ended.

    The child ends with this process in any case: it has the read end of a pipe whose write end is
    here. Other children of this process inherit the write end and may keep it open, so the child
    also has a descriptor of this process. If Python lacks `os.pidfd_open`, as conda-forge's does,
    the child notices within five seconds that it has another parent. The kernel's death signal
    (PR_SET_PDEATHSIG) would end the child too early: with the thread that started it.

    Args:
        config: of the center.
        folder: the working folder for relative paths; the program may have changed its own since.
            None: it was removed.
    """

    def __init__(self, config: CenterConfig, folder: str | None) -> None:
        self._config = config
        self._folder = folder
        self._stopping = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._life_read, self._life_write = system.open_pipe()
        self._life_fds = [self._life_read]
        if hasattr(os, "pidfd_open"):
            with contextlib.suppress(OSError):  # Linux has it from version 5.3 on.
                self._life_fds.append(os.pidfd_open(os.getpid()))
        self._thread = threading.Thread(
            target=self._supervise, name=f"center-supervisor-{config.id}", daemon=True
        )

    def start(self) -> None:
        """Start the child and wait until it listens.

        Raises:
            ConfigError: it ended at once.
            OSError: the system cannot start a process now.
        """
        try:
            line = self._launch()
        except OSError:
            self._close()
            raise
        if not line or line.startswith(REFUSAL):
            assert self._process is not None
            status = self._process.wait()
            self._close()
            reason = line.removeprefix(REFUSAL) or "see its standard error"
            raise ConfigError(
                f"center {self._config.id} ended at its start with status {status}: {reason}"
            )
        self._thread.start()

    def stop(self) -> None:
        """End the child; kill it if it takes too long."""
        self._stopping.set()
        system.close_pipe(self._life_write)  # has no effect while a forked process has it too
        self._life_write = -1
        assert self._process is not None
        self._terminate()
        self._thread.join(STOP_S)
        if self._thread.is_alive():
            self._process.kill()
            self._thread.join()
        self._close()

    def _terminate(self) -> None:
        """Send SIGTERM. On Windows that would kill the child, and the closed pipe suffices."""
        if self._process is not None and system.has_signals:
            self._process.terminate()

    def _close(self) -> None:
        for fd in (*self._life_fds, self._life_write):
            if fd >= 0:
                system.close_pipe(fd)

    def _launch(self) -> str:
        """Start the process; return its first line of output, empty if it ends without one."""
        config = self._config
        words = [
            *(sys.executable, "-P", "-m", "center", "--id", str(config.id)),
            *("--centers-list", config.centers.path, "--data-dir", str(config.folder)),
            *(word for fd in self._life_fds for word in ("--parent-fd", str(fd))),
            *(("--new-cluster",) if config.new_cluster else ()),
        ]
        root = str(Path(__file__).resolve().parent.parent)
        path = os.pathsep.join(filter(None, (root, os.environ.get("PYTHONPATH"))))
        self._process = subprocess.Popen(
            words,
            cwd=self._folder,
            env={**os.environ, **_environ_of(config.settings), "PYTHONPATH": path},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            **system.inheriting(self._life_fds),
        )
        assert self._process.stdout is not None
        with self._process.stdout as out:
            return out.readline().decode(errors="replace").strip()

    def _supervise(self) -> None:
        """Start the child again whenever it ends, until `stop`."""
        pause_s = RESTART_MIN_S
        failure = ""
        while True:
            began_s = monotonic_s()
            assert self._process is not None
            reason = failure or f"ended with status {self._process.wait()}"
            if self._stopping.is_set():
                return
            steady = monotonic_s() - began_s > STEADY_S
            pause_s = RESTART_MIN_S if steady else min(RESTART_MAX_S, 2 * pause_s)
            log.warning(
                "center %d %s; it will be started again in %.1f s", self._config.id, reason, pause_s
            )
            if self._stopping.wait(pause_s):
                return
            try:
                self._launch()
                failure = ""
                if self._stopping.is_set():
                    self._terminate()  # `stop` may have ended the previous one
            except OSError as exc:  # too many open files, or no memory
                failure = f"cannot be started: {exc}"


def _environ_of(settings: CenterSettings) -> dict[str, str]:
    """Return the environment variables for these settings."""
    environ = {}
    for each in dataclasses.fields(settings):
        value = getattr(settings, each.name)
        text = ", ".join(value) if isinstance(value, tuple) else str(value)
        if text or each.name not in PROTECTIONS["center"]:
            environ[f"LIBEVRPC_CENTER_{each.name.upper()}"] = text
    path = settings.places().get(FILE_PLACE, "")
    # A file with rules must still exist, or the center could return to rules that it has replaced.
    needs_file = settings.register or os.path.isfile(path)
    if path and needs_file and not is_overridden(settings, "register"):
        environ[CONFIG_VARIABLE] = path
        environ.pop("LIBEVRPC_CENTER_REGISTER", None)  # The variable would hide each change.
    return environ
