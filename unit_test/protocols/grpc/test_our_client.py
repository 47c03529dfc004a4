"""`wire="grpc"` calls grpcio's servers, and ours."""

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import grpc
import pytest
import trustme
from google.protobuf.wrappers_pb2 import BytesValue

from libevrpc import ClientController, RpcClient, RpcError, UsageError, aio
from unit_test.support.rpc import WAIT_S, timeouts_until, wait_until
from unit_test.support.streams import BLOCK, KINDS, Kinds, message

pytestmark = pytest.mark.live


def handlers(service):
    def one(request, context):
        context.add_callback((ended := threading.Event()).set)
        context.set_trailing_metadata(context.invocation_metadata())
        try:
            return service.one(request, SimpleNamespace(metadata={}, wait_cancelled=ended.wait))
        except RpcError as exc:
            context.abort(grpc.StatusCode[exc.code.name], exc.text)

    codec, nothing = (
        (BytesValue.FromString, BytesValue.SerializeToString),
        SimpleNamespace(metadata={}),
    )
    return grpc.method_handlers_generic_handler(
        "kinds.Kinds",
        {
            "One": grpc.unary_unary_rpc_method_handler(one, *codec),
            "Down": grpc.unary_stream_rpc_method_handler(
                lambda r, _: service.down(r, nothing), *codec
            ),
            "Up": grpc.stream_unary_rpc_method_handler(lambda r, _: service.up(r), *codec),
            "Both": grpc.stream_stream_rpc_method_handler(lambda r, _: service.both(r), *codec),
        },
    )


@pytest.fixture(params=["grpcio", "libevrpc"])
def start(request, rpc_serve):
    """Give a function that starts a server for eight streams; it returns address and `stop`."""

    def ours(service, pem=""):
        served = rpc_serve(service, calls_per_connection_max=8, tls_cert_file=pem)
        return served.address, lambda: served.server.stop(WAIT_S)

    def theirs(service, pem=""):
        pool = stack.enter_context(ThreadPoolExecutor(8))
        # By default grpcio counts a closed stream until its threads have freed the call, and so it
        # refuses streams within the limit that it has announced. See gRPC's source at
        # GRPC_ARG_MAX_CONCURRENT_STREAMS_OVERLOAD_PROTECTION.
        options = [("grpc.max_concurrent_streams", 8), ("grpc.http.overload_protection", 0)]
        server = grpc.server(pool, [handlers(service)], None, options, None, grpc.Compression.Gzip)
        keys = pem and grpc.ssl_server_credentials([(pem.read_bytes(),) * 2])
        port = server.add_secure_port("127.0.0.1:0", keys or grpc.insecure_server_credentials())
        server.start()
        stack.callback(lambda: server.stop(0).wait())
        return f"127.0.0.1:{port}", lambda: server.stop(WAIT_S).wait()

    with ExitStack() as stack:
        yield theirs if request.param == "grpcio" else ours


@pytest.mark.slow
@pytest.mark.parametrize("compress", ["none", "gzip"])
def test_four_kinds(start, compress):
    # Without retries, a stream beyond the server's limit would fail its call.
    settings = {"compress": compress, "timeout_s": 30, "retries_max": 0}
    with RpcClient(start(Kinds())[0], wire="grpc", **settings) as client:
        stub = client.stub(KINDS)
        values = [message(each) for each in (b"", b"a", BLOCK * 40, BLOCK, b"z")]
        assert list(stub.Both(values)) == values
        assert [stub.One(each) for each in values] == values
        assert [each.value for each in stub.Down(message(b"a b"))] == [b"a", b"b"]
        assert stub.Up(itertools.repeat(message(BLOCK), 50)).value == b"3276800"
        assert stub.Up([]).value == b"0"
        many = [message(b"%d" % number) for number in range(200)]
        assert [each.result() for each in list(map(stub.One.future, many))] == many
        with ThreadPoolExecutor(12) as pool:
            assert list(pool.map(stub.One, many)) == many


def test_errors_metadata_deadline_cancel(start):
    with RpcClient(start(service := Kinds())[0], wire="grpc") as client:
        stub, controller = client.stub(KINDS), ClientController()
        future = stub.One.future(message(b"wait"))
        assert service.entered.wait(WAIT_S)
        future.cancel()
        assert service.ended.get(timeout=WAIT_S) is True
        stub.One(message(), controller=controller, metadata={"a": "b", "k-bin": "AP8="})
        assert controller.response_metadata == {"a": "b", "k-bin": "AP8="}
        with pytest.raises(RpcError, match=r"NOT_FOUND.*100% \u00fc"):
            stub.One(message(b"fail"))
        with pytest.raises(RpcError, match="printable ASCII"):
            stub.One(message(), metadata={"a": "b\nc"})
        with stub.Down(message()) as endless:
            next(endless)
            assert stub.One(message(b"beside")).value == b"beside"
        assert service.ended.get(timeout=WAIT_S) == "down"
        service.entered.clear()
        for timeout_s in timeouts_until(service.entered.is_set):
            with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                stub.One(message(b"wait"), timeout_s=timeout_s)
        assert service.ended.get(timeout=WAIT_S) is True
        controller.attachment = b"a"
        with pytest.raises(UsageError, match="attachment"):
            stub.One(message(), controller=controller)


