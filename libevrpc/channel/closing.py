"""How a closing client waits for bytes that have no reply: raw streams and one-way requests.

The kernel goes on sending after a close, but only until the server sends something, such as a
feedback or a hello. That resets the connection, and the server loses what it has not read yet.
"""

import logging
import threading
from collections.abc import Callable, Iterable

from libevrpc.call.binding import Binding
from libevrpc.clock import monotonic_s
from libevrpc.net.eventloop import on_any_loop
from libevrpc.net.transport import Transport
from libevrpc.protocols.engine import ClientEngine

log = logging.getLogger(__name__)

STALL_S = 5.0
"""How long a closing client waits for a server that neither takes nor confirms any bytes."""
_PROGRESS_S = 1.0
"""How much longer `wait_while_sending` waits whenever a server has taken further bytes."""
_POLL_S = 0.005


def wait_for(ready: Callable[[], bool], timeout_s: float) -> bool:
    """Wait until `ready` returns True; return False after the time-out, on a loop at once."""
    until_s = monotonic_s() + timeout_s
    while not ready():
        if monotonic_s() >= until_s or on_any_loop():
            return False
        threading.Event().wait(_POLL_S)  # the kernel has no event for acknowledged bytes
    return True


def deliver(binding: Binding[ClientEngine], waited_s: float = 0.0) -> bool:
    """Wait while what was sent so far makes progress; return True if all of it has arrived.

    `waited_s` was spent on other servers. It shortens the first wait, so stalls do not add up.
    """
    transport = binding.transport
    engine = binding.engine
    stall_s = min(STALL_S, max(_PROGRESS_S, STALL_S - waited_s))
    end = transport.accepted_bytes()  # other threads may go on sending

    def missing() -> tuple[int, int]:
        nonlocal end
        if raw_bytes := engine.unsent_raw_bytes:  # the transport gets these later
            end = transport.accepted_bytes() + raw_bytes
        end = min(end, transport.accepted_bytes() + raw_bytes)
        return max(0, end - transport.acknowledged_bytes()), binding.act(engine.unconfirmed_bytes)

    def has_changed() -> bool:
        return transport.closed or missing() != before

    while any(before := missing()):
        if transport.closed or not wait_for(has_changed, stall_s):
            text = "the server has not confirmed them before the client was closed"
            binding.act(engine.settle, None, text)
            return False
        stall_s = STALL_S
    return True


def wait_while_sending(
    left: Callable[[], int],
    transports: Callable[[], Iterable[Transport | None]],
    timeout_s: float,
) -> None:
    """Wait until no one-way call is `left`; beyond `timeout_s` while bytes move or calls end.

    For protocols in which the end of the connection cancels these calls.
    """

    def progress() -> dict[Transport, int]:
        return {each: each.acknowledged_bytes() for each in transports() if each is not None}

    before = progress()
    left_before = left()
    while not wait_for(lambda: not left(), timeout_s):
        now = progress()
        moved = left() < left_before or any(now[each] > before.get(each, 0) for each in now)
        if on_any_loop() or not moved:
            for peer in {each.peer for each in now}:
                warn_unread(peer)
            return
        before = now
        left_before = left()
        timeout_s = _PROGRESS_S


def warn_unread(peer: str) -> None:
    """Log that a client closes without knowing that the server has read everything."""
    log.warning("one-way calls or stream messages may be lost at close peer=%s", peer)
