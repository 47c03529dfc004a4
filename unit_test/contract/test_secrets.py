"""A caller learns nothing of a server's inside: no exception, no inner call and no stack."""

import json
import queue
import re
import threading
import traceback
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

import pydantic
import pytest
from launch.process import closed_address

import libevrpc
from libevrpc import PerKey, RpcError, StatusCode, testing
from libevrpc.cli.main import main
from libevrpc.config.loading import load_settings
from libevrpc.errors import ConfigError
from libevrpc.server.keys.database import open_database
from libevrpc.settings import ServerSettings
from unit_test.contract.ways import PROTOCOLS, WITH_STATUS, WITH_STREAMS, Site, Way, over
from unit_test.support.fleets import Fleet
from unit_test.support.pages import get
from unit_test.support.rpc import WAIT_S, timeouts_until, wait_until

pytestmark = pytest.mark.live
MARK = "xyzzy"
HELD_S = 10 * WAIT_S  # One call is held while all pages are read, which a busy machine makes slow.
HIDDEN = re.compile(r"the handler has failed; the server's log has the cause under (id=\w{12})$")


def leak(*_):
    raise ConnectionError(f"password {MARK}")


class LockedError(Exception):
    pass


@libevrpc.service(errors=[LockedError])
class Xyzzy:
    """The inner service. Even its name has the mark."""

    def __init__(self):
        self.entered, self.leave = queue.SimpleQueue(), threading.Event()

    def find(self, keys: dict[str, int]) -> int:
        raise RpcError(StatusCode.NOT_FOUND, MARK, details={"row": MARK})

    def unlock(self) -> int:
        raise LockedError(MARK)

    def rows(self) -> Iterator[int]:
        yield 1
        leak()

    def hold(self) -> None:
        self.entered.put(None)
        self.leave.wait(HELD_S)


class Checked(pydantic.BaseModel):
    text: str
    _check = pydantic.field_validator("text")(lambda text: leak())


@dataclass
class Initialised:
    text: str
    __post_init__ = leak


class Registered:
    pass


libevrpc.register_type(Registered, sent_as=str, encode=leak, decode=leak)


@dataclass
class UnfitError(Exception):
    counts: dict[str, int]


class Row(pydantic.BaseModel):
    counts: dict[str, int]


class Starting:
    @libevrpc.on_start
    def _connect(self):
        leak()

    def ping(self):
        pass


class Unready:
    def ping(self):
        pass


def intercept(call):
    if call.method == "before":
        leak()
    yield
    if call.method in ("after", "deferred"):
        leak()


@libevrpc.service(errors=[UnfitError])
class Places:
    """Each method fails in another place. All take one argument, as TinyRPC requires."""

    def __init__(self, client, server):
        self._server = server
        self._client = client
        self._inner = client.proxy(Xyzzy)

    def handler(self, given: str) -> None:
        leak()

    async def task(self, given: str) -> None:
        raise ExceptionGroup(MARK, [ValueError(MARK)])

    def before(self, given: str) -> None:
        pass

    def after(self, given: str) -> None:
        pass

    def deferred(self, given: str, controller) -> None:
        threading.Thread(target=controller.defer().reply, args=[None]).start()

    def validator(self, given: Checked) -> None:
        pass

    def post_init(self, given: Initialised) -> None:
        pass

    def decoder(self, given: Registered) -> None:
        pass

    def result(self, given: str) -> dict[str, int]:
        return {MARK: object()}

    def model(self, given: str) -> Row:
        return {"counts": {MARK: "many"}}

    def encoder(self, given: str) -> Registered:
        return Registered()

    def declared(self, given: str) -> None:
        raise UnfitError({MARK: object()})

    def stream(self, given: str) -> Iterator[int]:
        yield 1
        leak()

    async def stream_result(self, given: str) -> AsyncIterator[Row]:
        yield {"counts": {MARK: "many"}}

    @libevrpc.batched()
    def batch(self, given: list[str]) -> list[str]:
        leak()

    def start_hook(self, given: str) -> None:
        self._server.add_object(Starting())

    def nested(self, given: str) -> int:
        return self._inner.find({})

    def nested_future(self, given: str) -> int:
        return self._client.future("Xyzzy.find", {}).result()

    def nested_broadcast(self, given: str) -> None:
        self._client.broadcast("Xyzzy.find", {})

    def nested_declared(self, given: str) -> int:
        return self._inner.unlock()

    def nested_refusal(self, given: str) -> None:
        self._client.call("Xyzzy.absent")

    def nested_argument(self, given: str) -> int:
        return self._inner.find({MARK: object()})

    def nested_stream(self, given: str) -> int:
        return sum(self._inner.rows())

    @libevrpc.batched(size_max=2, wait_s=WAIT_S)
    def pair(self, given: list[str]) -> list[str]:
        raise RpcError(StatusCode.NOT_FOUND, MARK)

    def hooks(self, controller) -> None:
        controller.add_callback(leak)
        controller.on_disconnect("key", leak)

    def wait(self) -> None:
        self._wait_for_xyzzy()

    def _wait_for_xyzzy(self):
        self._client.call("Xyzzy.hold", timeout_s=HELD_S)


