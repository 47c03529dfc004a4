"""What an operator sees of a service with a declared key, and how real servers follow the load."""

import asyncio
import json
import re
import threading
import urllib.request
from base64 import b64encode
from contextlib import contextmanager
from types import SimpleNamespace
from zlib import crc32

import pytest
from prometheus_client.parser import text_string_to_metric_families

import libevrpc
from libevrpc import testing
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.cli.main import main
from libevrpc.clock import monotonic_s
from libevrpc.config.credentials import write_secret
from libevrpc.gen.center_pb2 import Digest, KeyFigures
from libevrpc.server.keys.slots import KeyCount
from libevrpc.server.server import parts_of
from unit_test.support.fleets import KEYS, Counter, Fleet, counting, keys_of, owners_among
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

SERVICE = "Counter"
OPS, SHOP = "a" * 64, "b" * 64


@pytest.fixture(autouse=True)
def _short_periods(monkeypatch):
    monkeypatch.setattr("libevrpc.cluster.slot_loads.PERIOD_S", 0.3)


def read(address, path, accept="application/json", context=None, **headers):
    url = f"http{'s' * bool(context)}://{address}{path}"
    request = urllib.request.Request(url, headers={"Accept": accept, **headers})
    with urllib.request.urlopen(request, timeout=WAIT_S, context=context) as page:
        return json.load(page) if "json" in accept else page.read().decode()


def center_of(fleet, number=1):
    return fleet.target.removeprefix("center://").split(",")[number - 1]


def metrics_of(service):
    families = text_string_to_metric_families(read(service.address, "/metrics", "text/plain"))
    samples = (each for family in families for each in family.samples)
    return {
        each.name.removeprefix("libevrpc_server_"): each.value
        for each in samples
        if each.labels == {"service": SERVICE}
    }


def slots_of(service):
    [keyed] = service.server._parts.services.keys._services()  # noqa: SLF001
    return keyed.slots


def trouble_in(fleet):
    rows = read(center_of(fleet), "/cluster")["trouble"]
    return [
        (each["server"], each["kind"], " ".join((each["text"], *each["facts"]))) for each in rows
    ]


@pytest.mark.slow
def test_metrics_count_loads_saves_failures_and_forwarded_calls(fleet, store):
    one, other = fleet.serve(Counter(store), drain_s=0.3), fleet.serve(Counter(store))
    owners = owners_among(fleet.client().proxy(Counter).where, one, other)
    kept, broken = keys_of(one, owners)[:2]
    before = metrics_of(other)["calls_forwarded_total"]
    for key in (kept, broken, kept):
        fleet.client(other.address).proxy(Counter).add(key)
    assert metrics_of(other)["calls_forwarded_total"] == before + 3
    wait_until(lambda: metrics_of(one)["keys_in_memory"] == 2)
    store.before_save = lambda key: 1 / (key != broken)
    one.server.drain()
    wait_until(lambda: metrics_of(one)["key_failed_saves_total"] >= 3)  # longer than drain_s
    names = "key_loads_total", "key_saves_total", "keys_abandoned_total", "keys_in_memory"
    assert list(map(metrics_of(one).get, names)) == [2, 1, 0, 1]
    store.before_save = bool


@pytest.mark.slow
def test_only_an_admin_sees_keys(tmp_path, store):
    tokens = tmp_path / "tokens"
    write_secret(tokens, "", f"# name: shop\n{SHOP}\n# name: ops\n{OPS}")
    key = "<b>ada</b>"
    with libevrpc.RpcServer("127.0.0.1:0", token_file=str(tokens), admins=["ops"]) as server:
        server.add_object(Counter(store))
        with libevrpc.RpcClient(server.address, token_file=str(tokens)) as client:

            def seen_by(token, accept="application/json"):
                client.proxy(Counter).add(key)
                return read(server.address, "/status", accept, Authorization=f"Bearer {token}")

            wait_until(lambda: seen_by(OPS)["hottest_keys"])
            assert seen_by(SHOP)["hottest_keys"] == []
            assert seen_by(SHOP)["keys"][0]["keys_in_memory"] == 1
            assert "ada" not in seen_by(SHOP, "text/html")
            password = {"Authorization": "Basic " + b64encode(f":{OPS}".encode()).decode()}
            escaped = "&lt;b&gt;ada&lt;/b&gt;"
            wait_until(
                lambda: (
                    seen_by(OPS)
                    and escaped in read(server.address, "/status", "text/html", **password)
                )
            )


