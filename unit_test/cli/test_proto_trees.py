"""Trees of .proto files as projects have them: with Google's imports, and with awkward names."""

import subprocess
import sys
from pathlib import Path

import google.protobuf
import pytest

from libevrpc import RpcServer
from libevrpc.cli.descriptions import compiled_service
from libevrpc.cli.main import main

pytestmark = pytest.mark.live

GOOGLE = {
    "google/bus/note.proto": "package bus; message Note { string text = 1; }",
    "google/api/novel.proto": 'import "google/protobuf/descriptor.proto";'
    " extend google.protobuf.MethodOptions { string novel = 50001; }",
    # A project's own copy, which differs from the installed one.
    "google/type/date.proto": "package google.type; message Date { int32 year = 1; }",
    "google/bus/bus.proto": """package bus;
        import "google/api/annotations.proto"; import "google/api/novel.proto";
        import "google/longrunning/operations.proto"; import "google/api/httpbody.proto";
        import "google/type/date.proto"; import "google/bus/note.proto";
        service Bus {
          rpc Send(Note) returns (Note) {
            option (google.api.http) = {get: "/note"}; option (novel) = "yes";
          }
          rpc Start(google.type.Date) returns (google.longrunning.Operation);
          rpc Show(Note) returns (google.api.HttpBody);
        }""",
}
GOOGLE_PROGRAM = """
import pickle
from google.type import date_pb2  # type: ignore[import-untyped]
from libevrpc import ServerController, testing
from HERE.google.bus import bus_evrpc, note_pb2

class Bus(bus_evrpc.BusBase):
    def Send(self, note: note_pb2.Note, controller: ServerController) -> note_pb2.Note:
        return note

with testing.serve(Bus()) as served:
    note = bus_evrpc.BusClient(served.client).Send(note_pb2.Note(text="a"))
assert pickle.loads(pickle.dumps(note)).text == "a" and date_pb2.Date(month=1)
"""
NAMES = {
    "global/types.proto": "message Kept { string name = 1; } message pass {}",
    "v1.0/types.proto": "message Dated { string name = 1; }",
    "my-api/a.b.proto": "message Dotted {}",
    "2 words.proto": "message Spaced { string name = 1; }",
    "in/import.proto": """
        import public "global/types.proto"; import public "my-api/a.b.proto";
        import "v1.0/types.proto"; import "2 words.proto";
        enum Answer { None = 0; Yes = 1; }
        message from { message Inner {} }
        message Part { string name = 1; }
        message Item {
          message class {}
          enum in { def = 0; }
          string str = 1; bytes bytes = 2; int32 from = 3; string self = 4; int32 Clear = 5;
          string text = 6; Part Part = 7; Part spare = 8; class kind = 9; in where = 10;
          Kept kept = 11; Dated dated = 12; Spaced spaced = 13; map<string, int32> int = 14;
        }
        service Shop {
          rpc None(Item) returns (Item);
          rpc DESCRIPTOR(Kept) returns (Dated);
          rpc str(from.Inner) returns (Spaced);
        }
        service AsyncShop {}""",
}
NAMES_PROGRAM = """
from typing import assert_type
from libevrpc import ServerController, testing
from HERE.in_ import import_evrpc as shop
from HERE.in_.import_pb2 import Dotted, Item, Kept
from HERE.v1._0.types_pb2 import Dated

class Shop(shop.ShopBase):
    def none(self, item: Item, controller: ServerController) -> Item:
        return item
    def descriptor(self, kept: Kept, controller: ServerController) -> Dated:
        return Dated(name=kept.name)

with testing.serve(Shop()) as served:
    client = shop.ShopClient(served.client)
    item = client.None_(Item(text="a", int={"b": 1}))
    assert client.DESCRIPTOR(Kept(name="c")).name == "c"
assert assert_type(item.text, str) == "a" and assert_type(item.int["b"], int) == 1
assert_type((item.spare.name, item.kept.name, item.spaced.name), tuple[str, str, str])
assert (shop.AsyncShopBase.DESCRIPTOR.name, shop.AsyncShopBase_.DESCRIPTOR.name) == (
    "AsyncShop", "Shop")
__import__("importlib").import_module("HERE.global.types_pb2")
"""


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(files, root="my protos"):
    """Save the files as an editor on Windows may: with a BOM and CRLF."""
    for name, text in files.items():
        path = Path(root, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f'syntax = "proto3";\n{text}\n', "utf-8-sig", newline="\r\n")


