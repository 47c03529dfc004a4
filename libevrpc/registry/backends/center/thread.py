"""What both ends of the `center://` registry share.

Each end has a thread (`libevrpc-report`, `libevrpc-pull`). It drives a pure state machine, a
`Reporter` or a `MapCache`, which decides what to send, and sends it through a `CenterLink`.
They do not use the engine of the other registries (`announcer.py`, `watcher.py`): the centers
themselves decide which of them a server or a client asks.
"""

import math
import queue
import random
import threading
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from libevrpc.balancing.backoff import Backoff, BackoffPolicy
from libevrpc.clock import monotonic_s
from libevrpc.cluster.centers import CenterList
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.credentials import ShownToken
from libevrpc.config.derived import registry_tls_mode
from libevrpc.gen import center_pb2
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import one_line
from libevrpc.registry.backends.center.link import CenterLink, timeouts_of
from libevrpc.registry.targets import Target

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

log = get_logger("libevrpc.registry.backends.center.adapter")
"""Of both ends."""

_JOIN_S = 5.0
FLUSH_S = 1.0
"""How long `close` waits for the state file to be written."""
_IDLE_MAX_S = 3600.0
_COMPARE_BACKOFF = BackoffPolicy(first_s=1.0, max_s=60.0)
"""Delays between the questions to a center of the target whose cluster is unknown."""


class CenterThread:
    """A thread that passes answers, posted jobs and the time to a state machine.

    Subclasses have the machine; they implement `start_machine`, `deadline_s`, `tick`, `on_lost` and
    `cluster`.
    """

    def __init__(self, name: str, settings: ServerSettings | ClientSettings) -> None:
        self._token = ShownToken(settings.token_file)
        self.timeouts = timeouts_of(settings)
        self._secure = None
        if registry_tls_mode(settings) == "required":
            from libevrpc.net.tls import ClientTls

            self._secure = ClientTls(settings)
        self.open_link: CenterLink | None = None
        """Other threads post through it; None before `begin` and after `end`."""
        self.link: CenterLink | None = None
        """The same link, for the thread, which may still be at work after `end`."""
        self.thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._ending = False
        self._end_claim = threading.Lock()  # the one thread that takes it closes the link
        self._compared: set[str] = set()
        self._compare_s = 0.0  # when to compare clusters again; 0: there is nothing to wait for
        self._compare_backoff = Backoff(_COMPARE_BACKOFF, random.Random())

    def begin(self) -> None:
        """Start the thread. Once."""
        self.open_link = self.link = CenterLink(
            self._note_lost, self._token, self._secure, self.timeouts
        )
        self.thread.start()

    def post(self, job: Callable[[], object]) -> bool:
        """Run `job` on the thread; return False before `begin` and after `end`. Any thread."""
        link = self.open_link
        if link is None:
            return False
        link.events.put(job)
        return True

    def end(self) -> None:
        """End the thread and its connections. Any thread, any number of times."""
        link = self.open_link
        if link is None or not self._end_claim.acquire(blocking=False):
            return
        self.open_link = None
        link.events.put(self._stop)
        if threading.current_thread() is not self.thread:
            self.thread.join(_JOIN_S)
        link.close()

    def _stop(self) -> None:
        self._ending = True

    def _run(self) -> None:
        link = self.link
        assert link is not None
        self._run_job(self.start_machine)
        while not self._ending:
            due_s = min(self.deadline_s(), self._compare_s or math.inf)
            wait_s = min(_IDLE_MAX_S, max(0.0, due_s - monotonic_s()))
            try:
                job = link.events.get(timeout=wait_s)
            except queue.Empty:
                job = self.tick
            self._run_job(job)
            self._run_job(self._compare_clusters)

    def _run_job(self, job: Callable[[], object]) -> None:
        """Run a job; a failure is logged and the thread goes on."""
        try:
            job()
        except Exception:
            log.exception("job failed thread=%s", self.thread.name)

    def _note_lost(self, center: str) -> None:
        """Handle the end of a connection. The address may lead to another cluster next time."""
        self._compared.discard(center)
        self.on_lost(center)

    def _compare_clusters(self) -> None:
        """Warn once if the target lists centers of two clusters. On the thread.

        Clients that reach one cluster find no server of the other, and nothing else shows why. So
        configured centers that the cluster does not name are asked for theirs, until they tell.
        """
        link, now_s = self.link, monotonic_s()
        cluster_id, centers = self.cluster()
        if link is None or not cluster_id or not centers.named:
            self._compare_s = 0.0  # at the next answer
            return
        if now_s < self._compare_s:
            return
        unknown = set(centers.configured).difference(centers.named, self._compared)
        self._compare_s = now_s + self._compare_backoff.failed() if unknown else 0.0

        def take(center: str, response: Any, error: str) -> None:
            other = getattr(response, "cluster_id", "")
            if other and other != cluster_id and center not in self._compared:
                self._compared.update(centers.configured)
                which = f"{center} belongs to cluster {other}, {centers.named[0]} to {cluster_id}"
                log.warning(
                    "the target names centers of two clusters: %s; name those of one",
                    one_line(which),
                )
            elif other:
                self._compared.add(center)

        request, answer = center_pb2.CentersRequest(), center_pb2.CentersResponse
        for center in unknown:
            link.ask(
                center, "Centers", request, answer, self.timeouts.answer_s, partial(take, center)
            )

    def cluster(self) -> tuple[str, CenterList]:
        """Return the id of the cluster to compare with others, if any, and the centers."""
        raise AssertionError("for subclasses")

    def on_lost(self, center: str) -> None:
        """Handle the end of the connection to `center`. On the thread."""

    def start_machine(self) -> None:
        """Start the state machine. On the thread."""
        raise AssertionError("for subclasses")

    def deadline_s(self) -> float:
        """Return when to call `tick` next."""
        raise AssertionError("for subclasses")

    def tick(self) -> None:
        """Pass the time to the state machine."""
        raise AssertionError("for subclasses")


def addresses_of(target: Target) -> tuple[str, ...]:
    """Return the addresses of the centers that a target names."""
    return tuple(endpoint.address for endpoint in target.endpoints)
