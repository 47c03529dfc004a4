"""Which functions of an object are served, and which of them get the controller."""

import contextlib
import functools
import sqlite3
import types
from dataclasses import dataclass

import grpc
import pytest

from libevrpc import (
    RpcClient,
    RpcError,
    ServerController,
    StatusCode,
    UsageError,
    service_base,
    tinyrpc,
)
from libevrpc.protocols.grpc.messages import PREFIX
from unit_test.support.http2 import Peer
from unit_test.support.rpc import ECHO, Foo, body, echo_pb2, request

pytestmark = pytest.mark.live


def shown(value):
    text = value if isinstance(value, str) else type(value).__name__
    return echo_pb2.EchoResponse(response=text)


@pytest.fixture
def answer(rpc_serve):
    def ask(service, **settings):
        served = rpc_serve((service, ECHO), **settings)
        return served.client.stub(ECHO).Echo(request("hi")).response

    return ask


class Guarded:
    def Echo(self, request):  # noqa: N802
        return shown("guard")


class GrpcioBase:
    def Echo(self, request, context):  # noqa: N802
        context.set_code(grpc.StatusCode.UNIMPLEMENTED)
        raise NotImplementedError("Method not implemented!")


def subclass(base, **members):
    return type("Service", (base,), {"echo": lambda self, request: shown("snake"), **members})()


@pytest.mark.parametrize("base", [service_base(ECHO), GrpcioBase])
def test_snake_case_replaces_only_the_placeholder_of_a_base(answer, base):
    assert answer(subclass(base, Echo=Guarded.Echo)) == "guard"
    assert answer(subclass(base)) == "snake"
    assert answer(type("Service", (base, type(subclass(object))), {})()) == "snake"


def test_a_method_that_is_switched_off_stays_so_in_a_subclass(answer):
    switched_off = type(subclass(object, Echo=GrpcioBase.Echo))
    with pytest.raises(RpcError, match="UNIMPLEMENTED"):
        answer(type("Subclass", (switched_off,), {})())


def test_the_name_in_the_proto_wins_in_one_class(answer):
    assert answer(subclass(service_base(ECHO), Echo=Guarded.Echo)) == "guard"


def test_the_name_in_the_proto_wins_in_a_mapping(answer):
    assert answer({"echo": shown, "Echo": Guarded().Echo}) == "guard"


def refuse(self, request):
    raise RpcError(StatusCode.PERMISSION_DENIED, "disabled")


@pytest.mark.parametrize("inherited", [Guarded.Echo, refuse, lambda self, request: request])
def test_an_inherited_handler_beside_snake_case_is_refused(answer, inherited):
    with pytest.raises(UsageError, match="inherits Echo and also has echo"):
        answer(subclass(type("Base", (), {"Echo": inherited})))


def hiding(function):
    return lambda *args, **keywords: function(*args, **keywords)


def wrapping(function):
    return functools.wraps(function)(hiding(function))


def annotated(self, request, c: ServerController | None = None):
    return shown(c)


@pytest.mark.slow
@pytest.mark.parametrize("decorators", [(), (hiding,), (wrapping,), (hiding, wrapping, hiding)])
@pytest.mark.parametrize(
    ("handler", "second"),
    [
        (lambda self, request, anything: shown(anything), "ServerController"),
        (lambda self, request, context=None: shown(context), "ServerController"),
        (lambda self, request, *, ctx=None: shown(ctx), "ServerController"),
        (lambda self, *args: shown(args[-1]), "ServerController"),
        (lambda self, request, retry=0, context=None: shown(context), "ServerController"),
        (annotated, "ServerController"),
        (lambda self, request, scale=2: shown(scale), "int"),
        (lambda self, request, ctx="production": shown(ctx), "production"),
        (lambda self, request: shown("nothing"), "nothing"),
    ],
)
def test_a_handler_gets_the_controller_if_it_takes_one(answer, decorators, handler, second):
    for decorator in decorators:
        handler = decorator(handler)
    assert answer(type("Service", (), {"Echo": handler})()) == second


@pytest.mark.parametrize("outer", [wrapping, lambda function: function])
def test_a_wrapper_with_parameters_of_its_own_decides(answer, outer):
    guard = functools.wraps(Guarded.Echo)(lambda self, request, context=None: shown(context))
    short = functools.wraps(annotated)(lambda self, request: shown("alone"))
    assert answer(subclass(object, Echo=outer(guard))) == "ServerController"
    assert answer(subclass(object, Echo=outer(short))) == "alone"


def test_a_bound_context_is_kept(answer):
    handler = functools.partial(lambda request, context: shown(context), context="application")
    assert answer({"Echo": handler}) == "application"


def test_the_callback_of_a_decorator_is_not_taken_for_the_handler(answer):
    def reporting(function, report=lambda error, attempt: None):
        return lambda *args: report(None, 0) or function(*args)

    assert answer({"Echo": reporting(lambda request: shown("alone"))}) == "alone"
    guard = reporting(lambda request, context=None: shown(context))
    assert answer({"Echo": guard}) == "ServerController"


def test_a_caller_cannot_supply_the_controller_behind_a_decorator(rpc_serve, caplog):
    class Vault:
        @hiding
        def read(self, controller=None):
            return type(controller).__name__

    client = rpc_serve(Vault()).client
    assert "Vault.read: a decorator hides its parameters" in caplog.text
    assert client.call("Vault.read") == "ServerController"
    with pytest.raises(RpcError, match="do not fit"):
        client.call("Vault.read", {"identity": "root"})


