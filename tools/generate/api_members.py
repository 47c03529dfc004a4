"""An extension of Griffe, the parser behind mkdocstrings: select what the API reference shows.

The docstrings decide. A member appears if it has a docstring and no leading underscore.
A constructor appears if the docstring of its class has an `Args` section.
"""

import re
from collections.abc import Iterator
from functools import partial

from griffe import Alias, Class, Extension, Module, NameResolutionError, Object

NAME = re.compile(r"`((?:[A-Z][a-z]|libevrpc\.)[\w.]+)`")
"""A code span that may name something in the reference, such as `RpcClient.call`."""


class ApiMembers(Extension):
    def on_package(self, *, pkg: Module, **_: object) -> None:
        objects = list(walk(pkg))
        select_constructors([each for each in objects if isinstance(each, Class)])
        for each in objects:
            if each.docstring:
                each.docstring.value = NAME.sub(partial(link, each), each.docstring.value)


def walk(parent: Object) -> Iterator[Object]:
    """Yield everything that is defined in a module or class, at any depth."""
    for member in parent.members.values():
        if isinstance(member, Object):
            yield member
            yield from walk(member)


def text_of(member: Object) -> str:
    return member.docstring.value if member.docstring else ""


def select_constructors(classes: list[Class]) -> None:
    """Keep only the constructors whose arguments are documented, including inherited ones."""
    kept = [
        (each, each.all_members.get("__init__")) for each in classes if "Args:" in text_of(each)
    ]
    for each in classes:
        each.members.pop("__init__", None)
    for each, found in kept:
        if found is not None:
            each.members["__init__"] = found.final_target if isinstance(found, Alias) else found


def link(scope: Object, span: re.Match[str]) -> str:
    """Return a code span as a link, which stays plain code if the reference lacks the name."""
    first, dot, rest = span[1].partition(".")
    try:
        path = scope.resolve(first)
    except NameResolutionError:
        path = first if first == "libevrpc" else f"libevrpc.{first}"
    return f'<autoref identifier="{path}{dot}{rest}" optional>{span[0]}</autoref>'
