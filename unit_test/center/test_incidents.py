"""The cluster page names the cause of an incident, and nothing in a healthy cluster."""

import asyncio
import sys
from types import SimpleNamespace

import pytest

from center.core.map_state import MapState
from center.monitoring.figures import Figures
from center.monitoring.overview import Overview
from center.monitoring.service_map import arrows_of
from libevrpc import RpcClient, RpcServer
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.gen import center_pb2
from unit_test.center.chain import INCIDENTS, STALE_TOKEN, TOKEN, Chain
from unit_test.center.chain import Stock as ChainStock

pytestmark = pytest.mark.virtual

LIMIT_S = 30


class Reports:
    """Takes reports as a center does. A real one cannot run in virtual time."""

    DESCRIPTOR = center_pb2.DESCRIPTOR.services_by_name["Center"]
    centers = status = staticmethod(lambda request: None)

    def __init__(self):
        self.figures = Figures(3.0)
        self.rows = {}

    def places(self, request):
        return center_pb2.PlacesResponse(centers=[self.address], places=[self.address])

    def report(self, request):
        address = request.address
        self.rows[address] = ServerEntry(address, tuple(request.services), tags=tuple(request.tags))
        self.figures.keep(address, request)
        return center_pb2.ReportResponse(centers=[self.address], places=[self.address], in_map=True)

    def pull(self, request, controller):
        if request.wait_ms:
            controller.defer()
        return center_pb2.PullResponse(map=ClusterMap("c", 1, 1, (), (), (1,)).encode())

    def goodbye(self, request):
        self.rows.pop(request.address, None)
        return center_pb2.GoodbyeResponse(centers=[self.address])

    def survey(self):
        rows = tuple(self.rows[each] for each in sorted(self.rows))
        served = MapState.of(ClusterMap("c", 1, 1, rows, (), (1,)))
        return Overview(SimpleNamespace, self.figures, {}, {}).survey(served)

    def trouble(self):
        return [each[:3] for each in self.survey().trouble()]


@pytest.fixture
def center(world):
    server = RpcServer("127.0.0.1:0", threads=1)
    server.add_service(reports := Reports(), inline=True)
    with server:
        reports.address = server.address
        yield reports


def listing(addresses):
    return f"list://{','.join(addresses)}"


@pytest.fixture
def chain(center, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "uvloop", None)
    with Chain(tmp_path, f"center://{center.address}", listing) as made:
        yield made


def within_limit(world, holds):
    return any(world.advance(1) or holds() for _ in range(LIMIT_S))


@pytest.mark.slow
@pytest.mark.parametrize("incident", [*INCIDENTS, "late_hop"])
def test_an_incident_is_filed_under_its_cause_alone(world, center, chain, incident):
    chain.shop()
    world.advance(5)
    assert center.trouble() == []
    guilty = getattr(chain, incident)()
    assert within_limit(world, lambda: center.trouble() == [guilty]), center.trouble()


@pytest.mark.slow
def test_a_server_with_a_stale_list_of_tokens_is_blamed_and_not_its_callers(world, center, chain):
    stale = chain.serve("Stock", ChainStock(chain.over), token=STALE_TOKEN)
    for orders in chain.orders:
        orders.client = chain.client("Stock")
    chain.shop()
    assert within_limit(world, lambda: center.trouble() == [("Stock", stale.address, "refusing")])


@pytest.mark.slow
def test_a_dependency_outside_the_cluster_is_named_by_its_callers(world, center, chain):
    outside = RpcServer("127.0.0.1:0")
    outside.add_object(ChainStock(chain.over, "bug"), "Elsewhere")
    chain.stack.enter_context(outside)
    for orders in chain.orders:
        orders.client = chain.stack.enter_context(RpcClient(outside.address))
        orders.stock = "Elsewhere"
    chain.shop()
    expected = [("Elsewhere", outside.address, "failing dependency")]
    assert within_limit(world, lambda: center.trouble() == expected), center.trouble()


def test_a_service_without_a_server_is_named_and_not_its_callers(world, center, chain):
    for orders in chain.orders:
        orders.client = chain.stack.enter_context(RpcClient(f"center://{center.address}"))
        orders.stock = "Stokc"
    chain.shop()
    assert within_limit(world, lambda: center.trouble() == [("Stokc", "", "failing dependency")])


@pytest.mark.slow
def test_a_service_that_has_become_slow_everywhere_is_named_and_not_its_callers(
    world, center, chain
):
    chain.shop()
    world.advance(11)
    for stock in chain.stocks:
        stock.fault = "slow"
    expected = [("Stock", "", "slow")]
    assert within_limit(world, lambda: center.trouble() == expected), center.trouble()


@pytest.mark.slow
def test_the_figures_cover_a_minute_and_leave_out_declared_exceptions(world, center, chain):
    chain.shop(1, 1.0, "sold out")
    chain.stocks[0].fault = chain.stocks[1].fault = "bug"
    world.advance(10.5)
    chain.stocks[0].fault = chain.stocks[1].fault = "costly"
    world.advance(31.5)
    arrows = arrows_of(center.survey().digests)
    assert set(arrows) == {("Front", "Orders"), ("Orders", "Stock")}
    upper, lower = arrows["Front", "Orders"], arrows["Orders", "Stock"]
    assert (upper.faults, lower.faults, center.survey().services["Stock"].recent.faults) == (
        10,
    ) * 3
    assert (upper.calls_per_s, lower.calls_per_s) == pytest.approx((1, 2), rel=0.1)
    assert (upper.mean_ms, lower.mean_ms) == pytest.approx((30, 15), rel=0.1)
    world.advance(41)
    assert center.trouble() == []
    summary = center.survey().services["Front"]
    assert (summary.faults, summary.recent.faults_percent) == (0, 0)
    assert [each.faults for each in arrows_of(center.survey().digests).values()] == [0, 0]


class Patient:
    def __init__(self, client=None):
        self.client = client

    async def wait(self, seconds):
        await asyncio.sleep(seconds)

    async def ticks(self):
        while True:
            yield 1
            await asyncio.sleep(1)

    def relay(self):
        yield from self.client.stream("Patient.ticks")


@pytest.mark.slow
def test_long_calls_streams_and_a_rolling_restart_are_no_trouble(world, center, chain, caplog):
    for _ in range(2):
        chain.serve("Patient", Patient())
    patient = chain.client("Patient")
    chain.serve("Relay", Patient(patient))
    relay = chain.client("Relay")
    chain.shop(1)
    chain.shop(1, name="sold out")
    chain.keep_calling(lambda: patient.call("Patient.wait", 4, timeout_s=60), 0.1)
    chain.keep_calling(lambda: relay.call("Relay.wait", 20, timeout_s=60), 0.1)
    streams = [relay.stream("Relay.relay") for _ in range(10)]
    seen = []
    for name, service in (("Stock", chain.stocks[0]), ("Patient", Patient())):
        for server in list(chain.servers[name]):
            server.stop()
            again = RpcServer(
                server.address, registry=chain.registry, token_file=chain.token_file(TOKEN)
            )
            again.add_object(service, name)
            chain.stack.enter_context(again)
            for _ in range(3):
                world.advance(1)
                seen += center.trouble()
    assert (seen, chain.failed) == ([], 0)
    assert "stuck" not in caplog.text
    for stream in streams:
        stream.cancel()
