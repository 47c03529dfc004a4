"""The private names that libraries use, read as those libraries read them."""

import contextvars
import queue
import threading
from operator import methodcaller

import grpc
import pytest
from grpc._channel import _InactiveRpcError, _MultiThreadedRendezvous, _Rendezvous

from unit_test.grpcio.differential.oracle import connect, outcome, pairs, run, same, serving
from unit_test.support.grpcio_channels import CA, NAMED, ONE, tls_server
from unit_test.support.grpcio_servers import KINDS, handler
from unit_test.support.rpc import WAIT_S

# ruff: noqa: SLF001
pytestmark = pytest.mark.live


def fail(_, context):
    context.set_trailing_metadata([("why", "asked")])
    context.abort(grpc.StatusCode.NOT_FOUND, "as asked")


@pytest.mark.parametrize("kind", KINDS)
def test_the_class_and_the_state_of_an_error(kind):
    def error_of(channel, way):
        callee = getattr(channel, kind)("/t.T/M")
        request = iter([b""]) if kind.startswith("stream") else b""
        take = methodcaller("result" if way == "future" else "_next")
        with pytest.raises(grpc.RpcError) as raised:
            take(getattr(callee, way)(request, timeout=WAIT_S))
        error = raised.value
        classes = _InactiveRpcError, _MultiThreadedRendezvous, _Rendezvous, grpc.Call, grpc.Future
        state = error._state
        status = state.code, state.details, pairs(state.trailing_metadata)
        return [isinstance(error, each) for each in classes], status, [e.code for e in error.args]

    def program(library, address):
        ways = ["__call__"] + ["with_call", "future"] * kind.endswith("unary")
        with connect(library, address) as channel:
            return {way: error_of(channel, way) for way in ways}

    with serving(grpc, M=handler(kind, fail)) as site:
        seen = same(program, site.address)
    assert seen["__call__"][1][:2] == (grpc.StatusCode.NOT_FOUND, "as asked")


def test_the_state_and_the_target_of_a_channel():
    def program(library, address):
        with connect(library, f"dns:///{address}") as channel:
            before = channel._channel.check_connectivity_state(False)
            outcome(channel)
            grpc.channel_ready_future(channel).result(WAIT_S)
            after = channel._channel.check_connectivity_state(False)
            return before, after, channel._channel.target()

    with serving(grpc, M=handler("unary_unary", fail)) as site:
        assert same(program, site.address)[:2] == (0, 2)


@pytest.mark.parametrize("ending", ["return", "set_code", "abort", "cancel"])
def test_the_state_of_a_context(ending):
    def program(library):
        seen, began = queue.SimpleQueue(), threading.Event()

        def serve(_, context):
            try:
                if ending == "abort":
                    fail(_, context)
                elif ending == "set_code":
                    context.set_code(grpc.StatusCode.ABORTED)
                elif ending == "cancel":
                    context.add_callback((ended := threading.Event()).set)
                    began.set()
                    ended.wait(WAIT_S)
                return b""
            finally:
                state, event = context._state, context._rpc_event
                status = state.client == "cancelled", state.code, state.details, state.aborted
                seen.put((*status, event.call_details.method, pairs(event.invocation_metadata)))

        with serving(library, M=handler("unary_unary", serve)) as site:
            call = site.begin(metadata=[("a", "b")])
            if ending == "cancel":
                assert began.wait(WAIT_S)
                call.cancel()
            return seen.get(timeout=WAIT_S)

    seen = same(program)
    assert (seen[0], seen[4]) == (ending == "cancel", b"/t.T/M")


def test_interceptors_that_are_appended_to_an_asyncio_channel():
    class Marker(grpc.aio.UnaryUnaryClientInterceptor):
        def __init__(self, mark):
            self.mark = mark

        async def intercept_unary_unary(self, continuation, details, request):
            return await continuation(details, request + self.mark)

    async def program(library, address):
        async with library.aio.insecure_channel(address, interceptors=[Marker(b"a")]) as channel:
            earlier = channel.unary_unary("/t.T/M")
            channel._unary_unary_interceptors.append(Marker(b"b"))
            lengths = [len(getattr(channel, f"_{kind}_interceptors")) for kind in KINDS]
            return lengths, await earlier(b""), await channel.unary_unary("/t.T/M")(b"")

    with serving(grpc, M=handler("unary_unary", lambda request, _: request)) as site:
        seen = same(lambda library: run(program(library, site.address)))
    assert seen == ([2, 0, 0, 0], b"ab", b"ab")


def test_credentials_that_grpcio_has_made():
    user = contextvars.ContextVar("user")

    def plugin(context, answer):
        answer([("user", user.get()), ("asked", context.method_name)], None)

    def made_for_ada():
        user.set("ada")
        return grpc.metadata_call_credentials(plugin)

    of_calls = {
        "none": None,
        "token": grpc.access_token_call_credentials("b"),
        "refusing": grpc.metadata_call_credentials(lambda _, answer: answer(None, KeyError())),
        "raising": grpc.metadata_call_credentials(lambda *_: 1 / 0),
    }
    roots = grpc.ssl_channel_credentials(CA.cert_pem.bytes())
    of_channel = grpc.composite_channel_credentials(roots, contextvars.Context().run(made_for_ada))

    def program(library, service):
        seen = {}
        with library.secure_channel(service.address, of_channel, NAMED) as channel:
            for name, credentials in of_calls.items():
                service.calls.clear()
                result = outcome(channel, method=ONE, credentials=credentials)
                seen[name] = result, [pairs(each) for each in service.calls]
        with library.secure_channel(
            service.address, grpc.ssl_channel_credentials(), NAMED
        ) as other:
            return seen | {"unknown issuer": outcome(other, method=ONE)}

    with tls_server() as service:
        seen = same(program, service)
    assert seen["none"] == (b"", [[("asked", "One"), ("user", "ada")]])
    assert seen["unknown issuer"] == seen["raising"][0] == "UNAVAILABLE"
