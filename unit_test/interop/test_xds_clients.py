"""Unmodified clients of grpcio and Node find their servers through three centers."""

import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, redirect_stdout, suppress

import pytest
import trustme
from launch import proxies
from launch.process import HOST, free_ports
from launch.xds import clients
from launch.xds.clients import KINDS, SERVICE, XdsClient, named_server
from launch.xds.stream import AdsStream, StreamEndedError, weights_in

from center.xds.resources import ASSIGNMENT, CLUSTER, LISTENER
from center.xds.subscription import NAMES_MAX
from libevrpc import RpcClient
from libevrpc.cli.main import main
from libevrpc.clock import monotonic_s
from samples.echo import echo_pb2
from unit_test.interop.clusters import CALM, Cluster, wait_until
from unit_test.support.services import require

pytestmark = [pytest.mark.live, pytest.mark.slow]

CALLS = 6000
"""Clients draw at random. With so many calls, 3 points are 4.6 standard deviations or more."""
PAUSE_MS = 30
"""Pause between the calls of a client. Shorter pauses take CPU time from the other tests."""
UNTIMED_PAUSE_MS = 60
"""The same in long tests that measure no time."""
TRIES = 4
"""A limit of time must be kept in one of so many tries, since the machine may be busy."""


def bootstrap(path, *words):
    """Write what `libevrpc xds bootstrap` prints for these arguments; return the path."""
    with path.open("w") as file, redirect_stdout(file):
        assert main(["xds", "bootstrap", *words]) == 0
    return path


class Site:
    """Centers, servers in this process, and a client of each kind."""

    def __init__(self, stack, folder, settings="", centers=3, pause_ms=PAUSE_MS):
        require(clients.missing())
        self.stack, self.folder, self.pause_ms = stack, folder, pause_ms
        self.cluster = stack.enter_context(Cluster(folder, centers, f"xds = true\n{settings}"))
        self.clients = []

    def serve(self, name, listen="127.0.0.1:0", **settings):
        server = named_server(
            name, self.cluster.target(*self.cluster.running()), listen, **settings
        )
        self.stack.callback(server.stop)
        return server

    def start_clients(self, file=None, kinds=KINDS):
        file = file or bootstrap(self.folder / "bootstrap.json", self.cluster.target())
        for kind in kinds:
            self.clients.append(XdsClient(kind, file, self.pause_ms).start())
            self.stack.callback(self.clients[-1].kill)

    def count(self, calls=0):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda client: client.count(calls), self.clients))

    def await_servers(self, *names, timed=False):
        """Wait until each client has been answered by these servers from now on; return when."""
        self.count()
        return max(client.await_servers(*names, timed=timed) for client in self.clients)

    def await_absence(self, name):
        wait_until(lambda: all(name not in each for each in self.count(50)))

    def streams(self):
        return {each: clients.streams_at(self.cluster.address(each)) for each in self.cluster.ids}

    def assert_no_call_failed(self):
        self.count(10)
        assert [client.failed[:3] for client in self.clients] == [[]] * len(self.clients)

    def sidecar(self, **options):
        require("" if proxies.HAPROXY else "haproxy")
        (port,) = free_ports(1)
        centers = [self.cluster.address(each) for each in self.cluster.ids]
        self.stack.callback(clients.sidecar(self.folder, port, centers, **options).start().kill)
        wait_until(lambda: proxies.is_listening("127.0.0.1", port))
        return bootstrap(self.folder / "sidecar.json", f"127.0.0.1:{port}")


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:
        yield lambda settings="", **more: Site(stack, tmp_path, settings, **more)


def test_clients_follow_weights_shares_new_servers_drains_and_restarts(start):
    site = start(CALM)
    site.cluster.leader()
    # They start before their service exists. grpcio waits 15 s for it, which a busy machine may
    # need to start Node, so that comes first.
    site.start_clients(kinds=["node"])
    wait_until(lambda: sum(site.streams().values()) == 1)
    site.start_clients(kinds=["grpcio"])
    wait_until(lambda: sum(site.streams().values()) == len(KINDS))
    addresses = dict(zip("abc", (f"{HOST}:{port}" for port in free_ports(3, HOST)), strict=True))
    weights = {"a": 1, "b": 2, "c": 5}
    servers = {name: site.serve(name, addresses[name], weight=weights[name]) for name in "abc"}
    canary = site.serve("canary", "localhost:0", share_percent=20, weight=9)
    site.await_servers(*servers, "canary")
    for served in site.count(CALLS):
        shares = {name: 100 * count / served.total() for name, count in served.items()}
        assert shares == pytest.approx({"a": 10, "b": 20, "c": 50, "canary": 20}, abs=3)

    def time_of_a_new_server(name):
        server, since_s = site.serve(name, weight=20), monotonic_s()
        took_s = site.await_servers(name, timed=True) - since_s
        server.stop()
        return took_s

    assert any(time_of_a_new_server(f"new-{each}") < 1.0 for each in range(TRIES))

    canary.drain()
    site.await_absence("canary")
    for name in "abc":  # at the same addresses; each as soon as the one before is in the map
        servers[name].stop()
        site.await_absence(name)
        site.serve(f"{name}-again", addresses[name])
        wait_until(lambda name=name: addresses[name] in site.cluster.servers_at(1))
    site.await_servers("a-again", "b-again", "c-again")
    canary.resume()
    site.await_servers("canary")
    site.assert_no_call_failed()
    assert "xDS client re" not in site.cluster.logs()  # none rejects, and none is refused


