"""grpcio's stock services and interceptors, and the features of libevrpc, on these servers."""

import contextlib
import gc
import http.client
import json
import queue
import select
import socket
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import trustme
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)
from h2.events import StreamReset
from opentelemetry.instrumentation.grpc import aio_server_interceptor, server_interceptor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from libevrpc import HttpRegistry, RpcClient, RpcError, RpcServer, StatusCode, UsageError, testing
from unit_test.support.grpcio_servers import (
    Generic,
    both,
    fixed,
    handler,
    library,  # noqa: F401 - a fixture, as the next two
    looked_up,
    no_leak,  # noqa: F401
    site,  # noqa: F401
    ways,
)
from unit_test.support.http2 import Peer
from unit_test.support.rpc import ECHO, WAIT_S, Raw, echo_pb2, request, wait_until
from unit_test.support.streams import KINDS, AsyncKinds, Kinds, message
from unit_test.support.threads import once_inside

# ruff: noqa: F811 - parameters name the imported fixtures
pytestmark = pytest.mark.live

HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"]
SERVING, NOT_SERVING = 1, 2
plain_and_async = pytest.mark.parametrize("aio", [False, True])


class Checking(grpc.ServerInterceptor):
    def intercept_service(self, continuation, handler_call_details):
        if ("key", "right") in handler_call_details.invocation_metadata:
            return continuation(handler_call_details)
        denied = grpc.StatusCode.PERMISSION_DENIED
        return handler(
            "unary_unary", lambda _, call: call.abort(denied, handler_call_details.method)
        )


def echo_service():
    def echo(request, context):
        return echo_pb2.EchoResponse(response=request.request + context.identity)

    codec = {
        "request_deserializer": echo_pb2.EchoRequest.FromString,
        "response_serializer": echo_pb2.EchoResponse.SerializeToString,
    }
    return fixed(ECHO.full_name, Echo=handler("unary_unary", echo, **codec))


def over_http(address, method, path, body=None, **headers):
    connection = http.client.HTTPConnection(address, timeout=WAIT_S)
    try:
        connection.request(method, path, body, {"Content-Type": "application/json", **headers})
        return connection.getresponse().read().decode()
    finally:
        connection.close()


# -- grpcio's own ---------------------------------------------------------------------------


@plain_and_async
def test_the_stock_health_and_reflection_services_work(site, aio):
    servicer = health.aio.HealthServicer() if aio else health.HealthServicer()
    server = site.make(aio=aio, pool=ThreadPoolExecutor(1))
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    reflection.enable_server_reflection(["only.This"], server)
    site.start()
    stub, asked = health_pb2_grpc.HealthStub(site.channel), health_pb2.HealthCheckRequest()
    watches = [stub.Watch(asked, timeout=WAIT_S) for _ in range(2)]  # more than there are workers
    assert [next(each).status for each in watches] == [SERVING, SERVING]
    watches[0].cancel()
    site.run(servicer.set, "", NOT_SERVING)
    assert next(watches[1]).status == stub.Check(asked, timeout=WAIT_S).status == NOT_SERVING
    database = ProtoReflectionDescriptorDatabase(site.channel)
    assert list(database.get_services()) == ["only.This"]
    assert database.FindFileContainingSymbol(HEALTH.full_name).name == HEALTH.file.name


@plain_and_async
def test_the_stock_health_service_works_under_add_service(site, aio):
    server = RpcServer("127.0.0.1:0", drain_s=0.0, workers=1)
    server.add_service(health.aio.HealthServicer() if aio else health.HealthServicer(), HEALTH)
    with server:
        stub = health_pb2_grpc.HealthStub(site.connect(server.address))
        watches = [stub.Watch(health_pb2.HealthCheckRequest(), timeout=WAIT_S) for _ in range(2)]
        assert [next(each).status for each in watches] == [SERVING, SERVING]


