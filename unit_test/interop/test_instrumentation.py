"""`opentelemetry-instrument` traces programs that have no tracing code."""

import contextlib
import json
import os
import pickle
import re
import socket
import subprocess
import sys
import sysconfig
import urllib.request
from pathlib import Path

import pytest

# This import ignores warnings. OpenTelemetry up to 0.48b0 causes one, by using pkg_resources.
pytest.importorskip("opentelemetry.instrumentation.instrumentor")

from launch.process import HOST, wait_until
from opentelemetry.instrumentation.utils import suppress_instrumentation
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from center.embed import CenterNode
from libevrpc import RpcClient, testing
from libevrpc.cli.main import main
from libevrpc.instrumentation import LibevrpcInstrumentor
from libevrpc.interceptors import Tracing
from unit_test.support.net import free_ports

pytestmark = [pytest.mark.live, pytest.mark.spread]
START_S = 90.0
AGENT = str(Path(sysconfig.get_path("scripts"), "opentelemetry-instrument"))
CLI = sys.executable, "-m", "libevrpc"


def recording():
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter := InMemorySpanExporter()))
    return provider, lambda: sorted(each.kind.name for each in exporter.get_finished_spans())


@pytest.fixture
def kinds():
    """Instrument this process, and give a function that returns the kinds of its spans."""
    provider, read = recording()
    LibevrpcInstrumentor().instrument(tracer_provider=provider)
    yield read
    LibevrpcInstrumentor().uninstrument()


class Clock:
    def now(self, zone=0):
        return 1

    def ticks(self):
        yield from range(3)


@pytest.mark.parametrize("wire", ["prpc", "grpc", "tinyrpc"])
def test_each_end_of_a_call_gets_one_span(kinds, wire, caplog):
    with (
        testing.serve(Clock(), wires="all") as served,
        RpcClient(served.address, wire=wire) as client,
    ):
        assert client.call("Clock.now", 0) == 1
    assert (kinds(), caplog.messages) == (["CLIENT", "SERVER"], [])


def test_a_programs_own_tracing_stays_the_only_one(kinds):
    provider, own_kinds = recording()
    with (
        testing.serve(Clock(), interceptors=iter([Tracing(provider)])) as served,
        RpcClient(served.address, interceptors=[Tracing(provider)]) as client,
    ):
        assert list(client.stream("Clock.ticks")) == [0, 1, 2]
    assert (kinds(), own_kinds()) == ([], ["CLIENT", "SERVER"])


def test_suppressed_calls_and_later_programs_get_no_span(kinds):
    with testing.serve(Clock()) as served:
        with suppress_instrumentation():
            served.client.call("Clock.now")
        with pickle.loads(pickle.dumps(served.client)) as copied, suppress_instrumentation():
            copied.call("Clock.now")
    assert kinds() == ["SERVER", "SERVER"]
    LibevrpcInstrumentor().uninstrument()
    with testing.serve(Clock()) as served:
        served.client.call("Clock.now")
    assert kinds() == ["SERVER", "SERVER"]
    LibevrpcInstrumentor().instrument()


@pytest.mark.slow
def test_a_centers_own_calls_get_no_span(kinds, tmp_path):
    (listed := tmp_path / "list").write_text("1 127.0.0.1 {} {}\n".format(*free_ports(2)))
    with CenterNode(1, listed, data_dir=str(tmp_path / "data"), in_process=True) as node:
        node.status(START_S)
    assert kinds() == []


def test_a_command_gives_its_children_the_agent_that_has_left_their_path(monkeypatch, tmp_path):
    agent = pytest.importorskip("opentelemetry.instrumentation.auto_instrumentation")

    def path_after_a_command():
        main(["keygen", "token", str(tmp_path / "token")])
        return os.environ["PYTHONPATH"].split(os.pathsep)

    monkeypatch.setenv("PYTHONPATH", "own")
    assert path_after_a_command() == ["own"]  # The agent has not started this process.
    monkeypatch.setattr(sys, "path", [*sys.path, *agent.__path__])
    assert path_after_a_command() == path_after_a_command() == [*agent.__path__, "own"]


def spans_in(*paths):
    """Return the spans that the console exporter has written completely."""
    texts = (re.findall(r"^\{$.*?^\}$", each.read_text(), re.M | re.S) for each in paths)
    return [json.loads(each) for found in texts for each in found]


@pytest.fixture
def start(tmp_path):
    """Give a function that starts a program, and returns the file of its output."""
    agent = {"OTEL_TRACES_EXPORTER": "console", "OTEL_BSP_SCHEDULE_DELAY": "50"}
    agent |= {"OTEL_METRICS_EXPORTER": "none", "OTEL_LOGS_EXPORTER": "none"}

    def start_one(name, *words, pass_fds=(), **variables):
        environment = os.environ | agent | variables | {"PYTHONUNBUFFERED": "1"}
        with (path := tmp_path / f"{name}.out").open("w") as out:
            process = subprocess.Popen(
                words, cwd=tmp_path, env=environment, stdout=out, pass_fds=pass_fds
            )
        stack.enter_context(process)
        stack.callback(process.terminate)
        return path

    with contextlib.ExitStack() as stack:
        yield start_one