def test_calls_go_on_while_centers_restart_and_die(start):
    site = start(CALM, pause_ms=UNTIMED_PAUSE_MS)
    cluster = site.cluster
    cluster.leader()
    file = bootstrap(site.folder / "bootstrap.json", cluster.target(1))
    (entry,) = json.loads(file.read_text())["xds_servers"]
    assert entry["server_uri"] == "ipv4:" + cluster.target().removeprefix("center://")
    site.serve("one")
    site.start_clients(file)
    site.await_servers("one")
    for center in cluster.ids:
        cluster.stop(center)
        cluster.restart(center)
        cluster.leader()
        site.serve(f"after-{center}")
        site.await_servers(f"after-{center}")

    cluster.kill(1)
    cluster.leader()
    site.start_clients(file)  # new ones, while the first center is dead
    site.serve("two")
    site.await_servers("one", "two")
    for center in cluster.running():
        cluster.kill(center)
    site.count(300)
    site.await_servers("one", "two")
    site.assert_no_call_failed()


def test_clients_leave_a_center_that_is_cut_off(start):
    """The first center of the bootstrap file loses the others, and still accepts connections."""
    site = start(CALM, pause_ms=UNTIMED_PAUSE_MS)
    cluster = site.cluster
    cluster.leader()
    (other := site.folder / "other").mkdir()
    healthy = Cluster(other, 1, "xds = true\n")
    site.serve("one")
    target = f"{cluster.target(1)},{healthy.address(1)}"
    site.start_clients(bootstrap(site.folder / "bootstrap.json", target))
    site.await_servers("one")
    site.stack.enter_context(healthy)  # only now: clients pass over a first center that is slow
    site.stack.callback(named_server("two", healthy.target()).stop)
    cluster.kill(2)
    cluster.kill(3)
    site.await_servers("two")
    site.assert_no_call_failed()


def test_behind_the_proxy_of_the_manual_clients_leave_a_frozen_center_within_five_seconds(start):
    site = start()
    cluster = site.cluster
    cluster.leader()
    site.serve("one")
    site.start_clients(site.sidecar())

    def time_of_a_failover(name):
        wait_until(busy)
        frozen = busy()[0]
        since_s = cluster.nodes[frozen].freeze()
        others = cluster.target(*(each for each in cluster.ids if each != frozen))
        site.stack.callback(named_server(name, others).stop)
        took_s = site.await_servers(name, timed=True) - since_s
        cluster.nodes[frozen].thaw()
        cluster.leader()
        return took_s

    def busy():
        return [each for each, streams in site.streams().items() if streams]

    site.await_servers("one")
    assert any(time_of_a_failover(f"new-{each}") < 5.0 for each in range(TRIES))
    site.assert_no_call_failed()


def test_secured_centers_admit_grpcio_by_its_certificate_and_node_by_a_proxy(start, tmp_path):
    issuer = trustme.CA()
    files = {
        "ca.pem": issuer.cert_pem.bytes(),
        "center.pem": issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.bytes(),
        "client.pem": issuer.issue_cert("shop.example").private_key_and_cert_chain_pem.bytes(),
        "token": b"the-token-of-this-cluster",
    }
    for name, data in files.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes(data)
    secure = f"tls_ca_file = {tmp_path}/ca.pem\ntls_cert_file = {tmp_path}/center.pem\n"
    site = start(f"{CALM}{secure}token_file = {tmp_path}/token\ntls_client_cert = optional\n")
    config = tmp_path / "program.ini"
    own = f"tls_ca_file = {tmp_path}/ca.pem\ntls = off\nregistry_tls = required\n"
    config.write_text(f"[server]\n{own}[client]\n{secure.replace('center.pem', 'client.pem')}")
    address = f"{HOST}:{free_ports(1, HOST)[0]}"
    site.cluster.program("grpcio_process.py", address, "foreign")
    site.cluster.run_python(
        *("-m", "libevrpc.cli", "register", address, "--service", SERVICE, "--check", "tcp"),
        *("--registry", site.cluster.target(), "--config", str(config)),
        *("--token-file", str(tmp_path / "token")),
    )
    file = bootstrap(tmp_path / "bootstrap.json", site.cluster.target(), "--config", str(config))
    site.start_clients(file, ["grpcio"])
    site.start_clients(site.sidecar(secured=True), ["node"])
    site.await_servers("foreign")


