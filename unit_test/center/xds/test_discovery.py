"""The discovery service on its server, with maps that the tests make and bare streams."""

import random
import socket
import threading
import weakref
from collections import OrderedDict
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest
from launch.xds.stream import AdsStream, StreamEndedError, weights_in

from center.core.map_state import MapState
from center.core.messages import State
from center.core.record import MapRecord
from center.serving.served_snapshot import ServedSnapshot
from center.xds import backlog, catalog, hosts, service
from center.xds.resources import ASSIGNMENT, LISTENER
from center.xds.service import Discovery
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable
from libevrpc.gen import xds_pb2
from libevrpc.server import subscriptions
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

ONE, TWO, THREE = (f"10.0.0.{each}:80" for each in (1, 2, 3))


class Center:
    """What a runner does for the service."""

    def __init__(self, stack, streams_max):
        self._stack, self.snapshot = stack, ServedSnapshot({1: "a:1"})
        self.discovery = Discovery(lambda: self.snapshot, lambda: None, streams_max)
        self.server = self.discovery.make_server(
            "127.0.0.1:0", wires=(), inflated_bytes_max=1 << 20
        )
        stack.callback(self.server.stop, 0.0)
        self.server.start()

    def publish(self, cluster_id="c", **services):
        """Commit a map with these addresses, or entries, for each service."""
        servers, tables = [], []
        for name, listed in services.items():
            members = tuple(range(len(servers), len(servers) + len(listed)))
            servers += [ServerEntry(e, (name,)) if isinstance(e, str) else e for e in listed]
            tables.append(ServiceTable((name,), members, b"\0\0"))
        version = self.snapshot.stamp[1] + 1
        made = ClusterMap(cluster_id, 1, version, tuple(servers), tuple(tables))
        self.snapshot = self.snapshot.with_map(MapRecord(1, version, (0, 0), MapState.of(made)))
        self.change_role(State.FOLLOWING)

    def change_role(self, state):
        self.snapshot = replace(self.snapshot, state=state)
        self.discovery.snapshot_changed()

    def open(self, **options):
        return self._stack.enter_context(AdsStream(self.server.address, **options))

    def refuses_connections(self):
        stream = self.open()
        with suppress(StreamEndedError):
            while not stream.has_settings:
                stream.read()
        return not stream.has_settings


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(service, "TICK_S", 0.02)
    monkeypatch.setattr(catalog, "REMOVED_S", 3600.0)
    with ExitStack() as stack:
        yield lambda streams_max=1000: Center(stack, streams_max)


@pytest.fixture
def center(start):
    made = start()
    made.publish(a=[ONE], b=[TWO])
    return made


def next_list(stream, *names):
    """Acknowledge the next response, and return its lists."""
    stream.acknowledge(response := stream.receive(), names)
    return weights_in(response)


def test_a_client_gets_only_the_changes_of_its_own_service(center):
    stream = center.open()
    first = stream.subscribe("a")
    assert weights_in(first) == {"a": {ONE: 100}}
    center.publish(a=[ONE], b=[TWO, THREE])
    center.publish(a=[ServerEntry(ONE, ("a",), load=0.5, tags=("zone=a",))], b=[TWO])
    center.publish(a=[ONE, ServerEntry(THREE, ("a",), weight=3)], b=[TWO])
    second = stream.receive()
    assert weights_in(second) == {"a": {ONE: 25, THREE: 75}}
    assert second.version_info != first.version_info


@pytest.mark.slow
def test_a_change_reaches_more_streams_than_a_batch_has(center):
    streams = [center.open() for _ in range(2 * service.BATCH_STREAMS + 1)]
    for stream in streams:
        stream.subscribe("a")
    center.publish(a=[ONE, TWO])
    assert all(next_list(each, "a") == {"a": {ONE: 50, TWO: 50}} for each in streams)
    center.publish(a=[ONE, ServerEntry(TWO, ("a",), weight=4)])
    assert all(next_list(each, "a") == {"a": {ONE: 20, TWO: 80}} for each in streams)


def test_a_client_that_asks_early_gets_the_service_when_it_comes(center):
    stream = center.open()
    stream.send(LISTENER, ["later"])
    stream.send(ASSIGNMENT, ["later", "a"])
    assert next_list(stream, "later", "a") == {"a": {ONE: 100}}
    center.publish(a=[ONE], later=[THREE])
    assert xds_pb2.Listener.FromString(stream.receive().resources[0].value).name == "later"
    assert next_list(stream, "later") == {"later": {THREE: 100}}


