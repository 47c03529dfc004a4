"""The other size limits follow `body_bytes_max` unless they are given."""

from collections.abc import Iterator
from dataclasses import asdict

import pytest

from libevrpc import ConfigError, RpcClient, RpcError, grpc, service, testing
from libevrpc.config.rules import KIB, MIB
from libevrpc.settings import ClientSettings, ServerSettings, adjusted, load_settings

NAMES = [f"{each}_bytes_max" for each in ("inflated", "unsent", "stream_buffer", "decoded")]
LONG_BYTES = 70 * MIB
both_kinds = pytest.mark.parametrize("kind", [ServerSettings, ClientSettings])


def limits_mib(settings):
    return [getattr(settings, name) / MIB for name in NAMES]


@both_kinds
@pytest.mark.parametrize(
    ("body_mib", "expected"),
    [(64, [64, 64, 64, 400]), (256, [256, 256, 256, 1600]), (1, [1, 64, 64, 400])],
)
def test_the_limits_follow_from_every_source(kind, body_mib, expected):
    given = {"body_bytes_max": body_mib * MIB}
    environ = {f"LIBEVRPC_{kind.SECTION.upper()}_BODY_BYTES_MAX": f"{body_mib} MiB"}
    for settings in (
        kind(**given),
        load_settings(kind, environ=environ),
        load_settings(kind, arguments=given | dict.fromkeys(NAMES, 0)),
        adjusted(kind(body_bytes_max=128 * MIB), given),
    ):
        assert limits_mib(settings) == expected
        assert kind(**asdict(settings)) == settings


@both_kinds
def test_a_given_limit_stays(kind):
    loaded = load_settings(kind, arguments={"inflated_bytes_max": 64 * MIB})
    for settings in (loaded, kind(inflated_bytes_max=2 * MIB)):
        raised = adjusted(settings, {"body_bytes_max": 128 * MIB})
        assert limits_mib(raised) == [settings.inflated_bytes_max / MIB, 128, 128, 800]
    with pytest.raises(ConfigError, match="must be at least 1024"):
        kind(inflated_bytes_max=1)


@service
class Echo:
    def one(self, data: bytes) -> bytes:
        return data

    def many(self, items: Iterator[bytes]) -> Iterator[bytes]:
        yield from items

    def count(self, numbers: list[int]) -> int:
        return len(numbers)


class Raw:
    def open(self, controller):
        with controller.accept_stream("welcome") as stream:
            for data in stream:
                stream.send(data)


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
@pytest.mark.parametrize("compress", ["none", "gzip"])
def test_a_long_message_needs_only_body_bytes_max(wire, compress):
    data, limit = bytes(LONG_BYTES), {"body_bytes_max": LONG_BYTES + MIB}
    with (
        testing.serve(Echo(), **limit) as served,
        RpcClient(served.address, wire=wire, compress=compress, timeout_s=60, **limit) as client,
    ):
        echo = client.proxy(Echo)
        assert len(echo.one(data)) == LONG_BYTES
        assert list(map(len, echo.many(iter([data, data])))) == [LONG_BYTES] * 2


@pytest.mark.live
@pytest.mark.slow
def test_a_long_message_passes_a_raw_stream_of_a_server_under_test():
    with (
        testing.serve(Raw(), body_bytes_max=LONG_BYTES + MIB) as served,
        served.client.open_stream("Raw.open") as stream,
    ):
        stream.send(bytes(LONG_BYTES))
        assert len(stream.receive(timeout_s=60)) == LONG_BYTES


@pytest.mark.live
@pytest.mark.slow
def test_the_options_of_grpcio_let_a_long_compressed_message_pass():
    grpcio = pytest.importorskip("grpc")
    options = [(f"grpc.max_{each}_message_length", LONG_BYTES) for each in ("send", "receive")]
    methods = {"one": grpcio.unary_unary_rpc_method_handler(lambda data, context: data)}
    handlers = [grpcio.method_handlers_generic_handler("Echo", methods)]
    gzip = grpcio.Compression.Gzip
    server = grpc.server(None, handlers, options=options, compression=gzip)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with grpc.insecure_channel(f"127.0.0.1:{port}", options, gzip) as channel:
            assert len(channel.unary_unary("/Echo/one")(bytes(LONG_BYTES), 60)) == LONG_BYTES
    finally:
        server.stop(0).wait()


@pytest.mark.live
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_low_limit_admits_many_short_messages_but_none_that_inflates_beyond_it(wire):
    data, limit = bytes(3 * KIB), {"body_bytes_max": 8 * KIB}
    with (
        testing.serve(Echo(), **limit) as served,
        RpcClient(served.address, wire=wire, timeout_s=60, **limit) as client,
        RpcClient(served.address, wire=wire, compress="gzip") as compressing,
    ):
        futures = [client.future("Echo.count", [1] * 1000) for _ in range(200)]
        assert {each.result() for each in futures} == {1000}
        assert list(client.proxy(Echo).many(iter([data] * 200))) == [data] * 200
        with pytest.raises(RpcError, match="inflates"):
            compressing.proxy(Echo).one(bytes(MIB))
