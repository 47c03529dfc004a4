"""Which keys a service can declare, and that a combination which cannot work is refused."""

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message_factory import GetMessageClass

import libevrpc
from libevrpc import ConfigError, ContentType, PerKey, RpcClient, RpcServer, UsageError, testing
from libevrpc.call.keys import bytes_of
from unit_test.support.fleets import Counter, fails
from unit_test.support.net import dead_address
from unit_test.support.rpc import ECHO, EchoHandler

pytestmark = pytest.mark.live
UserId = NewType("UserId", int)


class Plan(enum.StrEnum):
    FREE = "free"


class Level(enum.IntEnum):
    LOW = 1


@dataclass
class Order:
    user: str
    note: str | None = None
    price: float = 0.0

    @property
    def shouted(self):
        return self.user.upper()


class Row(TypedDict):
    user: int


class Pair(NamedTuple):
    order: Order


class Renamed(msgspec.Struct, rename="camel"):
    user_id: UUID


class Login(pydantic.BaseModel):
    user: Annotated[str, pydantic.AfterValidator(str.lower)]


def service_of(hint, key="given", **declared):
    """Return a service whose method returns how often its key was held, and the loaded keys."""

    class Holder:
        def __init__(self):
            self.loaded = []
            self._counts = PerKey(lambda key, fence: self.loaded.append(key) or [])

        def count(self, other, given):
            for name in key.split(".")[1:]:
                given = given[name] if isinstance(given, dict) else getattr(given, name)
            with self._counts.hold(given) as held:
                held.append(other)
                return len(held)

    Holder.count.__annotations__ = {"other": int, "given": hint, "return": int}
    return libevrpc.service(key=key, **declared)(Holder)


def add(service, *arguments, **settings):
    RpcServer("127.0.0.1:0", **settings).add_object(service, *arguments)


# -- keys -----------------------------------------------------------------------------------

KEYS = [
    (str, "given", "grün", "grün"),
    (str, "given", "", ""),
    (bytes, "given", b"\x00\xff", b"\x00\xff"),
    (bytes, "given", bytes(300_000), bytes(300_000)),
    (int, "given", -(2**63), -(2**63)),
    (UUID, "given", UUID(int=7), UUID(int=7)),
    (UserId, "given", 7, 7),
    (Plan, "given", Plan.FREE, Plan.FREE),
    (Level, "given", Level.LOW, Level.LOW),
    (Literal["a", 1], "given", 1, 1),
    (Annotated[str, msgspec.Meta(min_length=1)], "given", "a", "a"),
    (int | str, "given", "7", "7"),
    (Any, "given", 7, 7),
    (Order, "given.user", Order("ada"), "ada"),
    (Order, "given.shouted", Order("ada"), "ADA"),
    (Row, "given.user", Row(user=7), 7),
    (dict[str, str], "given.user", {"user": "ada"}, "ada"),
    (Pair, "given.order.user", Pair(Order("ada")), "ada"),
    (Renamed, "given.user_id", Renamed(UUID(int=7)), UUID(int=7)),
    (Login, "given.user", {"user": "ADA"}, "ada"),
]


@pytest.mark.slow
def test_each_kind_of_key_finds_its_value_in_each_content_type():
    with testing.serve() as served:
        for number, (hint, path, given, key) in enumerate(KEYS):
            kind = service_of(hint, path, name=f"Holder{number}", spill=True)
            served.server.add_object(service := kind())
            packed = served.client.proxy(kind)
            as_json = served.client.proxy(kind, content_type=ContentType.JSON)
            counts = packed.count(0, given), as_json.count(given=given, other=0)
            assert (counts, service.loaded) == ((1, 2), [key]), hint
            assert type(service.loaded[0]) is type(key)


def test_the_bytes_of_a_key_are_those_of_every_version():
    keys = ("ü", b"\xff", -12, UUID(int=1), Plan.FREE, Level.LOW)
    uuid = b"00000000-0000-0000-0000-000000000001"
    assert [*map(bytes_of, keys)] == [b"\xc3\xbc", b"\xff", b"-12", uuid, b"free", b"1"]


def test_a_value_that_is_no_key_is_refused_before_the_handler():
    anything = service_of(Any, spill=True)
    mapping = service_of(dict[str, Any], "given.user", name="Mapping", spill=True)
    with testing.serve(anything(), mapping()) as served:
        for wrong in (None, True, 1.0, ["a"], {"a": 1}):
            with fails("INVALID_ARGUMENT", "given.*a key is a str"):
                served.client.proxy(anything).count(0, wrong)
        with fails("INVALID_ARGUMENT", "given.user"):
            served.client.proxy(mapping).count(0, {})


