"""The threads that write and plan for a node."""

import threading
import weakref
from functools import partial
from pathlib import Path

import pytest

from center.core.events import Event, Persist, Persisted, PersistFailed, Send, Tick
from center.core.map_state import MapState
from center.core.messages import Relay
from center.core.record import MapRecord, Record
from center.runner import encode_map, write_record
from center.store import Store
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.net.serial_thread import SerialThread
from unit_test.interop.clusters import wait_until


def test_jobs_run_in_their_order_and_what_waits_is_done_before_the_end() -> None:
    done: list[int] = []
    released = threading.Event()
    thread = SerialThread("test-jobs", linger_s=None)
    thread.run(lambda: released.wait(30.0))
    for number in range(5):
        thread.run(partial(done.append, number))
    assert not thread.join(0.0)
    released.set()
    assert thread.join(10.0)
    assert done == list(range(5))
    assert "test-jobs" not in {each.name for each in threading.enumerate()}


def test_a_write_after_the_stop_does_not_touch_the_unlocked_folder(tmp_path: Path) -> None:
    store = Store(tmp_path, 1)
    store.close()
    before = set(tmp_path.iterdir())
    assert isinstance(write_record(store, Persist(3, Record())), PersistFailed)
    assert set(tmp_path.iterdir()) == before


def test_a_job_is_forgotten_when_it_is_done() -> None:
    class Job:
        """Holds what a planner's job does: maps."""

        def __call__(self) -> Event:
            return Tick()

    job = Job()
    held = weakref.ref(job)
    thread = SerialThread("test-jobs", linger_s=None)
    thread.run(job)
    del job
    wait_until(lambda: held() is None, 10.0, "the end of the job, while the thread waits")
    assert thread.join(10.0)


def test_a_failed_write_has_a_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store(tmp_path / "data", 1)
    try:
        assert write_record(store, Persist(3, Record())) == Persisted(3)

        def full(record: Record) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(store, "write", full)
        failed = PersistFailed(4, "No space left on device")
        assert write_record(store, Persist(4, Record())) == failed
    finally:
        store.close()


def test_a_map_that_there_is_no_memory_for_is_none(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Else the node would wait for it for ever, and serve no later one."""

    def full(payload: bytes) -> ClusterMap:
        raise MemoryError

    monkeypatch.setattr(ClusterMap, "decode", full)
    monkeypatch.setattr(ClusterMap, "encode", full)
    persist = Persist(7, Record(map=MapRecord(1, 1, (0, 0), b"a map")))
    assert isinstance(write_record(None, persist), PersistFailed)
    send = Send(2, Relay("c", MapRecord(1, 1, (0, 0), MapState())))
    assert encode_map(send, send.message.map) is send
    assert "encoding the map failed" in caplog.text
