"""Decides which calls of a server may skip a step, because the step would do nothing for them.

Every call is correct on the full path. Four flags let the common ones leave out parts of it, in
Python and in C alike:

- `CallTable.screen` is skipped if neither the method nor the connection `needs_admission_checks`,
  and the request `allows_shortcuts`, which it does not with `CONDITION_FIELDS`.
- The engine's `decode`, `encode` and `respond` are skipped if the request `allows_shortcuts`. That
  flag is set a layer below, by `ServerEngine.decide_shortcuts`.
- `CallTable.record` is skipped after a quick success, unless the call `needs_recording`.

On its shortcut, `admit` starts inline and quick handlers itself, as `Executors.start` would.

Two shortcuts need no flag. `Session.on_bytes` skips the engine's parser and lock for a whole PRPC
frame without compression, attachment, checksum or stream, if its peer is authenticated. In Python
only, `Session.receive` recognises a connection's further heartbeats by their bytes, and answers.

A new rule in `screen` or `record` needs its condition in a function of this file. The flags are
stored, and code that changes an input calls `update_shortcut` of the policy, table or call.
Add a case for the rule to unit_test/server/test_shortcuts.py, which compares both paths.
"""

from collections.abc import Callable
from typing import Any, Protocol

from libevrpc.config.server_settings import ServerSettings
from libevrpc.observe.call_log import ServerCallLog
from libevrpc.server.calls.authentication import PeerCredentials
from libevrpc.server.services.methods import MethodEntry


class RecordedCall(Protocol):
    """What `CallTable.record` has to do for a `ServerCall`, whatever its outcome."""

    call_log: ServerCallLog | None
    on_release: Callable[[Any], object] | None
    end_hooks: list[Callable[[], object]] | None


def method_needs_checks(entry: MethodEntry, gate: object) -> bool:
    """Return True if a rule of the method, or `CallPolicy.gate`, may apply to any request."""
    return (
        entry.internal
        or any(entry.streams)
        or entry.callers is not None
        or entry.limiter is not None
        or gate is not None
    )


def connection_needs_checks(
    credentials: PeerCredentials, settings: ServerSettings, stopping: bool
) -> bool:
    """Return True if a rule of the connection or of the server may apply to any request."""
    is_authenticated = credentials.has_passed and credentials.settled
    return not is_authenticated or stopping or settings.log_calls


def call_needs_recording(call: RecordedCall) -> bool:
    """Return True if the end of a call needs more than a reply, even after a quick success."""
    return call.call_log is not None or call.on_release is not None or call.end_hooks is not None
