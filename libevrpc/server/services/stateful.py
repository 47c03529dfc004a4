"""The rules for a service that has a `PerKey` and may not spill."""

from collections.abc import Sequence

from libevrpc.call.keys import DeclaredKey
from libevrpc.errors import UsageError
from libevrpc.server.services.methods import MethodEntry


def mark_stateful(key: DeclaredKey, entries: Sequence[MethodEntry]) -> None:
    """Set `keeps_state` for the methods of a service, or raise UsageError if its key has two types.

    `7` and `"7"` would get two values, whose saves overwrite each other.
    """
    methods: dict[str, list[str]] = {}
    for entry in entries:
        entry.keeps_state = True
        for kind in key.types_in(entry.request_type):
            methods.setdefault(kind.__name__, []).append(entry.method)
    if len(methods) > 1:
        found = "; ".join(f"{kind} in {', '.join(methods[kind])}" for kind in sorted(methods))
        raise UsageError(
            f"{entries[0].service}: the key {key.path} can have several types ({found}), each with"
            " a value of its own; give it one type in all methods, without a union or Any"
        )
