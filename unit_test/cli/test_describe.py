"""`libevrpc describe`: its text is the source's, and its examples can be called."""

import shlex
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from libevrpc.cli.descriptions import compiled_service
from libevrpc.cli.main import main
from libevrpc.gen.internal_pb2 import DescribeResponse
from unit_test.support.net import dead_address

pytestmark = pytest.mark.live

PROTO3 = """\
service Shop {
  rpc Put(Item) returns (Item);
}
message Item {
  message Echo {}
  optional int64 id = 1 [deprecated = true];
  repeated Item parts = 2;
  map<bool, Colour> colours = 3;
  oneof price {
    bytes code = 4;
    double euros = 5;
  }
  Item.Echo echo = 6;
  google.protobuf.Timestamp at = 7;
  google.protobuf.BoolValue sold = 8;
  map<string, google.protobuf.Value> more = 9;
}
enum Colour {
  RED = 0;
}"""
PROTO2 = r"""service Shop {
  rpc Put(Item) returns (Item);
  rpc Follow(Item) returns (stream Item);
}
message Item {
  required int32 id = 1;
  optional string name = 2 [default = "a\"\033"];
  optional Item next = 3;
}"""


@pytest.mark.slow
@pytest.mark.parametrize(("version", "source"), [(2, PROTO2), (3, PROTO3)], ids=["2", "3"])
def test_text_and_example(
    run: Any, serving: Any, tmp_path: Path, version: int, source: str
) -> None:
    def follow(request: Any) -> Any:
        yield request

    path = tmp_path / "shop.proto"
    head = f'syntax = "proto{version}"; package shop; message Unused {{}}'
    for name in ("timestamp", "wrappers", "struct"):
        head += f'import "google/protobuf/{name}.proto";'
    path.write_text(head + source)
    handler = SimpleNamespace(put=lambda request: request, follow=follow)
    serving.server.add_service(handler, compiled_service(str(path), "Shop.Put"))
    lines = run("describe", serving.address, "Shop").out.splitlines()
    assert [each for each in lines if each and each[0] != "/"] == source.splitlines()
    example, *streamed = (each for each in lines if each.startswith("// libevrpc"))
    assert ["Shop/Follow" in each for each in streamed] == [True] * source.count("(stream Item)")
    assert int(run(*shlex.split(example)[2:]).json["id"]) == 0
    assert "Follow" not in run("describe", serving.address, "shop.Shop/Put").out
    assert run("describe", serving.address, "Item").out.startswith("// shop.Item, in shop.proto")
    if version == 3:
        assert run("describe", serving.address, "Colour").out.endswith("  RED = 0;\n}\n")
        assert "ambiguous" in run("describe", serving.address, "Echo").err


def test_objects_unknown_names_and_dead_servers(run: Any, serving: Any) -> None:
    shown = run("describe", serving.address, "Foo.who").out
    assert shown == "Foo  (plain object)\n  who() -> str\n"
    everything = run("describe", serving.address, "--json").json
    assert everything["names"] == ["echo.EchoService", "Foo"]
    assert everything["examples"] == {"echo.EchoService/Echo": {"request": ""}}
    assert "names: echo.EchoRequest" in run("describe", serving.address, "EchoReqest").err
    assert run("describe", dead_address()).status == 3


def test_one_server_that_answers_suffices(serving: Any, capsys: Any) -> None:
    assert main(["describe", f"list://{dead_address()},{serving.address}"]) == 0
    out, err = capsys.readouterr()
    assert "message EchoRequest {" in out
    assert "1 of 2 servers not described" in err


def test_text_of_a_server_is_escaped(run: Any, serving: Any, monkeypatch: Any) -> None:
    response = DescribeResponse()
    response.services.add(name="A\x1b[2J", plain=True).methods.add(name="b", signature="(\n)")
    monkeypatch.setattr("libevrpc.server.calls.internal._describe", lambda *_: response)
    assert run("describe", serving.address).out == "A\\x1b[2J  (plain object)\n  b(\\n)\n"
    assert run("health", serving.address, "B").out.endswith("services: A\\x1b[2J\n")
