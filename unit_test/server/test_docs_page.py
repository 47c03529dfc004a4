"""`/docs`."""

import json
import queue
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Annotated
from urllib.request import ProxyHandler, build_opener

import msgspec
import pydantic
import pytest

import libevrpc
from libevrpc import HttpReply, RpcError, StatusCode, testing
from libevrpc.call.contract import contract_of
from libevrpc.call.service import services_in
from libevrpc.gen import health_pb2
from libevrpc.server.monitoring.docs import docs_page
from libevrpc.server.server import parts_of
from libevrpc.server.services.offers import ObjectOffer
from unit_test.support.manual import ROOT, blocks_of
from unit_test.support.pages import get
from unit_test.support.rpc import ECHO, WAIT_S, echo_pb2, wait_until

pytestmark = pytest.mark.live

HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"]
HOSTILE = "</script><!--<script><img src=x>"
LONG = 2**63 - 1
CLERK = "c" * 32
OWNER = "o" * 32


@dataclass
class Line:
    item: Annotated[str, msgspec.Meta(description=HOSTILE, max_length=99)]
    count: int


@dataclass
class SoldOutError(Exception):
    left: int


@libevrpc.service(name="läden.Shop", errors={SoldOutError: StatusCode.FAILED_PRECONDITION})
class Shop:
    """Takes orders."""

    def __init__(self):
        self.news = queue.Queue()

    def place(self, line: Line, controller) -> Line:
        """Place a `line`.

        </script><!--<script><img src=x>
        """
        if line.count < 0:
            raise SoldOutError(LONG)
        controller.response_fields["seen"] = controller.metadata.get("user", "")
        return line

    def follow(self) -> Iterator[str]:
        while texts := self.news.get(timeout=WAIT_S):
            if isinstance(texts, RpcError):
                raise texts
            yield from texts

    def upload(self, lines: Iterator[Line]) -> int:
        return 0

    def refund(self) -> bool:
        return True


class Plain:
    def add(self, one, other, *more):
        """Not for callers."""


class EchoBase:
    def echo(self, request):
        """The comment in the .proto."""


class Echo(EchoBase):
    def echo(self, request):
        return echo_pb2.EchoResponse(response=request.request)


def described_in(page):
    return json.loads(re.search(r'id="data">(.*?)</script>', page)[1])


def methods_in(page):
    services = described_in(page)["services"]
    return {each["name"]: each for service in services for each in service["methods"]}


def test_it_describes_each_kind_of_service():
    with testing.serve(Shop(), Plain(), (Echo(), ECHO)) as served:
        with build_opener(ProxyHandler({})).open(f"http://{served.address}/docs") as reply:
            page, policy = reply.read().decode(), reply.headers["Content-Security-Policy"]
        assert '<a href="docs">' in get(served.address, "/status", Accept="text/html")[1]
    assert "default-src 'none'" in policy
    assert "frame-ancestors 'none'" in policy
    described, methods = described_in(page), methods_in(page)
    assert [(each["name"], each["kind"], each["doc"]) for each in described["services"]] == [
        ("läden.Shop", "typed service", "Takes orders."),
        ("Plain", "plain object", ""),
        ("echo.EchoService", "protobuf service", ""),
    ]
    for name, doc, example, types in (
        (
            "place",
            f"Place a `line`.\n\n{HOSTILE}",
            {"line": {"item": "", "count": 0}},
            "count: int",
        ),
        ("add", "", {"one": None, "other": None}, ""),
        ("Echo", "The comment in the .proto.", {"request": ""}, "message EchoResponse"),
    ):
        method = methods[name]
        assert (method["doc"], json.loads(method["example"])) == (doc, example)
        assert types in "".join(described["types"][each] for each in method["types"])
    assert HOSTILE not in page
    assert [name for name, each in methods.items() if each["refusal"]] == ["upload"]


@pytest.mark.parametrize(
    "filler",
    ["Missing associated documentation comment in .proto file.", f"{HEALTH.full_name}.Watch"],
)
def test_what_no_author_has_written_is_no_docstring(filler):
    def watch(request):
        yield from ()

    watch.__doc__ = filler
    with testing.serve(
        ({"Check": partial(lambda request: None), "Watch": watch}, HEALTH)
    ) as served:
        methods = methods_in(get(served.address, "/docs")[1])
    assert [(each["doc"], each["streams"]) for each in methods.values()] == [
        ("", False),
        ("", True),
    ]