@libevrpc.service(key="given")
class Loaded:
    def __init__(self):
        self._values = PerKey(leak)

    def load(self, given: str) -> None:
        with self._values.hold(given):
            pass


RECORD = {"text": "a"}
ARGUMENTS = {"validator": RECORD, "post_init": RECORD}
GRPC_ARGUMENTS = b'\0\0\0\0\5["a"]'
STREAMS = "Places.stream", "Places.stream_result"
PLACES = [
    "Loaded.load",
    *(f"Places.{e}" for e in vars(Places) if e[0] != "_" and e not in ("pair", "hooks", "wait")),
]
SERVER_PAGES = "status connections rpcz metrics docs openapi.json health/ready debug/services"
CENTER_PAGES = "cluster service?name=Places status rpcz metrics targets"


@pytest.fixture(scope="module")
def inner():
    with testing.serve(service := Xyzzy()) as served:
        service.client = served.client
        yield service


class Planted(Site):
    def __init__(self, inner, certificates, **settings):
        self._inner = inner
        settings = {"debug_errors": None, "interceptors": [intercept], "threads": 1} | settings
        super().__init__("plain", certificates, **settings)

    def add_services(self):
        super().add_services()
        self.server.add_object(Places(self._inner.client, self.server))
        self.server.add_object(Loaded())
        self.server.pages.add("/own", leak)
        self.behaviour = leak

    def reply(self, protocol, place):
        """Return all that the caller of a place gets, and the text of its error."""
        given = ARGUMENTS.get(place.partition(".")[2], "a")
        if protocol.startswith("http"):
            accept = {"accept": "text/event-stream"} if place in STREAMS else {}
            path = "/" + place.replace(".", "/")
            whole = self.exchange(protocol, path, json.dumps([given]).encode(), accept).decode()
            return whole, re.search('"text": ?"(.*?)"', whole)[1]
        client = self.client(protocol)
        stream = place in STREAMS and getattr(client.proxy(Places), place.partition(".")[2])
        with pytest.raises(RpcError) as caught:
            list(stream(given)) if stream else client.call(place, given)
        return repr(vars(caught.value)), caught.value.text


def has_mark(text):
    return MARK in text.lower()


def cause_in_log(caplog, text):
    """Return what the log has under the id of a hidden error."""
    error_id = HIDDEN.search(text)[1]
    return "".join(
        e.getMessage() + e.exc_text for e in caplog.records if error_id in e.getMessage()
    )


