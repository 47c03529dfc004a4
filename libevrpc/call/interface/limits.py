"""Decides whether the values that keep to one set of constraints also keep to another."""

from typing import Any

_BOUNDS = {
    **dict.fromkeys(("gt", "ge"), (("gt", "ge"), 1)),
    **dict.fromkeys(("lt", "le"), (("lt", "le"), -1)),
    "min_length": (("min_length",), 1),
    "max_length": (("max_length",), -1),
    "max_digits": (("max_digits",), -1),
    "decimal_places": (("decimal_places",), -1),
}
"""For each bound: those that can imply it, and 1 if a higher number is stricter, else -1."""
_EXCLUSIVE = ("gt", "lt")
_ONLY_REFUSE = frozenset({*_BOUNDS, "multiple_of", "pattern", "tz", "strict", "dimensions"})
"""A receiver may drop these. Any other limit may also change a value or its form."""
_WITHOUT_EFFECT = (
    *("json_schema_serialization_defaults_required", "json_schema_mode_override"),
    *("model_title_generator", "field_title_generator", "loc_by_alias", "validation_error_cause"),
    *("cache_strings", "ignored_types"),
)
"""These options change no message (Pydantic's `ConfigDict`). Descriptions keep them, so that
servers of all releases describe a service alike."""


def effective(limits: dict[str, Any]) -> dict[str, Any]:
    """Return the limits that can affect a message."""
    return {name: each for name, each in limits.items() if name not in _WITHOUT_EFFECT}


def keeps_to(sent: dict[str, Any], read: dict[str, Any]) -> bool:
    """Return True if the limits of a receiver leave all that a sender's limits allow as it is."""
    if not _ONLY_REFUSE.issuperset(sent.keys() - read.keys()):
        return False
    return all(_is_implied(name, limit, sent) for name, limit in read.items())


def _is_implied(name: str, limit: Any, sent: dict[str, Any]) -> bool:
    if name in sent and sent[name] == limit:
        return True
    names, sign = _BOUNDS.get(name, ((), 0))
    for own in map(sent.get, names):
        if not (isinstance(own, int | float) and isinstance(limit, int | float)):
            continue
        if sign * own > sign * limit or (own == limit and name not in _EXCLUSIVE):
            return True
    return False