SHOP = """
import libevrpc

@libevrpc.service
class Prices:
    async def of(self, item: str) -> float:
        return 0.25

@libevrpc.service
class Orders:
    def __init__(self):
        self._prices = libevrpc.RpcClient().proxy(Prices)

    def place(self, item: str, count: int) -> float:
        return count * self._prices.of(item)
"""
GATEWAY = """
import fastapi, libevrpc.aio, shop

app = fastapi.FastAPI()
orders = libevrpc.aio.RpcClient(timeout_s=60).proxy(shop.Orders)

@app.get("/buy")
async def buy() -> float:
    return await orders.place("bolt", 10)
"""


@pytest.mark.slow
@pytest.mark.parametrize("processes", ["1", "2"])
@pytest.mark.thinned
def test_one_trace_spans_a_gateway_and_two_services(start, tmp_path, processes):
    def serve(name, **variables):
        flags = "--listen", f"{HOST}:0", "--processes", processes
        out = start(name, AGENT, *CLI, "serve", f"shop:{name}", *flags, **variables)
        wait_until(lambda: "\n" in out.read_text(), START_S)
        return out, out.read_text().split()[2]

    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "gateway.py").write_text(GATEWAY)
    prices, address = serve("Prices")
    orders, address = serve("Orders", LIBEVRPC_TARGET=address)
    with socket.create_server((HOST, 0)) as port:
        words = AGENT, sys.executable, "-m", "uvicorn", "gateway:app", "--fd", str(port.fileno())
        gateway = start("gateway", *words, pass_fds=[port.fileno()], LIBEVRPC_TARGET=address)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{HOST}:{port.getsockname()[1]}/buy", timeout=START_S) as reply:
            assert json.load(reply) == 2.5

    def calls():
        spans = spans_in(gateway, orders, prices)
        return spans, [each for each in spans if each["kind"] != "SpanKind.INTERNAL"]

    wait_until(lambda: len(calls()[1]) >= 5, START_S)
    spans, ends = calls()
    assert len({each["context"]["trace_id"] for each in spans}) == 1
    by_id = {each["context"]["span_id"]: each for each in spans}
    path = [next(e for e in ends if (e["name"], e["kind"]) == ("Prices/of", "SpanKind.SERVER"))]
    while parent := path[-1]["parent_id"]:
        path.append(by_id[parent])
    names = ["Prices/of"] * 2 + ["Orders/place"] * 2 + ["GET /buy"]
    assert [each["name"] for each in path if each in ends] == names
    assert len(ends) == 5


FORKS = f"""
import libevrpc, os
from opentelemetry import metrics

class Shop:
    def pid(self):
        metrics.get_meter("shop").create_counter("orders").add(1, {{"pid": os.getpid()}})
        return os.getpid()

server = libevrpc.RpcServer("{HOST}:0", processes=2, drain_s=0)
server.add_object(Shop())
with server, libevrpc.RpcClient(server.address, timeout_s=60) as client:
    pid = client.call("Shop.pid")
print("ended after a call of", pid)
"""


@pytest.mark.slow
def test_a_program_forks_under_the_agent_and_its_children_export_at_their_end(start, tmp_path):
    (tmp_path / "forks.py").write_text(FORKS)
    never = dict.fromkeys(("OTEL_BSP_SCHEDULE_DELAY", "OTEL_METRIC_EXPORT_INTERVAL"), "3600000")
    words = AGENT, sys.executable, "forks.py"
    out = start("forks", *words, OTEL_METRICS_EXPORTER="console", **never)
    wait_until(lambda: re.search(r"call of \d+\n", out.read_text()), START_S)
    pid = re.search(r"call of (\d+)", text := out.read_text())[1]
    assert f'"pid": {pid}\n' in text
    assert '"kind": "SpanKind.SERVER"' in text


GRPCIO = f"""
import concurrent.futures, grpc
from opentelemetry import trace

server = grpc.server(concurrent.futures.ThreadPoolExecutor(1))
methods = {{"Echo": grpc.unary_unary_rpc_method_handler(lambda request, context: request)}}
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Old", methods)])
port = server.add_insecure_port("{HOST}:0")
server.start()
with grpc.insecure_channel(f"{HOST}:{{port}}", [("grpc.enable_http_proxy", 0)]) as channel:
    channel.unary_unary("/Old/Echo")(b"", timeout=60)
server.stop(60).wait()
trace.get_tracer_provider().force_flush()
print("ended with", type(server).__module__)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "disabled", "system"),
    [
        ((AGENT, *CLI, "run"), "", "grpc"),
        ((*CLI, "run", AGENT), "", "grpc"),
        (
            (*CLI, "run", AGENT),
            "grpc_client,grpc_server,grpc_aio_client,grpc_aio_server",
            "libevrpc",
        ),
    ],
)
def test_a_grpcio_program_gets_no_second_span(start, tmp_path, words, disabled, system):
    (tmp_path / "old.py").write_text(GRPCIO)
    variables = {"OTEL_PYTHON_DISABLED_INSTRUMENTATIONS": disabled}
    out = start("old", *words, sys.executable, "old.py", **variables)
    wait_until(lambda: "ended with" in out.read_text(), START_S)
    assert "ended with libevrpc" in out.read_text()
    name = "rpc.system" if system == "grpc" else "rpc.system.name"  # grpcio's has the former name.
    found = sorted((each["kind"], each["attributes"][name]) for each in spans_in(out))
    # Only grpcio's instrumentation can trace a channel.
    assert found == [("SpanKind.CLIENT", system)] * (not disabled) + [("SpanKind.SERVER", system)]
