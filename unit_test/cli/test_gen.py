"""`libevrpc gen` and the plugin: their modules run, and mypy checks the programs that use them."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from libevrpc.cli.main import main

pytestmark = pytest.mark.live

FILES = {
    "a/types.proto": 'syntax = "proto2"; package a;'
    " message Outer { message In {} optional In x = 1; }",
    "b/types.proto": 'edition = "2023"; import public "a/types.proto";'
    " message Item { string name = 1; }",
    "my-shop.proto": r'''syntax = "proto3"; package shop;
import "b/types.proto"; import "google/protobuf/empty.proto";
service Shop {
  // Gets """one""" \N.
  //   And more.
  rpc Get(Item) returns (Item);
  rpc import(a.Outer.In) returns (stream Item);  // Trailing.
  rpc list(stream Item) returns (google.protobuf.Empty);
  rpc Talk(stream Item) returns (stream Item);
}''',
}
PROGRAM = r"""
import asyncio
from collections.abc import AsyncIterator
from libevrpc import RpcClient, RpcError, RpcServer, ServerController, testing
from api import my_shop_evrpc as shop
from api.a.types_pb2 import Outer
from api.b.types_pb2 import Item

class Shop(shop.AsyncShopBase):
    async def Get(self, item: Item, controller: ServerController) -> Item:
        return item
    async def Talk(self, items: AsyncIterator[Item], _: ServerController) -> AsyncIterator[Item]:
        async for each in items:
            yield each

with testing.serve(Shop()) as served:
    client = shop.ShopClient(served.client)
    assert [each.name for each in client.Talk([Item(name="a")])] == ["a"]
    assert asyncio.run(shop.AsyncShopClient(served.async_client).Get(Item(name="b"))).name == "b"
    try:
        next(client.import_(Outer.In()))
    except RpcError as error:
        print(error.code.name, shop.ShopBase.Get.__doc__, shop.ShopClient.import_.__doc__)

def mistakes() -> None:
    client.Gte(Item())  # wrong
    client.Get(Item()).nmae  # wrong
    client.Get.future(Item()).result().nmae  # wrong
    client.Get(Outer())  # wrong
    client.Talk(timeout=1)  # wrong
    served.client.call("A.b", result=list[int])[0].upper()  # wrong
    RpcClient("a:1", retries=1)  # wrong
    RpcServer(queue_max="1")  # wrong
"""


@pytest.fixture(autouse=True)
def protos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {**FILES, "api/__init__.py": "", "program.py": PROGRAM}.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


def python(*words):
    environ = {**os.environ, "PATH": str(Path(sys.executable).parent)}
    done = subprocess.run(
        [sys.executable, *words], env=environ, capture_output=True, text=True, check=False
    )
    return done.stdout + done.stderr


def test_generated_modules_run():
    assert main(["gen", "my-shop.proto", "-o", "api"]) == 0
    assert (
        " ".join(python("program.py").split())
        == r'UNIMPLEMENTED Gets """one""" \N. And more. Trailing.'
    )


@pytest.mark.slow
def test_generated_modules_are_typed_and_equal_those_of_the_plugin(mypy):
    assert main(["gen", "my-shop.proto", "-o", "api"]) == 0
    found = mypy(".", "program.py", "api/my_shop_evrpc.py").stdout
    wrong = {
        f"program.py:{n}" for n, line in enumerate(PROGRAM.split("\n"), 1) if "# wrong" in line
    }
    assert set(re.findall(r"(?m)^(\w\S+): error", found)) == wrong, found
    assert python("-m", "grpc_tools.protoc", "-I.", "--libevrpc_out=relative:.", *FILES) == ""
    assert Path("my_shop_evrpc.py").read_text() == Path("api/my_shop_evrpc.py").read_text()


@pytest.mark.slow
def test_mistakes_are_one_line(capsys):
    Path("1.proto").write_text('syntax = "proto3"; service S {}')
    for line, words in (
        ("no.proto", "no such file"),
        ("program.py", "gen: "),
        ("1.proto -I a", "add -I"),
        ("1.proto -o program.py", "exists"),
        ("-Ia -Ib a/types.proto b/types.proto", "one name"),
    ):
        assert main(["gen", *line.split()]) == 2
        assert words in capsys.readouterr().err
    assert "rename" in python("-m", "grpc_tools.protoc", "-I.", "--libevrpc_out=.", "1.proto")
    assert main(["gen", "a/types.proto", "--json"]) == 0
    assert "a/types_pb2.pyi" in capsys.readouterr().out
