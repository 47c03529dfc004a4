"""An interceptor of a client that yields again repeats a unary call."""

import asyncio
import contextlib
import threading

import pytest

from libevrpc import RpcError, StatusCode, UsageError
from unit_test.support.rpc import WAIT_S
from unit_test.support.streams import KINDS, AsyncKinds, Kinds, message

pytestmark = pytest.mark.live


class Vault:
    def __init__(self):
        self.tokens = []
        self.entered = threading.Event()

    def open(self, controller):
        self.tokens.append(token := controller.metadata.get("token"))
        if token == "slow":
            self.entered.set()
            controller.wait_cancelled(WAIT_S)
        if token != "fresh":
            raise RpcError(StatusCode.UNAUTHENTICATED, "the token has expired")
        return len(self.tokens)


@pytest.fixture
def vault(site):
    site.serve(made := Vault())
    return made


@pytest.fixture(params=["blocking", "future", "aio"])
def call_through(request, site, vault):
    """Give a function that calls the vault through the given interceptors."""

    def call(*interceptors, **options):
        if request.param == "aio":
            client = site.async_client(interceptors=interceptors)
            return asyncio.run(client.call("Vault.open", **options))
        client = site.client(interceptors=interceptors)
        if request.param == "future":
            return client.future("Vault.open", **options).result(WAIT_S)
        return client.call("Vault.open", **options)

    return call


def refreshing(token):
    def refresh(call):
        call.metadata["token"] = "expired"
        try:
            yield
        except RpcError:
            call.metadata["token"] = token
            yield

    return refresh


def repeating(times):
    def repeat(call):
        call.metadata["token"] = "fresh"
        for _ in range(1 + times):
            yield

    return repeat


@pytest.mark.slow
def test_a_refused_call_is_repeated_with_a_new_token(call_through, vault):
    assert call_through(refreshing("fresh")) == 2
    assert vault.tokens == ["expired", "fresh"]


def test_the_caller_gets_the_error_of_the_last_repetition(call_through, vault):
    with pytest.raises(RpcError, match="the token has expired"):
        call_through(refreshing("wrong"))
    assert vault.tokens == ["expired", "wrong"]


def test_inner_interceptors_run_for_each_repetition_and_outer_ones_once(call_through):
    def noting(name):
        def note(call):
            steps.append(f"enter {name}")
            yield
            steps.append(f"leave {name} with {call.response}")

        return note

    steps = []
    call_through(noting("outer"), repeating(1), noting("inner"))
    assert steps == [
        "enter outer",
        "enter inner",
        "leave inner with 1",
        "enter inner",
        "leave inner with 2",
        "leave outer with 2",
    ]


@pytest.mark.slow
def test_a_call_is_repeated_up_to_16_times(call_through, vault):
    assert call_through(repeating(16)) == 17
    vault.tokens.clear()
    with pytest.raises(UsageError, match="up to 16 times"):
        call_through(repeating(1000))
    assert len(vault.tokens) == 17


def test_nested_interceptors_share_the_limit(call_through, vault):
    with pytest.raises(UsageError, match="up to 16 times"):
        call_through(repeating(10), repeating(10))
    assert len(vault.tokens) == 17


@pytest.mark.slow
@pytest.mark.virtual
def test_repetitions_share_the_deadline(call_through, vault):
    def late(call):
        call.metadata["token"] = "slow"
        try:
            yield
        except RpcError:
            threading.Event().wait(0.02)  # servers round a time-out down
            yield

    with pytest.raises(RpcError, match="the deadline had passed before the call was made"):
        call_through(late, timeout_s=0.2)
    assert len(vault.tokens) <= 1


def test_an_async_interceptor_may_await_the_new_token(site, vault, run):
    async def refresh(call):
        try:
            yield
        except RpcError:
            call.metadata["token"] = await asyncio.sleep(0, "fresh")
            yield

    assert run(site.async_client(interceptors=[refresh]).call("Vault.open")) == 2
    assert vault.tokens == [None, "fresh"]


def test_a_cancel_ends_the_repetition_that_runs(site, vault):
    future = site.client(interceptors=[refreshing("slow")]).future("Vault.open")
    assert vault.entered.wait(WAIT_S)
    future.cancel()  # False while the repetition is still being started
    assert future.exception(WAIT_S / 2).code is StatusCode.CANCELLED
    assert future.cancelled()


def test_a_cancelled_future_is_not_sent_again(site, vault):
    client = site.client(interceptors=[refreshing("fresh"), slow])
    future = client.future("Vault.open")
    assert vault.entered.wait(WAIT_S)
    assert future.cancel()
    future.exception(WAIT_S)
    assert future.cancelled()
    assert vault.tokens == ["slow"]


def slow(call):
    call.metadata["token"] = "slow"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["Down", "Up", "Both", "oneway"])
def test_only_unary_calls_are_repeated(site, method):
    def arguments():
        return message(b"a") if method in ("Down", "oneway") else [message(b"a")]

    def started(client):
        stub = client.stub(KINDS)
        return (stub.One.oneway if method == "oneway" else getattr(stub, method))(arguments())

    async def main():
        call = started(site.async_client(interceptors=[repeating(1)]))
        return await call if method in ("Up", "oneway") else [each async for each in call]

    site.serve(Kinds())
    with pytest.raises(UsageError, match="only the unary calls of a client can be repeated"):
        list(started(site.client(interceptors=[repeating(1)])))
    with pytest.raises(UsageError, match="only the unary calls of a client can be repeated"):
        asyncio.run(main())


@pytest.mark.parametrize("kind", [Kinds, AsyncKinds])
def test_a_server_does_not_run_a_handler_again(site, kind, caplog):
    def counting(call):
        runs.append(call.method)

    runs = []
    site.serve(kind(), interceptors=[repeating(1), counting])
    with pytest.raises(RpcError) as caught:
        site.client().stub(KINDS).One(message())
    assert caught.value.errno == 2001
    assert runs == ["One"]
    assert "only the unary calls of a client can be repeated" in caplog.text


@pytest.mark.slow
def test_the_error_stands_after_the_last_repetition(call_through, vault):
    def insisting(call):
        while True:
            with contextlib.suppress(RpcError):
                yield

    with pytest.raises(RpcError, match="the token has expired"):
        call_through(insisting)
    assert len(vault.tokens) == 17


def test_the_error_of_a_stream_stands(site):
    class Refusing(Kinds):
        def Down(self, request, controller):  # noqa: N802 - as in the service
            raise RpcError(StatusCode.UNAUTHENTICATED, "the token has expired")

    site.serve(Refusing())
    with pytest.raises(RpcError, match="the token has expired"):
        list(site.client(interceptors=[refreshing("fresh")]).stub(KINDS).Down(message()))


def test_an_async_interceptor_that_cannot_repeat_is_left_before_the_outer_ones(site):
    class Refusing(Kinds):
        def Down(self, request, controller):  # noqa: N802 - as in the service
            raise RpcError(StatusCode.UNAUTHENTICATED, "the token has expired")

    def named(name, tries):
        async def interceptor(call):
            try:
                if tries > 1:
                    with contextlib.suppress(RpcError):
                        yield
                yield
            finally:
                left.append(name)

        return interceptor

    async def main():
        client = site.async_client(interceptors=[named("outer", 1), named("inner", 2)])
        with pytest.raises(RpcError, match="the token has expired"):
            await anext(client.stub(KINDS).Down(message()))
        assert left == ["inner", "outer"]

    left = []
    site.serve(Refusing())
    asyncio.run(main())
