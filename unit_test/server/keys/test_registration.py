"""What the centers and a server with keys know of each other: reports, pauses and refusals."""

import threading
from contextlib import closing
from http.client import HTTPConnection

import pytest

import libevrpc
from libevrpc import RpcClient
from libevrpc.balancing.tags import WOKE
from libevrpc.clock import boottime_s
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.gen import center_pb2
from libevrpc.registry.backends.center import owners
from libevrpc.server.keys.service import KeyedService
from unit_test.support.fleets import Counter, Fleet, fails, owners_among
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
CENTER = center_pb2.DESCRIPTOR.services_by_name["Center"]


@libevrpc.service(key="user")
class Where:
    """Has no `PerKey`, so `state_ids` alone says where it keeps its values."""

    address = ""

    def where(self, user: str) -> str:
        return self.address


@pytest.fixture
def services(monkeypatch):
    """Give the `KeyedService` of each server, in the order of their starts."""
    started, start = [], KeyedService.start_with_centers

    def note(service, address):
        started.append(service)
        return start(service, address)

    monkeypatch.setattr(KeyedService, "start_with_centers", note)
    return started


@pytest.fixture
def state_ids(monkeypatch):
    """Give a list, from which each server that starts takes the id of its database."""
    waiting, start = [], KeyedService.start_with_centers

    def choose(service, address):
        service.slots.state_id = waiting.pop(0)
        return start(service, address)

    monkeypatch.setattr(KeyedService, "start_with_centers", choose)
    return waiting


@pytest.fixture
def pause(monkeypatch):
    """Give a function that lets an hour pass for the servers at once."""
    hours = []
    monkeypatch.setattr(owners, "boottime_s", lambda: boottime_s() + 3600.0 * len(hours))
    return lambda: hours.append(None)


def rows_of(fleet):
    """Return the rows of the center's newest map by address."""
    with RpcClient(fleet.centers[1].address, timeout_s=WAIT_S) as client:
        response = client.stub(CENTER).Pull(center_pb2.PullRequest())
    return {each.address: each for each in ClusterMap.decode(response.map).servers}


