"""After an upgrade of the package, SIGHUP gives a parent of an earlier release today's children."""

import os
import signal

import pytest
from launch.process import ROOT, Process

from libevrpc import RpcClient
from unit_test.server.test_processes import HOST
from unit_test.support.pages import report
from unit_test.support.releases import python_with, unpacked
from unit_test.support.rpc import wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]

SERVICE = """
from libevrpc.config.settings import ServerSettings

class Version:
    def is_new(self):
        return hasattr(ServerSettings, "error_origins")
"""


@pytest.mark.parametrize("commit", ["93a85fa3", "29d18b33"])
def test_an_old_parent_reads_the_figures_of_its_new_children(tmp_path, commit):
    (tmp_path / "version.py").write_text(SERVICE)
    installed = tmp_path / "installed"
    installed.symlink_to(unpacked(commit, tmp_path))
    python, variables = python_with(installed, tmp_path)
    address = f"{HOST}:9730"
    words = f"-m libevrpc serve version:Version --listen {address} --processes 2"
    command = [*python, *words.split(), "--start-method", "spawn"]
    parent = Process(command, tmp_path / "log", os.environ | variables).start()
    try:
        parent.first_line()
        installed.unlink()
        installed.symlink_to(ROOT)
        os.kill(parent.pid, signal.SIGHUP)
        wait_until(lambda: "all processes are replaced" in parent.log.read_text(), 40)
        with RpcClient(address) as client:
            assert client.call("Version.is_new")
        assert [each["state"] for each in report(address, "/status")["processes"]] == [
            "SERVING"
        ] * 2
    finally:
        parent.end()
