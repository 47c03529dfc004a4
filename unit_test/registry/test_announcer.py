"""The announcer's thread, on a scripted registry."""

import logging
import os
import threading
from collections.abc import Iterator

import pytest

from libevrpc.balancing.backoff import BackoffPolicy
from libevrpc.clock import monotonic_s
from libevrpc.registry import announcer
from libevrpc.registry.announcement import Announcement, LoadSample
from libevrpc.registry.announcer import SessionRegistrar
from libevrpc.registry.session import RegistryError, RetryDelay, SessionLost
from unit_test.registry.scripted import WAIT_S, ScriptedRegistry, next_step, require_log
from unit_test.support.rpc import wait_until

ONE = Announcement("127.0.0.1:7", ("x.Y",))
TWO = Announcement("127.0.0.1:7", ("x.Y", "x.Z"), 2.0, ("red",), 8)
FAST = BackoffPolicy(first_s=0.001, max_s=0.002)
LONG_S = 3600.0


def no_load() -> LoadSample:
    raise AssertionError("these registries have no use for loads")


@pytest.fixture
def registry() -> ScriptedRegistry:
    return ScriptedRegistry()


@pytest.fixture
def registrar(registry: ScriptedRegistry) -> Iterator[SessionRegistrar]:
    made = SessionRegistrar("fake://r", registry.announce_session, heartbeat_s=LONG_S, backoff=FAST)
    yield made
    registry.go.set()
    made.close()


def lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [f"{each.levelname} {each.getMessage()}" for each in caplog.records]


def test_it_announces_and_keeps_it_alive(
    registry: ScriptedRegistry, registrar: SessionRegistrar
) -> None:
    registrar.start(ONE, no_load)
    steps = [registry.steps.get(timeout=WAIT_S) for _ in range(4)]
    assert steps == [("make", None), ("open", None), ("put", ONE), ("heartbeat", LONG_S)]


def test_an_update_ends_the_heartbeat_and_is_put(
    registry: ScriptedRegistry, registrar: SessionRegistrar
) -> None:
    registrar.start(ONE, no_load)
    next_step(registry.steps, "heartbeat")  # it would last an hour
    registrar.update(TWO)
    assert next_step(registry.steps, "put") == TWO
    next_step(registry.steps, "heartbeat")


def test_a_thousand_updates_cause_few_puts(
    registry: ScriptedRegistry, registrar: SessionRegistrar
) -> None:
    registry.holds.add("put")
    registrar.start(ONE, no_load)
    next_step(registry.steps, "put")
    for _ in range(1000):
        registrar.update(Announcement(ONE.address, ("x.Q",)))
    registrar.update(TWO)
    registry.go.set()
    assert next_step(registry.steps, "put") == TWO
    next_step(registry.steps, "heartbeat")


def test_withdraw_removes_the_entries_and_closes_the_session(
    registry: ScriptedRegistry, registrar: SessionRegistrar
) -> None:
    registrar.start(ONE, no_load)
    next_step(registry.steps, "heartbeat")
    assert registrar.withdraw(WAIT_S)
    assert [registry.steps.get(timeout=WAIT_S)[0] for _ in range(2)] == ["remove", "close"]
    assert registrar.withdraw(0.0)
    registrar.update(TWO)  # too late, and no harm


def test_withdraw_of_an_unannounced_server_does_not_wait(
    registry: ScriptedRegistry, registrar: SessionRegistrar
) -> None:
    registry.fails["open"] = RegistryError("down")
    registrar.start(ONE, no_load)
    next_step(registry.steps, "close")
    assert registrar.withdraw(WAIT_S)


def test_withdraw_before_start_returns_false(registrar: SessionRegistrar) -> None:
    assert not registrar.withdraw(LONG_S)
    registrar.close()