def get(address, path):
    with closing(HTTPConnection(address, timeout=WAIT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def trouble_of(fleet):
    return get(fleet.target.removeprefix("center://"), "/cluster")[1]


def test_reports_go_on_while_a_service_takes_a_map_or_a_change(fleet, services, monkeypatch):
    first = fleet.serve(Where())
    owners_among(fleet.client().proxy(Where).where, first)
    entered, release, reports = threading.Event(), threading.Event(), []
    step, loads = services[0]._step, services[0].loads  # noqa: SLF001

    def slow_step(job):
        entered.set()
        release.wait(2 * WAIT_S)
        step(job)

    monkeypatch.setattr(services[0], "_step", slow_step)
    monkeypatch.setattr(services[0], "loads", lambda: reports.append(None) or loads())
    try:
        second = fleet.serve(Where())
        assert entered.wait(WAIT_S)
        first.server.drain()
        reports.clear()
        wait_until(
            lambda: len(reports) >= 5 and rows_of(fleet)[first.address].state.name == "DRAINING"
        )
    finally:
        release.set()
    assert owners_among(fleet.client().proxy(Where).where, second)


def test_what_a_report_needs_of_a_service_does_not_wait_for_its_lock(fleet, store, services, pool):
    counter = fleet.client().proxy(Counter)
    owners_among(counter.where, fleet.serve(Counter(store)))
    counter.add("ada")
    [service] = services
    with service.slots.lock:
        asked = pool.submit(lambda: (service.claim(), service.loads(), service.is_handing_over))
        claim, loads, is_handing_over = asked.result(WAIT_S)
    assert (claim.wanted, loads.values, is_handing_over) == (True, 1, False)


def test_a_server_that_was_not_removed_in_its_pause_saves_again(fleet, store, services, pause):
    served, counter = fleet.serve(Counter(store)), fleet.client().proxy(Counter)
    owners_among(counter.where, served)
    counter.add("ada")
    slots = services[0].slots
    assert slots.may_save()
    with slots.lock:  # It can take no map.
        pause()
        assert not slots.may_save()
    wait_until(slots.may_save)
    assert any(tag.startswith(WOKE) for tag in rows_of(fleet)[served.address].tags)
    assert counter.add("ada") == 2


def test_a_server_without_centers_saves_unless_it_has_paused(fleet, services, pause):
    owners_among(fleet.client().proxy(Where).where, fleet.serve(Where()))
    slots = services[0].slots
    fleet.stop_center(1)
    assert slots.may_save()
    pause()
    assert not slots.may_save()
    fleet.start_center(1)
    wait_until(slots.may_save)


def test_the_time_after_the_goodbye_is_no_pause(fleet, services, pause):
    served = fleet.serve(Where())
    owners_among(fleet.client().proxy(Where).where, served)
    served.server.stop()
    pause()
    assert services[0].slots.may_save()


@pytest.mark.slow
def test_a_removed_server_drops_its_values_before_it_may_save(
    tmp_path, store, services, monkeypatch
):
    with Fleet(tmp_path, expiry_s=2.0, report_s=0.1) as fleet:
        frozen, counter = fleet.serve(Counter(store)), fleet.client().proxy(Counter)
        owners_among(counter.where, frozen)
        counter.add("ada")
        fleet.serve(Where())
        service, thaw = services[0], threading.Event()
        loads = service.loads
        monkeypatch.setattr(service, "loads", lambda: thaw.wait(2 * WAIT_S) and loads())
        with service.slots.lock:
            wait_until(lambda: frozen.address not in rows_of(fleet))
            assert not service.slots.may_save()
        thaw.set()
        wait_until(service.slots.may_save)
        assert not loads().values


@pytest.mark.slow
def test_a_server_of_another_database_gets_no_keys_and_says_why(fleet, state_ids, caplog):
    state_ids += "a" * 32, "b" * 32
    is_ready = threading.Event()
    is_ready.set()
    right = fleet.serve(Where(), ready_check=is_ready.is_set, ready_check_s=0.02)
    where = fleet.client().proxy(Where).where
    owners_among(where, right)
    wrong = fleet.serve(Where())
    said = f"gets no keys, since its database (id {'b' * 32}) is not that of"
    wait_until(lambda: said in caplog.text)
    assert owners_among(fleet.client(wrong.address).proxy(Where).where, right)
    wait_until(lambda: "its database is not that of" in trouble_of(fleet))

    is_ready.clear()
    wait_until(lambda: not rows_of(fleet)[right.address].services)
    fleet.stop_center(1)
    fleet.start_center(1)
    fleet.leader()
    with fails("UNAVAILABLE", "the database of this server is not that of"):
        fleet.client(wrong.address, timeout_s=2.0, retries_max=0).proxy(Where).where("ada")
    assert caplog.text.count(said) == 1

    right.server.stop()
    with fails("UNAVAILABLE", "the database of this server is not that of"):
        fleet.client(wrong.address, timeout_s=1.0, retries_max=0).proxy(Where).where("ada")
    state_ids.append("a" * 32)
    assert owners_among(where, fleet.serve(Where()))


def test_the_right_database_stays_while_its_only_server_becomes_ready_again(
    fleet, state_ids, services, caplog
):
    state_ids += "a" * 32, "b" * 32
    is_ready = threading.Event()
    is_ready.set()
    right = fleet.serve(Where(), ready_check=is_ready.is_set, ready_check_s=0.02)
    where = fleet.client().proxy(Where).where
    owners_among(where, right)
    wrong = fleet.serve(Where())
    wait_until(lambda: "gets no keys" in caplog.text)
    is_ready.clear()
    wait_until(lambda: not rows_of(fleet)[right.address].services)
    with services[0].slots.lock:  # So its first reports as a ready server have no claim.
        is_ready.set()
        threading.Event().wait(0.3)
    assert owners_among(where, right)
    wait_until(lambda: get(right.address, "/health/ready")[0] == 200)
    wait_until(lambda: get(wrong.address, "/health/ready")[0] == 503)


def test_a_server_without_the_key_stays_in_a_service_without_state_and_is_logged(fleet, caplog):
    @libevrpc.service(name="Where")
    class Earlier:
        def where(self, user: str) -> str:
            return self.address

    earlier, later = fleet.serve(Earlier()), fleet.serve(Where())
    wait_until(lambda: f"{earlier.address} does not declare its key" in caplog.text)
    assert owners_among(fleet.client().proxy(Where).where, later)


def test_a_server_without_the_key_gets_no_calls_while_another_keeps_state(fleet, store, caplog):
    @libevrpc.service(name="Counter")
    class Earlier:
        def where(self, user: str) -> str:
            return self.address

    earlier, later = fleet.serve(Earlier()), fleet.serve(Counter(store))
    wait_until(lambda: f"server refused address={earlier.address} service=Counter" in caplog.text)
    wait_until(lambda: "it does not declare the key" in trouble_of(fleet))
    where = fleet.client().proxy(Earlier).where
    assert {where("ada") for _ in range(50)} == {later.address}
    later.server.stop()
    wait_until(lambda: rows_of(fleet)[earlier.address].services)
    assert fleet.client().proxy(Earlier).where("ada") == earlier.address
