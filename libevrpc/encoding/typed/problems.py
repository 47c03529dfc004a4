"""`UnfitError`: why a value cannot be sent or read, and where it is within its message."""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

REFUSALS: Final = (ValueError, TypeError, AssertionError)
"""The exceptions with which a program's own validation refuses a value."""
MISSING: Final = "this required field is missing"
PROBLEM_CHARACTERS_MAX: Final = 300
"""msgspec quotes a wrong value in full."""
_PLACE = re.compile(r"(.*) - at (`key` in )?`\$([^`]*)`", re.DOTALL)
_MISSING = re.compile(r"Object missing required field `(.*)`")
"""These two match msgspec's texts. Its errors have no attribute for the path."""
_KEY_CHARACTERS_MAX = 100
"""The key of a map comes from the peer, and may be of any length."""


class UnfitError(ValueError):
    """A value does not fit. Each container that the error passes adds a step to its path.

    Attributes:
        listed: all that Pydantic has found in one part, each with its path in that part. The first
            one is this error.
        is_cut: Pydantic has found more than it lists.
    """

    listed: Sequence[tuple[str, str]] = ()
    is_cut = False

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(problem)
        self.problem = problem
        self.path = path

    def within(self, *keys: object) -> UnfitError:
        """Put names of fields, keys or indexes before the path; return the error itself."""
        self.path = path_of(keys) + self.path
        return self

    def all_problems(self) -> list[tuple[str, str]]:
        """Return the whole path and the text of each problem."""
        part = self.part_path or ""
        return [(part + path, text) for path, text in self.listed] or [(self.path, self.problem)]

    @property
    def part_path(self) -> str | None:
        """The path of the part that Pydantic has refused; None for any other error."""
        return self.path.removesuffix(self.listed[0][0]) if self.listed else None


class RefusedError(UnfitError):
    """The validation of Pydantic refuses a value."""


def path_of(keys: Iterable[object]) -> str:
    """Return the path that names of fields, keys and indexes make."""
    return "".join(map(_step, keys))


def _step(key: object) -> str:
    shown = str(key)[:_KEY_CHARACTERS_MAX]
    return f".{shown}".removesuffix(".") if isinstance(key, str) else f"[{shown}]"


def unsendable(reason: object) -> UnfitError:
    """Return the error for a value that has no form in a message."""
    return UnfitError(f"value cannot be sent: {reason}")


def unfit_for(error: Exception) -> UnfitError:
    """Return an error of msgspec, or of a program's own validation, as an `UnfitError`."""
    import msgspec  # the clients of plain objects import this module, and need no msgspec

    if isinstance(error, UnfitError):
        return error
    if not isinstance(error, msgspec.ValidationError):
        return UnfitError(f"{type(error).__name__}: {error}")
    problem = str(error)
    path = ""
    if place := _PLACE.fullmatch(problem):
        problem, is_in_key, path = place.groups()
        if is_in_key:
            problem = f"a key: {problem}"
    if missing := _MISSING.fullmatch(problem):
        return UnfitError(MISSING, f"{path}.{missing[1]}")
    # Of the extensions of msgpack, a program sends only a datetime by mistake.
    return UnfitError(problem.replace("got `ext`", "got `datetime`"), path)


def at[Made](key: object, function: Callable[..., Made], *arguments: object) -> Made:
    """Call a function for one part of a value, and add that part's key to the path of its error."""
    try:
        return function(*arguments)
    except UnfitError as error:
        raise error.within(key) from None