def test_withdraw_is_repeated_until_its_deadline(
    registry: ScriptedRegistry, registrar: SessionRegistrar, monkeypatch: pytest.MonkeyPatch
) -> None:
    late_s = [0.0]
    monkeypatch.setattr(announcer, "monotonic_s", lambda: monotonic_s() + late_s[0])
    registrar.start(ONE, no_load)
    next_step(registry.steps, "heartbeat")
    registry.fails["remove"] = RegistryError("down")
    done: list[bool] = []
    leaving = threading.Thread(target=lambda: done.append(registrar.withdraw(LONG_S)))
    leaving.start()
    next_step(registry.steps, "remove")
    next_step(registry.steps, "remove")
    late_s[0] = LONG_S
    next_step(registry.steps, "close")
    leaving.join()
    assert done == [False]


def test_withdraw_succeeds_when_the_registry_is_back(
    registry: ScriptedRegistry, registrar: SessionRegistrar
) -> None:
    registrar.start(ONE, no_load)
    next_step(registry.steps, "heartbeat")
    registry.fails["remove"] = RegistryError("down")
    done: list[bool] = []
    leaving = threading.Thread(target=lambda: done.append(registrar.withdraw(WAIT_S)))
    leaving.start()
    next_step(registry.steps, "remove")
    registry.fails.clear()
    leaving.join()
    assert done == [True]


def test_withdraw_ends_in_time_though_the_registry_blocks(
    registry: ScriptedRegistry, registrar: SessionRegistrar
) -> None:
    registrar.start(ONE, no_load)
    next_step(registry.steps, "heartbeat")
    registry.holds.add("remove")
    assert not registrar.withdraw(0.05)


def test_close_leaves_the_entries_to_expire(
    registry: ScriptedRegistry, registrar: SessionRegistrar
) -> None:
    registrar.start(ONE, no_load)
    next_step(registry.steps, "heartbeat")
    registrar.close()
    assert registry.steps.get(timeout=WAIT_S) == ("close", None)
    assert registry.steps.empty()