@pytest.mark.slow
def test_calls_are_balanced_and_avoid_a_stopped_server(start, tmp_path):
    services = Kinds(), Kinds()
    (first, stop), (second, _) = map(start, services)
    (tmp_path / "list").write_text(f"{first}\n{second}\n")
    with RpcClient(f"file://{tmp_path}/list", wire="grpc") as client:
        stub = client.stub(KINDS)
        wait_until(lambda: stub.One(message()) and all(each.entered.is_set() for each in services))
        stop()
        assert all(stub.One(message(b"a")).value == b"a" for _ in range(50))


def test_asyncio_over_tls(start, tmp_path):
    issuer = trustme.CA()
    issuer.cert_pem.write_to_path(tmp_path / "ca")
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "pem")
    address, _ = start(Kinds(), tmp_path / "pem")

    async def main():
        async with aio.RpcClient(address, wire="grpc", tls_ca_file=tmp_path / "ca") as client:
            return [each.value async for each in client.stub(KINDS).Both([message(BLOCK)] * 9)]

    assert asyncio.run(main()) == [BLOCK] * 9


def test_plain_objects_oneway_and_refusals(rpc_serve):
    seen = []

    class Notes:
        def add(self, value):
            seen.append(value)
            return len(seen)

    served = rpc_serve(Notes())
    with RpcClient(served.address, wire="grpc") as client:
        client.oneway("Notes.add", 0)
        wait_until(lambda: seen)
        served.faults.refuse(times=1)
        assert client.call("Notes.add", 1) == 2
        for number in range(2, 20):
            client.oneway("Notes.add", number)
    assert sorted(seen) == list(range(20))


def test_an_error_text_may_end_with_a_space(start):
    class Failing(Kinds):
        def one(self, request, controller):
            raise RpcError(grpc.StatusCode.NOT_FOUND, "no user: ")

    with RpcClient(start(Failing())[0], wire="grpc") as client:
        assert client.stub(KINDS).One.future(message()).exception().code.name == "NOT_FOUND"


def test_long_metadata_fails_alone(rpc_serve):
    with RpcClient(rpc_serve(Kinds()).address, wire="grpc") as client:
        stub = client.stub(KINDS)
        with stub.Both() as beside:
            with pytest.raises(RpcError, match=r"RESOURCE_EXHAUSTED.*metadata of"):
                stub.One(message(), metadata={"a": "a" * 66_000}, timeout_s=WAIT_S)
            beside.send(message(b"a"))
            assert next(beside).value == b"a"


@pytest.mark.slow
def test_a_queued_call_leaves_an_old_connection_without_a_retry(rpc_serve):
    served = rpc_serve(service := Kinds(), calls_per_connection_max=1, connection_age_max_s=1)
    with RpcClient(served.address, wire="grpc", retries_max=0, timeout_s=WAIT_S) as client:
        stub = client.stub(KINDS)
        stub.Up([])
        with stub.Both():
            stub.One.oneway(message())
            assert stub.Up([]).value == b"0"
            assert service.entered.wait(WAIT_S)


def test_slow_streams_do_not_drop_a_short_reply(rpc_serve):
    served = rpc_serve(
        service := Kinds(), unsent_bytes_max=2**17, unsent_pause_bytes=2**17, body_bytes_max=2**17
    )
    with RpcClient(served.address, wire="grpc", timeout_s=WAIT_S) as client:
        stub = client.stub(KINDS)
        with stub.Down(message()):
            wait_until(lambda: service.sent >= 2**19)
            assert stub.One(message(b"a")).value == b"a"


def test_a_stop_under_load_fails_no_call(rpc_serve):
    first, second = rpc_serve(Kinds()), rpc_serve(Kinds())
    done = threading.Event()

    def call():
        while not done.is_set():
            assert stub.One(message(b"a")).value == b"a"

    target = f"list://{first.address},{second.address}"
    with RpcClient(target, wire="grpc") as client, ThreadPoolExecutor() as pool:
        stub = client.stub(KINDS)
        callers = [pool.submit(call) for _ in range(4)]
        try:
            wait_until(lambda: first.server.statistics().calls > 20)
            first.server.stop(WAIT_S)
        finally:
            done.set()
        assert [each.exception() for each in callers] == [None] * 4


def test_token_and_limits(rpc_serve, tmp_path):
    class Long(Kinds):
        def one(self, request):
            return message(BLOCK * 17)

    (path := tmp_path / "token").touch(0o600)
    path.write_text("t" * 32)
    served = rpc_serve(Long(), token_file=path, body_bytes_max=2**20)
    with RpcClient(served.address, wire="grpc", token_file=path, compress="gzip") as client:
        stub, controller = client.stub(KINDS), ClientController()
        with pytest.raises(RpcError, match="body_bytes_max"):
            stub.One(message())
        controller.compress_type = 1
        with pytest.raises(RpcError, match="gzip or zlib"):
            stub.One(message(), controller=controller)
        with stub.Both() as call:
            call.done_sending()
            call.done_sending()
            assert list(call) == []
