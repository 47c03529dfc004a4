"""An immutable mapping whose next version costs little more than its changes."""

from collections.abc import Iterator, Mapping

RECENT_MAX = 128
"""Changes that are kept apart before all entries are copied: about the root of 10,000 servers,
which makes the two kinds of copies equally expensive."""


class LayeredMap[Value]:
    """Holds values by name, as recent changes over a base that versions share. Any thread.

    Unlike that of a hash trie, its order does not depend on the process, so simulations repeat.

    Args:
        base: the entries. The caller must not change them afterwards.
    """

    __slots__ = ("_base", "_length", "_recent")

    def __init__(self, base: dict[str, Value]) -> None:
        self._base = base
        self._recent: dict[str, Value | None] = {}
        self._length = len(base)

    def __len__(self) -> int:
        return self._length

    def __contains__(self, name: str) -> bool:
        return self.get(name) is not None

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def __getitem__(self, name: str) -> Value:
        value = self.get(name)
        if value is None:
            raise KeyError(name)
        return value

    def get(self, name: str) -> Value | None:
        """Return the value of `name`, or None."""
        return self._recent[name] if name in self._recent else self._base.get(name)

    def copy(self) -> dict[str, Value]:
        """Return all entries."""
        entries = self._base.copy()
        for name, value in self._recent.items():
            if value is None:
                entries.pop(name, None)
            else:
                entries[name] = value
        return entries

    def updated(self, changes: Mapping[str, Value | None]) -> LayeredMap[Value]:
        """Return the next version. A change to None removes the name."""
        result = LayeredMap(self._base)
        result._recent = {**self._recent, **changes}
        if len(result._recent) > RECENT_MAX:
            return LayeredMap(result.copy())
        added = sum((value is not None) - (name in self) for name, value in changes.items())
        result._length = self._length + added
        return result

    def differences(self, other: LayeredMap[Value]) -> list[str]:
        """Return the names whose values are other objects in `other`, or that one map lacks.

        Between versions that follow each other closely, it rarely looks at all entries.
        """
        if self._base is other._base:
            names = {**other._recent, **self._recent}
            return [name for name in names if self.get(name) is not other.get(name)]
        rest = other.copy()
        names_here = [name for name, own in self.copy().items() if own is not rest.pop(name, None)]
        return [*names_here, *rest]
