"""An exception that a batch raises shows no caller the data of another."""

import asyncio
import threading
import traceback

import pytest

import libevrpc
from libevrpc import RpcError, StatusCode, batched, testing

pytestmark = pytest.mark.virtual
SECRET = "the first caller's secret"


class DeclaredError(Exception):
    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def model(kind, run, **options):
    """Return a service whose batches of two call `run`."""

    def plain(self, text: list[str]) -> list[str]:
        return run(text)

    async def awaited(self, text: list[str]) -> list[str]:
        return run(text)

    method = batched(size_max=2, wait_s=1, **options)(plain if kind == "plain" else awaited)
    return libevrpc.service(errors=[DeclaredError])(type("Model", (), {"run": method}))()


@pytest.fixture(params=["plain", "async"])
def kind(request):
    return request.param


def raising(error):
    def run(texts):
        raise error

    return run


def errors_of(served, method="Model.run", texts=(SECRET, "1.5")):
    futures = [served.client.future(method, each, timeout_s=60) for each in texts]
    return [each.exception() for each in futures]


def as_numbers(texts):
    return [str(float(each)) for each in texts]


def test_the_status_stays_and_the_exception_goes_to_the_log(kind, caplog):
    with testing.serve(model(kind, as_numbers)) as served:
        errors = errors_of(served)
        [alone] = errors_of(served, texts=["alone"])
    for error in errors:
        assert (error.code, error.errno, error.details) == (alone.code, alone.errno, alone.details)
        assert "log" in error.text
        assert SECRET not in error.text
    assert "'alone'" in alone.text
    assert [SECRET in each.exc_text for each in caplog.records] == [True, True, False]


def chained():
    error = RuntimeError("failed")
    error.__cause__ = ValueError(SECRET)
    error.add_note(SECRET)
    return error


@pytest.mark.parametrize(
    "make",
    [
        chained,
        lambda: SystemExit(SECRET),
        lambda: ExceptionGroup(SECRET, [DeclaredError(SECRET)]),
        lambda: RpcError(StatusCode.NOT_FOUND, SECRET, details={"item": SECRET}),
        lambda: DeclaredError(SECRET),
    ],
)
def test_an_interceptor_sees_nothing_of_it(kind, caplog, make):
    original = make()
    seen = []

    def convert(call):
        try:
            yield
        except RpcError as error:
            seen.append(error)
            text = f"{error} {error.args} {error.details} {traceback.format_exc()}"
            raise RpcError(StatusCode.ABORTED, text) from None

    with testing.serve(model(kind, raising(original)), interceptors=[convert]) as served:
        for error in errors_of(served):
            assert error.code is StatusCode.ABORTED
            assert SECRET not in error.text
    assert len(seen) == 2
    for error in seen:
        assert (type(error), error.code) == (RpcError, StatusCode.UNKNOWN)
        assert (error.__cause__, error.__context__) == (None, None)
    assert [each.exc_info[1] for each in caplog.records] == [original] * 2


def test_the_text_is_also_withheld_if_the_list_fails_when_it_is_read(kind):
    class Lazy(list):
        def __iter__(self):
            raise ValueError(SECRET)

    with testing.serve(model(kind, Lazy)) as served:
        assert [SECRET in each.text for each in errors_of(served)] == [False, False]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "options", "words"),
    [
        (lambda texts: [DeclaredError("for all")] * 2, {}, ["for all"] * 2),
        (lambda texts: list(map(ValueError, texts)), {}, [SECRET, "1.5"]),
        (lambda texts: [texts[0]], {}, ["1 result for 2 items"] * 2),
        (lambda texts: [int(each) for each in texts], {"idempotent": True}, [SECRET, "1.5"]),
    ],
)
def test_other_errors_keep_their_text(kind, run, options, words):
    with testing.serve(model(kind, run, **options)) as served:
        for error, wanted in zip(errors_of(served), words, strict=True):
            assert wanted in error.text


# -- own calls --------------------------------------------------------------------------------


class Front:
    def __init__(self, model):
        self._model = model

    def passes_on(self, text: str) -> str:
        result = self._model.run(text)
        return asyncio.run(result) if asyncio.iscoroutine(result) else result

    def quotes(self, text: str) -> str:
        try:
            return self.passes_on(text)
        except (ValueError, RpcError) as error:
            raise RpcError(StatusCode.ABORTED, f"{type(error)} {error}") from error


@pytest.mark.slow
@pytest.mark.parametrize("method", ["passes_on", "quotes"])
def test_a_handler_cannot_pass_on_the_text_of_another_caller(kind, caplog, method):
    service = model(kind, as_numbers)
    with testing.serve(service, Front(service)) as served:
        errors = errors_of(served, f"Front.{method}")
        [alone] = errors_of(served, f"Front.{method}", ["alone"])
    assert [SECRET in each.text for each in errors] == [False, False]
    assert {each.code for each in errors} == {alone.code}
    assert "'alone'" in alone.text
    assert SECRET in caplog.text


@pytest.mark.parametrize("key", [None, len])  # With a key, each item has a batch of its own.
def test_a_traceback_shows_nothing_of_the_handler_whose_thread_runs_the_batch(world, key):
    service = model("plain", as_numbers, key=key)
    pause = threading.Event()  # The other call arrives meanwhile.

    class Fallback:
        def call(self, text):
            try:
                return float(text)
            except ValueError:
                pause.wait(0.5)
                return service.run("default")

    def convert(call):
        try:
            yield
        except ValueError, RpcError:
            raise RpcError(StatusCode.ABORTED, traceback.format_exc()) from None

    with testing.serve(service, Fallback(), interceptors=[convert], workers=1) as served:
        served.client.future("Fallback.call", SECRET)
        world.settle()
        [error] = errors_of(served, texts=["text"])
    assert ("Traceback" in error.text, SECRET in error.text) == (True, False)