@plain_and_async
def test_the_interceptor_of_opentelemetry_continues_the_callers_trace(site, aio):
    def plain(request, context):
        context.abort(grpc.StatusCode.NOT_FOUND, "no")

    async def coroutine(request, context):
        await context.abort(grpc.StatusCode.NOT_FOUND, "no")

    provider, spans = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    interceptor = (aio_server_interceptor if aio else server_interceptor)(provider)
    service = fixed(M=handler("unary_unary", coroutine if aio else plain))
    site.serve(service, aio=aio, interceptors=[interceptor])
    parent = ("traceparent", f"00-{7:032x}-{8:016x}-01")
    assert site.status(metadata=[parent]) == ("NOT_FOUND", "no")
    [span] = spans.get_finished_spans()
    assert (span.name, span.context.trace_id, span.parent.span_id) == ("/t.T/M", 7, 8)
    wanted = {"rpc.grpc.status_code": 5, "net.peer.ip": "127.0.0.1", "rpc.method": "M"}
    assert wanted.items() <= dict(span.attributes).items()


@both
@ways
def test_responses_are_compressed_unless_the_handler_says_otherwise(site, way):
    def two(request, context):
        if request:
            context.disable_next_message_compression()
        yield from [bytes(50_000)] * 2

    def one(request, context):
        if request:
            context.disable_next_message_compression()
            context.set_compression(grpc.Compression.Gzip)
        return bytes(50_000)

    methods = way(
        unary_stream=handler("unary_stream", two), unary_unary=handler("unary_unary", one)
    )
    site.serve(methods, compression=grpc.Compression.Gzip)
    with Relay(site.address) as relay, grpc.insecure_channel(relay.address) as channel:
        for kind, count in (("unary_unary", 1), ("unary_stream", 2)):
            for uncompressed in (0, 1):
                relay.received = 0
                found = site.call(kind, [bytes(uncompressed)], f"/t.T/{kind}", channel)[0]
                assert (found, relay.received // 50_000) == ([bytes(50_000)] * count, uncompressed)


class Relay:
    """Passes one connection on, and counts the bytes from the server."""

    def __init__(self, target):
        host, port = target.split(":")
        self._listener, self.received = socket.create_server(("127.0.0.1", 0)), 0
        self._server = socket.create_connection((host, int(port)))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._thread = threading.Thread(target=self._run)

    def _run(self):
        with self._listener, self._server, self._listener.accept()[0] as client:
            while True:
                source = select.select([client, self._server], [], [])[0][0]
                with contextlib.suppress(ConnectionError):
                    if data := source.recv(65536):
                        self.received += len(data) * (source is self._server)
                        (self._server if source is client else client).sendall(data)
                        continue
                return

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exception):
        self._thread.join(WAIT_S)


# -- ours -----------------------------------------------------------------------------------


def test_prpc_and_http_reach_the_same_handlers_and_metrics(site):
    seen = []
    interceptors = [lambda call: seen.append(call.request.request)]
    site.serve(echo_service(), interceptors=interceptors, monitor_pages=True)
    with RpcClient(site.address) as client:
        assert client.stub(ECHO).Echo(request("a")).response == "a"
    answer = over_http(site.address, "POST", "/EchoService/Echo", '{"request": "b"}')
    assert (json.loads(answer), seen) == ({"response": "b"}, ["a", "b"])
    assert "echo.EchoService" in over_http(site.address, "GET", "/metrics")
    assert site.server.rpc_server.statistics().calls == 2


@plain_and_async
def test_our_interceptors_see_the_status_of_an_abort(site, aio):
    def watch(call):
        try:
            yield
        except RpcError as error:
            seen.append(error.code)
            raise

    async def coroutine(request, context):
        await context.abort(grpc.StatusCode.NOT_FOUND, "no")

    def plain(request, context):
        context.abort(grpc.StatusCode.NOT_FOUND, "no")

    seen, service = [], fixed(M=handler("unary_unary", coroutine if aio else plain))
    site.serve(service, aio=aio, interceptors=[watch])
    assert (site.status(), seen) == (("NOT_FOUND", "no"), [StatusCode.NOT_FOUND])