def python(*words):
    done = subprocess.run([sys.executable, *words], cwd="out", capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


@pytest.mark.slow
@pytest.mark.parametrize("package", ["stubs", ""])
def test_the_stubs_of_awkward_trees_run_and_are_typed(run, package, mypy):
    save(GOOGLE | NAMES)
    words = ["-Imy protos", f"-oout/{package}", *["--relative"] * bool(package)]
    written = run("gen", *words, "--json", "google/bus/bus.proto", "in/import.proto").json[
        "written"
    ]
    assert not [each for each in written if "date_pb2" in each or "annotations_pb2" in each]
    for name, text in (("bus.py", GOOGLE_PROGRAM), ("shop.py", NAMES_PROGRAM)):
        Path("out", name).write_text(text.replace("HERE.", f"{package}." * bool(package)))
        python(name)
    done = mypy("out", "--explicit-package-bases", ".")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_a_named_file_that_is_installed_gets_stubs_and_no_second_definition(run):
    save(
        {"google/longrunning/operations.proto": "package google.longrunning; service Operations {}"}
    )
    run("gen", "-Imy protos", "-oout/stubs", "--relative", "google/longrunning/operations.proto")
    python(
        "-c",
        "from stubs.google.longrunning import operations_evrpc as rpc, operations_pb2 as own;"
        " assert rpc.OperationsBase.DESCRIPTOR.file is own.Operation.DESCRIPTOR.file",
    )


@pytest.mark.slow
def test_earlier_output_on_the_path_does_not_count_as_installed(run, monkeypatch):
    save(GOOGLE)
    words = ("gen", "-Imy protos", "-oout", "google/bus/bus.proto")
    first = run(*words).out
    monkeypatch.syspath_prepend("out")
    assert "note_pb2.py" in first
    assert run(*words).out == first


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["http", "msgpack", "google/protobuf"])
def test_a_hidden_folder_is_pointed_out(capsys, folder):
    save({f"{folder}/own.proto": ""})
    for more, notes in (([], 1), (["--relative"], 0)):
        assert main(["gen", "-Imy protos", "-oout", f"{folder}/own.proto", *more]) == 0
        assert capsys.readouterr().err.count(f"hides out/{folder}:") == notes


@pytest.mark.slow
def test_a_missing_import_names_the_remedy(run, monkeypatch):
    save({"a.proto": 'import "google/api/absent.proto";', "b.proto": 'import "x y.proto";'}, ".")
    assert run("gen", "a.proto").err.endswith("absent.proto: File not found. Add its root with -I")
    monkeypatch.setattr(google, "__path__", [])
    assert "pip install googleapis-common-protos" in run("gen", "a.proto").err
    assert run("gen", "b.proto").err.endswith("x y.proto: File not found. Add its root with -I")


@pytest.mark.slow
def test_a_refused_tree_leaves_nothing_behind(run):
    save({"a b.proto": "", "a_b.proto": "", "c d.proto": "oh;\nno;"})
    assert "same module" in run("gen", "-Imy protos", "-oout", "a b.proto", "a_b.proto").err
    assert "c d.proto:2:1" in run("gen", "-Imy protos", "-oout", "c d.proto").err
    assert not Path("out").exists()


def test_a_link_may_lead_out_of_its_root(run):
    save({"a.proto": ""})
    Path("root").mkdir()
    Path("root/b.proto").symlink_to("../my protos/a.proto")
    assert "b_pb2.py" in run("gen", "-Iroot", "b.proto").out


@pytest.mark.slow
@pytest.mark.parametrize("command", [["call"], ["bench", "-n1"]])
def test_calls_find_imports_below_their_roots_and_in_packages(run, command):
    save(GOOGLE)
    Path("vendor/google/bus").mkdir(parents=True)
    Path("my protos/google/bus/note.proto").rename("vendor/google/bus/note.proto")
    proto = "google/bus/bus.proto"
    service = compiled_service(proto, "Bus/Send", [Path("my protos"), Path("vendor")])
    server = RpcServer("127.0.0.1:0")
    server.add_service(dict.fromkeys(service.methods_by_name, lambda request: request), service)
    with server:
        words = (*command, server.address, "Bus/Send", "-Imy protos", "--proto")
        assert "note.proto: File not found" in run(*words, proto).err
        for each in (proto, f"my protos/{proto}", str(Path("my protos", proto).resolve())):
            assert run(*words, each, "-Ivendor", "-d", '{"text": "a"}').status == 0