@pytest.mark.slow
def test_the_page_of_a_service_shows_loads_and_moves_at_every_center(tmp_path, store):
    with Fleet(tmp_path, 3) as fleet:
        one = fleet.serve(Counter(store))
        counter = fleet.client().proxy(Counter)
        owners_among(counter.where, one)
        other = fleet.serve(Counter(store))
        key = keys_of(other, owners_among(counter.where, one, other))[0]
        slot = crc32(key.encode()) % KEY_SLOTS
        for number in fleet.centers:
            page = {}

            def shows_the_load(page=page, number=number):
                counter.add(key)
                page.update(read(center_of(fleet, number), f"/service?name={SERVICE}"))
                return [e["slot"] for e in page["busiest_slots"]] == [slot] and page["slot_moves"]

            wait_until(shows_the_load)
            [row] = [each for each in page["keys"] if each["address"] == other.address]
            assert list(row.values())[1:] == [KEY_SLOTS // 2, 1, 100.0, 0, 0, 0, 0]
            [move] = page["slot_moves"]
            assert list(move.values())[1:] == [
                KEY_SLOTS // 2,
                [one.address],
                [other.address],
                f"{other.address} has joined",
            ]
            assert key not in read(
                center_of(fleet, number), f"/service?name={SERVICE}", "text/html"
            )


def test_status_names_the_owner_of_a_key(fleet, store, capsys):
    services = fleet.serve(Counter(store)), fleet.serve(Counter(store))
    owners = owners_among(fleet.client().proxy(Counter).where, *services)
    for key in (keys_of(each, owners)[0] for each in services):
        assert main(["status", center_of(fleet), "--key", key, "--json"]) == 0
        [row] = json.loads(capsys.readouterr().out)["key_owners"]
        assert (row["service"], row["owner"]) == (SERVICE, owners[key].address)
    assert main(["status", center_of(fleet), "--key", KEYS[0], "--service", SERVICE]) == 0
    assert owners[KEYS[0]].address in capsys.readouterr().out
    assert main(["status", center_of(fleet), "--key", "", "--service", "Other"]) == 1
    assert f"services: {SERVICE}" in capsys.readouterr().err
    assert main(["status", center_of(fleet), "--key", "ada", "--check"]) == 2


@pytest.mark.slow
def test_a_slot_that_stays_unserved_is_trouble(fleet, store, pool, monkeypatch):
    monkeypatch.setattr("center.monitoring.keys.STALLED_S", 0.3)
    one, other = fleet.serve(Counter(store), drain_s=50), fleet.serve(Counter(store))
    counter = fleet.client().proxy(Counter)
    call = pool.submit(counter.block, keys_of(one, owners_among(counter.where, one, other))[0])
    wait_until(lambda: one.entered)

    def trouble():
        return [
            (each["service"], each["server"], each["kind"], each["text"].partition(" for ")[0])
            for each in read(center_of(fleet), "/cluster")["trouble"]
        ]

    assert trouble() == []
    one.server.drain()
    text = f"{SERVICE} at {one.address} has unserved keys: it has not handed over 1 slot"
    row = SERVICE, one.address, "unserved keys", text
    wait_until(lambda: trouble() == [row], what=trouble)
    waiting = pool.submit(fleet.client(other.address).proxy(Counter).add, one.entered[0])
    wait_until(lambda: one.server.statistics().in_flight == 2)  # It waits at the holder.
    moved = one.server.statistics().moved
    one.release.set()
    assert (call.result(), waiting.result()) == (1, 2)
    assert (one.server.statistics().moved, one.server.statistics().failed) == (moved + 1, 0)
    wait_until(lambda: not trouble())


class Follower(SimpleNamespace):
    __hash__ = object.__hash__


def test_all_pages_show_streams_timers_and_failed_saves(fleet, store):
    one = fleet.serve(Counter(store))
    owners_among(fleet.client().proxy(Counter).where, one)
    slots = slots_of(one)
    stream, other_stream, poll = (Follower(stream=each) for each in (object(), object(), None))
    slots.followers.update({1: {stream: "a", poll: "a"}, 2: {other_stream: "b"}})
    slots.timers = KeyFigures(pending_timers=7, late_timers=3)
    slots.counts.update({KeyCount.KEY_FAILED_SAVES: 5, KeyCount.FAILED_TIMERS: 4})
    shown = {"open_streams": 2, "pending_timers": 7, "late_timers": 3, "failed_saves": 5}
    try:
        [row] = read(one.address, "/status")["keys"]
        assert row.items() >= (shown | {"failed_timers": 4}).items()
        names = "open_streams", "pending_timers", "late_timers", "failed_saves_total"
        assert [metrics_of(one)[f"key_{each}"] for each in names] == [*shown.values()]
        page = center_of(fleet), f"/service?name={SERVICE}"
        wait_until(lambda: read(*page)["keys"][0].items() >= shown.items())
    finally:
        slots.followers.clear()


@pytest.mark.slow
def test_failing_saves_are_trouble_at_the_server_that_has_them(fleet, store, monkeypatch):
    monkeypatch.setattr("center.monitoring.keys.STALLED_S", 0.0)
    old = fleet.serve(Counter(store))
    counter = fleet.client().proxy(Counter)
    owners_among(counter.where, old)
    for key in KEYS:
        counter.add(key)
    store.before_save = lambda key: 1 / 0
    fleet.serve(Counter(store))
    try:
        wait_until(lambda: "failing saves" in str(trouble_in(fleet)))
        [(server, _, text)] = trouble_in(fleet)
    finally:
        store.before_save = bool
    assert server == old.address
    assert re.fullmatch(r".*: it has had \d+ failed saves? in .* It has not handed over .*", text)
    monkeypatch.setattr("libevrpc.server.keys.service.RECENT_S", 0.1)
    wait_until(lambda: not trouble_in(fleet))


@pytest.mark.slow
def test_abandoned_values_and_failing_timers_are_trouble(fleet, store, monkeypatch):
    one = fleet.serve(Counter(store))
    owners_among(fleet.client().proxy(Counter).where, one)
    slots = slots_of(one)
    slots.timers = KeyFigures(pending_timers=1, late_timers=1, timer_trouble="A timer fails.")
    slots.counts[KeyCount.KEYS_ABANDONED] += 2
    start = f"{SERVICE} at {one.address} has failing"
    text = f"{start} saves: it has had 2 abandoned values in the last minute. A timer fails."
    wait_until(lambda: trouble_in(fleet) == [(one.address, "failing saves", text)])
    monkeypatch.setattr("libevrpc.server.keys.service.RECENT_S", 0.1)
    text = f"{start} timers: a timer fails."
    wait_until(lambda: trouble_in(fleet) == [(one.address, "failing timers", text)])
    slots.timers = KeyFigures(pending_timers=1)
    wait_until(lambda: not trouble_in(fleet))


@libevrpc.service(key="user")
class Polls:
    def __init__(self):
        self.values = libevrpc.PerKey(lambda key, fence: [])
        self.waiting = set()

    async def poll(self, user: str, how: str) -> None:
        if how == "until":
            async with self.values.hold(user, shared=True, until=bool):
                pass
        elif how == "sleep":
            self.waiting.add(user)
            await asyncio.sleep(2 * WAIT_S)


@pytest.mark.parametrize(("how", "kinds"), [("until", []), ("sleep", ["slow"])])
def test_a_wait_for_a_change_makes_no_service_slow(monkeypatch, how, kinds):
    ahead_s, polls = [], Polls()
    clock = "libevrpc.server.monitoring.digest.monotonic_s"
    monkeypatch.setattr(clock, lambda: monotonic_s() + sum(ahead_s))
    with libevrpc.RpcServer("127.0.0.1:0", drain_s=0) as server:
        server.add_object(polls)
        parts = server._parts  # noqa: SLF001
        make = parts.lifecycle._new_digests()  # noqa: SLF001
        [service] = parts.services.keys._services()  # noqa: SLF001
        entry = next(e for e in parts.services.methods.by_name.values() if e.method == "poll")

        def kinds_after(took_s, calls):
            """Add ended calls to each of three digests; return the last one's symptoms."""
            for _ in range(3):
                for _ in range(calls):
                    entry.latency.add(took_s)
                ahead_s.append(5.0)
                digest = Digest.FromString(make().digest)
            return [each.kind for each in (*digest.findings, *digest.minor)]

        with libevrpc.RpcClient(server.address, timeout_s=WAIT_S) as client:
            client.proxy(Polls).poll("ada", "")
            assert kinds_after(0.001, 30) == []
            users = {f"user {number}" for number in range(8)}
            calls = [client.future("Polls.poll", each, how, key=each) for each in users]
            followers = service.slots.followers
            wait_until(lambda: polls.waiting == users or len(followers) == len(users))
            assert kinds_after(0.001, 0) == kinds
            for call in calls:
                call.cancel()
            wait_until(lambda: not server.statistics().in_flight)
            assert kinds_after(20.0, 30) == kinds


@pytest.mark.parametrize(("how", "is_counted"), [("until", False), ("sleep", True)])
def test_a_wait_for_a_change_that_expires_is_no_trouble_for_its_caller(how, is_counted):
    class Front:
        def ask(self):
            polls.client.call("Polls.poll", "ada", how, timeout_s=0.3)

    with testing.serve(Polls()) as polls, testing.serve(Front()) as front:
        assert front.client.future("Front.ask").exception().origin == "Polls.poll"
        [counts] = parts_of(front.server).policy.dependencies["Front"].values()
    assert (sum(counts.latency.counts), counts.untimed) == (is_counted, not is_counted)


@libevrpc.service(key="user")
class Naps(Counter):
    def nap(self, user: str) -> int:
        self.entered.append(user)
        self.release.wait(0.03)
        running = self.entered.count(user)
        self.entered.remove(user)
        return running


@pytest.mark.slow
def test_a_hot_key_gets_a_server_and_all_its_workers_and_no_count_is_lost(
    fleet, store, pool, monkeypatch
):
    for name, value in (("LOOK_S", 0.0), ("PAUSE_S", 0.3), ("RETRY_S", 0.0)):
        monkeypatch.setattr(f"center.core.key_loads.{name}", value)
    services = [fleet.serve(Naps(store), workers=3) for _ in range(3)]
    naps = fleet.client().proxy(Naps)
    hot_server = owners_among(naps.where, *services, keys=(*KEYS, "hot"))["hot"]
    most, ended = [0], threading.Event()

    def call_hot_key():
        while not ended.is_set():
            most.append(naps.nap("hot"))

    callers = [pool.submit(call_hot_key) for _ in range(6)]
    try:
        with counting(naps.add):
            wait_until(lambda: max(most) == 3, 45.0)
    finally:
        ended.set()
    assert [each.result() for each in callers] == [None] * 6
    assert naps.where("hot") == hot_server.address
    assert hot_server.address not in set(map(naps.where, KEYS))


@libevrpc.service(key="user")
class Crowded:
    """Has values without a `save`."""

    def __init__(self):
        self.values = libevrpc.PerKey(lambda key, fence: [])
        self.entered, self.release = [], threading.Event()

    def block(self, user: str, shared: bool) -> None:
        with self.values.hold(user, shared=shared):
            self.entered.append(user)
            self.release.wait(WAIT_S)


@contextmanager
def crowded_key(pool, others, shared):
    """Serve a cache with 5 workers, and make 6 calls for one key. Yield it and its service."""
    cache = Crowded()
    with libevrpc.RpcServer("127.0.0.1:0", workers=5) as server:
        for each in (cache, *others):
            server.add_object(each)
        [service] = server._parts.services.keys._services()  # noqa: SLF001
        with libevrpc.RpcClient(server.address) as cache.client:
            block = cache.client.proxy(Crowded).block
            calls = [pool.submit(block, "hot", shared) for _ in range(6)]
            try:
                wait_until(lambda: len(service.gate.lines.get("hot", ())) == 3)
                yield cache, service
            finally:
                cache.release.set()
                assert [each.result() for each in calls] == [None] * 6


@libevrpc.service
class Bystander:
    def ping(self) -> None:
        pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("others", "shared", "lacks"),
    [((), True, True), ((), False, False), ((Bystander(),), True, False)],
)
def test_a_key_lacks_workers_only_if_it_could_get_and_use_more(pool, others, shared, lacks):
    with crowded_key(pool, others, shared) as (cache, service):
        wait_until(lambda: len(cache.entered) == (3 if shared else 1))
        wait_until(lambda: service.gate.lacks_workers("hot") == lacks)
    if shared:  # Otherwise the waiters in `hold` may run out before the line does.
        [tally] = service.gate.meter._tallies.values()  # noqa: SLF001
        assert bool(tally.backlogged) == lacks


