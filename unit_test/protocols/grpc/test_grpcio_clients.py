"""Unmodified grpcio clients call our port."""

import asyncio
import base64
import itertools
import threading
from contextlib import ExitStack
from types import SimpleNamespace

import grpc
import pytest
import trustme
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.wrappers_pb2 import BytesValue
from google.rpc.status_pb2 import Status
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthServicer, HealthStub
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)
from grpc_status import rpc_status

from libevrpc import RpcClient, RpcError, StatusCode
from unit_test.support.rpc import WAIT_S, timeouts_until, wait_until
from unit_test.support.streams import BLOCK, KINDS, AsyncKinds, Kinds, message

pytestmark = pytest.mark.live
both_kinds = pytest.mark.parametrize("kind", [Kinds, AsyncKinds])
OPTIONS = [("grpc.enable_http_proxy", 0)]


def stub_of(channel):
    codec = BytesValue.SerializeToString, BytesValue.FromString
    return SimpleNamespace(
        channel=channel,
        One=channel.unary_unary("/kinds.Kinds/One", *codec),
        Down=channel.unary_stream("/kinds.Kinds/Down", *codec),
        Up=channel.stream_unary("/kinds.Kinds/Up", *codec),
        Both=channel.stream_stream("/kinds.Kinds/Both", *codec),
    )


@pytest.fixture
def connect(rpc_serve):
    with ExitStack() as stack:

        def connect(service, compression=None, **settings):
            served = rpc_serve(service, **settings)
            channel = grpc.insecure_channel(served.address, OPTIONS, compression)
            stub = stub_of(stack.enter_context(channel))
            stub.server = served.server
            return stub

        yield connect


def failure(call, *arguments, **named):
    with pytest.raises(grpc.RpcError) as caught:
        call(*arguments, **named)
    return caught.value


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("compression", [None, grpc.Compression.Gzip, grpc.Compression.Deflate])
def test_four_kinds(connect, kind, compression):
    stub = connect(kind(), compression)
    values = [message(each) for each in (b"", b"a", BLOCK * 40, BLOCK, b"z")]
    assert [stub.One(each) for each in values] == values
    assert [each.value for each in stub.Down(message(b"a b"))] == [b"a", b"b"]
    assert stub.Up(itertools.repeat(message(BLOCK), 50)).value == b"3276800"
    assert stub.Up(iter([])).value == b"0"
    assert list(stub.Both(iter(values))) == values


@pytest.mark.slow
def test_long_messages_take_turns(connect):
    stub = connect(Kinds())
    futures = [stub.One.future(message(BLOCK * 20)) for _ in range(20)]
    assert all(each.result(WAIT_S).value == BLOCK * 20 for each in futures)


@both_kinds
def test_metadata_and_errors(connect, kind):
    stub, sent = connect(kind(), body_bytes_max=2**20), {"a": "b c", "k-bin": b"\0\xff"}
    _, call = stub.One.with_call(message(), metadata=list(sent.items()))
    assert dict(call.trailing_metadata()) == sent
    error = failure(stub.One, message(b"fail"), metadata=[("a", "b")])
    assert (error.code().name, error.details()) == ("NOT_FOUND", "as asked: 100% \u00fc")
    assert {("why", "asked"), ("a", "b")} <= set(error.trailing_metadata())
    responses = stub.Down(message(b"a fail"))
    assert next(responses).value == b"a"
    assert failure(next, responses).code().name == "NOT_FOUND"
    assert failure(stub.Up, itertools.repeat(message(b"fail"))).code().name == "NOT_FOUND"
    assert failure(stub.channel.unary_unary("/no.Such/One"), b"").code().name == "UNIMPLEMENTED"
    unknown = stub.channel.stream_stream("/no.Such/Both")(itertools.repeat(b""))
    assert "no service" in failure(next, unknown).details()
    assert failure(stub.One, message(BLOCK * 17)).code().name == "RESOURCE_EXHAUSTED"
    assert failure(stub.Up, iter([message(BLOCK * 17)])).code().name == "RESOURCE_EXHAUSTED"
    wait_until(lambda: not stub.server.statistics().in_flight)


