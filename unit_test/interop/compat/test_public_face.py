"""What programs could use of the released commits is still there, and is used alike."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from inspect import Parameter, Signature
from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]

Entry = Mapping[str, Any]

PROMISES = {
    "6495a93": "promised.json",
    "e0184ad": "promised_e0184ad.json",
    "34c4a97c": "promised_34c4a97c.json",
    "93a85fa3": "promised_93a85fa3.json",
    "29d18b33": "promised_29d18b33.json",
}
SETS = ("is", "keys", "headers", "variables")
"""Of these something may be added, and nothing taken away."""
VARIABLE = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
BY_PLACE = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
OWN_WAYS = (*SETS, "arguments", "by_name", "at_least", "at_most", "choices", "required")
"""All else must be the same."""


def broken(promised: Mapping[str, Entry], offered: Mapping[str, Entry]) -> Iterator[str]:
    """Yield a line for each thing that a program may miss."""
    for name, old in promised.items():
        if name in offered:
            yield from (f"{name}: {flaw}" for flaw in flaws(old, offered[name]))
        else:
            yield f"{name}: is gone"
    programs = {program_of(name) for name in promised}
    for name in offered.keys() - promised.keys():
        if offered[name].get("required") and program_of(name) in programs:
            yield f"{name}: is new, and required"


def program_of(name: str) -> str:
    """Return the command that a flag or argument belongs to."""
    return re.sub(r" (-[^ ]+|argument \d+)$", "", name)


def flaws(old: Entry, new: Entry) -> Iterator[str]:
    """Yield how the new form of a thing breaks a use of the old one."""
    for key in old.keys() - set(OWN_WAYS):
        if new.get(key) != old[key]:
            yield f"{key} was {old[key]!r}, is {new.get(key)!r}"
    for key in SETS:
        lost = set(old.get(key, ())) - set(new.get(key, ()))
        if lost:
            yield f"{key} lack {', '.join(sorted(lost))}"
    if "choices" in new and not set(old.get("choices", ["any"])) <= set(new["choices"]):
        yield f"choices were {old.get('choices', 'any')}, are {new['choices']}"
    if new.get("at_least") is not None and new["at_least"] > old.get("at_least", float("-inf")):
        yield f"must be at least {new['at_least']} now"
    if new.get("at_most") is not None and new["at_most"] < old.get("at_most", float("inf")):
        yield f"must be at most {new['at_most']} now"
    if new.get("required") and not old.get("required"):
        yield "is required now"
    if ("arguments" in old) != ("arguments" in new):
        yield "can be called no more" if "arguments" in old else "must be called now"
    elif "arguments" in old:
        yield from call_flaws(old, new)


def call_flaws(old: Entry, new: Entry) -> set[str]:
    """Return which calls fail now, or mean something else."""
    was, now = signature(old), signature(new)
    found = set()
    for places, names in calls(was):
        try:
            bound = now.bind(*places, **names).arguments
        except TypeError as exc:
            found.add(f"a call that was right fails: {exc}")
            continue
        for name in (*places, *names):
            by_place_alone = was.parameters[name].kind is Parameter.POSITIONAL_ONLY
            if not by_place_alone and name not in (bound.get(name), *bound.get("settings", ())):
                found.add(f"{name} is taken for something else")
    for name, each in was.parameters.items():
        default = now.parameters[name].default if name in now.parameters else each.default
        if Parameter.empty not in (default, each.default) and default != each.default:
            found.add(f"default of {name} was {each.default}, is {default}")
    return found


def calls(of: Signature) -> Iterator[tuple[list[str], dict[str, str]]]:
    """Yield arguments by place and by name: the fewest, most by place, most by name.

    Each argument is its own name.
    """
    single = [each for each in of.parameters.values() if each.kind not in VARIABLE]
    required = [each for each in single if each.default is Parameter.empty]
    for given, unnamed in (
        (required, BY_PLACE),
        (single, BY_PLACE),
        (single, (Parameter.POSITIONAL_ONLY,)),
    ):
        places = [each.name for each in given if each.kind in unnamed]
        yield places, {each.name: each.name for each in given if each.kind not in unnamed}


def signature(entry: Entry) -> Signature:
    """Return the signature that public_face.py has spelled."""
    words = [
        *entry["arguments"],
        *sorted(entry.get("by_name", ()), key=lambda word: word[0] == "*"),
    ]
    parameters = []
    for place, word in enumerate(words):
        name, equals, default = word.lstrip("/*").partition("=")
        kind = Parameter.KEYWORD_ONLY
        if word.startswith("*"):
            kind = Parameter.VAR_KEYWORD if word.startswith("**") else Parameter.VAR_POSITIONAL
        elif place < len(entry["arguments"]):
            only = word.startswith("/")
            kind = Parameter.POSITIONAL_ONLY if only else Parameter.POSITIONAL_OR_KEYWORD
        parameters.append(Parameter(name, kind, default=default if equals else Parameter.empty))
    return Signature(parameters)


@pytest.mark.live
@pytest.mark.slow
def test_programs_of_earlier_commits_miss_nothing() -> None:
    done = subprocess.run(
        [sys.executable, str(HERE / "public_face.py"), str(ROOT)],
        stdout=subprocess.PIPE,
        check=True,
    )
    lines = []
    for commit, name in PROMISES.items():
        promised = json.loads((HERE / name).read_text())
        assert len(promised) > 600
        lines += [f"{commit}: {line}" for line in broken(promised, json.loads(done.stdout))]
    if lines:
        pytest.fail("\n".join(["programs of earlier commits would miss:", *lines]), pytrace=False)


def method(*arguments: str, by_name: Sequence[str] = ()) -> Entry:
    return {"arguments": list(arguments), "by_name": list(by_name)}


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ({}, None, "is gone"),
        ({}, method(), "must be called now"),
        (method(), {}, "can be called no more"),
        (method("a"), method("b"), "missing a required argument: 'b'"),
        (method("a", "b"), method("b", "a"), "a is taken for something else"),
        (method("a"), method("a", "b"), "missing a required argument: 'b'"),
        (method("a"), method("a", by_name=["b"]), "missing a required"),
        (method("a"), method("/a"), "fails"),
        (method("a=1"), method("a"), "missing a required argument: 'a'"),
        (method("a=1"), method("a=2"), "default of a was 1, is 2"),
        (method("a", "b=1"), method("a", by_name=["b=1"]), "too many positional arguments"),
        (method(by_name=["a=1"]), method(), "unexpected keyword argument 'a'"),
        (method(by_name=["a=1"]), method(by_name=["**unknown"]), "a is taken for something else"),
        ({"is": ["E", "F"]}, {"is": ["E"]}, "is lack F"),
        ({"keys": ["error.text"]}, {}, "keys lack error.text"),
        ({"value": 2}, {"value": 3}, "value was 2, is 3"),
        ({"default": "0.5"}, {"default": "0.4"}, "default was '0.5', is '0.4'"),
        ({"choices": ["a", "b"]}, {"choices": ["a"]}, "choices were"),
        ({}, {"choices": ["a"]}, "choices were any"),
        ({"at_least": 0}, {"at_least": 1}, "must be at least 1"),
        ({"at_most": 9}, {"at_most": 8}, "must be at most 8"),
        ({}, {"at_most": 8}, "must be at most 8"),
        ({"required": False}, {"required": True}, "is required now"),
    ],
)
def test_what_breaks_a_program_is_named(old: Entry, new: Entry | None, said: str) -> None:
    found = [*broken({"x": old}, {} if new is None else {"x": new})]
    assert all(line.startswith("x: ") for line in found)
    assert any(said in line for line in found)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (method("a"), method("a", "b=1", by_name=["c=2", "**more"])),
        (method("a"), method("a=1")),
        (method("/a"), method("/b")),
        (method(by_name=["a=1"]), method("a=1")),
        (method(by_name=["a=1", "**settings"]), method(by_name=["**settings"])),
        ({"is": ["E"]}, {"is": ["E", "F"]}),
        ({"keys": ["a"], "status": 200}, {"keys": ["a", "b"], "status": 200}),
        ({"choices": ["a"]}, {"choices": ["a", "b"]}),
        ({"choices": ["a"]}, {}),
        ({"at_least": 1, "at_most": 8}, {"at_least": 0, "at_most": 9}),
        ({"required": True}, {"required": False}),
    ],
)
def test_what_is_added_breaks_nothing(old: Entry, new: Entry) -> None:
    assert not [*broken({"x": old}, {"x": new, "y": {}})]


def test_a_command_may_not_want_more_than_before() -> None:
    promised = {"p call -d": {}, "p call argument 1": {"required": True}}
    more = {
        **promised,
        "p call argument 2": {"required": True},
        "p new argument 1": {"required": True},
    }
    assert [*broken(promised, more)] == ["p call argument 2: is new, and required"]
