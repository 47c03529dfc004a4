"""Translate the arguments of `grpc.server` into the settings of an `RpcServer`."""

import logging
from collections.abc import Mapping
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from libevrpc.config.rules import BODY_BYTES, FRAME_BYTES_MAX, KIB, SPAN_MAX_S
from libevrpc.config.server_settings import WORKERS_MAX, ServerSettings
from libevrpc.encoding.compress import compress_type_of
from libevrpc.grpc.options import RECEIVE_BYTES_MAX, OptionReader, Options

log = logging.getLogger(__name__)

_DEFAULTS = {"security": "none", "call_timeout_max_s": 0.0, "reuse_port": True}
"""Where grpcio's server behaves differently from an `RpcServer`."""
_SPANS = {
    "max_connection_idle_ms": "idle_timeout_s",
    "max_connection_age_ms": "connection_age_max_s",
    "server_handshake_timeout_ms": "handshake_timeout_s",
}
_PING_TIMEOUT_MS = 20_000
"""The default of `keepalive_timeout_ms`, by gRPC's "keepalive"."""
_PING_PERMITS = (
    "keepalive_permit_without_calls",
    "http2.max_pings_without_data",
    "http2.min_time_between_pings_ms",
    "http2.min_ping_interval_without_data_ms",
    "http2.max_ping_strikes",
)
"""Programs set these options to allow more pings. This server sends and accepts pings anyway."""


@dataclass(frozen=True, slots=True)
class CallOptions:
    """The arguments that apply to each call.

    Attributes:
        receive_bytes_max, send_bytes_max: of one message.
        compression: a `grpc.Compression` for the responses.
        pool: runs the plain handlers; None: the server's workers do.
        given_pool: the argument, even if it is plain; the asyncio loop cannot use the workers.
        on_loop: the server is one of `grpc.aio`.
        is_installed: `install` has made the server, so it follows grpcio where programs of
            `libevrpc.grpc` may rely on a difference.
        converts_json: a request in JSON is converted before the deserializer gets it.
        handlers_left: done once a stop has left the cancelled handlers to their pools.
    """

    receive_bytes_max: int
    send_bytes_max: int
    compression: int
    pool: Executor | None
    given_pool: Executor | None
    on_loop: bool
    is_installed: bool = False
    converts_json: bool = True
    handlers_left: Future[None] = field(default_factory=Future)


def translate(
    pool: Executor | None, options: Options | None, compression: int | None, on_loop: bool
) -> tuple[CallOptions, dict[str, Any]]:
    """Return what the arguments mean for calls, and as settings; log the options that are left."""
    read = OptionReader(options)
    default_compression = read.take_compression() or 0
    compression = default_compression if compression is None else compression
    compress_type_of(compression)  # a wrong one is refused here, and not in each call
    receive = read.length("max_receive_message_length")
    send = read.length("max_send_message_length")
    calls = CallOptions(
        RECEIVE_BYTES_MAX if receive is None else receive,
        FRAME_BYTES_MAX if send is None else send,
        compression,
        None if _is_plain(pool) else pool,
        pool,
        on_loop,
    )
    settings: dict[str, Any] = dict(_DEFAULTS)
    if (longest := max(receive or 0, send or 0)) > BODY_BYTES:
        settings["body_bytes_max"] = longest
    settings["inflated_bytes_max"] = max(KIB, calls.receive_bytes_max)
    if pool is not None:
        # If the size is unknown, the pool's own queue must be where the calls wait.
        settings["workers"] = min(getattr(pool, "_max_workers", WORKERS_MAX), WORKERS_MAX)
    if (reuses := read.number("so_reuseport")) is not None:
        settings["reuse_port"] = bool(reuses)
    if (streams := read.number("max_concurrent_streams") or 0) > 0:
        settings["calls_per_connection_max"] = min(streams, 1_000_000)
    if (header_bytes := read.metadata_bytes_max()) is not None:
        settings["header_bytes_max"] = header_bytes
    settings |= _read_spans(read)
    if read.left:
        log.warning("these options have no effect on this server: %s", ", ".join(read.left))
    return calls, settings


def _read_spans(read: OptionReader) -> dict[str, float]:
    """Return the settings for the options that limit the life of a connection."""
    spans_ms = {name: read.number(option) for option, name in _SPANS.items()}
    spans_ms["ping_interval_s"] = read.count("keepalive_time_ms")
    grace_ms = read.count("max_connection_age_grace_ms")
    timeout_ms = read.count("keepalive_timeout_ms")
    for option in _PING_PERMITS:
        read.count(option)
    # For these two settings, 0 would mean no limit.
    if grace_ms is not None:
        spans_ms["connection_age_grace_s"] = max(1, grace_ms)
    if spans_ms["ping_interval_s"]:
        spans_ms["ping_timeout_s"] = _PING_TIMEOUT_MS if timeout_ms is None else max(1, timeout_ms)
    spans_s = {name: each / 1000.0 for name, each in spans_ms.items() if each is not None}
    # INT_MAX means never.
    return {name: each if 0.0 <= each <= SPAN_MAX_S else 0.0 for name, each in spans_s.items()}


def beneath(
    defaults: Mapping[str, Any], outside: ServerSettings, given: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the arguments `given`, with those defaults that no file or variable overrides.

    Args:
        outside: the settings of the file and the variables alone.
    """
    kept = {name: value for name, value in defaults.items() if name not in outside._given_names_()}
    return kept | {name: value for name, value in given.items() if value is not None}


def _is_plain(pool: Executor | None) -> bool:
    """Return True for a pool whose threads a handler cannot tell from as many workers."""
    if type(pool) is not ThreadPoolExecutor:
        return False
    make_context = getattr(pool, "_create_worker_context", object)
    return getattr(make_context(), "initializer", True) is None
