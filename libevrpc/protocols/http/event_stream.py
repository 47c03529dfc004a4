"""Writes the responses of a streaming method as server-sent events (HTML Standard, 9.2)."""

from collections.abc import Mapping
from typing import Final

from libevrpc.errors import RpcError
from libevrpc.protocols.http.call_mapping import error_body
from libevrpc.protocols.http.messages import HttpHead, HttpReply

EVENTS_MEDIA_TYPE: Final = "text/event-stream"
EVENTS_REPLY: Final = HttpReply(
    200,
    b"",
    (
        ("Content-Type", EVENTS_MEDIA_TYPE),
        ("Cache-Control", "no-cache"),
        ("X-Accel-Buffering", "no"),  # nginx would collect the events (`proxy_buffering`)
    ),
)
"""The head of the response. Its body has no length."""
COMMENT: Final = b":\n\n"
"""Readers skip it, and proxies see that the stream is in use."""


def accepts_events(head: HttpHead) -> bool:
    """Return True if a request asks for events. One without `Accept` may expect a whole reply."""
    ranges = (each.partition(";")[0].strip() for each in head.headers.get("accept", "").split(","))
    return any(each.lower() in (EVENTS_MEDIA_TYPE, "text/*", "*/*") for each in ranges)


def message_event(json: bytes) -> bytes:
    """Return the event of one response. In JSON, a line can end only between two tokens."""
    return b"data: %b\n\n" % json.translate(None, b"\r\n")


def status_event(error: RpcError | None, metadata: Mapping[str, str]) -> bytes:
    """Return the last event: the status of the call, and the metadata of one that has succeeded."""
    if error is not None:
        body = error_body(error.errno, error.code, error.text, error.details, error.origin)
        status = body["error"]
    else:
        status = {"code": "OK", "metadata": metadata} if metadata else {"code": "OK"}
    return b"event: status\n" + message_event(HttpReply.json(200, status).body)


SUCCESS_EVENT: Final = status_event(None, {})
"""The last event of a call that has succeeded without metadata."""
