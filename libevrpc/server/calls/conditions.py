"""Refuses the calls whose client has taken for granted what only the server can know."""

import logging

from libevrpc.call.option_keywords import ambiguity
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.protocols.engine import BROADCAST_FIELD, OPTIONS_FIELD, SEVERAL_FIELD, take_types
from libevrpc.protocols.events import Request
from libevrpc.server.calls.internal import Connection
from libevrpc.server.services.methods import MethodEntry

log = logging.getLogger(__name__)

_SHARED_PORT = (
    "a broadcast to the shared port would reach only one of this server's processes; their own"
    " ports must be reachable, and the client needs spread_processes=True, a registry, or a"
    " list:// of those ports"
)
_NO_CENTERS = (
    "it keeps state by key, and each server without centers owns all keys, but this client has"
    " several servers; register them with centers (registry = center://...), or call only one"
)


def unmet_condition(request: Request, entry: MethodEntry, owner: Connection) -> RpcError | None:
    """Return the error for a request whose `CONDITION_FIELDS` do not hold."""
    take_types(request)
    fields = request.user_fields or {}
    positional, *options = fields.pop(OPTIONS_FIELD, "").split(" ")
    is_count = positional.isdecimal() and len(positional) < 10
    if is_count and (text := ambiguity(entry.keyword_places, int(positional), options)):
        return RpcError.from_errno(Errno.BAD_REQUEST, _refusal(request, entry, text))
    # Only the servers of centers take forwarded calls.
    if fields.pop(SEVERAL_FIELD, "") and entry.keeps_state and entry.check_forwarder is None:
        return RpcError(StatusCode.FAILED_PRECONDITION, _refusal(request, entry, _NO_CENTERS))
    if (servers := fields.get(BROADCAST_FIELD)) is None:
        return None
    if entry.has_owners and servers != "1":  # Each server would forward it to the same owner.
        text = f"{entry.service} declares a key, so a call has one server: do not broadcast it"
        return RpcError(StatusCode.FAILED_PRECONDITION, text)
    if owner.describe_processes().processes:
        return RpcError(StatusCode.FAILED_PRECONDITION, _SHARED_PORT)
    return None


def _refusal(request: Request, entry: MethodEntry, reason: str) -> str:
    """Return the text of an error, and log it for a one-way call, whose caller gets none."""
    if request.oneway and entry.warnings.due(monotonic_s()):
        log.warning("one-way call refused method=%s: %s", entry.label, reason)
    return f"{entry.label}: {reason}"
