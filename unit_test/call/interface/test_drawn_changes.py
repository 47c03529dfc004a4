"""The comparison passes no drawn change of a type that the real codecs fail or misread."""

import sys
from collections import Counter
from random import Random
from typing import Any

import pydantic
import pytest

import libevrpc
from libevrpc.call.contract import Contract, contract_of
from libevrpc.call.interface.changes import compare
from libevrpc.call.interface.describing import describe_contract
from libevrpc.call.interface.findings import Verdict
from libevrpc.encoding.protobufs import WithTypes
from libevrpc.encoding.typed.codec import JSON, MSGPACK
from unit_test.call.interface.drawn import (
    Shape,
    changed,
    draw,
    draw_untagged,
    has_arrived,
    hint_of,
    value_of,
)


def contract_for(shape: Shape) -> Contract:
    def take(self: Any, value: Any) -> None: ...
    def give(self: Any) -> Any: ...

    take.__annotations__ = {"value": hint_of(shape), "return": None}
    give.__annotations__ = {"return": hint_of(shape)}
    return contract_of(libevrpc.service(type("Drawn", (), {"take": take, "give": give})))


def carried(
    value: Any, sender: Contract, receiver: Contract, method: str, content_type: int
) -> Any:
    own, other = sender.methods[method], receiver.methods[method]
    if method == "give":
        reply = own.result.encode_checked(value, WithTypes(content_type, other.result.wishes))
        return other.result.decode(reply, content_type)
    request = own.encode_request(((), {"value": value}), content_type)
    with_table = WithTypes(content_type, f":{own.defaults.table}")
    return other.decode_request(request, with_table)[1]["value"]


def lost_value(
    random: Random, sender: tuple[Shape, Contract], receiver: tuple[Shape, Contract], *how: str
) -> str:
    """Return a value that arrives at its own version, but not at the other; else nothing."""
    method, needs = how

    def arrives(value: Any, at: tuple[Shape, Contract], content_type: int) -> bool:
        try:
            read = carried(value, sender[1], at[1], method, content_type)
        except libevrpc.RpcError:
            return False
        return has_arrived(value, sender[0], read, at[0], needs)

    for _ in range(6):
        value = value_of(random, sender[0])
        for content_type in (MSGPACK, JSON):
            if not arrives(value, receiver, content_type) and arrives(value, sender, content_type):
                return f"{value!r} in format {content_type}"
    return ""


def outcomes_of(seed: int) -> list[str]:
    """Check one drawn change in requests and in results; return what the comparison has said."""
    random = Random(seed)
    shapes = [draw(random) if seed % 3 else draw_untagged(random)]
    shapes.append(changed(random, shapes[0]))
    try:
        old, new = ((each, contract_for(each)) for each in shapes)
        for shape in shapes * 6:
            value_of(random, shape)
    except (
        TypeError,
        ValueError,
        pydantic.PydanticUserError,
        libevrpc.UsageError,
    ):  # such as a set of lists
        return []
    outcomes = []
    for method in ("take", "give"):
        before, after = (
            describe_contract("Drawn", each, {method: each.methods[method].function}, True)
            for _, each in (old, new)
        )
        assert compare([before], [before]) == [], seed
        verdicts = {each.verdict for each in compare([before], [after])}
        if verdicts & {Verdict.BREAKS, Verdict.CANNOT_TELL}:
            outcomes.append("refused")
            continue
        ends = (old, new) if method == "take" else (new, old)
        lost = lost_value(random, *ends, method, "sender" if method == "take" else "receiver")
        assert not lost, f"seed {seed} breaks {method} for {lost}: {shapes}"
        if Verdict.SERVERS_FIRST not in verdicts:
            lost = lost_value(
                random, *ends[::-1], method, "sender" if method == "take" else "neither"
            )
            assert not lost, f"seed {seed} needs servers first in {method} for {lost}: {shapes}"
        outcomes.append("passed" if before != after else "same")
    return outcomes


@pytest.mark.slow
@pytest.mark.untraced
def test_a_change_that_passes_carries_all_values() -> None:
    counts = Counter(each for seed in range(120) for each in outcomes_of(seed))
    assert min(counts["passed"], counts["refused"]) > 20


if __name__ == "__main__":  # It takes the number of seeds, and checks about 40 in a second.
    sys.stdout.write(
        f"{Counter(e for seed in range(int(sys.argv[1])) for e in outcomes_of(seed))}\n"
    )
