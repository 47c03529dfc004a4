"""An invalid request lists all its invalid fields in the details of its error."""

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated

import msgspec
import pytest
from pydantic import BaseModel, Field, field_validator

import libevrpc
from libevrpc import RpcClient, RpcError, StatusCode
from libevrpc.call.contract import contract_of
from libevrpc.cli.main import main
from libevrpc.cli.output import print_error
from libevrpc.encoding.typed import invalid_fields
from libevrpc.encoding.typed.writing import JSON, MSGPACK

Positive = Annotated[int, msgspec.Meta(gt=0)]
checked = []


class Product(BaseModel):
    sku: str = Field(min_length=1)
    stock: int = Field(ge=0, alias="inStock")

    @field_validator("sku")
    @classmethod
    def _known(cls, sku):
        checked.append(sku)
        if sku == "bug":
            raise KeyError(sku)
        return sku


@dataclass
class Line:
    item: str
    count: Positive


@dataclass
class Span:
    start: int
    end: int

    def __post_init__(self):
        checked.append(self.start)
        if self.end < self.start:
            raise ValueError("it ends before its start")


@dataclass
class Node:
    value: int
    next: Node | None = None
    spans: tuple[Span, ...] = ()


@libevrpc.service
class Catalog:
    def add(self, shelf: int, product: Product) -> None: ...
    def order(
        self,
        lines: list[Line],
        gift: Line | None = None,
        prices: dict[str, float] | None = None,
        pair: tuple[int, str] = (0, ""),
        span: Span | None = None,
        tags: Annotated[list[str], msgspec.Meta(max_length=1)] = (),
    ) -> None: ...
    def move(self, product: Product, shelf: int) -> None: ...
    def link(self, node: Node) -> None: ...
    def load(self, lines: Iterator[Line]) -> None:
        list(lines)


def fields_of(error):
    return [each["field"] for each in json.loads(error.details["invalid-fields"])]


@pytest.fixture(params=[JSON, MSGPACK])
def refusal(request):
    """Give a function that returns the error of a request."""
    encode = msgspec.json.encode if request.param == JSON else msgspec.msgpack.encode

    def refuse(method, message):
        with pytest.raises(RpcError) as caught:
            contract_of(Catalog).methods[method].decode_request(encode(message), request.param)
        assert caught.value.code is StatusCode.INVALID_ARGUMENT
        return caught.value

    return refuse


def test_a_model_lists_its_fields_and_the_text_names_the_first(refusal):
    error = refusal("add", {"shelf": 1, "product": {"sku": "", "inStock": -1}})
    assert error.text == "product.sku: String should have at least 1 character (and 1 more)"
    assert list(error.details) == ["invalid-fields"]
    assert json.loads(error.details["invalid-fields"]) == [
        {"field": "product.sku", "problem": "String should have at least 1 character"},
        {"field": "product.inStock", "problem": "Input should be greater than or equal to 0"},
    ]


@pytest.mark.parametrize("shelf", [1, "top"])
def test_the_validators_of_an_invalid_model_run_once(refusal, shelf):
    checked.clear()
    error = refusal("add", {"shelf": shelf, "product": {"sku": "nut"}})
    assert fields_of(error) == ["shelf"] * (shelf != 1) + ["product.inStock"]
    assert checked == ["nut"]


def test_parameters_dataclasses_and_containers_are_searched(refusal):
    message = {
        "lines": [{"item": 1, "count": 0}, {"item": "nut", "count": 1}, {}, 5],
        "gift": {"item": None, "count": -1},
        "prices": {"nut": "low", "bolt": 1.5},
        "pair": ["a", 1],
        "span": {"start": 2, "end": 1},
        "colour": "red",
    }
    assert fields_of(refusal("order", message)) == [
        *("lines[0].item", "lines[0].count", "lines[2].item", "lines[2].count", "lines[3]"),
        *("gift.item", "gift.count", "prices.nut", "pair[0]", "pair[1]", "span", "colour"),
    ]


def test_positional_unknown_and_missing_arguments_are_listed(refusal):
    assert fields_of(refusal("add", ["top", {"sku": "nut"}])) == ["shelf", "product.inStock"]
    error = refusal("add", {"self": 1})
    assert error.text.startswith("arguments do not fit add(")
    assert fields_of(error) == ["shelf", "product", "self"]
    assert fields_of(refusal("order", {"lines": [], "pair": [1]})) == ["pair"]
    assert fields_of(refusal("add", 5)) == [""]


def test_a_fault_of_a_validator_does_not_hide_the_refusal(refusal):
    error = refusal("add", {"shelf": "top", "product": {"sku": "bug", "inStock": 1}})
    assert (fields_of(error), error.details["invalid-fields-cut"]) == (["shelf"], "true")


def test_the_first_problem_is_listed_although_it_is_in_no_part(refusal):
    error = refusal("order", {"lines": [], "tags": ["a", "b", 3]})
    assert len(problems := error.details["invalid-fields"].split("}, ")) <= 2
    assert error.text.partition(": ")[2] in problems[0]
    assert fields_of(error)[-1] == "tags[2]"