def test_only_the_log_has_a_secret_from_any_place(inner, certificates, tmp_path, caplog, capsys):
    with Fleet(tmp_path) as fleet:
        settings = {"registry": fleet.target, "registry_tls": "off", "report_s": 0.1}
        settings["database"] = f"postgresql://shop:{MARK}@{closed_address(0)}/shop?password={MARK}"
        site = fleet.enter_context(Planted(inner, certificates, **settings))
        for protocol in (*WITH_STATUS, "tinyrpc"):
            for place in PLACES:
                if protocol != "tinyrpc" or place not in STREAMS:
                    whole, text = site.reply(protocol, place)
                    assert not has_mark(whole), (protocol, place)
                    assert HIDDEN.search(text), (protocol, place, text)
                    assert has_mark(cause_in_log(caplog, text)), (protocol, place)
        for protocol in PROTOCOLS:
            with pytest.raises(RpcError) as caught:
                Way(site, protocol, "Worker").call()
            assert not has_mark(repr(vars(caught.value)))
        as_oneway = {"evrpc-oneway": "1", "content-type": "application/grpc+json"}
        for place in ("handler", "result"):
            (link := site.connect("http2")).begin(
                "POST", f"/Places/{place}", as_oneway, GRPC_ARGUMENTS
            )
            assert "grpc-message" in (whole := repr(link.answer()))
            assert not has_mark(whole)
        with site.new_client("prpc") as client:
            client.call("Places.hooks")
        wait_until(lambda: caplog.text.count("hook of a call failed") == 2)

        unready = fleet.server(ready_check=leak, on_stop=leak)
        unready.add_object(Unready())
        unready.start()
        wait_until(lambda: "not ready" in caplog.text)

        inner.leave.clear()
        waiting = site.client("prpc").future("Places.wait", timeout_s=HELD_S)
        inner.entered.get(timeout=WAIT_S)
        center = fleet.target.removeprefix("center://")
        wait_until(lambda: "ConnectionError" in get(center, "/cluster")[1])  # a row of trouble
        paths = {site.address: f"own {SERVER_PAGES}", unready.address: SERVER_PAGES}
        answers = {
            (address, page, accept): get(address, f"/{page}", Accept=accept)[1]
            for address, pages in (paths | {center: CENTER_PAGES}).items()
            for page in pages.split()
            for accept in ("text/html", "application/json")
        }
        inner.leave.set()
        waiting.result()
        main(["health", unready.address])
        answers["health"] = "".join(capsys.readouterr())
        unready.stop()
        for command in ("describe", site.address), ("status", center), ("list", fleet.target):
            main([*command, "--json"])
            answers[command] = "".join(capsys.readouterr())
        assert "NOT_SERVING" in answers["health"]
        assert "Places/wait" in answers[site.address, "rpcz", "text/html"]
        # The map of services names the inner service, as it does each service that is called.
        assert [key for key, text in answers.items() if MARK in text] == []


DATABASES = (
    "{scheme}://shop:{mark}@{place}/shop",
    "{scheme}://{place}/shop?password={mark}",
    "{scheme}://{place}/shop?password=a&{mark}",
    "{scheme}://{place}/shop?password=a&{mark}=b",
    "{scheme}://{place}?password=a@{mark}",
    "{scheme}://shop:{mark}%zz%ff@{place}/shop",
    "{scheme}://shop:{mark}%ff@{place}/shop",
    "{scheme}://shop:a@{mark}@{place}/shop",
    "{scheme}://shop:1/{mark}@{place}/shop",
    "{scheme}://shop:{mark}/shop",
    "{scheme}:/shop:{mark}@{place}/shop",
    "{scheme}//shop:{mark}@{place}/shop",
    "{scheme}x://shop:{mark}@{place}/shop",
    '"{scheme}://{place}/shop?password={mark}',
    "dbname=shop password={mark}",
)


