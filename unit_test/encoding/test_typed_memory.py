"""The memory that a typed message takes is within the limit, or the message is refused."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.live
PROGRAM = """
import collections, contextlib, dataclasses, decimal, json, os, pathlib, resource
import msgspec, pydantic
from libevrpc import RpcError
from libevrpc.encoding import values
from libevrpc.encoding.typed.codec import Codec

values.VALUES_MAX = 100_000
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

def decoded_in_a_child(codec, payload):
    reading, writing = os.pipe()
    if not os.fork():
        with contextlib.suppress(RpcError):
            codec.decode(msgspec.msgpack.encode([item]))  # loads the pages of the libraries
        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        with contextlib.suppress(RpcError):
            codec.decode(payload)
        os.write(writing, b"%d" % (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before))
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


def test_the_longest_accepted_message_and_a_longer_one_stay_within_the_limit():
    printed = subprocess.run([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, check=True)
    shares = json.loads(printed.stdout)
    assert {name: each for name, each in shares.items() if max(each) > 1} == {}
    assert min(shares[name][0] for name in ("empty sets", "models")) > 0.4  # else it is too strict
