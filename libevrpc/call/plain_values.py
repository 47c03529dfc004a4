"""Chooses the conversion of a plain object's arguments and results."""

from collections.abc import Callable
from typing import Any

from libevrpc.compat import Rule
from libevrpc.encoding.conversion import converter


def plain_converter(
    hint: Any, *, lenient: bool = False, from_json: bool = False
) -> Callable[[Any], Any]:
    """Return a `converter`. For programs of 0.1.0, it makes a missing required field zero."""
    if not Rule.ZEROES_MISSING_FIELDS.holds():
        return converter(hint, lenient=lenient, from_json=from_json)
    from libevrpc.protocols.tinyrpc.bodies import converter_with_zeros  # loads that protocol

    return converter_with_zeros(hint, lenient, from_json)