def test_methods_without_an_entry_or_a_descriptor():
    """A service is offered before it is served, and grpcio's handlers may take mere bytes."""
    served = testing.serve((Echo(), ECHO))
    entry = parts_of(served.server).services.methods.by_name[ECHO.full_name, "Echo"]
    offer = ObjectOffer.empty("Raw")
    for name in ("Echo", "New"):
        offer.add_method(name, "(bytes)", entry.streams)
    page = docs_page([offer, HEALTH], {("Raw", "Echo"): entry}, [], False).body.decode()
    [(name, method)] = methods_in(page).items()
    assert (name, "lacks its descriptor" in method["refusal"]) == ("Echo", True)


Tag = Annotated[str, pydantic.Field(pattern="^[a-z]+$")]


class Parcel(pydantic.BaseModel):
    grams: int = pydantic.Field(gt=0, le=500, description="The weight.", alias="g")
    tags: dict[Tag, list[Tag]] = pydantic.Field(max_length=3)
    note: Annotated[str, pydantic.Field(description="For the driver.")] | None = None
    plain: int = 0


def test_it_has_the_descriptions_and_limits_of_fields():
    @libevrpc.service
    class Post:
        def send(self, one: Parcel, days: Annotated[int, msgspec.Meta(ge=1)] | str) -> Line: ...

    with testing.serve(Post()) as served:
        page = get(served.address, "/docs")[1]
    types = described_in(page)["types"]
    assert sorted(row for each in methods_in(page)["send"]["fields"] for row in types[each]) == [
        ["Line.item", "length ≤ 99", HOSTILE],
        ["Parcel.g", "> 0\n≤ 500", "The weight."],
        ["Parcel.note", "", "For the driver."],
        ["Parcel.tags", "length ≤ 3\nkeys: matches ^[a-z]+$\nitems: items: matches ^[a-z]+$", ""],
        ["days", "≥ 1", ""],
    ]


def test_it_is_one_of_the_monitor_pages():
    with testing.serve(Shop(), monitor_pages=False) as served:
        status, text = get(served.address, "/docs")
    assert (status, "monitor_pages is off" in text) == (404, True)


def test_a_program_keeps_its_own_page_and_service():
    @libevrpc.service(name="docs")
    class Documents:
        def count(self) -> int:
            return 7

    with testing.serve(Documents()) as served:
        assert get(served.address, "/docs/count", "{}") == (200, "7")
        served.server.pages.add("/docs", lambda request: HttpReply.text(200, "mine"))
        assert get(served.address, "/docs") == (200, "mine")


def test_a_withheld_page_has_no_link():
    with testing.serve(Shop()) as served:
        served.server.pages._withhold_("docs")
        assert get(served.address, "/docs")[0] == 404
        assert 'href="docs"' not in get(served.address, "/status", Accept="text/html")[1]


# -- in a browser ---------------------------------------------------------------------------


class Row:
    """One method on the page."""

    def __init__(self, browser, name, service="l%C3%A4den.Shop"):
        self._browser = browser
        self._row = browser.find_element("id", f"{service}/{name}")
        self.press("summary")
        wait_until(lambda: self.texts(".body"))

    def texts(self, selector):
        script = "return [...arguments[0].querySelectorAll(arguments[1])].map(e => e.textContent)"
        return self._browser.execute_script(script, self._row, selector)

    def press(self, selector):
        self._row.find_element("css selector", selector).send_keys("\n")

    def call(self, request=None):
        if request is not None:
            fill(self._browser, self._row.find_element("tag name", "textarea"), request)
        self.press(".send")

    def ends_with(self, status):
        """Return the output of the call."""
        wait_until(lambda: self.texts(".stop:disabled"))
        assert self.texts(".status b") == [status]
        return self.texts(".output")[0]


def fill(browser, field, text):
    browser.execute_script("arguments[0].value = arguments[1]", field, text)


def check_calls(browser):
    place = Row(browser, "place")
    assert HOSTILE in place.texts(".doc")[0]
    assert place.texts(".fields td") == ["Line.item", "length ≤ 99", HOSTILE]
    place.call()
    place.ends_with("UNAUTHENTICATED")  # The password of the page opens no calls.
    fill(browser, browser.find_element("id", "token"), CLERK)
    fill(browser, browser.find_element("id", "headers"), "X-Meta-User: ann")
    line = {"item": f'{HOSTILE} "ü", [\\', "count": LONG}
    place.call(json.dumps({"line": line}))
    assert "Metadata seen: ann" in place.ends_with("OK")
    assert place.texts(".output pre") == [json.dumps(line, indent=2, ensure_ascii=False)]
    [command] = place.texts(".curl pre")
    assert (str(LONG) in command, "$TOKEN" in command, CLERK in command) == (True, True, False)
    place.call('{"line": {"item": "", "count": -1}}')
    failure = place.ends_with("FAILED_PRECONDITION")
    assert f'Declared exception SoldOutError{{\n  "left": {LONG}\n}}' in failure

    echo = Row(browser, "Echo", ECHO.full_name)
    echo.call('{"request": "größe"}')
    assert '"response": "größe"' in echo.ends_with("OK")
    assert Row(browser, "upload").texts("form") == []


