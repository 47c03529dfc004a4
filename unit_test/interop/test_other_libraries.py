"""Programs with type checkers, gevent and OpenTelemetry's batches."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from unit_test.interop.clusters import ROOT

pytestmark = [pytest.mark.live, pytest.mark.slow]


def python(*words, cwd=None):
    command = [sys.executable, *map(str, words)]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)


USES = """
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Protocol, assert_type

import libevrpc
from libevrpc import RpcClient, StatusCode, aio
from orders import Line, Orders, OutOfStock, Receipt

@libevrpc.service(errors={OutOfStock: StatusCode.ABORTED, KeyError: StatusCode.NOT_FOUND})
class Stock(Protocol):
    async def count(self, item: str) -> int: ...
    def watch(self) -> AsyncIterator[int]: ...

@libevrpc.service
class Plain:
    def clear(self) -> None: ...

def blocking(client: RpcClient, due: datetime) -> None:
    orders = client.proxy(Orders, timeout_s=2)
    assert_type(orders.place([Line("bolt", 2)], due=due), Receipt)
    assert_type(libevrpc.as_blocking(client.proxy(Stock).count)("bolt"), int)
    assert_type(next(libevrpc.as_blocking(client.proxy(Stock).watch)()), int)
    orders.plcae([], due)  # wrong
    orders.place(["bolt"], due)  # wrong
    text: str = orders.place([], due)  # wrong
    client.proxy(Orders, timeout=2)  # wrong
    client.proxy(Plain).clear(text)  # wrong

async def awaiting(client: aio.RpcClient, due: datetime) -> None:
    orders = client.proxy(Orders)
    assert_type(await client.proxy(Stock).count("bolt"), int)
    assert_type(await aio.as_async(orders.place)([], due), Receipt)
    await aio.as_async(client.proxy(Plain).clear)()
    async for each in aio.as_async(orders.follow)(after=1):
        assert_type(each, Receipt)
    await aio.as_async(orders.place)([], "today")  # wrong
"""


@pytest.mark.timeout(600)  # mypy needs 9 s alone, but can need over 200 s beside whole clusters
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_strict_checkers_accept_the_sample_and_find_mistakes(checker, tmp_path, mypy):
    for each in (ROOT / "samples/shop").glob("*.py"):
        shutil.copy(each, tmp_path)
    (tmp_path / "uses.py").write_text(USES)
    if checker == "mypy":
        done = mypy(tmp_path, ".")
    else:
        settings = {"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}
        (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
        # With JSON as its output, its launcher does not look for a newer release.
        done = python("-m", "pyright", "--outputjson", "--pythonpath", sys.executable, cwd=tmp_path)
        done.stdout = "\n".join(
            f"{each['file']}:{each['range']['start']['line'] + 1}: error: {each['message']}"
            for each in json.loads(done.stdout)["generalDiagnostics"]
        )
    wrong = {("uses", str(n)) for n, line in enumerate(USES.split("\n"), 1) if "# wrong" in line}
    assert set(re.findall(r"(\w+)\.py:(\d+): error", done.stdout)) == wrong, done.stdout


CLIENT_AND_SERVER = """
for use in (
    lambda: libevrpc.RpcClient("127.0.0.1:1").call("A.b"),
    lambda: libevrpc.RpcServer("127.0.0.1:0").start(),
):
    try:
        use()
    except libevrpc.UsageError as error:
        print(repr(error))
"""


@pytest.mark.parametrize(
    "start",
    [
        "monkey.patch_all(); import libevrpc",
        "monkey.patch_all(select=False); import libevrpc",
        "import libevrpc; libevrpc.RpcClient, libevrpc.RpcServer; monkey.patch_all()",
    ],
)
def test_under_gevent_the_error_names_it(start):
    done = python("-c", f"from gevent import monkey; {start}{CLIENT_AND_SERVER}")
    assert len(re.findall(r"(?m)^UsageError.*gevent", done.stdout)) == 2, done.stdout + done.stderr


SPANS = """
import gc, sys
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export
from libevrpc import RpcClient, RpcServer
from libevrpc.interceptors import Tracing

class Marks(export.SpanExporter):
    def export(self, spans):
        sys.stdout.write("x" * len(spans))
        sys.stdout.flush()

class Ping:
    def ping(self):
        return 1

def provider():
    made = TracerProvider(shutdown_on_exit=False)  # so that no exit function keeps it alive
    made.add_span_processor(export.BatchSpanProcessor(Marks(), schedule_delay_millis=600_000))
    return made

def set_up():
    trace.set_tracer_provider(provider())

how = sys.argv[1]
if how == "global":
    set_up()
tracing = Tracing(provider() if how == "own" else None)
gc.collect()
hook = set_up if how == "hook" else None
server = RpcServer("127.0.0.1:0", processes=2, interceptors=[tracing], on_start=hook)
server.add_object(Ping())
with server:
    for address in server.process_addresses:
        with RpcClient(address) as client:
            client.call("Ping.ping")
"""


@pytest.mark.parametrize("how", ["global", "own", "hook"])
def test_the_children_export_their_batches_of_spans(how):
    done = python("-c", SPANS, how)
    assert (done.stdout, done.stderr) == ("xx", "")


def test_the_test_of_the_shop_passes():
    done = python("-m", "pytest", "-p", "no:cacheprovider", cwd=ROOT / "samples/shop")
    assert "1 passed" in done.stdout, done.stdout