def test_the_key_may_be_any_kind_of_parameter_and_is_inherited():
    @libevrpc.service(key="key")
    class Base:
        def by_place(self, key: str, /) -> str:
            return key

        @staticmethod
        def by_name(other: int = 0, *, key: str) -> str:
            return key

    @libevrpc.service
    class Derived(Base):
        def __init__(self):
            self._values = PerKey(lambda key, fence: key)

        def held(self, key: str) -> str:
            with self._values.hold(key) as value:
                return value

    with testing.serve(Derived()) as served:
        proxy = served.client.proxy(Derived)
        assert proxy.by_place("a") + proxy.by_name(key="b") + proxy.held(key="c") == "abc"


def test_an_implementation_gets_the_key_of_its_interface():
    class Plain:
        _values = PerKey(lambda key, fence: len(key))

        def count(self, other, given):
            with self._values.hold(given) as value:
                return value

    with testing.serve((Plain(), kind := service_of(str))) as served:
        assert served.client.proxy(kind).count(0, "ada") == 3


WRONG_KEYS = [
    (str, "gven", "no parameter gven.*given"),
    (float, "given", "not float"),
    (bool, "given", "not bool"),
    (list[str], "given", "not list"),
    (dict[str, str], "given", "a key is a str"),
    (Iterable[str], "given", "given"),
    (Order, "given", "not Order"),
    (str | None, "given", "not None"),
    (Literal["a", None], "given", "not None"),
    (Order | None, "given.user", "None.* has no field user"),
    (Order, "given.usr", "Order has no field usr.*user"),
    (Order, "given.note", "not None"),
    (Order, "given.price", "not float"),
    (Row, "given.usr", "has no field usr"),
    (Login, "given.usr", "has no field usr"),
    (str, "given.user", "has no field user"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("hint", "path", "words"), WRONG_KEYS)
def test_a_wrong_key_is_refused_by_servers_and_proxies(hint, path, words):
    kind = service_of(hint, path)
    with pytest.raises(UsageError, match=f"Holder.count: key = '{path}': .*{words}"):
        add(kind())
    with RpcClient("127.0.0.1:1") as client, pytest.raises(UsageError, match=words):
        client.proxy(kind).count(0, None)


def test_a_key_with_a_default_is_refused():
    @libevrpc.service(key="user")
    class Quota:
        def admit(self, user: str = "nobody") -> None: ...

    with pytest.raises(UsageError, match="remove the default of user"):
        add(Quota())


@pytest.mark.parametrize(
    "declared",
    [{"key": each} for each in ("", "a..b", "a b", 1, ["a"])]
    + [{"spill": True}, {"key": "a", "spill": 1}],
)
def test_wrong_arguments_are_refused_at_once(declared):
    with pytest.raises(UsageError, match=f"{[*declared][-1]} = "):
        libevrpc.service(**declared)
    with pytest.raises(UsageError, match=f"{[*declared][-1]} = "):
        RpcServer("127.0.0.1:0").add_service(EchoHandler(), ECHO, **declared)


# -- protobuf -------------------------------------------------------------------------------

_FILE = FileDescriptorProto(name="keyed.proto", package="keyed", syntax="proto3")
_fields = _FILE.message_type.add(name="Order").field
for _number, _name in enumerate(("string", "bytes", "sint64", "double", "bool"), 1):
    _fields.add(name=_name, number=_number, type=getattr(Field, f"TYPE_{_name.upper()}"))
_fields.add(name="many", number=8, type=Field.TYPE_STRING, label=Field.LABEL_REPEATED)
_fields.add(name="inner", number=9, type=Field.TYPE_MESSAGE, type_name=".keyed.Order")
_FILE.service.add(name="Orders").method.add(
    name="Place", input_type=".keyed.Order", output_type=".keyed.Order"
)
ORDERS = descriptor_pool.Default().AddSerializedFile(_FILE.SerializeToString())
ORDERS = ORDERS.services_by_name["Orders"]
Message = GetMessageClass(ORDERS.methods[0].input_type)


class Orders:
    def __init__(self, key=None):
        self._key = key
        self._values = PerKey(lambda key, fence: repr(key))

    def place(self, request):
        with self._values.hold(self._key) as value:
            return Message(string=value)


@pytest.mark.parametrize(
    ("path", "key"), [("string", "ada"), ("bytes", b"\xff"), ("inner.sint64", -7), ("sint64", 0)]
)
def test_a_protobuf_service_names_a_field(path, key):
    with testing.serve() as served:
        served.server.add_service(Orders(key), ORDERS, key=path)
        request = Message(string="ada", bytes=b"\xff", inner=Message(sint64=-7))
        assert served.client.stub(ORDERS).Place(request).string == repr(key)


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("strin", "Order has no field strin.*string"),
        ("string.more", "no field more"),
        ("many", "repeated"),
        *((name, "must be a string") for name in ("double", "inner.bool", "inner")),
    ],
)
def test_a_field_that_is_no_key_is_refused(path, words):
    with pytest.raises(UsageError, match=words):
        RpcServer("127.0.0.1:0").add_service(Orders(), ORDERS, key=path)


