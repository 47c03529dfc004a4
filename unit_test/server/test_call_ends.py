"""What happens at the end of a call on the server, and in which order."""

import pytest

from libevrpc.server.calls.table import CallTable
from unit_test.support.rpc import body

pytestmark = pytest.mark.virtual


def test_a_worker_that_a_disconnect_frees_starts_no_queued_call(world, serve, monkeypatch):
    """The worker runs after each call that the loop ends, as if the loop had lost the processor."""

    def record_then_pause(table, call, outcome):
        answer = record(table, call, outcome)
        world.advance(0.01)
        return answer

    record = CallTable.record
    serving = serve(threads=1, workers=1)
    raw = serving.raw()
    for number, text in enumerate(("until cancelled", "second", "third"), 1):
        raw.call("echo.EchoService.Echo", body(text), number)
    world.settle()
    monkeypatch.setattr(CallTable, "record", record_then_pause)
    raw.close()
    world.advance(0.1)
    assert serving.handler.cancelled.is_set()
    assert serving.handler.calls == ["until cancelled"]
    assert serving.server.statistics().cancelled == 3