@pytest.mark.parametrize(("others", "workers"), [((), 5), ((Bystander(),), 3)])
def test_the_only_slot_of_a_server_leaves_workers_for_other_services(pool, others, workers):
    with crowded_key(pool, others, True) as (cache, service):
        with service.slots.lock:
            service.gate.share_workers(1)
        calls = [pool.submit(cache.client.proxy(Crowded).block, "hot", True) for _ in range(2)]
        wait_until(lambda: len(cache.entered) + len(service.gate.lines["hot"]) == 8)
        assert len(cache.entered) == workers
        cache.release.set()
        assert [each.result() for each in calls] == [None] * 2


def test_a_value_without_a_save_is_not_counted_as_abandoned(pool, caplog):
    cache = Crowded()
    with libevrpc.RpcServer("127.0.0.1:0", drain_s=0.1) as server:
        server.add_object(cache)
        [service] = server._parts.services.keys._services()  # noqa: SLF001
        with libevrpc.RpcClient(server.address) as client:
            call = pool.submit(client.proxy(Crowded).block, "hot", False)
            wait_until(lambda: cache.entered)
            server.remove_service("Crowded")
            assert call.exception()
            cache.release.set()
    assert "keys are abandoned" in caplog.text
    assert service.slots.counts[KeyCount.KEYS_ABANDONED] == 0