# -- combinations ---------------------------------------------------------------------------


def test_an_inline_method_is_refused_and_leaves_no_trace(store):
    server = RpcServer("127.0.0.1:0")
    with pytest.raises(UsageError, match="Counter.add .*inline"):
        server.add_object(Counter(store), inline=["add"])
    with pytest.raises(UsageError, match="inline"):
        server.add_service(Orders(), ORDERS, key="string", inline=True)
    server.add_object(Counter(store))
    with pytest.raises(UsageError, match="already"):
        server.add_object(Counter(store))


def batches(spill):
    @libevrpc.service(key="user", spill=spill)
    class Model:
        @libevrpc.batched(size_max=4)
        def score(self, user: list[str]) -> list[int]:
            return [*map(len, user)]

    return Model


def test_batches_need_spill():
    with pytest.raises(UsageError, match="Model.score cannot be batched.*spill=True"):
        add(batches(False)())
    with testing.serve((kind := batches(True))()) as served:
        assert served.client.proxy(kind).score("ada") == 3


@libevrpc.service(key="user", spill=True)
class Cache:
    """Keeps its `PerKey` where the server does not see it before a call."""

    def __init__(self, save=None):
        self._parts = [PerKey(lambda key, fence: fence, save, save_within_s=save and 0)]

    def fence(self, user: str) -> int:
        with self._parts[0].hold(user) as value:
            return value


@libevrpc.service(key="user")
class Hidden(Cache):
    pass


def test_spill_excludes_save(store):
    with pytest.raises(UsageError, match="may spill.*cannot have a save"):
        add(libevrpc.service(key="user", spill=True)(type("Spilling", (Counter,), {}))(store))
    with testing.serve(Cache(save=print)) as served, fails("", "cannot have a save"):
        served.client.proxy(Cache).fence("ada")


def test_a_proxy_refuses_another_key_and_a_client_a_broadcast(store):
    with testing.serve(Counter(store), Cache()) as served:
        for client in (served.client, served.async_client):
            with pytest.raises(UsageError, match="declares the key user"):
                client.proxy(Counter, key="ada")
        with testing.serve(Counter(store), Cache()) as other:
            both = served.address, other.address
            with libevrpc.RpcClient("list://" + ",".join(both)) as client:
                with pytest.raises(UsageError, match="do not broadcast"):
                    client.broadcast("Counter.add", "ada")
                assert client.broadcast("Cache.fence", "ada") == dict.fromkeys(both, 0)
    assert not store.fences


@pytest.mark.slow
def test_a_client_without_the_class_refuses_a_broadcast_by_the_map(fleet):
    server = fleet.server()
    server.add_service(Orders("ada"), ORDERS, key="string")
    server.start()
    place = fleet.client().stub(ORDERS).Place
    assert place(Message(string="ada")).string == "'ada'"
    with pytest.raises(UsageError, match="do not broadcast"):
        place.broadcast(Message(string="ada"))


def test_one_per_key_cannot_serve_two_services():
    first, second = Hidden(), service_of(str)()
    second._counts = first._parts[0]  # noqa: SLF001
    with testing.serve(first, second) as served:
        assert served.client.call("Hidden.fence", "ada") > 0
        with fails("", "give each service its own PerKey"):
            served.client.call("Holder.count", 0, "ada")


def test_a_server_has_a_limited_number_of_services_with_keys():
    server, kind = RpcServer("127.0.0.1:0"), service_of(str)
    with pytest.raises(UsageError, match="at most 32"):  # noqa: PT012
        for number in range(33):
            server.add_object(kind(), f"Holder{number}")
    server.remove_service("Holder0")
    server.add_object(kind())


def test_several_processes_need_centers(store):
    server = RpcServer("127.0.0.1:0", processes=2)
    server.add_object(Counter(store))
    with pytest.raises(ConfigError, match="Counter cannot keep state.*several processes"):
        server.start()


@pytest.fixture
def other_registry():
    """Give the target of an HTTP registry at which nobody listens."""
    return f"http://{dead_address()}/_tinyrpc_/registry"


@pytest.mark.slow
def test_another_registry_cannot_assign_keys(store, other_registry):
    with pytest.raises(ConfigError, match="only centers assign keys.*spill=True"):
        testing.serve(Counter(store), registry=other_registry).__enter__()
    with testing.serve(Cache(), Hidden(), registry=other_registry) as served:
        assert served.client.proxy(Cache).fence("ada") == 0
        with fails("FAILED_PRECONDITION", "only centers assign keys"):
            served.client.proxy(Hidden).fence("ada")
        with pytest.raises(ConfigError, match="only centers assign keys"):
            served.server.add_object(Counter(store))
        with fails("UNIMPLEMENTED"):
            served.client.proxy(Counter).where("ada")
