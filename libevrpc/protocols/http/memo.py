"""`Memo`: keeps what is derived from those parts of messages that repeat. Pure."""

from collections.abc import Callable
from typing import Final

ENTRIES_MAX: Final = 512
"""A memo that has so many entries is emptied before it takes another."""
KEY_CHARS_MAX: Final = 1024
"""The value of a key with a longer `repr` is not kept, since peers choose the keys."""


class Memo[Key, Value](dict[Key, Value]):
    """Has the result of a function for each key. Thread-safe.

    The function must depend on nothing but the key, so that no entry can become wrong, and its
    results must be immutable. Unlike `lru_cache`, a memo limits the length of its keys.
    """

    __slots__ = ("_make",)

    def __init__(self, make: Callable[[Key], Value]) -> None:
        self._make = make

    def __missing__(self, key: Key) -> Value:
        value = self._make(key)
        if len(repr(key)) <= KEY_CHARS_MAX:
            if len(self) >= ENTRIES_MAX:
                self.clear()
            self[key] = value
        return value
