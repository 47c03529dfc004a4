"""The secrets of results, of which a proxy gets only the masks."""

import sys
from functools import partial

from pydantic_core import PydanticSerializationUnexpectedValue

from libevrpc.encoding.typed.contents import objects_in
from libevrpc.encoding.typed.other_types import MASKS, Value, is_locked, is_secret
from libevrpc.errors import UsageError


def is_secret_writer(function: object) -> bool:
    """Return True for the serializers with which Pydantic masks its secrets."""
    is_own = getattr(function, "__module__", "") == "pydantic.types"
    return is_own and getattr(function, "__name__", "").startswith("_serialize_secret")


def masked(secret: Value) -> str | None:
    """Return what Pydantic writes for a secret."""
    return None if secret is None else str(_checked(secret)).removeprefix("b'").removesuffix("'")


def revealed(secret: Value) -> Value:
    """Return what an argument has for a secret."""
    return None if secret is None else _checked(secret).get_secret_value()


def _checked(secret: Value) -> Value:
    if not is_secret(secret):  # A union then tries its next member.
        raise PydanticSerializationUnexpectedValue("Expected a secret")
    return secret


def lock_masks(result: Value) -> None:
    """Let each masked secret in a result refuse to be read. Its validators have run already."""
    for each in filter(is_secret, objects_in(result)):
        if not is_locked(each) and (mask := each.get_secret_value()) in MASKS:
            each.get_secret_value = partial(_read_mask, mask)


def _read_mask(mask: Value) -> Value:
    # Pydantic reads the value also to compare, show or dump the secret, which must work.
    if sys._getframe(1).f_globals.get("__name__") == "pydantic.types":  # noqa: SLF001
        return mask
    text = "this secret came in a result, which has only its mask"
    raise UsageError(f"{text}; let the server return its get_secret_value() as a str")
