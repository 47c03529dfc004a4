"""The contract on an HTTP registry of ours: a process that can be killed and restarted."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from launch.process import Process

from unit_test.registry.contract.harness import PATIENT_S, Harness
from unit_test.registry.contract.suite import AnnounceContract
from unit_test.support.net import free_port

pytestmark = pytest.mark.live


class HttpHarness(Harness):
    """`libevrpc registry`; what it keeps is in its state file."""

    name = "http"

    def __init__(self, folder: Path) -> None:
        self._state = folder / "registry.state"
        self._address = f"127.0.0.1:{free_port()}"  # no other program takes it during an outage
        command = ["registry", "--listen", self._address, "--state", str(self._state)]
        self._program = Process(
            [sys.executable, "-m", "libevrpc.cli", *command, "--expiry", f"{PATIENT_S:g}"],
            folder / "registry.log",
        )
        self.up()

    def target(self, service: str = "") -> str:
        return f"http://{self._address}/_tinyrpc_/registry?every=0.5&expiry={self.expiry_s:g}"

    def down(self) -> None:
        self._program.kill()

    def up(self) -> None:
        if not self._program.alive:
            assert self._program.start().first_line().split()[-1] == self._address
            self._program.stdin.close()  # pipes of a restart would outlive its test
            self._program.stdout.close()

    def lose_sessions(self) -> None:
        self.down()
        self._state.unlink(missing_ok=True)
        self.up()

    def close(self) -> None:
        self.down()


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Harness]:
    made = HttpHarness(tmp_path_factory.mktemp("registry"))
    yield made
    made.close()


class TestHttp(AnnounceContract):
    pass
