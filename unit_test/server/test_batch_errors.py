"""An unexpected exception of a batch shows no caller the data of another."""

import asyncio
import json
import subprocess
import threading
import traceback

import pydantic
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


def test_status_and_type_stay_and_the_text_goes_to_the_log(kind, caplog):
    with testing.serve(model(kind, as_numbers)) as served:
        errors = errors_of(served)
        [alone] = errors_of(served, texts=["alone"])
    for error in errors:
        assert (error.code, error.errno, error.details) == (alone.code, alone.errno, alone.details)
        assert error.text.startswith("ValueError: ")
        assert "log" in error.text
        assert SECRET not in error.text
    assert "'alone'" in alone.text
    assert [SECRET in each.exc_text for each in caplog.records] == [True, True, False]


class FinalError(LookupError):
    def __init_subclass__(cls):
        raise TypeError("it is final")

    def __str__(self):
        return self.text


def chained():
    error = RuntimeError("failed")
    error.__cause__ = ValueError(SECRET)
    error.add_note(SECRET)
    return error


def caught(function, *arguments):
    with pytest.raises(Exception) as found:  # noqa: PT011 - each caller has another class
        function(*arguments)
    return found.value


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "base"),
    [
        (lambda: KeyError(SECRET), None),
        (lambda: FileNotFoundError(2, "no such file", SECRET), None),
        (lambda: SystemExit(SECRET), None),
        (chained, None),
        (lambda: caught(json.loads, SECRET), None),
        (lambda: caught((SECRET + "é").encode, "ascii"), None),
        (lambda: subprocess.CalledProcessError(1, SECRET), None),
        (lambda: ExceptionGroup(SECRET, [ValueError(SECRET)]), None),
        (lambda: FinalError(SECRET), LookupError),
        (lambda: caught(pydantic.TypeAdapter(int).validate_python, SECRET), ValueError),
    ],
)
def test_an_interceptor_sees_the_class_and_none_of_the_data(kind, caplog, make, base):
    original = make()
    seen = []

    def convert(call):
        try:
            yield
        except (Exception, SystemExit) as error:  # noqa: BLE001 - it is converted
            seen.append(error)
            text = f"{error} {error.args} {vars(error)} {traceback.format_exc()}"
            raise RpcError(StatusCode.ABORTED, text) from None

    with testing.serve(model(kind, raising(original)), interceptors=[convert]) as served:
        for error in errors_of(served):
            assert error.code is StatusCode.ABORTED
            assert SECRET not in error.text
    assert len(seen) == 2
    for error in seen:
        assert isinstance(error, base or type(original))
        assert type(error).__name__ == type(original).__name__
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
        (raising(RpcError(StatusCode.ABORTED, "for all")), {}, ["for all"] * 2),
        (raising(DeclaredError("for all")), {}, ["for all"] * 2),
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
        except (ValueError, DeclaredError) as error:
            raise RpcError(StatusCode.ABORTED, f"{type(error)} {error}") from error


@pytest.mark.slow
@pytest.mark.parametrize("method", ["passes_on", "quotes"])
def test_a_handler_cannot_pass_on_the_text_of_another_caller(kind, caplog, method):
    service = model(kind, as_numbers)
    with testing.serve(service, Front(service)) as served:
        errors = errors_of(served, f"Front.{method}")
        [alone] = errors_of(served, f"Front.{method}", ["alone"])
    assert [("ValueError" in each.text, SECRET in each.text) for each in errors] == [
        (True, False)
    ] * 2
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
        except ValueError:
            raise RpcError(StatusCode.ABORTED, traceback.format_exc()) from None

    with testing.serve(service, Fallback(), interceptors=[convert], workers=1) as served:
        served.client.future("Fallback.call", SECRET)
        world.settle()
        [error] = errors_of(served, texts=["text"])
    assert ("ValueError" in error.text, SECRET in error.text) == (True, False)


def test_the_rpc_errors_and_declared_exceptions_of_a_group_stay_whole(kind):
    members = [RpcError(StatusCode.ABORTED, "for all"), DeclaredError("why"), ValueError(SECRET)]
    service = model(kind, raising(ExceptionGroup("as from a task group", members)))

    class Splitting(Front):
        def call(self, text):
            error, declared, other = caught(self.passes_on, text).exceptions
            return [error.code.name, declared.reason, SECRET in str(other)]

    with testing.serve(service, Splitting(service)) as served:
        futures = [served.client.future("Splitting.call", each) for each in "ab"]
        assert [each.result() for each in futures] == [["ABORTED", "why", False]] * 2


def test_a_handler_gets_what_the_service_of_the_batched_method_declares(kind):
    service = model(kind, raising(DeclaredError("for all")))
    with testing.serve(service, Front(service)) as served:
        assert all("for all" in each.text for each in errors_of(served, "Front.quotes"))


@libevrpc.service(errors=[DeclaredError])
class Private:
    def handler(self, text: str) -> str:
        return self._run(text)

    @batched(wait_s=0.5)  # Meanwhile, the handler's own call waits for this call.
    def batch(self, text: list[str]) -> list[str]:
        return [self._run(each) for each in text]

    @batched(size_max=2, wait_s=1)
    def _run(self, texts):
        raise DeclaredError(f"{len(texts)} items")


def test_a_private_method_may_raise_what_the_service_of_its_callers_declares():
    with testing.serve(Private()) as served:
        futures = [served.client.future(f"Private.{each}", "") for each in ("batch", "handler")]
        assert [each.exception().text for each in futures] == ["DeclaredError: 2 items"] * 2
