"""Makes the monitoring pages of a server beside its loops, within a share of its processor time."""

from collections.abc import Callable
from threading import BoundedSemaphore
from time import thread_time

from libevrpc.clock import monotonic_s
from libevrpc.net.serial_thread import SerialThread
from libevrpc.protocols.http.messages import HttpReply, HttpRequest
from libevrpc.protocols.http.pages import Page

SHARE = 0.002
"""A page that has taken more of the last `SPAN_S` is sent again as it is, for up to `AGE_MAX_S`."""
SPAN_S = 30.0
AGE_MAX_S = 2.0
KEPT_MAX = 16
WAITING_MAX = 64
RELAYS_MAX = 16
"""Each relayed page has its own thread, so that a frozen server delays no other page."""


class PageMaker:
    """See the module. Thread-safe."""

    def __init__(self) -> None:
        self._thread = SerialThread("libevrpc-pages")
        self._relays = BoundedSemaphore(RELAYS_MAX)
        self._kept: dict[tuple[object, ...], tuple[float, HttpReply]] = {}

    def start(
        self,
        page: Page,
        request: HttpRequest,
        send: Callable[[HttpReply], object],
        port: int | str,
        is_admin: bool = False,
        names: tuple[str, ...] = (),
        certified_names: tuple[str, ...] = (),
        relays: bool = False,
    ) -> None:
        """Call `send` with the reply, now or on another thread. `page` must not raise."""
        head = request.head
        reader = port, is_admin, names, certified_names
        key = head.path, head.query, head.headers.get("accept", ""), reader
        request = HttpRequest(head, b"", *reader)

        def make() -> None:
            until_s, reply = self._kept.get(key, (0.0, None))
            if reply is None or until_s <= monotonic_s():
                began_s = thread_time()
                reply = page(request)
                until_s = max(until_s, monotonic_s() - SPAN_S) + (thread_time() - began_s) / SHARE
                if len(self._kept) >= KEPT_MAX:
                    self._kept.clear()
                self._kept[key] = min(until_s, monotonic_s() + AGE_MAX_S), reply
            send(reply)

        kept = self._kept.get(key)
        if kept is not None and kept[0] > monotonic_s():
            send(kept[1])
        elif not (self._run_alone(make) if relays else self._thread.run(make, WAITING_MAX)):
            send(HttpReply.text(503, "too many pages wait\n", ("Retry-After", "1")))

    def _run_alone(self, make: Callable[[], None]) -> bool:
        def run() -> None:
            try:
                make()
            finally:
                self._relays.release()

        return self._relays.acquire(blocking=False) and SerialThread("libevrpc-relay").run(run)
