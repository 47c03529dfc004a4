"""Warn of a certificate that is near its end or has expired, and show both instants as metrics."""

import logging
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING

from libevrpc.clock import unix_s
from libevrpc.net.certificates import Authority, Chain, Validity
from libevrpc.observe.metrics import Metric, single

if TYPE_CHECKING:
    from libevrpc.net.eventloop import EventLoop
    from libevrpc.net.timers import Timer

log = logging.getLogger(__name__)

_NOTICE_S_MAX = 30 * 86_400
_NOTICE_DIVISOR = 10
"""A certificate is near its end in the last tenth of its period. A fixed time would cover the whole
life of a short one, and automatic renewal usually comes before that tenth."""


def _warning_s(validity: Validity) -> int:
    """Return the instant from which a certificate is near its end."""
    period_s = max(0, validity.end_s - validity.start_s)
    return validity.end_s - min(period_s // _NOTICE_DIVISOR, _NOTICE_S_MAX)


def warn_of_expiry(path: str, chain: Chain, now_s: int) -> None:
    """Log each file's first end among the certificates that are near or past it. Any thread.

    Args:
        path: of the chain's file; empty if it has none.
        chain: the certificates.
        now_s: the wall clock.
    """
    due = [each for each in chain if now_s >= _warning_s(each)]
    if ends := [each.end_s for each in due if not isinstance(each, Authority)]:
        place = f"tls_cert_file = {path}: a certificate" if path else "a certificate of this server"
        warn_once(place, min(ends), now_s >= min(ends))
    for each in due:
        if isinstance(each, Authority):
            warn_once(f"tls_ca_file = {each.path}: a certificate", each.end_s, now_s >= each.end_s)


@lru_cache(maxsize=256)  # for the whole process, since a program may make a client for each call
def warn_once(place: str, end_s: int, has_expired: bool) -> None:
    """Log that a certificate expires or has expired, unless this process has logged that."""
    # `fromtimestamp` refuses distant years on Windows.
    end = f"{datetime.fromtimestamp(0, UTC) + timedelta(seconds=end_s):%Y-%m-%d %H:%M:%S} UTC"
    if has_expired:
        log.warning("%s expired at %s, so handshakes that check it fail; renew it", place, end)
    else:
        log.warning("%s expires at %s; renew it", place, end)


def expiry_metrics(chain: Chain) -> list[Metric]:
    """Return the instants of both warnings, so that alert rules need no threshold of their own."""
    if not chain:
        return []
    return [
        single(
            "server_certificate_expiry_timestamp_seconds",
            "When the first certificate of the served chain or its authority expires",
            min(each.end_s for each in chain),
        ),
        single(
            "server_certificate_warning_timestamp_seconds",
            "From when a certificate of the served chain or its authority is near its end",
            min(map(_warning_s, chain)),
        ),
    ]


class ExpiryWatch:
    """Warns of a server's certificates, with one timer for the next warning. Thread-safe.

    Args:
        path: see `warn_of_expiry`.
        read: returns the chain that a new connection would get.
    """

    def __init__(self, path: str, read: Callable[[], Chain]) -> None:
        self._path = path
        self._read = read
        self._loop: EventLoop | None = None
        self._timer: Timer | None = None
        self._next_s: int | None = None

    def start(self, loop: EventLoop) -> None:
        """Warn now if that is due, and keep the timer on this loop."""
        self._loop = loop
        self._check_again()

    def check(self, chain: Chain) -> None:
        """Warn if that is due, and move the timer if the next warning has another instant.

        The timer alone would miss a renewal, and a jump of the wall clock past its instant.
        """
        now_s = unix_s()
        warn_of_expiry(self._path, chain, now_s)
        instants = (at_s for each in chain for at_s in (_warning_s(each), each.end_s))
        next_s = min((at_s for at_s in instants if at_s > now_s), default=None)
        if next_s != self._next_s and (loop := self._loop) is not None:
            self._next_s = next_s
            loop.post(lambda: self._arm(loop))

    def _check_again(self) -> None:
        self._next_s = None  # if the wall clock was set back, the same instant needs a new timer
        self.check(self._read())

    def _arm(self, loop: EventLoop) -> None:
        if self._timer is not None:
            loop.cancel(self._timer)
            self._timer = None
        if (next_s := self._next_s) is not None:
            self._timer = loop.call_at(loop.now_s + next_s - unix_s(), self._check_again)