def test_close_while_a_step_blocks_ends_with_the_step(
    registry: ScriptedRegistry, registrar: SessionRegistrar, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("libevrpc.registry.announcer._JOIN_S", 0.01)
    registry.holds.add("put")
    registrar.start(ONE, no_load)
    next_step(registry.steps, "put")
    registrar.close()
    registry.go.set()
    next_step(registry.steps, "close")


@pytest.mark.parametrize("end", ["close", "withdraw"])
def test_an_end_before_the_session_is_made_does_not_open_it(
    registry: ScriptedRegistry,
    registrar: SessionRegistrar,
    monkeypatch: pytest.MonkeyPatch,
    end: str,
) -> None:
    """There is no session to wake yet, and connecting may take long."""
    monkeypatch.setattr(announcer, "_JOIN_S", 0.01)
    registry.holds.add("make")
    registrar.start(ONE, no_load)
    next_step(registry.steps, "make")
    if end == "close":
        registrar.close()
    else:
        assert not registrar.withdraw(0.0)
    registry.go.set()
    assert registry.steps.get(timeout=WAIT_S) == ("close", None)


def test_many_failures_are_two_lines_in_the_log(
    registry: ScriptedRegistry, registrar: SessionRegistrar, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "libevrpc.registry.announcer")
    registry.fails["open"] = RegistryError("connection refused")
    registrar.start(ONE, no_load)
    for _ in range(10):
        next_step(registry.steps, "open")
    registry.fails.clear()
    next_step(registry.steps, "heartbeat")
    require_log(
        caplog,
        ("WARNING not announced address=127.0.0.1:7 registry=fake://r", "connection refused"),
        ("INFO announced address=127.0.0.1:7 registry=fake://r",),
    )


def test_standby_and_its_end_are_logged(
    registry: ScriptedRegistry, registrar: SessionRegistrar, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "libevrpc.registry.announcer")
    registry.place = "/Y/m is 127.0.0.1:6"
    registrar.start(ONE, no_load)
    for place in ("/Y/m is 127.0.0.1:6", "/Y/m is 127.0.0.1:5", ""):
        next_step(registry.steps, "heartbeat")
        registry.place = place
        registry.sessions[0].wake()  # ends that beat
    next_step(registry.steps, "heartbeat")
    assert lines(caplog) == [
        "INFO stands by address=127.0.0.1:7 registry=fake://r: /Y/m is 127.0.0.1:6",
        "INFO stands by address=127.0.0.1:7 registry=fake://r: /Y/m is 127.0.0.1:5",
        "INFO announced address=127.0.0.1:7 registry=fake://r",
    ]


def test_a_lost_session_is_replaced_and_filled_again(
    registry: ScriptedRegistry, registrar: SessionRegistrar, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "libevrpc.registry.announcer")
    registrar.start(ONE, no_load)
    next_step(registry.steps, "heartbeat")
    registry.fails_at["heartbeat", 2] = SessionLost("lease is gone")
    registrar.update(TWO)  # ends the beat; the next one fails
    next_step(registry.steps, "heartbeat")
    steps = [registry.steps.get(timeout=WAIT_S) for _ in range(4)]
    assert steps == [("close", None), ("make", None), ("open", None), ("put", TWO)]
    next_step(registry.steps, "heartbeat")
    registrar.update(ONE)
    next_step(registry.steps, "put")  # a beat has gone well
    expected = [
        ["INFO", "announced", "address=127.0.0.1:7"],
        ["WARNING", "not", "announced"],
        ["INFO", "announced", "address=127.0.0.1:7"],
    ]
    wait_until(lambda: len(lines(caplog)) >= len(expected))
    assert [line.split()[:3] for line in lines(caplog)] == expected


def test_a_failing_session_is_kept(registry: ScriptedRegistry, registrar: SessionRegistrar) -> None:
    registry.fails["put"] = RegistryError("time-out")
    registrar.start(ONE, no_load)
    next_step(registry.steps, "put")
    next_step(registry.steps, "put")
    registry.fails.clear()
    next_step(registry.steps, "heartbeat")
    assert len(registry.sessions) == 1


@pytest.mark.parametrize("step", ["make", "open", "put", "heartbeat", "close"])
def test_an_unexpected_exception_only_replaces_the_session(
    registry: ScriptedRegistry,
    registrar: SessionRegistrar,
    caplog: pytest.LogCaptureFixture,
    step: str,
) -> None:
    registry.fails[step] = KeyError("surprise")
    if step == "close":
        registry.fails["put"] = SessionLost("gone")
    registrar.start(ONE, no_load)
    next_step(registry.steps, step)
    next_step(registry.steps, step)
    registry.fails.clear()
    next_step(registry.steps, "heartbeat")
    warned = [line for line in lines(caplog) if line.startswith("WARNING")]
    assert len(warned) == 1
    assert ("gone" if step == "close" else "KeyError: 'surprise'") in warned[0]


def test_a_forked_child_leaves_the_parent_s_announcement_alone(
    registry: ScriptedRegistry, registrar: SessionRegistrar, monkeypatch: pytest.MonkeyPatch
) -> None:
    registrar.start(ONE, no_load)
    next_step(registry.steps, "heartbeat")
    parent = os.getpid()
    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: parent + 1)
        registrar.update(TWO)
        assert not registrar.withdraw(LONG_S)
        registrar.close()
    assert registry.steps.empty()


def test_a_wake_before_a_wait_ends_it() -> None:
    delay = RetryDelay()
    delay.wake()
    assert delay.wait(LONG_S)
    assert not delay.wait(0.0)


def test_a_wake_just_after_the_time_has_run_out_ends_the_next_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In a busy process the waiting thread needs a while to go on. `close` may come meanwhile."""

    class SlowEvent(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            woken = super().wait(timeout)
            if not woken and late:
                late.pop().wake()
            return woken

    with monkeypatch.context() as patch:
        patch.setattr(threading, "Event", SlowEvent)
        delay = RetryDelay()
    late = [delay]
    assert [delay.wait(0.0) for _ in range(3)] == [False, True, False]