def test_the_librarys_errors_have_grpcs_statuses_but_not_for_our_clients(connect):
    class Long(Kinds):
        def one(self, request):
            return message(BLOCK * 2)

    stub = connect(Long(), body_bytes_max=len(BLOCK), inflated_bytes_max=len(BLOCK))
    raw, gzip = stub.channel.unary_unary("/kinds.Kinds/One"), grpc.Compression.Gzip
    assert failure(raw, b"\xff\xff").code().name == "INTERNAL"
    upload = stub.channel.stream_unary("/kinds.Kinds/Up")
    assert failure(upload, iter([b"\xff\xff"])).code().name == "INTERNAL"
    assert failure(raw, BLOCK * 2, compression=gzip).code().name == "RESOURCE_EXHAUSTED"
    assert failure(raw, b"").code().name == "RESOURCE_EXHAUSTED"
    assert failure(next, stub.Down(message())).code().name == "RESOURCE_EXHAUSTED"
    found = []
    for wire in ("prpc", "grpc"):
        with RpcClient(stub.server.address, wire=wire) as client:
            error = client.stub(KINDS).One.future(message()).exception()
            found.append((error.code, error.errno))
    assert found == [(StatusCode.INTERNAL, 2002)] * 2


@pytest.mark.parametrize("pair", [("host", "shop.example"), ("connection", "keep-alive")])
def test_an_odd_header_ends_no_other_call(connect, pair):
    stub = connect(service := Kinds())
    other = stub.One.future(message(b"wait"))
    assert service.entered.wait(WAIT_S)
    odd = stub.One.future(message(), metadata=[pair])
    assert odd.code().name == "OK" if pair[0] == "host" else "forbids" in odd.details()
    assert stub.One(message(b"a")).value == b"a"
    assert other.cancel()


def test_rich_status_long_text_and_gzip(connect):
    status = Status(code=5, message="gone", details=[{"type_url": "a/b", "value": b"\xff"}])

    class Rich(Kinds):
        def one(self, request, controller):
            controller.compress_type = 2
            if request.value == BLOCK:
                return request
            details = {
                "grpc-status-details-bin": base64.b64encode(status.SerializeToString()).decode()
            }
            details |= {"no key": "a", "bad-bin": "!", "line": "a\r\nb", "connection": "close"}
            raise RpcError(StatusCode.NOT_FOUND, request.value.decode(), details=details)

    stub = connect(Rich())
    assert rpc_status.from_call(failure(stub.One, message(b"gone"))) == status
    assert set(failure(stub.One, message("\u4e2d".encode() * 5000)).details()) == {"\u4e2d"}
    assert stub.One(message(BLOCK)).value == BLOCK


@both_kinds
def test_deadline_and_cancel(connect, kind):
    stub = connect(service := kind())
    future = stub.One.future(message(b"wait"))
    assert service.entered.wait(WAIT_S)
    future.cancel()
    assert service.ended.get(timeout=WAIT_S) is True
    endless = stub.Down(message())
    next(endless)
    assert stub.One(message(b"beside")).value == b"beside"
    endless.cancel()
    assert service.ended.get(timeout=WAIT_S) == "down"
    service.entered.clear()
    for timeout_s in timeouts_until(service.entered.is_set):
        error = failure(stub.One, message(b"wait"), timeout=timeout_s)
        assert error.code().name == "DEADLINE_EXCEEDED"
    assert service.ended.get(timeout=WAIT_S) is True


@pytest.mark.slow
def test_aio_with_a_thousand_streams(rpc_serve):
    served = rpc_serve(service := AsyncKinds())

    async def main():
        async with grpc.aio.insecure_channel(served.address, OPTIONS) as channel:
            stub, barrier = stub_of(channel), asyncio.Barrier(1000)
            assert (await stub.One(message(b"a"))).value == b"a"
            assert [each.value async for each in stub.Down(message(b"a b"))] == [b"a", b"b"]
            assert (await stub.Up([message(b"ab")] * 2)).value == b"4"
            assert (await stub.One(message(b"fail")).code()).name == "NOT_FOUND"
            late = stub.One(message(b"wait"), timeout=0.1)
            assert (await late.code()).name == "DEADLINE_EXCEEDED"

            async def talk(number):
                call = stub.Both()
                await call.write(message(b"%d" % number))
                response = await call.read()
                await barrier.wait()
                call.cancel() if number % 2 else await call.done_writing()
                assert (await call.code()).name == ("CANCELLED" if number % 2 else "OK")
                return int(response.value)

            assert await asyncio.gather(*map(talk, range(1000))) == list(range(1000))
            await asyncio.to_thread(wait_until, lambda: service.ended.qsize() >= 1000)

    asyncio.run(main())