def test_a_nested_request_is_not_read_once_for_each_level(refusal):
    message = {"spans": [{"start": 1, "end": 2}] * 5000, "value": "x"}
    for _ in range(12):
        message = {"next": message, "value": 1}
    checked.clear()
    refusal("link", {"node": message})
    assert 5000 <= len(checked) <= 6 * 5000


def chain(depth):
    return {"value": "x", "next": chain(depth - 1)} if depth else None


GOOD, BAD = {"item": "nut", "count": 1}, {"item": "nut", "count": 0}


@pytest.mark.parametrize(
    ("method", "message", "first"),
    [
        ("order", {"lines": [BAD] * 500}, "lines[0].count"),
        ("order", {"lines": [*[GOOD] * 6000, BAD, BAD]}, "lines[6000].count"),
        ("order", {"lines": [{"item": "x" * 300_000, "count": 0}, BAD]}, "lines[0].count"),
        ("order", {"lines": [], "prices": {f"{n}\u4e2d" * 99: "" for n in range(50)}}, "prices.0"),
        ("link", {"node": chain(40)}, "node.value"),
    ],
)
def test_the_list_has_bounds_and_says_that_it_was_cut(refusal, method, message, first):
    error = refusal(method, message)
    assert fields_of(error)[0].startswith(first)
    assert len(error.details["invalid-fields"].encode("ascii")) <= invalid_fields.LIST_BYTES_MAX
    assert error.details["invalid-fields-cut"] == "true"


@pytest.mark.parametrize(("spare", "entries"), [(1, 3), (0, 3), (-1, 2)])
def test_the_list_may_fill_its_bytes_but_one(refusal, monkeypatch, spare, entries):
    size = len(refusal("order", {"lines": [BAD] * 3}).details["invalid-fields"])
    monkeypatch.setattr(invalid_fields, "LIST_BYTES_MAX", size + 1 + spare)
    error = refusal("order", {"lines": [BAD] * 3})
    assert (len(fields_of(error)), "invalid-fields-cut" in error.details) == (entries, spare < 0)


@pytest.mark.parametrize(("depth", "is_cut"), [(14, False), (15, False), (16, True)])
def test_the_search_goes_sixteen_levels_deep(refusal, depth, is_cut):
    error = refusal("link", {"node": chain(depth)})
    assert (len(fields_of(error)), "invalid-fields-cut" in error.details) == (depth, is_cut)


@pytest.mark.parametrize(("spare", "is_cut"), [(1, False), (0, False), (-1, True)])
def test_each_part_and_each_problem_counts_as_64_bytes_of_the_search(monkeypatch, spare, is_cut):
    product = b'{"sku":"","inStock":-1}'
    needed = (len(product) + 64) + 2 * 64 + (len(b"0") + 64)
    monkeypatch.setattr(invalid_fields, "READ_BYTES_MAX", needed + spare)
    method = contract_of(Catalog).methods["move"]
    with pytest.raises(RpcError) as caught:
        method.decode_request(b'{"product":%b,"shelf":0}' % product, JSON)
    assert ("invalid-fields-cut" in caught.value.details) == is_cut


def test_a_malformed_message_has_no_fields():
    with pytest.raises(RpcError, match="body is not JSON") as caught:
        contract_of(Catalog).methods["add"].decode_request(b"{", JSON)
    assert caught.value.details == {}


@pytest.mark.live
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_the_list_reaches_a_proxy_also_from_a_stream(rpc_serve, wire):
    with RpcClient(rpc_serve(Catalog()).address, wire=wire) as client:
        for product in ({"sku": "", "inStock": -1}, Product.model_construct(sku="", stock=-1)):
            with pytest.raises(RpcError) as caught:
                client.proxy(Catalog).add(1, product)
            assert fields_of(caught.value) == ["product.sku", "product.inStock"]
        with pytest.raises(RpcError) as caught:
            client.proxy(Catalog).load(iter([Line("nut", 1), Line(5, 0)]))
        assert fields_of(caught.value) == ["lines.item", "lines.count"]


@pytest.mark.live
def test_the_list_reaches_an_http_caller(rpc_serve):
    url = f"http://{rpc_serve(Catalog()).address}/Catalog/add"
    request = urllib.request.Request(url, b"{}", {"Content-Type": "application/json"})
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
    with caught.value as reply:
        details = json.load(reply)["error"]["details"]
    assert [each["field"] for each in json.loads(details["invalid-fields"])] == ["shelf", "product"]


@pytest.mark.live
def test_the_command_line_shows_the_list(rpc_serve, capsys):
    words = ["call", rpc_serve(Catalog()).address, "Catalog.add"]
    missing = "this required field is missing"
    assert main(words) != 0
    assert capsys.readouterr().err.splitlines()[1:] == [
        f"  shelf: {missing}",
        f"  product: {missing}",
    ]
    main([*words, "--json"])
    assert json.loads(capsys.readouterr().out)["error"]["invalid_fields"] == [
        {"field": each, "problem": missing} for each in ("shelf", "product")
    ]


@pytest.mark.parametrize("text", ["name, age", "5", "[1, 2]", "[{}, {}]"])
def test_the_command_line_skips_a_list_of_another_form(text, capsys):
    print_error(RpcError(StatusCode.ABORTED, "no", details={"invalid-fields": text}), False)
    assert len(capsys.readouterr().err.splitlines()) == 1
