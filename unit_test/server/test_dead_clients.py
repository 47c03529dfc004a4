"""Clients that are killed in the middle of a long call."""

import subprocess
import sys

import pytest

from unit_test.support.rpc import WAIT_S, Serving

pytestmark = pytest.mark.live
PROGRAM = """
import sys
from libevrpc import RpcClient
client = RpcClient(sys.argv[1], timeout_s=60.0)
client.call("Foo.Sum", 1)
client.call("Patient.wait", timeout_s=60.0)
"""


class Patient:
    """Waits until its caller is gone."""

    def __init__(self, serving: Serving) -> None:
        self._handler = serving.handler

    def wait(self, controller: object) -> None:
        self._handler.entered.set()
        if controller.wait_cancelled(WAIT_S):  # type: ignore[attr-defined]
            self._handler.cancelled.set()


def test_the_call_of_a_killed_client_is_cancelled(serving: Serving) -> None:
    serving.server.add_object(Patient(serving))
    with subprocess.Popen([sys.executable, "-c", PROGRAM, serving.address]) as process:
        try:
            assert serving.handler.entered.wait(3 * WAIT_S)
        finally:
            process.kill()
    assert serving.handler.cancelled.wait(WAIT_S)
    assert serving.server.statistics().timed_out == 0
    assert serving.client().call("Foo.Sum", 1) == 1
