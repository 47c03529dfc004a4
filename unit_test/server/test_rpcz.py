"""What /rpcz shows to an admin, and what it says about the calls that it leaves out."""

import asyncio
import json
import socket
import sys
import threading
from contextlib import ExitStack, closing

import msgpack
import pytest
from launch.process import Process

from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.cli.main import main
from libevrpc.server.calls.history import KEPT
from libevrpc.server.monitoring import page_maker
from libevrpc.server.monitoring.running import LISTED_MAX
from libevrpc.server.monitoring.stacks import Raised
from libevrpc.server.processes.child import Parent
from unit_test.support.pages import get, report
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live
NAMES = "ops", "shop"


class Jobs:
    async def wait(self):
        await asyncio.Event().wait()

    async def rare(self):
        await asyncio.Event().wait()


@pytest.fixture(autouse=True)
def _fresh_pages(monkeypatch):
    monkeypatch.setattr(page_maker, "AGE_MAX_S", 0.0)


@pytest.fixture
def tokens(tmp_path, capsys):
    for name in NAMES:
        own = tmp_path / f"{name}.line"
        assert (
            main(["keygen", "token", str(own), "--name", name, "--bare", str(tmp_path / name)]) == 0
        )
    (tmp_path / "tokens").touch(0o600)
    (tmp_path / "tokens").write_text("".join((tmp_path / f"{e}.line").read_text() for e in NAMES))
    return {name: (tmp_path / name).read_text().strip() for name in NAMES}


def read(address, token, path="/rpcz"):
    headers = {"Authorization": f"Bearer {token}", "Accept": "application/json"}
    return json.loads(get(address, path, **headers)[1])


class Shop:
    def parse(self):
        json.loads("{")

    async def together(self):
        async def fail():
            return 1 / 0

        async with asyncio.TaskGroup() as group:
            group.create_task(fail())

    def missing(self):
        raise RpcError(StatusCode.NOT_FOUND, "an ordinary answer")


@pytest.mark.parametrize("is_admin", [True, False])
def test_exceptions_keep_their_stacks_among_many_other_errors(rpc_serve, is_admin):
    served = rpc_serve(Shop(), admins="*" if is_admin else "ops")
    for name in ("parse", "together", "parse", *["missing"] * KEPT):
        assert served.client.future(f"Shop.{name}").exception()
    rows = report(served.address, "/rpcz")["exceptions"]
    assert [each["method"] for each in rows] == ["Shop/parse", "Shop/together"]
    stacks = [[line.partition(" ")[0] for line in each["stack"]] for each in rows]
    if is_admin:
        assert (stacks[0][-2:], stacks[1]) == (["loads", "Shop.parse"], [FAIL])
        assert "JSONDecodeError" in rows[0]["text"]
    else:
        assert (stacks, rows[0]["text"]) == ([[], []], "")


FAIL = "Shop.together.<locals>.fail"


def test_the_failing_line_is_the_last_one_outside_the_libraries():
    with pytest.raises(ValueError, match="Expecting") as caught:
        Shop().parse()
    line = Shop.parse.__code__.co_firstlineno + 1
    assert Raised.of(caught.value).place == f"Shop.parse (server/test_rpcz.py:{line})"


def test_only_an_admin_sees_stacks_texts_and_origins(rpc_serve, tokens, tmp_path):
    class Vault:
        def find(self):
            raise ValueError("a secret")

    class Front(Jobs):
        def relay(self):
            inner.client.call("Vault.find")

    inner = rpc_serve(Vault())
    served = rpc_serve(Front(), token_file=tmp_path / "tokens", admins="ops")
    served.client.future("Front.wait")
    with pytest.raises(RpcError):
        served.client.call("Front.relay")
    wait_until(lambda: read(served.address, tokens["ops"])["running_calls"])

    def seen_by(name):
        page = read(served.address, tokens[name])
        [failed] = page["failed_calls"]
        return bool(page["running_calls"][0]["stack"]), bool(failed["text"]), failed["origin"]

    assert seen_by("ops") == (True, True, "Vault.find")
    assert seen_by("shop") == (False, False, "")
    for name, token in tokens.items():
        text = get(served.address, "/rpcz", Authorization=f"Bearer {token}")[1]
        assert ("setting admins" in text) == (name == "shop")


def test_the_page_counts_what_it_leaves_out_and_filters_first(rpc_serve):
    served = rpc_serve(Jobs())
    assert "Left out" not in get(served.address, "/rpcz")[1]
    for method in ["wait"] * (LISTED_MAX + 20) + ["rare"]:
        served.client.future(f"Jobs.{method}", timeout_s=60)
    wait_until(lambda: report(served.address, "/rpcz")["running"] == LISTED_MAX + 21)
    page = report(served.address, "/rpcz")
    assert page["running_left_out"] == 21
    assert [each["method"] for each in page["running_calls"]] == ["Jobs/wait"] * LISTED_MAX
    text = get(served.address, "/rpcz")[1]
    assert f"Calls that run: {LISTED_MAX + 21}. Left out: 21" in text
    assert text.count(f"only the latest calls of this process, at most {KEPT}") == 2
    assert len(report(served.address, "/rpcz?filter=+jobs/RARE")["running_calls"]) == 1
    assert len(report(served.address, "/rpcz?filter=running")["running_calls"]) == LISTED_MAX


@pytest.mark.slow
def test_several_processes(tokens, tmp_path):
    settings = {"PROCESSES": "2", "TOKEN_FILE": str(tmp_path / "tokens"), "DRAIN_S": "0"}
    settings |= {"ALLOW": "*=*", "ADMINS": "ops"}
    words = [sys.executable, "-m", "libevrpc", "serve", f"{__name__}:Jobs"]
    variables = {f"LIBEVRPC_SERVER_{name}": each for name, each in settings.items()}
    server = Process([*words, "--listen", "127.0.0.1:0"], tmp_path / "log", variables)
    server.start()
    with ExitStack() as stack:
        stack.callback(server.end)
        address, ops = server.first_line().split()[-1], tokens["ops"]
        for child in read(address, ops, "/status")["processes"]:
            client = stack.enter_context(RpcClient(child["address"], token_file=tmp_path / "shop"))
            for method in ["wait"] * (LISTED_MAX + 4) + ["rare"]:
                client.future(f"Jobs.{method}", timeout_s=60)
        wait_until(lambda: read(address, ops)["running"] == 2 * (LISTED_MAX + 5))
        page = read(address, ops)
        assert (len(page["running_calls"]), page["running_left_out"]) == (2 * LISTED_MAX, 10)
        for name, token in tokens.items():
            rows = read(address, token, "/rpcz?filter=rare")["running_calls"]
            assert len({each["pid"] for each in rows}) == 2
            assert [bool(each["stack"]) for each in rows] == [name == "ops"] * 2


@pytest.mark.parametrize("wanted", ["a", ""])
def test_a_parent_gets_the_filter(wanted):
    ours, theirs = socket.socketpair()
    with closing(ours), closing(theirs):
        parent = Parent(ours)
        asking = threading.Thread(target=parent.gather_running, args=[wanted])
        asking.start()
        theirs.settimeout(WAIT_S)
        question = msgpack.unpackb(theirs.recv(100))
        parent.answers[0].put((0, msgpack.packb([])))
        asking.join()
    assert question == ["gather_running", 0, wanted]