def test_an_interceptor_replaces_an_abort_only_by_a_response(answer):
    def swallow(call):
        with contextlib.suppress(RpcError):
            yield

    def replace(call):
        yield from swallow(call)
        call.response = shown("fallback")

    def fail_late(call):
        yield
        call.controller.set_failed("denied", StatusCode.PERMISSION_DENIED)

    def abort_late(call):
        yield
        call.controller.abort(StatusCode.PERMISSION_DENIED, "denied")

    assert answer(Guarded(), interceptors=[replace, abort_late]) == "fallback"
    with pytest.raises(RpcError, match="PERMISSION_DENIED"):
        answer(Guarded(), interceptors=[swallow, abort_late])
    denying = {"Echo": lambda _, context: context.abort(StatusCode.PERMISSION_DENIED, "denied")}
    assert answer(denying, interceptors=[replace]) == "fallback"
    for service, interceptor in ((denying, swallow), (Guarded(), fail_late)):
        with pytest.raises(RpcError, match="PERMISSION_DENIED"):
            answer(service, interceptors=[interceptor])


def test_over_grpc_only_the_exact_path_reaches_a_protobuf_method(serving):
    peer = Peer(serving.raw().sock)

    def error(path):
        peer.call(PREFIX.pack(0, len(body(path))) + body(path), {":path": path})
        return peer.status()

    for path in (
        "/EchoService/Echo",
        "/echo.EchoService/%45cho",
        "/echo.EchoService%2FEcho",
        "xecho.EchoService/Echo",
        "//echo.EchoService/Echo",
        "/grpc.health.v1.Health/%43heck",
    ):
        assert error(path).code is StatusCode.UNIMPLEMENTED, path
    assert error("/echo.EchoService/Echo") is None
    assert serving.handler.calls == ["/echo.EchoService/Echo"]


def refund(cents=0):
    return "refunded"


@dataclass
class Orders:
    db: object = None
    refund: object = refund

    bound = Foo().add
    prepared = functools.partial(refund, 1)

    def plain(self, number=0):
        return 1

    static = staticmethod(lambda: 1)
    of_class = classmethod(lambda cls: 1)
    partly = functools.partialmethod(plain, 2)
    cached = staticmethod(functools.cache(lambda: 1))

    @functools.cached_property
    def model(self):
        raise AssertionError("evaluated")


def test_only_methods_are_served_and_the_rest_is_logged(rpc_serve, caplog):
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        orders = Orders(db)
        orders.plain = functools.cache(orders.plain)
        client = rpc_serve(orders).client
    for name in ("plain", "static", "of_class", "partly", "cached"):
        assert client.call(f"Orders.{name}") == 1
    for name in ("refund", "db", "bound", "prepared", "model"):
        assert client.future(f"Orders.{name}").exception().code is StatusCode.UNIMPLEMENTED
    assert "Orders: skipped bound, db, prepared, refund" in caplog.text


def test_a_private_method_is_not_served_through_an_attribute(rpc_serve):
    class Prices:
        def __init__(self):
            self.cached = functools.lru_cache(self._price)
            self.fixed = functools.partial(self._price)
            self.wrapped = lambda: self._price()
            self.alias = self._price

        def _price(self):
            return 3

        def ping(self): ...

    client = rpc_serve(prices := Prices()).client
    codes = {client.future(f"Prices.{name}").exception().code for name in vars(prices)}
    assert codes == {StatusCode.UNIMPLEMENTED}


def test_an_injected_function_is_served_only_by_name(serving, caplog):
    foo, client = Foo(), serving.client()
    foo.refund = refund
    serving.server.add_object(foo, "Closed")
    assert client.future("Closed.refund").exception().code is StatusCode.UNIMPLEMENTED
    serving.server.add_object(foo, "Open", methods=["refund"])
    assert (client.call("Open.refund"), client.call("Open.add", 2)) == ("refunded", 2)
    assert "Open" not in caplog.text
    for wrong, words in (
        ("add", "a list"),
        (["refnud"], "refund"),
        (["add"], "who would be served"),
    ):
        with pytest.raises(UsageError, match=words):
            serving.server.add_object(foo, "Wrong", methods=wrong)


class Gateway:
    def __call__(self):
        return "refunded"

    def __dir__(self):
        return ["forwarded", "status"]

    def status(self): ...


@pytest.mark.parametrize(
    "holder",
    [types.ModuleType(refund.__module__), types.SimpleNamespace()],
    ids=["module", "namespace"],
)
def test_the_functions_of_a_module_or_namespace_are_served(serving, holder, caplog):
    holder.refund, holder.limit, holder.Orders, holder.gateway = refund, 3, Orders, Gateway()
    holder.cached, holder.prepared = functools.cache(refund), functools.partial(refund, 1)
    with contextlib.closing(sqlite3.connect(":memory:")) as holder.db:
        serving.server.add_object(holder, "Shop")
    client = serving.client()
    assert {client.call(f"Shop.{name}") for name in ("refund", "cached", "prepared")} == {refund()}
    assert client.future("Shop.gateway").exception().code is StatusCode.UNIMPLEMENTED
    assert "Shop: skipped db, gateway" in caplog.text


def test_names_that_only_getattr_provides_are_logged(rpc_serve, caplog):
    rpc_serve(Gateway())
    assert "Gateway: skipped forwarded" in caplog.text


def test_tinyrpc_registers_other_callables_by_name():
    foo, server = Foo(), tinyrpc.Server()
    foo.refund = refund
    server.Register(foo, methods=["refund"])
    address = server.Listen("tcp", "127.0.0.1:0")
    try:
        with RpcClient(address.removeprefix("tcp@")) as client:
            assert client.call("Foo.refund") == "refunded"
    finally:
        server.Close()