def test_health_and_a_stop_that_drains(connect):
    stub = connect(Kinds())
    health, states = HealthStub(stub.channel), HealthCheckResponse
    for name in ("", "kinds.Kinds"):
        assert health.Check(HealthCheckRequest(service=name)).status == states.SERVING
    assert failure(health.Check, HealthCheckRequest(service="Late")).code().name == "NOT_FOUND"
    watch = health.Watch(HealthCheckRequest(service="Late"))
    assert next(watch).status == states.SERVICE_UNKNOWN
    stub.server.add_object(Kinds(), "Late")
    assert next(watch).status == states.SERVING
    go_on = threading.Event()
    running = stub.Both(message(each) for each in (b"a", BLOCK) if each == b"a" or go_on.wait())
    next(running)
    (stopping := threading.Thread(target=stub.server.stop, args=(WAIT_S,))).start()
    assert next(watch).status == states.NOT_SERVING
    go_on.set()
    assert list(running) == [message(BLOCK)]
    stopping.join()


def test_reflection(connect):
    remote = ProtoReflectionDescriptorDatabase(connect(Kinds()).channel)
    assert remote.get_services() == ["grpc.health.v1.Health", "kinds.Kinds"]
    pool = DescriptorPool(remote)
    assert pool.FindServiceByName("kinds.Kinds").methods[0].input_type.name == "BytesValue"
    assert pool.FindServiceByName("grpc.health.v1.Health").methods[1].server_streaming
    assert remote.FindFileContainingSymbol("kinds.Kinds.One").name == "kinds.proto"
    assert remote.FindAllExtensionNumbers("google.protobuf.BytesValue") == []
    with pytest.raises(KeyError):
        remote.FindFileByName("google/rpc/status.proto")  # loaded here, but not served


def test_tls_and_token(rpc_serve, tmp_path):
    issuer, token = trustme.CA(), "t" * 32
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "pem")
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text(token)
    served = rpc_serve(Kinds(), tls_cert_file=tmp_path / "pem", token_file=tmp_path / "token")
    trust = grpc.ssl_channel_credentials(issuer.cert_pem.bytes())
    with grpc.secure_channel(served.address, trust, OPTIONS) as channel:
        stub, shown = stub_of(channel), [("authorization", f"Bearer {token}")]
        response, call = stub.One.with_call(message(BLOCK), metadata=shown)
        assert (response.value, call.trailing_metadata()) == (BLOCK, ())
        assert failure(stub.One, message()).code().name == "UNAUTHENTICATED"
        listing = ProtoReflectionDescriptorDatabase(channel).get_services
        assert failure(listing).code().name == "UNAUTHENTICATED"
        assert HealthStub(channel).Check(HealthCheckRequest()).status == 1


def test_a_servicer_written_for_grpcio(connect):
    class Servicer(Kinds):
        up = HealthServicer.Check  # as generated: sets UNIMPLEMENTED, then raises

        def one(self, request, context):
            if request.value == b"abort":
                context.abort_with_status(rpc_status.to_status(Status(code=6, message="twice")))
            context.set_failed("no", grpc.StatusCode.ABORTED)

        async def down(self, request, context):
            await context.send_initial_metadata(context.invocation_metadata())
            context.set_trailing_metadata([("n-bin", b"\xff"), ("n-bin", b"")])
            context.set_code(grpc.StatusCode.OK)
            yield message(b"%d" % (context.is_active() and 0 < context.time_remaining() < 99))

    stub, sent = connect(Servicer()), (("a", "b"), ("k-bin", b"\0"), ("k-bin", b"\1\2"))
    call = stub.Down(message(), metadata=sent, timeout=90)
    assert (call.initial_metadata(), list(call)) == (sent, [message(b"1")])
    assert call.trailing_metadata() == (("n-bin", b"\xff"), ("n-bin", b""))
    assert rpc_status.from_call(failure(stub.One, message(b"abort"))).message == "twice"
    assert failure(stub.One, message()).code().name == "ABORTED"
    error = failure(stub.Up, iter([]))
    assert (error.code().name, error.details()) == ("UNIMPLEMENTED", "Method not implemented!")