@pytest.mark.parametrize("cluster_id", ["c", "another"])
def test_no_map_empties_a_list(center, cluster_id):
    stream, witness = center.open(), center.open()
    stream.subscribe("a")
    witness.subscribe("b")
    center.publish(cluster_id, b=[THREE])
    assert next_list(witness, "b") == {"b": {THREE: 100}}
    center.publish(cluster_id, a=[TWO])
    assert next_list(stream, "a") == {"a": {TWO: 100}}


def test_a_server_that_leaves_is_marked_for_a_while(center, monkeypatch):
    def localities():
        stream.acknowledge(response := stream.receive(), "a")
        found = xds_pb2.ClusterLoadAssignment.FromString(response.resources[0].value).endpoints
        ports = (each.lb_endpoints[0].endpoint.address.socket_address.port_value for each in found)
        return dict(zip((each.locality.sub_zone for each in found), ports, strict=True))

    stream = center.open()
    stream.subscribe("a")
    center.publish(a=[TWO])
    assert localities() == {TWO: 80, ONE: 0}
    monkeypatch.setattr(catalog, "REMOVED_S", 0.5)
    center.publish(a=[ONE])
    assert localities() == {ONE: 80, TWO: 0}
    assert localities() == {ONE: 80}


def test_a_stale_center_closes_its_connections_and_takes_no_new_ones(start, monkeypatch, caplog):
    center = start()
    assert center.refuses_connections()  # it has no map
    center.publish(a=[ONE])
    stream = center.open()
    stream.subscribe("a")
    monkeypatch.setattr(service, "STALE_S", 3600.0)
    center.change_role(State.LOOKING)
    assert weights_in(center.open().subscribe("a")) == {"a": {ONE: 100}}  # an election is short
    center.publish(a=[ONE, TWO])
    assert next_list(stream, "a") == {"a": {ONE: 50, TWO: 50}}
    monkeypatch.setattr(service, "STALE_S", 0.05)
    center.change_role(State.LOOKING)
    with pytest.raises(StreamEndedError, match="closed"):
        stream.receive()
    assert center.refuses_connections()
    assert "xDS clients are sent to other centers" in caplog.text
    assert "closing peer" not in caplog.text
    center.change_role(State.LEADING)
    assert not center.refuses_connections()


def test_a_client_from_a_center_with_a_newer_map_does_not_go_back(center, monkeypatch):
    monkeypatch.setattr(service, "CATCH_UP_S", WAIT_S)
    stream = center.open()
    stream.send(ASSIGNMENT, ["a"], version_info="c/1.2/7")
    for version in ("another/1.2/7", "c/1.1/9", "nonsense"):
        other = center.open()
        other.send(ASSIGNMENT, ["a"], version_info=version)
        assert next_list(other, "a") == {"a": {ONE: 100}}
    center.publish(a=[TWO])
    assert next_list(stream, "a") == {"a": {TWO: 100}}


def test_a_map_that_never_comes_is_not_waited_for(center, monkeypatch):
    monkeypatch.setattr(service, "CATCH_UP_S", 0.05)
    stream = center.open()
    stream.send(ASSIGNMENT, ["a"], version_info="c/9.9/1")
    assert next_list(stream, "a") == {"a": {ONE: 100}}


def test_a_center_without_streams_keeps_no_old_map_and_serves_the_next_one(center):
    center.snapshot = replace(center.snapshot, addresses=OrderedDict())
    center.publish(a=[ONE])
    held = weakref.ref(center.snapshot.addresses)
    with center.open() as stream:
        stream.subscribe("a")
    wait_until(lambda: not center.discovery.streams)
    center.snapshot = replace(center.snapshot, addresses={})
    wait_until(lambda: held() is None)
    center.publish(a=[THREE])
    assert weights_in(center.open().subscribe("a")) == {"a": {THREE: 100}}


def test_a_misspelt_service_is_logged_with_the_right_name(center, caplog):
    caplog.set_level("INFO")
    center.publish(**{"shop.Orders": [ONE]})
    center.open().send(LISTENER, ["shop.Ordres"])
    wait_until(lambda: "'shop.Ordres' has no server" in caplog.text)
    assert "shop.Orders" in caplog.text


def test_a_rejection_is_logged_as_one_line(center, caplog):
    stream = center.open()
    stream.send(ASSIGNMENT, ["a"])
    detail = {"message": "bad\n\x1b[2J" + "x" * 9999}
    stream.send(ASSIGNMENT, ["a"], response_nonce=stream.receive().nonce, error_detail=detail)
    wait_until(lambda: "rejects a response" in caplog.text)
    (message,) = caplog.messages
    assert message.isprintable()
    assert len(message) < 700