def check_streams(browser, shop, server):
    follow = Row(browser, "follow")
    follow.call()
    shop.news.put([HOSTILE])
    wait_until(lambda: follow.texts("li") == [f'"{HOSTILE}"'])  # The handler has not ended.
    shop.news.put(["x" * 1_000_000])  # It arrives in several parts.
    shop.news.put(None)
    follow.ends_with("OK")
    assert follow.texts("li")[1] == f'"{"x" * 4999} … and 995002 more characters'

    follow.call()
    shop.news.put(None)
    assert follow.ends_with("OK") == "No responses"

    follow.call()
    shop.news.put(["a"])
    shop.news.put(RpcError(StatusCode.ABORTED, "no more"))
    assert "no more" in follow.ends_with("ABORTED")
    assert follow.texts("li") == ['"a"']

    follow.call()
    shop.news.put(map(str, range(500)))
    wait_until(lambda: follow.texts("li") == [f'"{each}"' for each in range(300, 500)])
    browser.switch_to.active_element.send_keys("\n")  # The focus has moved to Stop.
    assert "500 responses" in follow.ends_with("Stopped")
    wait_until(lambda: server.statistics().cancelled == 1)
    shop.news.put(None)


def check_access_rules(browser):
    refund = Row(browser, "refund")
    assert refund.texts(".badge") == ["restricted"]
    refund.call()
    assert "clerk may not call" in refund.ends_with("PERMISSION_DENIED")
    fill(browser, browser.find_element("id", "token"), OWNER)
    refund.call()
    assert refund.ends_with("OK").startswith("true")


def check_the_services_of_the_readme(browser):
    names = {"__name__": __name__}
    for block in blocks_of((ROOT / "README.md").read_text()):
        if "@libevrpc.service" in block.text:
            exec(block.text, names)
    kinds = [each for each in names.values() if isinstance(each, type) and services_in(each)]
    assert kinds
    with testing.serve(*(each() for each in kinds)) as served:
        browser.get(f"http://{served.address}/docs")
        for kind in kinds:
            for name in contract_of(kind).methods:
                (row := Row(browser, name, kind.__name__)).call()
                row.ends_with("OK")


def check_changed_methods(browser):
    @libevrpc.service(name="Till")
    class Old:
        def same(self) -> int:
            return 1

        def add(self, one: int) -> int: ...
        def gone(self) -> int: ...

    @libevrpc.service(name="Till")
    class New:
        def same(self) -> int: ...

        def add(self, one: int, other: int = 2) -> int:
            return one + other

    def texts(selector):
        script = "return [...document.querySelectorAll(arguments[0])].map(e => e.textContent)"
        return browser.execute_script(script, selector)

    with testing.serve(Old()) as served:
        browser.get(f"http://{served.address}/docs")
        (same := Row(browser, "same", "Till")).call()
        assert same.ends_with("OK") == "1"
        Row(browser, "add", "Till")
        fill(browser, browser.find_element("css selector", "[id='Till/add'] textarea"), '{"one":5}')
        served.server.remove_service("Till")
        served.server.add_object(New())
        signatures = ["same() -> int", "add(one: int, other: int = 2) -> int"]
        wait_until(lambda: texts(".method > summary > code") == signatures)
        wait_until(lambda: len(texts(".send")) == 2)
        browser.find_element("css selector", "[id='Till/add'] .send").send_keys("\n")
        wait_until(lambda: texts(".output") == ["1", "7"])


@pytest.mark.slow
def test_in_a_browser(browser, tmp_path):
    (path := tmp_path / "tokens").touch(0o600)
    path.write_text(f"# name: clerk\n{CLERK}\n# name: owner\n{OWNER}\n")
    shop, allow = Shop(), {"läden.Shop.refund": "owner", "*": "*"}
    with testing.serve(
        shop, (Echo(), ECHO), token_file=str(path), allow=allow, admins="clerk"
    ) as served:
        assert get(served.address, "/docs")[0] == 401
        browser.get(f"http://user:{CLERK}@{served.address}/docs")
        check_calls(browser)
        check_streams(browser, shop, served.server)
        check_access_rules(browser)
        browser.find_element("id", "filter").send_keys("shop.ref")
        shown = browser.find_elements("css selector", ".method:not([hidden]) > summary b")
        assert [each.text for each in shown] == ["refund"]
        assert browser.find_elements("tag name", "img") == []
    check_the_services_of_the_readme(browser)
    check_changed_methods(browser)
    # Chromium logs each refused call, and nothing else may be there.
    assert [each for each in browser.get_log("browser") if each["source"] != "network"] == []
