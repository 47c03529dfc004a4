"""The watcher's thread, on a scripted registry."""

import logging
import os
import queue
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from libevrpc.balancing.backoff import BackoffPolicy
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, StatusCode
from libevrpc.net.addresses import Endpoint
from libevrpc.registry import watcher
from libevrpc.registry.session import RegistryError, SessionLost
from libevrpc.registry.watcher import SessionResolver, WatchPolicy
from unit_test.registry.scripted import WAIT_S, ScriptedRegistry, next_step, require_log

A, B = Endpoint("a", 1, weight=2.0, tags=("red",), limit=3), Endpoint("b", 1, transport="http")
FAST = WatchPolicy(
    refresh_s=3600.0, window_s=0.001, settle_s=0.0, backoff=BackoffPolicy(0.001, 0.002)
)
Lists = queue.SimpleQueue[EndpointSet]


@pytest.fixture
def registry() -> ScriptedRegistry:
    return ScriptedRegistry()


@pytest.fixture
def lists() -> Lists:
    return queue.SimpleQueue()


@pytest.fixture
def resolver(registry: ScriptedRegistry, tmp_path: Path) -> Iterator[SessionResolver]:
    made = resolver_at(registry, tmp_path)
    yield made
    registry.go.set()
    made.close()


def resolver_at(
    registry: ScriptedRegistry, folder: Path, policy: WatchPolicy = FAST
) -> SessionResolver:
    return SessionResolver("fake://r", "x.Y", registry.watch_session, folder, policy)


def listed(*servers: Endpoint, remembered: bool = False) -> EndpointSet:
    return EndpointSet(servers, remembered=remembered)


def lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [f"{each.levelname} {each.getMessage()}" for each in caplog.records]


def test_the_list_and_each_change_are_passed_on(
    registry: ScriptedRegistry, resolver: SessionResolver, lists: Lists
) -> None:
    registry.servers = (A,)
    resolver.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed(A)
    registry.change(A, B)
    assert lists.get(timeout=WAIT_S) == listed(A, B)
    registry.change()
    assert lists.get(timeout=WAIT_S) == listed()


def test_an_address_with_two_transports_counts_once(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    lists: Lists,
    caplog: pytest.LogCaptureFixture,
) -> None:
    again = Endpoint("b", 1, transport="tcp")
    registry.servers = (B, again)
    resolver.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed(B)
    registry.change(A, B, again)
    assert lists.get(timeout=WAIT_S) == listed(A, B)
    require_log(caplog, ("WARNING", "fake://r", "1 address of x.Y", "such as b:1 with tcp"))


def test_a_thousand_changes_cause_few_lists(
    registry: ScriptedRegistry, tmp_path: Path, lists: Lists
) -> None:
    resolver = resolver_at(
        registry, tmp_path, WatchPolicy(refresh_s=3600.0, window_s=0.2, settle_s=0.0)
    )
    resolver.start(lists.put)
    next_step(registry.steps, "wait")
    begun_s = monotonic_s()
    for number in range(1000):
        registry.change(Endpoint("a", 1, weight=number))
    registry.change(B)
    while lists.get(timeout=WAIT_S) != listed(B):
        pass
    took_s = monotonic_s() - begun_s
    resolver.close()
    fetches = 0
    while not registry.steps.empty():
        fetches += registry.steps.get()[0] == "fetch"
    assert fetches <= 2 + took_s / 0.2  # the window; it takes a moment


@pytest.mark.parametrize("polled", [True, False])
def test_a_refresh_ends_the_wait_at_a_polled_registry(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    monkeypatch: pytest.MonkeyPatch,
    polled: bool,
) -> None:
    monkeypatch.setattr(watcher, "REFRESH_MIN_S", 0.0)
    registry.polled = polled
    resolver.start(lambda found: None)
    next_step(registry.steps, "wait")
    resolver.refresh()
    if polled:
        assert registry.steps.get(timeout=WAIT_S) == ("fetch", None)
        next_step(registry.steps, "wait")
    resolver.close()
    assert registry.sessions[0].wakes == (2 if polled else 1)  # the last one ends it