# -- names of hosts -------------------------------------------------------------------------


class Resolver(dict):
    """Addresses by name; a look-up of a name in `hanging` waits for `released`."""

    def __init__(self):
        self.hanging, self.released, self.threads = set(), threading.Event(), set()

    def __call__(self, host, *arguments, **options):
        self.threads.add(threading.current_thread().name)
        if host in self.hanging:
            self.released.wait(WAIT_S * 3)
        if host not in self:
            raise socket.gaierror(socket.EAI_NONAME, "no such name")
        return [(socket.AF_INET, 0, 0, "", (each, 0)) for each in self[host]]


@pytest.fixture
def resolver(monkeypatch):
    made, real = Resolver(), socket.getaddrinfo

    def look_up(host, *more, **options):
        return (real if host[0].isdigit() else made)(host, *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(hosts, "REFRESH_S", 0.02)
    monkeypatch.setattr(catalog, "FIRST_WAIT_S", 3 * WAIT_S)
    yield made
    made.released.set()


def test_names_are_resolved_off_the_loops_and_followed(center, resolver, caplog):
    resolver |= {"one": ["10.0.0.1", "fe80::1%eth0"], "two": ["10.0.0.3", "10.0.0.2"]}
    center.publish(a=["one:80", "two:80", "unix:///run/a.sock", "[::2]:80"])
    stream = center.open()
    assert set(weights_in(stream.subscribe("a"))["a"]) == {ONE, TWO, THREE, "::2:80"}
    assert resolver.threads == {"libevrpc-resolve-one", "libevrpc-resolve-two"}
    del resolver["one"]
    wait_until(lambda: "cannot resolve one" in caplog.text)
    resolver["two"] = ["10.0.0.2"]
    assert set(next_list(stream, "a")["a"]) == {ONE, TWO, "::2:80"}


def test_names_that_hang_delay_no_other_service_and_their_own_once(center, resolver, monkeypatch):
    monkeypatch.setattr(hosts, "SLOW_S", 0.02)
    slow = [f"slow{each}" for each in range(2 * hosts.LOOKUPS_MAX)]
    resolver |= {"slow0": ["10.0.0.3"], "quick": ["10.0.0.2"]}
    resolver.hanging = set(slow)
    named = [f"{each}:80" for each in slow]
    center.publish(a=[ONE, *named], b=["quick:80"])
    stream = center.open()
    stream.send(ASSIGNMENT, ["a", "b"])
    assert next_list(stream, "a", "b") == {"b": {TWO: 100}}
    center.publish(a=[ONE, *named], b=["slow1:81", ONE])  # a later list waits for no name
    assert next_list(stream, "b") == {"b": {ONE: 100}}
    monkeypatch.setattr(catalog, "FIRST_WAIT_S", 0.05)
    center.publish(c=[ONE, *named])
    stream.send(ASSIGNMENT, ["c"])
    assert next_list(stream, "c") == {"c": {ONE: 100}}
    resolver.released.set()
    assert next_list(stream, "c") == {"c": {ONE: 50, THREE: 50}}


def test_a_name_that_returns_is_looked_up_anew(center, resolver, monkeypatch):
    monkeypatch.setattr(hosts, "REFRESH_S", 3600.0)
    monkeypatch.setattr(catalog, "REMOVED_S", 0.0)
    resolver["pod"] = ["10.0.0.2"]
    center.publish(a=[ONE, "pod:80"])
    stream = center.open()
    stream.subscribe("a")
    center.publish(a=[ONE])
    assert next_list(stream, "a") == {"a": {ONE: 100}}
    assert next_list(stream, "a") == {"a": {ONE: 100}}  # without the mark
    resolver["pod"] = ["10.0.0.3"]
    center.publish(a=[ONE, "pod:80"])
    assert next_list(stream, "a") == {"a": {ONE: 50, THREE: 50}}


# -- limits ---------------------------------------------------------------------------------


def test_a_full_center_sends_further_clients_elsewhere(start, caplog):
    center = start(1)
    center.publish(a=[ONE])
    with center.open() as first:
        first.subscribe("a")
        assert center.refuses_connections()
        assert "clients_max" in caplog.text
    wait_until(lambda: not center.discovery.streams)
    assert weights_in(center.open().subscribe("a")) == {"a": {ONE: 100}}


def test_a_stream_that_comes_too_late_for_its_connection_closes_that(center, monkeypatch):
    monkeypatch.setattr(center.discovery, "accepts", lambda: False)  # the port has the real one
    with pytest.raises(StreamEndedError, match="closed"):
        center.open().receive()


@pytest.fixture
def sizes(monkeypatch):
    """Give the sizes of the responses that have been sent."""

    def send(subscriber, response):
        usual(subscriber, response)
        made.append(len(response))

    made, usual = [], subscriptions.Subscriber.send
    monkeypatch.setattr(subscriptions.Subscriber, "send", send)
    return made


@pytest.mark.slow
@pytest.mark.parametrize("ends_its_stream", [False, True])
def test_clients_that_do_not_read_hold_a_limited_memory(
    center, monkeypatch, sizes, ends_its_stream
):
    def stall():
        stream, before = center.open(window_bytes=0), sum(sizes)
        stream.send(LISTENER, [f"{each:0200}" for each in range(1000)], version_info="1")
        wait_until(lambda: sum(sizes) > before + 200_000)
        if ends_its_stream:
            stream.send_bytes(b"\xff")
        return stream

    monkeypatch.setattr(backlog, "BYTES_MAX", 3 << 20)  # for four such responses
    # With any grace, the center would close only those that an earlier tick happened to see.
    monkeypatch.setattr(backlog, "UNREAD_S", 0.0)
    witness = center.open()
    witness.subscribe("a")
    stalled = [stall() for _ in range(8)]
    wait_until(lambda: center.server.statistics().connections <= 5)
    center.publish(a=[TWO])
    assert next_list(witness, "a") == {"a": {TWO: 100}}
    served = 0
    for stream in stalled:
        with suppress(StreamEndedError, ConnectionError):
            stream.open_window(1 << 24)
            served += len(stream.receive().resources) == 1000
    assert served <= 4
    monkeypatch.setattr(backlog, "UNREAD_S", 3600.0)
    (last := stall()).open_window(1 << 24)
    assert len(last.receive().resources) == 1000


def many(count):
    """Return so many addresses; a list takes 50 bytes for each."""
    return [f"10.1.{each // 250}.{each % 250}:80" for each in range(count)]


def subscribed(center, name, **options):
    (stream := center.open(**options)).subscribe(name)
    return stream


@pytest.fixture
def tight(monkeypatch):
    """Leave room for three lists of a thousand servers, and close no client."""
    monkeypatch.setattr(backlog, "BYTES_MAX", 150_000)
    monkeypatch.setattr(backlog, "UNREAD_S", 3600.0)


@pytest.mark.slow
def test_at_the_limit_of_memory_long_responses_wait_and_short_ones_pass(center, tight, sizes):
    readers = [subscribed(center, "a", window_bytes=4096) for _ in range(8)]
    others = {f"s{each}": [ONE] for each in range(service.OWN_NAMES)} | {"long": many(200)}
    center.publish(a=[ONE], b=[TWO], **others)
    (witness := center.open()).send(ASSIGNMENT, ["b", *others])
    next_list(witness, "b", *others)
    center.publish(a=many(1000), b=[TWO], **others)
    wait_until(lambda: sum(sizes) > 150_000)
    center.publish(a=many(1000), b=[THREE], **others)
    assert next_list(witness, "b", *others) == {"b": {THREE: 100}}
    assert sum(sizes) < 230_000
    for reader in readers:
        reader.open_window(1 << 24)
    assert [len(next_list(each, "a")["a"]) for each in readers] == [1000] * 8


@pytest.mark.slow
def test_the_shortest_responses_are_resumed_first_and_none_of_an_ended_stream(center, tight, sizes):
    center.publish(a=[ONE], b=[TWO], c=[TWO])
    stalled = [subscribed(center, "a", window_bytes=4096) for _ in range(8)]
    reader, witness = subscribed(center, "b"), subscribed(center, "c")
    center.publish(a=many(1000), b=[TWO], c=[TWO])
    wait_until(lambda: sum(sizes) > 140_000)
    center.publish(a=many(1000), b=many(200), c=[THREE])
    next_list(witness, "c")
    stalled.pop(3).sock.close()  # the first that waits
    wait_until(lambda: center.discovery.streams == 9)
    stalled[0].open_window(1 << 24)
    assert len(next_list(reader, "b")["b"]) == 200
    for stream in stalled:
        stream.open_window(1 << 24)
    assert [len(next_list(each, "a")["a"]) for each in stalled] == [1000] * 7
    center.publish(a=many(1000), b=many(200), c=[TWO])
    next_list(witness, "c")
    assert sum(size > 40_000 for size in sizes) == 7


@pytest.mark.slow
def test_a_client_that_does_not_read_is_closed_only_if_others_wait(center, tight, monkeypatch):
    def count_all(self, now_s):
        reports.extend(stalled := usual(self, now_s))
        return stalled

    reports, usual = [], backlog.Backlog.count_all
    monkeypatch.setattr(backlog.Backlog, "count_all", count_all)
    stalled = subscribed(center, "a", window_bytes=4096)
    for _ in range(2):
        subscribed(center, "b", window_bytes=4096)
    monkeypatch.setattr(backlog, "UNREAD_S", 0.0)
    center.publish(a=many(1000), b=[TWO])
    wait_until(lambda: len(reports) > 3)
    assert center.discovery.streams == 3
    center.publish(a=many(1000), b=many(2500))
    with pytest.raises(StreamEndedError, match="closed"):
        stalled.receive()


@pytest.mark.slow
def test_what_the_kernel_takes_at_once_makes_no_stream_wait(start, tight, monkeypatch):
    monkeypatch.setattr(service, "TICK_S", 3600.0)  # a stream that waits is never resumed
    monkeypatch.setattr(service, "BATCH_STREAMS", 4)
    center = start()
    center.publish(a=many(200))
    readers = [subscribed(center, "a") for _ in range(30)]
    center.publish(a=many(201))
    assert [len(next_list(each, "a")["a"]) for each in readers] == [201] * 30


@pytest.mark.parametrize(("shared", "streams_max"), [(990, 10), (10, 495)])
def test_streams_with_many_names_keep_no_ordinary_client_out(
    start, monkeypatch, shared, streams_max
):
    monkeypatch.setattr(service, "SHARED_NAMES", shared)
    center, names = start(streams_max), ["a", *map(str, range(999))]
    center.publish(a=[ONE])
    with center.open() as first:
        first.send(ASSIGNMENT, names)
        first.receive()
        with center.open() as second:
            second.send(ASSIGNMENT, names[: service.OWN_NAMES])
            assert next_list(second, *names[: service.OWN_NAMES + 1]) == {"a": {ONE: 100}}
            with pytest.raises(StreamEndedError, match="status 8: over 10 names"):
                second.receive()
    wait_until(lambda: not center.discovery.streams)
    (third := center.open()).send(ASSIGNMENT, names)
    assert next_list(third) == {"a": {ONE: 100}}


def test_an_old_connection_is_replaced_so_that_its_certificate_is_checked_again(start, monkeypatch):
    monkeypatch.setattr(subscriptions, "CONNECTION_AGE_S", 0.0)
    monkeypatch.setenv("LIBEVRPC_SERVER_HALF_REQUEST_TIMEOUT_S", "2")  # timers are checked sooner
    center = start()
    center.publish(a=[ONE])
    stream = center.open()
    stream.subscribe("a")
    while not stream.has_goaway:
        stream.read()
    center.publish(a=[TWO])
    assert next_list(stream, "a") == {"a": {TWO: 100}}
    monkeypatch.setattr(subscriptions, "GOAWAY_GRACE_S", -1.0)  # as if it had ignored the GOAWAY
    with pytest.raises(StreamEndedError, match="closed"):
        center.open().subscribe("a")


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (b"\xff", "status 3: request is not a DiscoveryRequest"),
        (b"", "status 3: .*type_url"),
        (b"\x1a\x00" * 600_000, "status 8: .*1048576"),
    ],
    ids=["garbage", "empty", "long"],
)
def test_a_wrong_request_ends_its_stream_with_the_reason(center, message, text):
    def ask():
        stream.send_bytes(message)
        stream.receive()

    stream = center.open()
    with pytest.raises(StreamEndedError, match=text):
        ask()


@pytest.mark.slow
def test_damaged_requests_cause_no_other_error(center, caplog):
    rng = random.Random(1)
    request = xds_pb2.DiscoveryRequest(
        version_info="c/1.1/1", resource_names="ab", type_url=ASSIGNMENT, error_detail={}
    )
    for _ in range(100):
        damaged = bytearray(request.SerializeToString())
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        with center.open() as stream:
            stream.send_bytes(bytes(damaged).replace(b"c/", b"d/"))
            stream.send_bytes(b"\xff")
            with pytest.raises(StreamEndedError, match="status 3"):
                [stream.receive() for _ in range(2)]
    assert "Traceback" not in caplog.text


def test_a_server_that_leaves_while_nobody_subscribes_is_not_marked(center):
    stream = center.open()
    stream.subscribe("a")
    stream.subscribe("b")  # in place of the first name
    center.publish(a=[THREE], b=[ONE])
    assert next_list(stream, "b") == {"b": {ONE: 100}}
    found = xds_pb2.ClusterLoadAssignment.FromString(stream.subscribe("a").resources[0].value)
    assert [each.locality.sub_zone for each in found.endpoints] == [THREE]