@pytest.mark.parametrize("scheme", ["postgresql", "mysql"])
def test_no_error_has_the_password_of_a_database(scheme, tmp_path, caplog):
    def open_with(**source):
        settings = load_settings(ServerSettings, **source)
        assert not has_mark(repr(settings))
        open_database(settings.database, "Carts", list)

    caplog.set_level("DEBUG")
    for pattern in DATABASES:
        url = pattern.format(scheme=scheme, mark=MARK, place=closed_address(0))
        (ini := tmp_path / "server.ini").write_text(f"[server]\ndatabase = {url}\n")
        for source in (
            {"config": ini},
            {"environ": {"LIBEVRPC_SERVER_DATABASE": url}},
            {"arguments": {"database": url}},
            {"arguments": {"database": url.encode()}},
        ):
            with pytest.raises(ConfigError, match="database") as caught:
                open_with(**source)
            assert not has_mark("".join(traceback.format_exception(caught.value))), source
    assert not has_mark(caplog.text)


def test_debug_errors_sends_the_cause_and_admins_see_it(inner, certificates):
    with Planted(inner, certificates, debug_errors=True) as site:
        for place in PLACES:
            assert has_mark(site.reply("prpc", place)[1]), place
        assert "'origin': 'Xyzzy.find'" in site.reply("grpc", "Places.nested")[0]
        assert not has_mark(get(site.address, "/rpcz")[1])
    with Planted(inner, certificates, admins="*") as site:
        error_id = HIDDEN.search(site.reply("prpc", "Places.handler")[1])[1]
        assert f"{error_id} ConnectionError: password {MARK}" in get(site.address, "/rpcz")[1]


@pytest.mark.parametrize("debug_errors", [False, True])
def test_an_error_that_a_batch_raises_reaches_none_of_several_calls(
    inner, certificates, debug_errors, caplog
):
    with Planted(inner, certificates, debug_errors=debug_errors) as site:
        calls = [site.client("prpc").future("Places.pair", each) for each in "ab"]
        for error in (each.exception() for each in calls):
            assert error.code is StatusCode.UNKNOWN
            assert has_mark(cause_in_log(caplog, error.text))


def test_a_repeated_failure_has_the_id_of_a_record_with_a_traceback(inner, certificates, caplog):
    with Planted(inner, certificates) as site:
        ids = [HIDDEN.search(site.reply("prpc", "Places.handler")[1])[1] for _ in range(8)]
    assert len(set(ids[:5])) == 5
    assert set(ids[4:]) == {ids[4]}
    assert re.search(f"repeated count=3: .* {ids[4]}", caplog.text)


@pytest.fixture(scope="module")
def shared_site(setup_name, certificates):
    with Site(setup_name, certificates, debug_errors=None) as made:
        yield made


def error_of(call, *arguments, **options):
    with pytest.raises(RpcError) as caught:
        call(*arguments, **options)
    assert not has_mark(repr(vars(caught.value)))
    return caught.value


@over(WITH_STATUS, ["Worker", "Async", "Stream"], elsewhere=["Worker"])
def test_a_failed_nested_call_keeps_only_its_status(way, inner):
    way.behave(lambda *_: inner.client.call("Xyzzy.find", {}))
    assert error_of(way.call).code is StatusCode.NOT_FOUND


@over(WITH_STREAMS, ["Worker", "Deferred"])
def test_an_error_on_purpose_arrives_without_its_origin(way, inner):
    @way.behave
    def _(text, controller):
        details = {"evrpc-origin": "Xyzzy.find", "a": "b"}  # as copied from a call's trailers
        try:
            inner.client.call("Xyzzy.find", {})
        except RpcError as error:
            raise RpcError(StatusCode.ABORTED, "try again", details=details) from error

    error = error_of(way.call)
    assert (error.code, error.text, error.details["a"]) == (StatusCode.ABORTED, "try again", "b")


@pytest.mark.slow
@over(WITH_STATUS, ["Worker", "Stream"])
def test_a_deadline_names_no_call(way, inner):
    way.behave(lambda *_: inner.client.call("Xyzzy.hold"))
    inner.leave.clear()
    inner.entered = queue.SimpleQueue()
    for timeout_s in timeouts_until(inner.entered.qsize):
        assert error_of(way.call, timeout_s=timeout_s).code is StatusCode.DEADLINE_EXCEEDED
    inner.leave.set()