def test_a_grpcio_server_under_register_leaves_within_three_seconds_and_returns(start):
    site = start(CALM, centers=1)
    cluster, address = site.cluster, f"{HOST}:{free_ports(1, HOST)[0]}"
    server, _ = cluster.program("grpcio_process.py", address, "foreign")
    register = cluster.run_python(
        *("-m", "libevrpc.cli", "register", address, "--service", SERVICE, "--check", "grpc"),
        *("--registry", cluster.target(), "--weight", "2", "--tags", "zone=a"),
    )

    def listed():
        found = cluster.map(1, SERVICE)
        return [] if found is None else [(e.address, e.weight, e.tags[0]) for e in found.servers]

    def set_health(status):
        server.stdin.write(f"{SERVICE}={status}\n".encode())
        server.stdin.flush()
        server.stdout.readline()

    def time_to_leave(fail, mend):
        since_s = monotonic_s()
        fail()
        wait_until(lambda: not listed())
        took_s = monotonic_s() - since_s
        mend()
        wait_until(listed)
        return took_s

    wait_until(listed)
    assert listed() == [(address, 2.0, "zone=a")]
    with RpcClient(cluster.target(), wire="grpc") as client:
        stub = client.stub(echo_pb2.DESCRIPTOR.services_by_name["EchoService"])
        assert stub.Echo(echo_pb2.EchoRequest()).response == "foreign"
    for fail, mend in (
        (lambda: set_health("NOT_SERVING"), lambda: set_health("SERVING")),
        (server.freeze, server.thaw),
        (server.kill, lambda: server.start().first_line()),
    ):
        assert any(time_to_leave(fail, mend) < 3.0 for _ in range(TRIES))
    assert f"{SERVICE} is not SERVING" in register.log_tail()
    register.ask_to_end()
    assert register.wait() == 0
    wait_until(lambda: not cluster.servers_at(1), 2.5)  # withdrawn: it would expire after 3 s


def test_subscribers_that_stop_reading_or_ask_for_endless_names_cause_no_election(start):
    site = start(CALM)
    cluster = site.cluster
    leader = cluster.leader()
    address, node, epoch = cluster.address(leader), cluster.nodes[leader], cluster.epoch(leader)
    server = site.serve("one")
    good = site.stack.enter_context(AdsStream(address))
    good.subscribe(SERVICE)
    before_bytes, stop, refusals = node.memory_bytes(), threading.Event(), set()
    for _ in range(100):
        site.stack.enter_context(AdsStream(address, window_bytes=0)).send(ASSIGNMENT, [SERVICE])

    def flood(count):
        """Ask for ever new names, and read nothing but what the window needs."""
        number = 0
        while not stop.is_set():
            with AdsStream(address, window_bytes=0) as stream, suppress(OSError):
                try:
                    while not stop.is_set():
                        number += 1
                        names = [f"{number}.{each}" for each in range(count)]
                        stream.send(
                            (LISTENER, CLUSTER, ASSIGNMENT)[number % 3], names, version_info="1"
                        )
                except StreamEndedError as error:
                    refusals.add(re.sub(r"\d\d+", "N", str(error)))

    with ThreadPoolExecutor() as pool:
        floods = [pool.submit(flood, each) for each in (NAMES_MAX, NAMES_MAX, 50_000, 200_000)]
        try:
            for number in range(20):
                server.set_weight(2 + number)
                other = site.serve(f"other-{number}")
                while other.address not in weights_in(response := good.receive())[SERVICE]:
                    good.acknowledge(response, [SERVICE])
                good.acknowledge(response, [SERVICE])
            wait_until(lambda: len(refusals - {"closed"}) == 2, what=lambda: str(refusals))
        finally:
            stop.set()
        for each in floods:
            each.result()
    assert "status 8: a stream may subscribe to N names, not N" in refusals
    assert node.memory_bytes() - before_bytes < 50 << 20
    assert cluster.epoch(leader) == epoch
