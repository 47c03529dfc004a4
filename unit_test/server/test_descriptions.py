"""A description has only what its reader may call, and no default that may be a secret."""

import contextlib
import socket
import urllib.request
from dataclasses import dataclass
from typing import Literal

import pytest
from google.protobuf import text_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from h2 import events
from pydantic import SecretStr

import libevrpc
from libevrpc import RpcClient, RpcError, RpcServer, StatusCode, testing
from libevrpc.call.interface.format import HIDDEN
from libevrpc.cli.descriptions import describe, pool_of
from libevrpc.cli.main import main
from libevrpc.cli.versions import survey, survey_source
from libevrpc.gen.reflection_pb2 import Query
from unit_test.support.http2 import Peer
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

BASE = """name: "base.proto" package: "bank"
message_type { name: "Amount" extension_range { start: 10 end: 20 } }
message_type { name: "Vaultcode" } enum_type { name: "Vaultkind" value { name: "A" number: 0 } }
enum_type { name: "Unit" value { name: "CENT" number: 0 } }
extension { name: "unit" number: 10 label: LABEL_OPTIONAL type_name: "Unit" extendee: "Amount" }"""
BANK = """name: "bank.proto" package: "bank" dependency: "base.proto"
message_type { name: "Account" nested_type { name: "Entry"
  field { name: "amount" number: 1 label: LABEL_OPTIONAL type_name: "Amount" } } }
service { name: "Desk" method { name: "Read" input_type: "Account.Entry" output_type: "Account" }
  method { name: "Vaultopen" input_type: "Vaultcode" output_type: "Account" } }
service { name: "Vault" method { name: "Go" input_type: "Vaultcode" output_type: "Vaultcode" } }"""
RULES = "Shop=*, Shop.vault=billing, Desk=*, Desk.Vaultopen=billing, Vault=billing, Tools=billing"
REFLECTION = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"


@dataclass
class VaultKey:
    number: int


@dataclass
class Article:
    name: str


@libevrpc.service
class Shop:
    def vault(self, key: VaultKey) -> None:
        """Open the vault."""

    def find(self) -> Article:
        return Article("bolt")


class Tools:
    def vault_size(self):
        return 1


def token_of(name):
    return f"{name}-0123456789abcdef"


def token_file(folder, *names):
    (path := folder / "-".join(names)).touch(0o600)
    path.write_text("".join(f"# name: {each}\n{token_of(each)}\n" for each in names))
    return path


def page(address, path, name):
    headers = {"Authorization": f"Bearer {token_of(name)}"}
    request = urllib.request.Request(f"http://{address}/{path}", headers=headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as answer:
        return answer.read().decode()


def reflected(address, name):
    host, _, port = address.rpartition(":")
    query = Query(symbol="bank.Desk").SerializeToString()
    headers = {":path": REFLECTION, "authorization": f"Bearer {token_of(name)}"}
    with contextlib.closing(Peer(socket.create_connection((host, int(port)), WAIT_S))) as peer:
        peer.call(len(query).to_bytes(5) + query, headers)
        found = peer.until(events.StreamEnded)
    return repr([each.data for each in found if isinstance(each, events.DataReceived)])


@pytest.fixture
def server(tmp_path):
    pool = DescriptorPool()
    for text in (BASE, BANK):
        pool.Add(text_format.Parse(text, FileDescriptorProto()))
    tokens = token_file(tmp_path, "partner", "billing", "ops")
    (config := tmp_path / "ini").write_text(f"[server]\nallow = {RULES}\nadmins = ops\n")
    server = RpcServer("127.0.0.1:0", token_file=tokens, config=config, drain_s=0.0)
    server.add_object(Shop())
    server.add_object(Tools())
    for service in pool.FindFileByName("bank.proto").services_by_name.values():
        server.add_service(dict.fromkeys(service.methods_by_name, lambda request: None), service)
    with server:
        yield server


@pytest.mark.parametrize("name", ["partner", "billing", "ops"])
def test_each_description_follows_the_rules(server, tmp_path, name):
    with RpcClient(server.address, token_file=token_file(tmp_path, name)) as client:
        response = describe(client, with_interfaces=True)
    texts = [
        page(server.address, each, name) for each in ("docs", "openapi.json", "debug/services")
    ]
    assert all("Article" in each for each in texts)
    texts += [str(response), reflection := reflected(server.address, name)]
    assert ["vault" in each.lower() for each in texts] == [name != "partner"] * 5
    assert "CENT" in reflection
    assert pool_of(response.files).FindExtensionByName("bank.unit")
    shop = response.services[0]
    assert [shop.types[each].name for each in shop.methods[-1].types] == ["Article"]


def test_errors_name_no_refused_method_and_new_rules_apply(server, tmp_path):
    with RpcClient(server.address, token_file=token_file(tmp_path, "partner")) as client:
        for name in ("Shop.other", "Other.other", "Tools.other"):
            with pytest.raises(RpcError) as caught:
                client.call(name)
            assert "vault" not in caught.value.text.lower()
        with pytest.raises(RpcError) as caught:
            describe(client, "Vault")
        assert caught.value.code is StatusCode.PERMISSION_DENIED
        flags = "--token-file", str(tmp_path / "partner")
        assert [main(["health", server.address, e, *flags]) for e in ("Vault", "Other")] == [0, 1]
        (tmp_path / "ini").write_text("[server]\nallow = Vault=partner\n")
        wait_until(lambda: [each.name for each in describe(client).services] == ["bank.Vault"])


def services_with(secret):
    pin = len(secret)

    @libevrpc.service
    class Own:
        def send(
            self, key: str = secret, keys: tuple[str, ...] = (secret,), size: int = 4711,
            mode: Literal["quick", "slow"] | None = "quick",
        ) -> None: ...  # fmt: skip

    @libevrpc.service
    class Declared:
        def send(
            self, unit: str = "piece", key: str = ..., pin: int = 0, code: SecretStr = secret
        ) -> None: ...

        def log_in(self, key: str = secret) -> str:
            return key

    class Implementation(Declared):
        def send(self, unit="piece", key=secret, pin=pin, code=secret):
            return None

    class Plain:
        def send(self, key=secret, size=4711):
            return key

    return Own(), Implementation(), Plain()


def test_nothing_that_a_server_sends_depends_on_a_default_of_its_implementation():
    def published(secret):
        with testing.serve(*services_with(secret)) as served:
            texts = [page(served.address, each, "") for each in ("docs", "openapi.json")]
            for name in ("Own.send", "Declared.send", "Plain.send"):
                with pytest.raises(RpcError, match="do not fit") as caught:
                    served.client.call(name, other=1)
                texts.append(caught.value.text)
            calls = map(served.client.call, ("Declared.log_in", "Plain.send"))
            assert list(calls) == [secret, secret]
            return "".join([*texts, str(describe(served.client, with_interfaces=True))])

    assert (text := published("sesame")) == published("short")
    for shown in ("size: int = 4711", "= 'quick'", "unit: str = 'piece'", "key=..., size=4711"):
        assert shown in text


@pytest.mark.slow
def test_only_a_comparison_of_sources_has_such_a_default(tmp_path):
    source = "import libevrpc\n@libevrpc.service\nclass Own:\n"
    (path := tmp_path / "own.py").write_text(
        f"{source}    def send(self, key: str = 'sesame') -> str: return key"
    )
    found = (
        each.interfaces(["Own"]) for each in (survey(f"{path}:Own", None), survey_source(str(path)))
    )
    assert [each.methods["send"].parameters[0].default for [each] in found] == [HIDDEN, "sesame"]
