"""What servers, clients and centers share about trouble: its kinds, its limits and its words."""

from collections.abc import Sequence
from enum import StrEnum

from libevrpc.gen.center_pb2 import Finding
from libevrpc.observe.oneline import counted

DIGEST_BYTES_MAX, CLIENT_DIGEST_BYTES_MAX = 8192, 2048
"""A center drops a longer `Digest`."""
ADDRESSES_MAX = 8
"""Of one `Finding`, and also of its methods."""
NAMED_MAX = 3
"""A sentence names so many methods, servers or callers, and counts the others."""
USUAL_CALLS_MIN = 20
"""So many calls show how long a method usually takes."""
FAILURES_MIN = 3
FAILING_SHARE = 0.05
SLOWER_FACTOR, SLOW_S = 4.0, 0.1
"""A call is slow if it takes so many times the usual time, and at least this long."""
QUIET_S = 15.0
"""A row says when its last affected call was, if that is so long ago."""
TLS = "TLS"
"""Stands for the status of a failed handshake."""


class Kind(StrEnum):
    """The kinds of trouble, the worst first."""

    STUCK = "stuck"
    DOWN = "down"
    SILENT = "silent"
    """A server no longer reports, and a long `expiry_s` keeps it in the map."""
    SAVES = "failing saves"
    UNSERVED = "unserved keys"
    """A server has slots of a declared key that it neither serves nor hands over, or is refused."""
    FAILING = "failing"
    TIMERS = "failing timers"
    REFUSED = "refused"
    """A service refuses the identity, arguments or method names of this caller's calls."""
    REFUSING = "refusing"
    SHORT_TIMEOUT = "short timeout"
    """This caller's calls run out of time, although they are not far slower than before."""
    SUDDEN_ERRORS = "sudden errors"
    """Most calls suddenly end with an error that is otherwise normal, such as NOT_FOUND."""
    OVERLOADED = "overloaded"
    SLOW = "slow"
    BLOCKED = "blocked"
    """This caller's calls are late because its own asyncio loop is blocked."""
    RESTARTING = "restarting"
    LOST = "lost"
    DEPENDENCY = "failing dependency"
    NESTED = "failing in nested calls"
    """Its calls fail in their own calls, although few of those fail."""


LATE_KINDS = Kind.STUCK, Kind.OVERLOADED, Kind.SLOW
"""The kinds of calls that take too long, the worst first."""


def is_failing(failures: float, calls: float) -> bool:
    """Return True if so many failures among so many calls are trouble."""
    return failures >= FAILURES_MIN and failures >= FAILING_SHARE * calls


def first_few(names: Sequence[str]) -> list[str]:
    """Return the first names, followed by the number of the others."""
    more = len(names) - NAMED_MAX
    return [*names[:NAMED_MAX], f"{more} more"] if more > 1 else list(names)


def duration(seconds: float) -> str:
    """Return a time with two significant digits and its unit."""
    number, unit = (seconds, "s") if seconds >= 0.995 else (1000.0 * seconds, "ms")
    return f"{float(f'{number:.2g}'):g} {unit}"


def what_happened(
    finding: Finding, count: int, calls: int, target: str = "", is_short: bool = False
) -> str:
    """Return a clause about calls that are like those of a finding; `target` follows "calls"."""
    detail = f" ({finding.detail})" * bool(finding.detail)
    if finding.status == TLS:
        return f"{counted(count, 'TLS handshake')} failed{detail * (not is_short)}"
    some = f"{count} of {counted(calls, 'call')}{target}"
    if finding.over_s:
        return f"{some} took over {duration(finding.over_s)}"
    if is_short and finding.timeout_s:
        return f"{some} ran out of time"
    if is_short:
        return f"{some} failed, mostly with {finding.detail or finding.status}"
    timeout = f" at a timeout of {duration(finding.timeout_s)}" * bool(finding.timeout_s)
    return f"{some} failed, most often with {finding.status}{detail}{timeout}"
