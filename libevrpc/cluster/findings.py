"""What servers and centers share about trouble: its kinds, and when calls count as failing."""

from __future__ import annotations

from enum import StrEnum

DIGEST_BYTES_MAX = 8192
"""A center drops a longer `Digest`."""
ADDRESSES_MAX = 8
"""Of one `Finding`."""
USUAL_CALLS_MIN = 20
"""So many calls show how long a method usually takes."""
FAILURES_MIN = 3
_FAILING_SHARE = 0.05


class Kind(StrEnum):
    """The kinds of trouble, the worst first."""

    STUCK = "stuck"
    DOWN = "down"
    UNSERVED = "unserved keys"
    """A server has slots of a declared key that it neither serves nor hands over."""
    FAILING = "failing"
    REFUSED = "refused"
    """Another service refuses the arguments, token or method names of this server's calls."""
    REFUSING = "refusing"
    OVERLOADED = "overloaded"
    SLOW = "slow"
    DEPENDENCY = "failing dependency"
    NESTED = "failing in nested calls"
    """Its calls fail in their own calls, although few of those fail."""


def is_failing(failures: float, calls: float) -> bool:
    """Return True if so many failures among so many calls are trouble."""
    return failures >= FAILURES_MIN and failures >= _FAILING_SHARE * calls