def test_grpcios_interceptors_guard_all_protocols(site):
    site.serve(echo_service(), interceptors=[Checking()])
    with RpcClient(site.address) as client:
        assert client.stub(ECHO).Echo(request("a"), metadata={"key": "right"}).response == "a"
        with pytest.raises(RpcError, match="PERMISSION_DENIED"):
            client.stub(ECHO).Echo(request("a"))
        with pytest.raises(RpcError, match=r"UNIMPLEMENTED.*services: echo.EchoService$"):
            client.call("No.method")
    assert "/echo.EchoService/Echo" in over_http(site.address, "POST", "/EchoService/Echo", "{}")
    assert site.status(method=f"/{HEALTH.full_name}/Check")[0] == "PERMISSION_DENIED"
    assert "monitor_pages is off" in over_http(site.address, "GET", "/rpcz")
    site.serve(echo_service(), interceptors=[Checking()], monitor_pages=True)
    assert "no page" not in over_http(site.address, "GET", "/rpcz")


@pytest.mark.slow
@pytest.mark.parametrize("aio", [False, True])
@pytest.mark.parametrize("asked_by", ["nobody", "keyword", "variable", "file"])
def test_pages_are_shown_only_on_request_and_without_error_texts(
    site, aio, asked_by, tmp_path, monkeypatch
):
    pay = handler("unary_unary", lambda _, context: context.abort(grpc.StatusCode.ABORTED, "card7"))
    (config := tmp_path / "ini").write_text("[server]\nmonitor_pages = true\n")
    if asked_by == "variable":
        monkeypatch.setenv("LIBEVRPC_SERVER_MONITOR_PAGES", "true")
    settings = {"keyword": {"monitor_pages": True}, "file": {"config": config}}.get(asked_by, {})
    site.serve(fixed(M=pay), aio=aio, **settings)
    assert site.status() == ("ABORTED", "card7")
    pages = site.server.rpc_server.pages
    for kind in ("text/plain", "text/html", "application/json"):
        paths = (*pages._monitors_, *pages._routes_, *pages._probes_, "/rpcz?filter=card7")
        texts = {path: over_http(site.address, "GET", path, Accept=kind) for path in paths}
        assert ("ABORTED" in texts.get("/rpcz", "")) == (asked_by != "nobody")
        assert "ABORTED" not in texts.pop("/rpcz?filter=card7")
        assert "card7" not in "".join(texts.values())


def test_a_service_that_would_bypass_the_interceptors_is_refused(site):
    class Stock:
        def count(self):
            return 3

    site.make().rpc_server.add_object(Stock())
    with pytest.raises(UsageError, match="interceptors"):
        site.make(interceptors=[Checking()]).rpc_server.add_object(Stock())


def test_tokens_and_access_rules_hold_for_generic_handlers(site, tmp_path):
    (tokens := tmp_path / "tokens").write_text(f"# name: shop\n{'s' * 16}\n")
    tokens.chmod(0o600)
    who = handler("unary_unary", lambda _, context: context.identity.encode())
    site.serve(looked_up(M=who, Admin=who), token_file=tokens, allow="*=*, t.T.Admin=ops")
    token = [("authorization", f"Bearer {'s' * 16}")]
    assert site.call(metadata=token)[0] == [b"shop"]
    assert site.status()[0] == "UNAUTHENTICATED"
    denied = site.status(method="/t.T/Admin", metadata=token)
    assert denied[:2] == ("PERMISSION_DENIED", "shop may not call t.T.Admin")
    assert site.status(method="/t.T/%41dmin", metadata=token)[0] == "UNIMPLEMENTED"


PROGRAM = """
import os, sys, grpc, libevrpc.grpc
pid = grpc.unary_unary_rpc_method_handler(lambda request, context: b"%d" % os.getpid())
server = libevrpc.grpc.server(processes=2, drain_s=0)
server.add_registered_method_handlers("t.T", {"M": pid})
pem = sys.argv[1].encode()
server.add_secure_port("127.0.0.1:0", libevrpc.grpc.ssl_server_credentials([(pem, pem)]))
server.start()
print(server.rpc_server.address, *server.rpc_server.process_addresses, flush=True)
sys.stdin.readline()
server.stop(1).wait()
"""


