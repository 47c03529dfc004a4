"""What a server has done between two reports: the figures from which its weight is computed."""

from __future__ import annotations

from typing import NamedTuple


class Usage(NamedTuple):
    """The load of one server over a short time, and the calls that ended in that time.

    Attributes:
        span_s: the length of that time.
        load: the utilisation of the server's scarcest resource, 0..1.
        successes: the calls that returned a result.
        errors: the calls that did not, for any reason.
        faults: those of the errors that count against the server. It is None for a server of an
            earlier version, which does not tell them from its callers' mistakes.
    """

    span_s: float
    load: float
    successes: float
    errors: float
    faults: float | None
