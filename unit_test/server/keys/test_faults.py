"""What elections, a lost quorum, lost disks and the removal of a silent server cost."""

import threading

import pytest

from libevrpc.registry.backends.center.registrar import CenterRegistrar
from unit_test.support.fleets import KEYS, Counter, Fleet, counting, fails, keys_of, owners_among
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]


def start_pair(fleet, store):
    """Return two services, a proxy that calls the second, and the keys of the first."""
    first, second = fleet.serve(Counter(store)), fleet.serve(Counter(store))
    counter = fleet.client(second.address).proxy(Counter)
    return first, second, counter, keys_of(first, owners_among(counter.where, first, second))


def test_a_hand_over_survives_an_election(tmp_path, store, pool):
    with Fleet(tmp_path, centers=3) as fleet:
        first, second, counter, (key, other, *_) = start_pair(fleet, store)
        blocked = pool.submit(counter.block, key)
        wait_until(lambda: first.entered)
        first.server.drain()
        wait_until(lambda: counter.where(other) == second.address)
        waiting = pool.submit(fleet.client(timeout_s=3 * WAIT_S).proxy(Counter).add, key)
        fleet.stop_center(fleet.leader())
        fleet.leader()
        assert not waiting.done()
        first.release.set()
        assert (blocked.result(), waiting.result()) == (1, 2)


def test_an_election_and_a_restart_of_all_centers_move_no_key(tmp_path, store):
    with Fleet(tmp_path, centers=3) as fleet:
        first, second, counter, _ = start_pair(fleet, store)
        with counting(counter.add):
            fences = dict(store.fences)
            fleet.stop_center(fleet.leader())
            fleet.leader()
            for number in [*fleet.centers]:
                fleet.stop_center(number)
            for number in (1, 2, 3):
                fleet.start_center(number)
            fleet.leader()
            threading.Event().wait(0.3)  # for several reports
            assert (store.fences, store.counts) == (fences, {})
            first.server.drain()
            owners_among(counter.where, second)


def test_without_a_quorum_owners_go_on_and_a_stop_still_saves(fleet, store, monkeypatch):
    monkeypatch.setattr("libevrpc.server.keys.keys.LEADER_S", 0.1)
    monkeypatch.setattr("libevrpc.server.keys.detours.UNREACHABLE_S", 0.1)
    first, second, counter, lost = start_pair(fleet, store)
    routed = fleet.client().proxy(Counter)
    assert {*map(routed.add, KEYS)} == {1}
    fleet.stop_center(1)
    assert ({*map(counter.add, KEYS)}, {*map(routed.add, KEYS)}) == ({2}, {3})
    first.server.stop()
    assert store.counts == dict.fromkeys(lost, 3)
    for proxy in (counter, routed):
        # A forwarding server names no address, whereas a client names the one that it has dialled.
        with fails(f"UNAVAILABLE.*(its owner takes no calls|{first.address})"):
            proxy.add(lost[0])
    assert {routed.add(key) for key in KEYS if key not in lost} == {4}
    fleet.start_center(1)
    owners_among(counter.where, fleet.serve(Counter(store), listen=first.address), second)
    assert counter.add(lost[0]) == 4


def test_a_server_that_starts_without_a_quorum_owns_nothing(fleet, store, pool):
    fleet.stop_center(1)
    only = fleet.serve(Counter(store))
    with fails("(UNAVAILABLE.*not assigned|DEADLINE_EXCEEDED)"):
        fleet.client(only.address, timeout_s=0.3).call("Counter.add", "ada")
    waiting = fleet.client(only.address, timeout_s=3 * WAIT_S).future("Counter.add", "ada")
    fleet.start_center(1)
    assert waiting.result() == 1


def test_a_stop_refuses_the_calls_that_wait_for_an_owner(fleet, store):
    fleet.stop_center(1)
    only = fleet.serve(Counter(store))
    waiting = fleet.client(only.address, retries_max=0, timeout_s=3).future("Counter.add", "ada")
    wait_until(lambda: only.server.statistics().in_flight)
    only.server.stop(3 * WAIT_S)
    with fails("UNAVAILABLE"):
        waiting.result()


def test_after_lost_disks_the_state_is_dropped_and_the_fences_grow(fleet, store, caplog):
    first, second, counter, _ = start_pair(fleet, store)
    assert {*map(counter.add, KEYS)} == {1}
    highest = max(fence for fence, _ in store.fences.values())
    fleet.stop_center(1)
    store.loaded.clear()
    fleet.start_center(1, empty=True)
    wait_until(lambda: caplog.text.count("keys are abandoned") == 2)
    owners_among(counter.where, first, second)
    assert {*map(counter.add, KEYS)} == {1}
    assert min(fence for fence, _ in store.fences.values()) > highest


def test_a_server_that_was_removed_drops_its_state_unsaved(tmp_path, store, monkeypatch, pool):
    def send_report(registrar, center, take):
        if silent.is_set() and registrar._announcement.address == first.address:  # noqa: SLF001
            registrar.post(lambda: take(None, "the report is lost"))
        else:
            send(registrar, center, take)

    silent, send = threading.Event(), CenterRegistrar._send_report  # noqa: SLF001
    monkeypatch.setattr(CenterRegistrar, "_send_report", send_report)
    with Fleet(tmp_path, expiry_s=2, report_s=0.1, suspect_percent=100) as fleet:
        first, second, counter, (key, held, *_) = start_pair(fleet, store)
        assert [counter.add(key), counter.add(key)] == [1, 2]
        blocked = pool.submit(counter.block, held)
        wait_until(lambda: first.entered)
        store.loaded.clear()
        silent.set()
        with fails("UNAVAILABLE", "removed this server"):
            blocked.result()
        first.release.set()
        assert counter.add(key) == 1
        silent.clear()
        owners_among(counter.where, first, second)
        assert (counter.add(key), counter.add(held)) == (2, 1)


def test_calls_that_wait_for_an_owner_are_limited(fleet, store, monkeypatch):
    monkeypatch.setattr("libevrpc.server.keys.detours.WAITING_MAX", 2)
    fleet.stop_center(1)
    client = fleet.client(fleet.serve(Counter(store)).address, retries_max=0)
    calls = []
    wait_until(lambda: calls.append(client.future("Counter.add", "ada")) or calls[-2:][0].done())
    with fails("RESOURCE_EXHAUSTED", "wait for their keys"):
        calls[-2].result()
