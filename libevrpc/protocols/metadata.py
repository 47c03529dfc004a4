"""Converts between our metadata, a dict of texts, and gRPC's, which is a list of pairs. Pure."""

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from typing import NamedTuple, Self
from urllib.parse import quote

Pairs = Iterable[tuple[str | bytes, str | bytes]] | Mapping[str, str | bytes]


class Metadatum(NamedTuple):
    """One entry of metadata; the value is bytes if the key ends with -bin."""

    key: str
    value: str | bytes


class Repeated(str):
    """The values of a repeated key, joined by commas. gRPC sends each as a header of its own."""

    values: tuple[str, ...]

    def __new__(cls, *values: str) -> Self:
        """Join the values, and keep them."""
        made = super().__new__(cls, ",".join(values))
        made.values = values
        return made


def values_of(key: str, value: str) -> Iterable[str]:
    """Return the single values of a key. Base64 has no comma, so there it always separates them."""
    if key.endswith("-bin"):
        return value.split(",")
    return value.values if isinstance(value, Repeated) else (value,)


def joined(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the values by their keys; a key that occurs several times gets a `Repeated`."""
    found: dict[str, list[str]] = {}
    for key, value in pairs:
        found.setdefault(key, []).append(value)
    return {key: Repeated(*each) if each[1:] else each[0] for key, each in found.items()}


def fields_of(pairs: Pairs) -> dict[str, str]:
    """Return metadata that is given as to grpcio, where keys and values may be bytes.

    Bytes become base64 if their key ends with -bin. A text under such a key is base64 already.
    Other bytes are read as UTF-8, and percent-encoded if they are not that. None is empty.
    """

    def texts(key: str | bytes, value: str | bytes | None) -> tuple[str, str]:
        name = key.decode("latin-1") if isinstance(key, bytes) else key
        if value is None:
            return name, ""
        if not isinstance(value, bytes):
            return name, value
        binary = name.endswith("-bin")
        return name, b64encode(value).decode() if binary else _text_of(value)

    return joined(texts(*pair) for pair in (pairs.items() if isinstance(pairs, Mapping) else pairs))


def _text_of(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return quote(value)


def pairs_of(fields: Mapping[str, str]) -> tuple[Metadatum, ...]:
    """Return metadata as grpcio gives it to programs.

    Raises:
        ValueError: the value of a key that ends with -bin is no base64.
    """
    return tuple(
        Metadatum(key, b64decode(each) if key.endswith("-bin") else each)
        for key, value in fields.items()
        for each in values_of(key, value)
    )
