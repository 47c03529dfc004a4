"""The memory that a typed message takes is within the limit, or the message is refused."""

import json
import subprocess
import sys
from typing import Literal

import pydantic
import pytest

from libevrpc import RpcError
from libevrpc.encoding import values
from libevrpc.encoding.typed.codec import JSON, MSGPACK, Codec, encode

pytestmark = pytest.mark.live
PROGRAM = """
import collections, contextlib, dataclasses, decimal, json, os, pathlib, resource
import msgspec, psutil, pydantic
from libevrpc import RpcError
from libevrpc.encoding import values
from libevrpc.encoding.typed.codec import Codec

values.VALUES_MAX = 400_000
def model(count, field=(int, ...), prefix="f", **config):
    fields = {f"{prefix}{n}": field for n in range(count)}
    return pydantic.create_model("Model", **fields, __config__=config)
def record(*fields):
    return dataclasses.make_dataclass("Record", fields)
ITEMS = {
    "empty sets": (set[int], []),
    "sets": (frozenset[int], list(range(1000, 1020))),
    "sets in maps": (dict[str, set[int]], {"a": []}),
    "dataclasses": (record(("a", int)), {"a": 1}),
    "factories": (record(("a", set, dataclasses.field(default_factory=set))), {}),
    "decimals": (decimal.Decimal, 1),
    "paths": (pathlib.Path, "a"),
    "deques": (collections.deque, []),
    "models": (model(6), {f"f{n}": 1 for n in range(6)}),
    "empty models": (model(0), {}),
    "copied defaults": (model(1, (list, [[], [], [], []])), {}),
    "missing fields": (model(20), {}),
    "errors with copies": (model(20), {"other": "a" * 1000}),
    "unknown keys": (model(0, extra="forbid"), dict.fromkeys("abcdef", 1)),
    "wrong types": (model(1, (list[int], ...)), {"f0": ["a"] * 20}),
    "constraints": (pydantic.PositiveInt, 0),
    "unions": (model(5) | model(5, prefix="g") | int, {}),
}

def peak_kib():  # without the pages of libraries, which a child maps anew as it uses them
    mapped = psutil.Process().memory_info().shared // 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - mapped

def decoded_in_a_child(codec, payload):
    reading, writing = os.pipe()
    if not os.fork():
        with contextlib.suppress(RpcError):
            codec.decode(msgspec.msgpack.encode([item]))  # fills the caches
        before = peak_kib()
        with contextlib.suppress(RpcError):
            codec.decode(payload)
        os.write(writing, b"%d" % (peak_kib() - before))
        os._exit(0)
    os.close(writing)
    os.wait()
    return int(os.read(reading, 99)) * 1024

shares = {}
for name, (hint, item) in ITEMS.items():
    codec = Codec(list[hint])
    most = values.VALUES_MAX * 100 // codec.count([item] * 100)
    shares[name] = [
        decoded_in_a_child(codec, msgspec.msgpack.encode([item] * count)) / values.VALUES_MAX / 100
        for count in (most * 98 // 100, most * 2)
    ]
print(json.dumps(shares))
"""


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_the_longest_accepted_message_and_a_longer_one_stay_within_the_limit():
    printed = subprocess.run([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, check=True)
    shares = json.loads(printed.stdout)
    # The limit is 40 MB here, and Python takes memory from the system in arenas of 1 MiB.
    assert {name: each for name, each in shares.items() if max(each) > 1.1} == {}
    assert min(shares[name][0] for name in ("empty sets", "models")) > 0.4  # else it is too strict


Row = pydantic.create_model("Row", **{f"f{n}": (pydantic.NonNegativeInt, ...) for n in range(10)})


class Sum(pydantic.BaseModel):
    sign: Literal["+"]
    of: "Sum | Product | int"


class Product(pydantic.BaseModel):
    sign: Literal["*"]
    of: "Sum | Product | int"


def sums(depth, last):
    return {"sign": "+", "of": sums(depth - 1, last)} if depth else last


@pytest.mark.parametrize("kind", [MSGPACK, JSON])
@pytest.mark.parametrize(
    ("hint", "valid", "costly"),
    [
        (Sum, sums(12, 1), sums(12, None)),
        (dict[str, list[Row | None]], {"k" * 9000: [None] * 2000}, {"k" * 9000: [0] * 2000}),
        (pydantic.Json[list[Row]], "[]", json.dumps([{}] * 5000)),
        (list[Row], *([dict.fromkeys(Row.model_fields, n)] * 2500 for n in (1, -1))),
        (list[Row | dict[str, set[int]]], [{"a": []}] * 3000, [{"a": []}] * 25000),
    ],
    ids=["nested unions", "long path", "JSON in a text", "constraints", "model or dict"],
)
def test_only_the_message_that_takes_the_memory_is_refused(hint, valid, costly, kind, monkeypatch):
    monkeypatch.setattr(values, "VALUES_MAX", 100_000)
    assert Codec(hint).decode(encode(valid, kind), kind) is not None
    with pytest.raises(RpcError, match="count by the memory"):
        Codec(hint).decode(encode(costly, kind), kind)


def test_a_repeated_key_or_a_missing_end_hides_nothing(monkeypatch):
    monkeypatch.setattr(values, "VALUES_MAX", 1000)
    for end, words in (b'[]],"a":[]}', "same key twice"), (b"", "not JSON: Expecting value"):
        with pytest.raises(RpcError, match=words):
            Codec(dict[str, list[set[int]]]).decode(b'{"a":[' + b"[]," * 900 + end, JSON)
