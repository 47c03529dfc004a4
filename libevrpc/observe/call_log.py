"""The setting `log_calls`: a line for each request and each reply.

The level is INFO, or WARNING for failures. All lines of one call have the same number.
"""

import itertools
import logging
from collections.abc import Iterator
from typing import ClassVar

from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError
from libevrpc.observe.oneline import one_line


class _CallLog:
    """The lines that clients and servers have in common. Any thread, one at a time."""

    _log: ClassVar[logging.Logger]
    _numbers: ClassVar[Iterator[int]]
    _separator: ClassVar[str]

    def __init__(self, service: str, method: str) -> None:
        self._number = next(self._numbers)
        self._method = f"{one_line(service)}{self._separator}{one_line(method)}"
        self._peer = "-"
        self._started_s = monotonic_s()

    def _name(self) -> str:
        return f"call={self._number} peer={self._peer} method={self._method}"

    def _name_and_time(self) -> str:
        return f"{self._name()} ms={(monotonic_s() - self._started_s) * 1000.0:.3f}"

    def on_retry(self, error: RpcError) -> None:
        """Log that a try has failed, and that another one follows."""
        self._log.warning("failed %s %s; once more", self._name_and_time(), one_line(str(error)))

    def on_reply(self, outcome: RpcError | int | None) -> None:
        """Log the error of the call, or the length of its reply; None: that is unknown."""
        if isinstance(outcome, RpcError):
            self._log.warning("reply %s %s", self._name_and_time(), one_line(str(outcome)))
        else:
            size = "" if outcome is None else f" bytes={outcome}"
            self._log.info("reply %s OK%s", self._name_and_time(), size)

    def on_no_reply(self, reason: str) -> None:
        """Log why the server cannot answer; without a reason, that a one-way call has ended."""
        if reason:
            self._log.warning("no reply %s: %s", self._name_and_time(), one_line(reason))
        else:
            self._log.info("ended %s", self._name_and_time())


class ClientCallLog(_CallLog):
    """Logs one call of a client."""

    _log = logging.getLogger("libevrpc.calls.client")
    _numbers = itertools.count(1)
    _separator = "."
    _tries = 0

    def on_request(self, peer: str, request_bytes: int, log_id: int, timeout_ms: int) -> None:
        """Log a try."""
        self._peer = peer
        self._tries += 1
        self._log.info("request %s bytes=%d try=%d", self._name(), request_bytes, self._tries)


class ServerCallLog(_CallLog):
    """Logs one call of a server."""

    _log = logging.getLogger("libevrpc.calls.server")
    _numbers = itertools.count(1)
    _separator = "/"

    def on_request(self, peer: str, request_bytes: int, log_id: int, timeout_ms: int) -> None:
        """Log the request."""
        self._peer = peer
        text = "request %s log_id=%d bytes=%d timeout_ms=%d"
        self._log.info(text, self._name(), log_id, request_bytes, timeout_ms)