def test_while_the_registry_fails_the_list_stays(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    lists: Lists,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "libevrpc.registry.watcher")
    registry.servers = (A,)
    resolver.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed(A)
    assert resolver.error_state() is None
    registry.fails["fetch"] = SessionLost("connection reset")
    registry.change()
    for _ in range(5):
        next_step(registry.steps, "open")
    error = resolver.error_state()
    assert error is not None
    assert (error.code, error.errno) == (StatusCode.UNAVAILABLE, Errno.FAILED_SOCKET)
    assert all(word in error.text for word in ("fake://r", "x.Y", "(connection reset)"))
    assert lists.empty()
    registry.servers = (A, B)
    registry.fails.clear()
    assert lists.get(timeout=WAIT_S) == listed(A, B)
    assert resolver.error_state() is None
    require_log(
        caplog,
        ("WARNING", "registry fake://r service=x.Y", "connection reset", "last known servers"),
        ("INFO", "answers again", "fake://r service=x.Y"),
    )


def test_a_failing_session_is_kept(
    registry: ScriptedRegistry, resolver: SessionResolver, lists: Lists
) -> None:
    registry.fails["fetch"] = RegistryError("time-out")
    resolver.start(lists.put)
    next_step(registry.steps, "fetch")
    next_step(registry.steps, "fetch")
    registry.servers = (A,)
    registry.fails.clear()
    assert lists.get(timeout=WAIT_S) == listed(A)
    assert len(registry.sessions) == 1


@pytest.mark.parametrize("step", ["make", "open", "fetch", "wait", "close"])
def test_an_unexpected_exception_only_replaces_the_session(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    lists: Lists,
    caplog: pytest.LogCaptureFixture,
    step: str,
) -> None:
    registry.fails[step] = KeyError("surprise")
    if step == "close":
        registry.fails["fetch"] = SessionLost("gone")
    resolver.start(lists.put)
    next_step(registry.steps, step)
    next_step(registry.steps, step)
    registry.fails.clear()
    registry.change(A)
    while lists.get(timeout=WAIT_S) != listed(A):
        pass
    warned = [line for line in lines(caplog) if line.startswith("WARNING")]
    assert warned
    assert ("gone" if step == "close" else "KeyError: 'surprise'") in warned[0]


def test_cached_endpoints_are_passed_on_at_the_next_start(
    registry: ScriptedRegistry, resolver: SessionResolver, lists: Lists, tmp_path: Path
) -> None:
    registry.servers = (A, B)
    resolver.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed(A, B)
    resolver.close()
    registry.fails["open"] = RegistryError("down")
    again = resolver_at(registry, tmp_path)
    again.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed(A, B, remembered=True)
    registry.fails.clear()
    assert lists.get(timeout=WAIT_S) == listed(A, B)  # confirmed
    again.close()


def test_an_empty_list_is_passed_on_and_not_cached(
    registry: ScriptedRegistry, resolver: SessionResolver, lists: Lists, tmp_path: Path
) -> None:
    registry.servers = (A,)
    resolver.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed(A)
    registry.change()
    assert lists.get(timeout=WAIT_S) == listed()
    error = resolver.error_state()
    assert error is not None
    assert error.text == "service x.Y has no server in registry fake://r"
    resolver.close()
    registry.fails["open"] = RegistryError("down")
    again = resolver_at(registry, tmp_path)
    again.start(lists.put)
    assert lists.get(timeout=WAIT_S).remembered
    again.close()


@pytest.mark.parametrize(
    ("holds", "pending_error", "patience_s"),
    [(False, "", 3600.0), (True, "", 0.0), (True, "refused", 3600.0)],
    ids=["answers", "silent", "cannot connect"],
)
def test_cached_endpoints_are_held_back_for_the_answer_of_the_registry(
    registry, resolver, lists, tmp_path, holds, pending_error, patience_s
) -> None:
    registry.servers = (A,)
    resolver.start(lists.put)
    lists.get(timeout=WAIT_S)
    resolver.close()
    registry.servers, registry.pending_error = (B,), pending_error
    registry.holds = {"open"} if holds else set()
    again = resolver_at(registry, tmp_path)
    again.patience_s = patience_s
    again.start(lists.put)
    if holds:
        assert lists.get(timeout=WAIT_S) == listed(A, remembered=True)
    registry.go.set()
    assert lists.get(timeout=WAIT_S) == listed(B)
    again.close()


