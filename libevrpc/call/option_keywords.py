"""Finds the keyword of a call by name that is both a call option and a parameter of its method."""

from collections.abc import Iterable, Mapping
from inspect import Parameter
from math import inf


def keyword_places(parameters: Iterable[Parameter]) -> dict[str, float]:
    """Return the position of each parameter that takes a keyword; infinity if it has none."""
    places: dict[str, float] = {}
    for place, each in enumerate(each for each in parameters if each.name != "controller"):
        if each.kind is each.VAR_KEYWORD:
            # The names of the other options say what they are for, and no such method could have
            # a timeout if they counted too.
            places.setdefault("key", inf)
        elif each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
            places[each.name] = inf if each.kind is each.KEYWORD_ONLY else place
    return places


def ambiguity(places: Mapping[str, float], positional: int, options: Iterable[str]) -> str:
    """Return why a call with so many positional arguments is refused; empty if it is not."""
    for name in options:
        if places.get(name, -1) >= positional:
            return (
                f"{name}= is an option of a call by name, but the method takes that keyword too;"
                " pass its argument by position or through a proxy, or rename the parameter"
            )
    return ""