@pytest.mark.slow
def test_several_processes_have_the_credentials_of_the_port(site):
    issuer = trustme.CA()
    pem = issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.bytes().decode()
    words, trusted = [sys.executable, "-c", PROGRAM, pem], issuer.cert_pem.bytes()
    with subprocess.Popen(
        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        addresses = parent.stdout.readline().split()
        channels = [site.connect(each, grpc.ssl_channel_credentials(trusted)) for each in addresses]
        common, *own = (site.call(channel=each)[0][0] for each in channels)
        assert (common in own, len(set(own))) == (True, 2)
        assert site.status(channel=site.connect(addresses[1]))[0] == "UNAVAILABLE"
    assert parent.returncode == 0


def test_it_is_in_its_registry_until_it_stops(site):
    with RpcServer("127.0.0.1:0", drain_s=0.0) as pages, HttpRegistry(pages) as registry:
        target = f"http://{pages.address}/_tinyrpc_/registry"
        site.serve(echo_service(), registry=target)
        wait_until(lambda: registry.addresses)
        with RpcClient(target) as client:
            assert client.stub(ECHO).Echo(request("a"), timeout_s=WAIT_S).response == "a"
        site.server.stop(None)
        assert not registry.addresses


@pytest.mark.slow
def test_importing_libevrpc_does_not_import_grpcio():
    code = "import sys, libevrpc.testing; sys.exit('grpc' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


# -- controllers under add_service ----------------------------------------------------------


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_controller_reads_and_writes_past_the_interceptors(wire):
    class Service(AsyncKinds):
        async def both(self, requests, controller):
            controller.add_done_callback(lambda each: seen.put(each.done()))
            while (each := await controller.read()) is not grpc.aio.EOF:
                await controller.write(each)

        async def one(self, request, controller):
            assert await controller.read() is grpc.aio.EOF
            with pytest.raises(UsageError, match="stream of responses"):
                await controller.write(request)
            controller.cancel()
            controller.add_done_callback(lambda each: seen.put(each.cancelled))

    def watch(call):
        call.on_request.append(seen.put)
        call.on_response.append(seen.put)

    seen = queue.SimpleQueue()
    with (
        testing.serve(Service(), interceptors=[watch]) as served,
        RpcClient(served.address, wire=wire) as client,
    ):
        assert list(client.stub(KINDS).Both([message(b"a")])) == [message(b"a")]
        assert [seen.get(timeout=WAIT_S) for _ in range(3)] == [message(b"a"), message(b"a"), True]
        with pytest.raises(RpcError, match="CANCELLED.*by the server"):
            client.stub(KINDS).One(message())
        assert seen.get(timeout=WAIT_S) is True


def test_a_controller_made_by_hand_has_the_methods_too():
    controller, ended = testing.Controller(), []
    controller.set_code(StatusCode.NOT_FOUND)
    controller.set_details("why")
    controller.set_trailing_metadata([("k-bin", b"\0")])
    assert (controller.code(), controller.details()) == (StatusCode.NOT_FOUND, "why")
    assert controller.trailing_metadata() == (("k-bin", b"\0"),)
    assert (controller.peer_identities(), controller.done()) == (None, False)
    assert controller.add_callback(lambda: ended.append(controller.done()))
    controller.cancel()
    assert (ended, controller.add_callback(print)) == ([True], False)
    controller.add_done_callback(ended.append)
    assert ended == [True, controller]


def test_a_json_call_cannot_forge_what_a_proxy_sets(site, rpc_serve):
    site.serve(echo_service())
    forged, real = {"content-type": "application/json", "x-meta-user": "admin"}, {"user": "guest"}
    for address, headers in ((site.address, forged), (rpc_serve(Kinds()).address, forged | real)):
        with contextlib.closing(Peer(Raw(address).sock)) as peer:
            peer.begin("POST", "/echo.EchoService/Echo", headers, b"{}")
            assert peer.until(StreamReset)[-1].error_code.name == "HTTP_1_1_REQUIRED"


def test_a_request_beyond_the_option_is_refused_before_it_has_arrived(site):
    site.serve(echo_service(), options=[("grpc.max_receive_message_length", "2000")] * 2)
    with contextlib.closing(Peer(Raw(site.address).sock)) as peer:
        peer.call(b"\0" + (2001).to_bytes(4), {":path": "/echo.EchoService/Echo"}, end=False)
        assert "limit 2000" in peer.status().text
    gzip = {"compression": grpc.Compression.Gzip, "method": "/echo.EchoService/Echo"}
    code, text = site.status(requests=[bytes(99_999)], **gzip)
    assert (code, "inflates to over 2000" in text) == ("RESOURCE_EXHAUSTED", True)


def test_a_removed_service_is_not_looked_up_until_it_is_added_again(site):
    one, two = (fixed(name, M=handler("unary_unary", lambda *_: b"")) for name in ("t.T", "t.U"))
    site.serve(one, two, looked_up())
    for name in ("t.T", "t.U"):
        site.server.rpc_server.remove_service(name)
    assert site.status()[0] == "UNIMPLEMENTED"
    site.server.add_generic_rpc_handlers([one])
    assert site.status()[0] == "OK"
    site.server.add_registered_method_handlers("t.T", {"Late": handler("unary_unary", bytes)})
    site.server.rpc_server.remove_service("t.T")
    site.server.add_generic_rpc_handlers([fixed(M=handler("unary_unary", lambda *_: b"new"))])
    assert site.call()[0] == [b"new"]
    assert site.status(method="/t.T/Late")[0] == "UNIMPLEMENTED"


@both
def test_the_pool_of_an_async_server_runs_the_handlers_that_are_looked_up(site):
    name = handler("unary_unary", lambda *_: threading.current_thread().name.encode())
    site.serve(looked_up(M=name), aio=True, pool=ThreadPoolExecutor(1, "mine"))
    assert site.call()[0] == [b"mine_0"]


@both
def test_the_text_of_an_exception_stays_private_where_grpcio_keeps_it(site):
    def fail(request, context):
        context.set_details("public")
        raise ValueError("secret")

    def find(details):
        return {"/t.T/M": handler("unary_unary", fail)}[details.method.replace("secret", "?secret")]

    site.serve(Generic(find))
    assert site.status() == ("UNKNOWN", "public")
    assert "secret" not in site.status(method="/t.T/secret")[1]


@both
def test_other_ways_to_write_a_code(site):
    async def by_number(request, context):
        await context.abort(5, "no")

    site.serve(fixed(M=handler("unary_unary", by_number)), aio=True)
    assert site.status()[0] == "NOT_FOUND"
    site.serve(fixed(M=handler("unary_unary", lambda _, each: each.set_code(each.code()) or b"")))
    assert site.status()[0] == "OK"


def test_a_stop_waits_for_the_callbacks_which_share_a_thread(site):
    def slow():
        awaited.wait(WAIT_S)
        threads.append(threading.current_thread())

    threads, awaited = [], threading.Event()
    site.serve(fixed(M=handler("unary_unary", lambda _, each: each.add_callback(slow) and b"")))
    assert [site.status()[0] for _ in range(10)] == ["OK"] * 10
    with once_inside("SerialThread.finish", awaited.set):
        site.server.stop(None)
    assert len(threads) == 10
    assert len(set(threads)) < 10


def test_an_abort_in_a_pool_is_freed_without_the_collector(site):
    def abort(request, context):
        alive.add(context)
        context.abort(grpc.StatusCode.NOT_FOUND, "no")

    alive, pool = weakref.WeakSet(), ThreadPoolExecutor(1, initializer=int)
    site.serve(fixed(M=handler("unary_unary", abort)), pool=pool)
    gc.disable()
    try:
        assert [site.status()[0] for _ in range(5)] == ["NOT_FOUND"] * 5
        wait_until(lambda: len(alive) <= 1)
    finally:
        gc.enable()
