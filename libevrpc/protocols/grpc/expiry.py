"""Find the streams of a gRPC server whose client sends or reads too slowly."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from libevrpc.protocols.arrival import Arrival, ArrivalLimit
from libevrpc.protocols.grpc.incoming import IncomingCall
from libevrpc.protocols.grpc.messages import GrpcEngine


def late_requests(
    engine: GrpcEngine[IncomingCall],
    arriving: Iterable[IncomingCall],
    now_s: float,
    limit: ArrivalLimit | None,
) -> list[IncomingCall]:
    """Return the calls whose request is incomplete after the time that `limit` gives it.

    Messages share the link and may take long turns, so the progress of one counts for all.
    The time in which a request waits for the server's window does not count. The messages of a
    stream may take their time, unless other calls wait for their room.
    """
    timed = dict.fromkeys(arriving)
    if engine.waiting_for_room:
        timed |= engine.long_calls
    late = []
    for call in timed:
        if call.arrival is None or limit is None or call in engine.waiting_for_room:
            call.arrival = Arrival(now_s, engine.collected_bytes)
        elif call.arrival.is_late(limit, now_s, engine.collected_bytes):
            late.append(call)
    return late


def stalled_responses(
    engine: GrpcEngine[IncomingCall], now_s: float, stall_s: float
) -> Iterator[IncomingCall]:
    """Yield the calls whose response has waited for the client's window for `stall_s`."""
    # With open windows, only the socket holds responses back, and the connection times that.
    waiting = list(engine.blocked_streams)
    if engine.connection_window <= 0:
        waiting += engine.sendable_streams
    for call in waiting:
        # A response that only waits for its turn is not stalled while the others move.
        turns = 0 if call in engine.blocked_streams else engine.turns_taken
        progress = call.unsent_bytes, turns
        is_whole_response = call.ending is not None and not call.streams
        if call.progress != progress:
            call.progress = progress
            call.progressed_s = now_s
        elif is_whole_response and now_s - call.progressed_s >= stall_s:
            yield call