def test_a_damaged_cache_causes_one_warning(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    lists: Lists,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    registry.servers = (A,)
    resolver.start(lists.put)
    lists.get(timeout=WAIT_S)
    resolver.close()
    kept = next(path for path in tmp_path.glob("list-*") if not path.name.endswith(".lock"))
    kept.write_bytes(b'{"servers": 7}')
    again = resolver_at(registry, tmp_path)
    require_log(caplog, ("WARNING", "fake://r", "unreadable", "servers`"))
    again.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed(A)
    again.close()


def test_the_error_before_the_first_answer(
    registry: ScriptedRegistry, resolver: SessionResolver, lists: Lists
) -> None:
    registry.holds.add("fetch")
    resolver.start(lists.put)
    next_step(registry.steps, "fetch")
    error = resolver.error_state()
    assert error is not None
    assert re.search(r"fake://r has not answered within [0-9.]+ s: .* x\.Y ", error.text)
    registry.pending_error = "no connection (last tried r:1: Connection refused)"
    error = resolver.error_state()
    assert error is not None
    assert error.errno == Errno.FAILED_SOCKET
    assert "fake://r" in error.text
    assert error.text.endswith("(no connection (last tried r:1: Connection refused))")


def test_the_log_shows_that_calls_wait_for_the_registry(
    registry: ScriptedRegistry, resolver: SessionResolver, caplog: pytest.LogCaptureFixture
) -> None:
    registry.fails["open"] = RegistryError("connection refused")
    resolver.start(lambda found: None)
    for _ in range(2):
        next_step(registry.steps, "open")
    require_log(caplog, ("WARNING", "fake://r service=x.Y", "connection refused", "calls wait"))


@pytest.mark.parametrize(
    ("others", "text"),
    [
        ((), "service x.Y has no server in registry fake://r"),
        (("b.C", "x.Yy"), "service x.Y has no server in registry fake://r; known there: x.Yy, b.C"),
        (
            tuple(f"a.B{number:02}" for number in range(25)),
            "service x.Y has no server in registry fake://r; known there: "
            + ", ".join(f"a.B{number:02}" for number in range(20))
            + " and 5 more",
        ),
    ],
)
def test_the_error_for_a_service_without_servers_names_others(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    lists: Lists,
    others: tuple[str, ...],
    text: str,
) -> None:
    registry.others = others
    resolver.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed()
    error = resolver.error_state()
    assert error is not None
    assert error.text == text


def test_a_failed_request_for_other_services_is_no_error(
    registry: ScriptedRegistry, resolver: SessionResolver, lists: Lists
) -> None:
    registry.fails["others"] = RegistryError("no permission")
    resolver.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed()
    next_step(registry.steps, "wait")
    error = resolver.error_state()
    assert error is not None
    assert error.text == "service x.Y has no server in registry fake://r"


def test_after_close_nothing_is_passed_on(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    lists: Lists,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watcher, "_JOIN_S", 0.01)
    registry.servers = (A,)
    registry.holds.add("fetch")
    resolver.start(lists.put)
    next_step(registry.steps, "fetch")
    resolver.close()  # the step blocks, and ends by itself
    registry.go.set()
    next_step(registry.steps, "close")
    assert lists.empty()


def test_a_close_before_the_session_is_made_does_not_open_it(
    registry: ScriptedRegistry, resolver: SessionResolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is no session to wake yet, and connecting may take long."""
    monkeypatch.setattr(watcher, "_JOIN_S", 0.01)
    registry.holds.add("make")
    resolver.start(lambda found: None)
    next_step(registry.steps, "make")
    resolver.close()
    registry.go.set()
    assert registry.steps.get(timeout=WAIT_S) == ("close", None)


def test_a_resolver_that_was_never_started_can_be_closed(resolver: SessionResolver) -> None:
    resolver.close()


def test_a_forked_child_leaves_the_parent_s_watch_alone(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    lists: Lists,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resolver.start(lists.put)
    next_step(registry.steps, "wait")
    parent = os.getpid()
    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: parent + 1)
        resolver.close()
    registry.change(A)
    while lists.get(timeout=WAIT_S) != listed(A):
        pass


def test_a_list_that_is_too_long_is_cut_with_one_warning(
    registry: ScriptedRegistry,
    resolver: SessionResolver,
    lists: Lists,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(watcher, "ENDPOINTS_MAX", 1)
    monkeypatch.setattr(watcher, "ENDPOINTS_MAX", 1)
    registry.servers = (A, B)
    resolver.start(lists.put)
    assert lists.get(timeout=WAIT_S) == listed(A)
    registry.change(B, Endpoint("c", 1))
    assert lists.get(timeout=WAIT_S) == listed(B)
    require_log(caplog, ("WARNING", "fake://r", "2 servers of x.Y", "the first 1 are used"))
