"""No method runs with its default because a call by name has taken the keyword for an option."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

import libevrpc
from libevrpc import ContentType, RpcClient, RpcError, RpcServer, StatusCode, UsageError, aio
from libevrpc.protocols.engine import OPTIONS_FIELD
from libevrpc.server.calls import table
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

OPTIONS = [
    ("key", "a"),
    ("key", None),
    ("timeout_s", WAIT_S),
    ("timeout_s", None),
    ("idempotent", False),
    ("result", None),
    ("content_type", ContentType.JSON),
]


@dataclass
class Filter:
    key: str = ""


class Plain:
    def __init__(self):
        self.ran = []

    def run(
        self,
        key: str = "",
        timeout_s: float = 0,
        *,
        idempotent: bool = True,
        result: str = "",
        content_type: int = 0,
        mode: str = "",
    ) -> str:
        self.ran.append(key)
        return key

    def items(self, key: str = "") -> Iterator[str]:
        yield self.run(key)

    @libevrpc.inline
    def metadata(self, item: str) -> dict[str, str]:
        return libevrpc.current_controller().metadata


@libevrpc.service
class Ambiguous(Plain):
    pass


class Others:
    def record(self, wanted: Filter):
        return wanted.key

    def anything(self, **filters):
        return filters

    def by_place(self, key="", /):
        return key

    def behind(self, controller, key=""):
        return key


@pytest.fixture
def served():
    server, objects = RpcServer("127.0.0.1:0", threads=1, drain_s=0), [Plain(), Ambiguous()]
    server.add_object(objects[0])
    server.add_object(objects[1], name="Unimported")
    server.add_object(Others())
    with server:
        yield server.address, objects


@pytest.fixture(params=["prpc", "grpc"])
def client(request, served):
    with RpcClient(served[0], wire=request.param, timeout_s=WAIT_S) as made:
        yield made


def assert_refused(name, call, *arguments, **keywords):
    with pytest.raises(RpcError, match=f"{name}= is an option") as raised:
        call(*arguments, **keywords)
    assert raised.value.code is StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize("service", ["Plain", "Unimported"])
def test_each_option_is_refused_in_each_form_of_call(client, served, service):
    async def awaited(*arguments, **keywords):
        async with aio.RpcClient(served[0], wire=client.settings.wire) as other:
            await other.call(*arguments, **keywords)

    method = f"{service}.run"
    for name, value in OPTIONS:
        given = {name: value}
        assert_refused(name, client.call, method, **given)
        assert_refused(name, client.future(method, **given).result)
        if name != "key":
            assert_refused(name, client.broadcast, method, **given)
    assert_refused("mode", client.broadcast, method, mode="first_error")
    assert_refused("key", list, client.stream(f"{service}.items", key="a"))
    assert_refused("key", asyncio.run, awaited(method, key="a"))
    assert [each.ran for each in served[1]] == [[], []]
    assert client.broadcast(method, key="a") == {served[0]: "a"}
    assert client.call(method, mode="x") == ""


def test_the_server_logs_a_one_way_call_that_it_refuses(client, served, caplog):
    client.oneway("Plain.run", key="a")
    wait_until(lambda: "method=Plain.run: key= is an option" in caplog.text)
    assert_refused("key", client.call, "Plain.run", key="a")  # Sending it has confirmed nothing.
    assert [each.ran for each in served[1]] == [[], []]


def test_an_imported_class_refuses_it_before_it_is_sent(client):
    for call in client.call, client.future, client.oneway, client.stream:
        with pytest.raises(UsageError, match=r"Ambiguous\.run: key= is an option"):
            call("Ambiguous.run", key="a")


@pytest.mark.parametrize("service", ["Plain", "Unimported"])
def test_an_argument_by_position_leaves_its_name_to_the_option(client, service):
    assert client.call(f"{service}.run", "a", key="b") == "a"
    assert_refused("key", client.call, f"{service}.run", key="b")
    assert_refused("timeout_s", client.call, f"{service}.run", "a", key="b", timeout_s=WAIT_S)


def test_other_kinds_of_parameters(client):
    for method in "record", "anything", "behind":
        assert_refused("key", client.call, f"Others.{method}", key="a")
    assert client.call("Others.record", Filter("a"), key="b") == "a"
    assert client.call("Others.anything", item=1, timeout_s=WAIT_S) == {"item": 1}
    assert client.call("Others.by_place", key="a") == ""
    assert client.call("Others.behind", "a", key="b") == "a"


def test_only_the_first_call_is_checked_and_its_handler_does_not_notice(client, monkeypatch):
    def noting(request, *others):
        checked.append(request.user_fields.get(OPTIONS_FIELD))
        return check(request, *others)

    checked, check = [], table.unmet_condition
    monkeypatch.setattr(table, "unmet_condition", noting)
    controller = libevrpc.ClientController(metadata={"a": "b"})
    options = {"key": "k", "timeout_s": WAIT_S, "controller": controller}
    client.call("Plain.metadata", "bolt")  # From here on, the server may take its shortcut.
    for _ in range(3):
        assert client.call("Plain.metadata", "bolt", **options) == {"a": "b"}
    assert list(filter(None, checked)) == ["1 key timeout_s"]
