"""Warn of metadata that a protocol cannot carry. Its call goes on without it."""

import contextlib
from collections.abc import Sequence

from libevrpc.clock import monotonic_s
from libevrpc.observe.failures import get_logger
from libevrpc.observe.throttle import Throttle
from libevrpc.system import system

log = get_logger(__name__)

_warnings = Throttle()
system.after_fork(_warnings.after_fork)


def warn_of_lost_metadata(protocol: str, keys: Sequence[str]) -> None:
    """Log the keys, if there are any; a value may be a secret. Any thread; never raises."""
    if keys and (count := _warnings.due(monotonic_s())):
        text = "invalid metadata is left out or altered protocol=%s keys=%.200r times=%d"
        with contextlib.suppress(Exception):  # logging runs the program's filters
            log.warning(text, protocol, keys, count)
