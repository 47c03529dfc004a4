"""The clients that wait for a change of their service: when they are answered, and with what."""

import math
import queue
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import chain, islice

from center.core.record import NO_STAMP, Stamp
from center.serving.served_snapshot import ServedSnapshot
from libevrpc import Deferred
from libevrpc.clock import monotonic_s
from libevrpc.gen import center_pb2
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import counted
from libevrpc.observe.throttle import Throttle

log = get_logger(__name__)

CLIENTS_MAX = 20_000
"""Most waiting clients, unless the setting `clients_max` has another number."""
RETRY_AFTER_MS = 5000
"""How long a client that finds no place waits until it asks again."""
FULL_LOG_S = 60.0
LEADERLESS_S = 1.0
"""After this long without a leader, waiting clients are sent to other centers."""
MOVES_PER_S = 2500
"""Clients that may come to the other centers each second when this one fails."""
STEP_S = 0.0625
"""Waits end at multiples of this, so that the thread does not wake for each client."""
TURN_CLIENTS, TURN_PAUSE_S, SPREAD_S = 32, 0.05, 2.0
"""Changes that are not urgent go to this many clients, then after this pause to the next ones. The
pause is shorter where the last client would wait for longer than this."""
SPREAD_MAX_S, CALM_S = 32.0, 30.0
"""An election wakes all clients, and on a busy machine that work can cause the next election. So
SPREAD_S doubles with each further loss of the leader, up to this limit, until there has been none
for that long."""
_JOIN_S = 5.0
_IDLE_MAX_S = 3600.0


def pull_response(
    snapshot: ServedSnapshot, service: str, with_map: bool, held: int = 0
) -> center_pb2.PullResponse:
    """Return the answer for a client of `service`, with or without its part of the map.

    `not_ready` sends the client to another center: this one has no leader and nothing newer.
    A client that holds the revision `held` gets a patch, where there is one.
    """
    response = center_pb2.PullResponse(centers=snapshot.centers, stale=not snapshot.has_leader)
    if with_map and service and snapshot.map is not None:
        revision = snapshot.revision(service)
        response.revision = revision.number
        if patch := revision.patch(snapshot.map, held):
            response.patch = patch
        else:
            response.map = revision.encode(snapshot.map)
    elif with_map:
        response.map = snapshot.part(service)
    else:
        response.not_ready = not snapshot.has_leader or snapshot.map is None
    if service and snapshot.map is not None and not snapshot.offers(service):
        response.services.extend(snapshot.services())
    return response


@dataclass(slots=True, eq=False)  # a frozen one takes longer to make
class LongPoll:
    """A client that holds the map of `stamp`, and waits for a change until `until_s`.

    One that `is_owner` is a server with keys. Calls wait for it, so every change is urgent.
    """

    deferred: Deferred
    service: str
    stamp: Stamp
    until_s: float
    peer: str = ""
    revision: int = 0
    is_owner: bool = False


_Polls = dict[LongPoll, None]


class WaitingClients:
    """Decides when the waiting clients are answered, and answers them. Thread-safe.

    A new map costs nothing for a client whose service is unchanged. Where the servers of a service
    change, its clients are answered at once. Where only weights, slots or the epoch change, they
    are answered a few at a time: such a map may concern all clients, whose next requests would
    delay urgent changes and the node's heartbeats.

    It reads no clock: `center-polls` drives it in production, the simulator in tests.

    Args:
        snapshot: returns the current snapshot.
        clients_max: further clients are answered at once, and asked to back off.

    Attributes:
        refused: how often that has happened.
    """

    def __init__(
        self, snapshot: Callable[[], ServedSnapshot], clients_max: int = CLIENTS_MAX
    ) -> None:
        self.refused = 0
        self._snapshot = snapshot
        self._clients_max = clients_max
        self._lock = threading.Lock()  # of all that follows; no reply is sent under it
        self._waiting: _Polls = {}
        self._by_service: dict[str, _Polls] = {}
        self._by_end: dict[int, _Polls] = {}  # by the step of time in which their wait ends
        self._first_end = math.inf  # the least of those steps, of which there are hundreds
        self._ahead: _Polls = {}  # their map is newer than the served one
        self._in_turn: _Polls = {}  # their service has changed, but not urgently
        self._turn_s, self._pause_s = -math.inf, 0.0
        self._compared = NO_STAMP  # the changes up to this map have been seen
        self._leaderless_s = math.inf  # an election runs, and clients may wait for it until then
        self._sent_away_s = math.inf  # when this center began to send clients to other centers
        self._has_leader = False
        self._lost_s = -math.inf  # when the last leader was lost
        self._spread_s = SPREAD_S

    def polls(self) -> list[LongPoll]:
        """Return the clients that wait."""
        return list(self._waiting)

    def spread_ms(self, answered: int = 0) -> int:
        """Return the time over which the clients should move to other centers, if this one fails.

        Clients that are being `answered` count too: they are about to wait again.
        """
        return (len(self._waiting) + answered) * 1000 // MOVES_PER_S

    def add(self, poll: LongPoll) -> bool:
        """Keep a client, unless its answer is due already; return False if it finds no place."""
        with self._lock:
            snapshot = self._snapshot()
            due = snapshot.has_changed(poll.service, poll.stamp)
            if not due and len(self._waiting) < self._clients_max:
                self._waiting[poll] = None
                self._by_service.setdefault(poll.service, {})[poll] = None
                self._by_end.setdefault(step := _step_of(poll), {})[poll] = None
                self._first_end = min(self._first_end, step)
                if snapshot.is_behind(poll.stamp):
                    self._ahead[poll] = None
                if self._sends_away():
                    self._in_turn[poll] = None  # or all clients would circle among the centers
                return True
            self.refused += not due
        if due:
            self._answer([poll])
        else:
            response = pull_response(snapshot, poll.service, False)
            response.retry_after_ms = RETRY_AFTER_MS
            poll.deferred.reply(response)
        return due

    def remove(self, poll: LongPoll) -> None:
        """Forget a client that has cancelled its request."""
        with self._lock:
            self._take([poll])

    def snapshot_changed(self, now_s: float) -> None:
        """Answer the clients whose service has changed, now or in their turn.

        Without a leader for `LEADERLESS_S`, all are answered: other centers may have one.
        """
        with self._lock:
            snapshot, urgent = self._snapshot(), []
            compared, self._compared = self._compared, snapshot.stamp
            gains_leader = snapshot.has_leader and not self._has_leader
            self._note_leader(snapshot, now_s)
            candidates = chain(self._ahead, *self._affected(snapshot, compared))
            for (service, stamp, _), alike in _grouped(candidates).items():
                if not snapshot.has_changed(service, stamp):
                    continue
                if not service or snapshot.changes.is_urgent(service, stamp):
                    urgent += alike
                else:
                    self._in_turn.update(dict.fromkeys(alike))
                    urgent += [each for each in alike if each.is_owner]
            if len(self._in_turn) <= TURN_CLIENTS:  # so few need not wait for a turn
                urgent += [e for e in self._in_turn if snapshot.has_changed(e.service, e.stamp)]
            self._ahead = {each: None for each in self._ahead if snapshot.is_behind(each.stamp)}
            if gains_leader and self._ahead:
                # If all disks are old, the leader must learn of the clients' map. Only a request
                # to a center with a leader reports that, so one client is made to ask again.
                urgent.append(max(self._ahead, key=lambda each: each.stamp))
            urgent = self._take(urgent)
            self._pace(len(self._in_turn))
        self._answer(urgent)
        self.tick(now_s)

    def next_deadline_s(self) -> float:
        """Return when to call `tick` next; a later `add` may need it sooner."""
        with self._lock:
            return min(self._first_end * STEP_S, self._next_turn_s(), self._leaderless_s)

    def tick(self, now_s: float) -> None:
        """Answer the clients whose time is over, and those whose turn it is."""
        with self._lock:
            if now_s >= self._leaderless_s:
                self._leaderless_s, self._sent_away_s = math.inf, now_s
                self._in_turn = self._waiting.copy()
                self._pace(len(self._in_turn))
            due = []
            while self._first_end * STEP_S <= now_s:
                due += self._take(list(self._by_end[int(self._first_end)]))
            if now_s >= self._next_turn_s():
                due += self._take(list(islice(self._in_turn, TURN_CLIENTS)))
                pauses = self._in_turn or self._sends_away()
                self._turn_s = now_s + (self._pause_s or TURN_PAUSE_S) * bool(pauses)
            # Clients that come later have been sent away elsewhere, and get the usual pauses.
            if not self._in_turn or now_s >= self._sent_away_s + self._spread_s:
                self._pause_s = 0.0
        self._answer(due)

    def answer_all(self) -> None:
        """Answer every client now."""
        with self._lock:
            polls = self._take(self.polls())
        self._answer(polls)

    def _affected(self, snapshot: ServedSnapshot, compared: Stamp) -> list[_Polls]:
        """Return the clients of the services that may have changed since the map of `compared`."""
        changed = snapshot.changes.services_since(compared)
        services = self._by_service if changed is None else ("", *changed)
        return [
            self._by_service[service]
            for service in services
            if service in self._by_service and snapshot.has_changed(service, compared)
        ]

    def _next_turn_s(self) -> float:
        """Return when the next clients have their turn; none has during an election."""
        return self._turn_s if self._in_turn and self._leaderless_s == math.inf else math.inf

    def _sends_away(self) -> bool:
        return self._sent_away_s < math.inf

    def _note_leader(self, snapshot: ServedSnapshot, now_s: float) -> None:
        """Begin or end the time without a leader; maps that arrive in it do not extend it."""
        self._adapt_spread(self._has_leader and not snapshot.has_leader, now_s)
        self._has_leader = snapshot.has_leader
        if snapshot.has_leader:
            if self._sends_away():
                changed = (e for e in self._in_turn if snapshot.has_changed(e.service, e.stamp))
                self._in_turn = dict.fromkeys(changed)
            self._leaderless_s = self._sent_away_s = math.inf
        elif not self._sends_away():
            self._leaderless_s = min(self._leaderless_s, now_s + LEADERLESS_S)

    def _adapt_spread(self, leader_lost: bool, now_s: float) -> None:
        if now_s - self._lost_s >= CALM_S:
            self._spread_s = SPREAD_S
        elif leader_lost:
            self._spread_s, self._pause_s = min(SPREAD_MAX_S, 2.0 * self._spread_s), 0.0
        if leader_lost:
            self._lost_s = now_s

    def _pace(self, clients: int) -> None:
        """Shorten the pause between turns so that these clients are answered in time."""
        pause_s = self._spread_s * TURN_CLIENTS / max(clients, 1)
        self._pause_s = min(self._pause_s or TURN_PAUSE_S, pause_s)

    def _take(self, polls: list[LongPoll]) -> list[LongPoll]:
        """Remove those of the clients that still wait, and return them."""
        taken = [poll for poll in dict.fromkeys(polls) if poll in self._waiting]
        for poll in taken:
            del self._waiting[poll]
            self._ahead.pop(poll, None)
            self._in_turn.pop(poll, None)
            _remove_from(self._by_service, poll.service, poll)
            _remove_from(self._by_end, _step_of(poll), poll)
        if self._first_end not in self._by_end:
            self._first_end = min(self._by_end, default=math.inf)
        return taken

    def _answer(self, polls: list[LongPoll]) -> None:
        snapshot, spread_ms = self._snapshot(), self.spread_ms(len(polls))
        responses: dict[tuple[str, bool, int], center_pb2.PullResponse] = {}
        for (service, stamp, revision), alike in _grouped(polls).items():
            kind = service, snapshot.has_changed(service, stamp), revision
            response = responses.get(kind)
            if response is None:
                response = responses[kind] = pull_response(snapshot, *kind)
                response.spread_ms = spread_ms
            for poll in alike:
                poll.deferred.reply(response)


def _grouped(polls: Iterable[LongPoll]) -> dict[tuple[str, Stamp, int], list[LongPoll]]:
    """Return the clients by their service, stamp and revision, which decide their answer."""
    groups: dict[tuple[str, Stamp, int], list[LongPoll]] = {}
    for poll in polls:
        groups.setdefault((poll.service, poll.stamp, poll.revision), []).append(poll)
    return groups


def _step_of(poll: LongPoll) -> int:
    return math.ceil(poll.until_s / STEP_S)


def _remove_from[Key](groups: dict[Key, _Polls], key: Key, poll: LongPoll) -> None:
    del groups[key][poll]
    if not groups[key]:
        del groups[key]


class LongPolls:
    """The thread `center-polls`, which answers the `WaitingClients`. Thread-safe.

    Args:
        snapshot, clients_max: see `WaitingClients`.
    """

    def __init__(
        self, snapshot: Callable[[], ServedSnapshot], clients_max: int = CLIENTS_MAX
    ) -> None:
        self.clients = WaitingClients(snapshot, clients_max)
        self.remove, self.spread_ms = self.clients.remove, self.clients.spread_ms
        self._clients_max = clients_max
        self._full = Throttle(FULL_LOG_S)
        self._due_s = math.inf  # of the thread; infinity also while it finds that out
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="center-polls", daemon=True)

    def start(self) -> None:
        """Start the thread. Once."""
        self._thread.start()

    def stop(self) -> None:
        """Answer all clients and end the thread. Once, after `start`."""
        self._jobs.put(None)
        self._thread.join(_JOIN_S)

    def post(self, job: Callable[[], object]) -> None:
        """Run `job` on the thread."""
        self._jobs.put(job)

    def snapshot_changed(self) -> None:
        """Answer the clients whose service the new snapshot changes."""
        self.post(lambda: self.clients.snapshot_changed(monotonic_s()))

    def add(self, poll: LongPoll) -> None:
        """Answer a client once its service has changed, or when its time is over."""
        if self.clients.add(poll):
            if poll.until_s + STEP_S < self._due_s:
                self.post(lambda: None)
        elif self._full.due(monotonic_s()):
            log.warning(
                "%s here (clients_max): further ones must ask again after about %g s,"
                " and learn of changes that much later; raise clients_max, or add centers",
                counted(self._clients_max, "client waits", "clients wait"),
                RETRY_AFTER_MS / 1000.0,
            )

    def _run(self) -> None:
        while True:
            self._due_s = math.inf
            self._due_s = due_s = self.clients.next_deadline_s()
            try:
                job = self._jobs.get(timeout=min(_IDLE_MAX_S, max(0.0, due_s - monotonic_s())))
                if job is None:
                    break
                self._run_job(job)
            except queue.Empty:
                pass
            self._run_job(lambda: self.clients.tick(monotonic_s()))
        self.clients.answer_all()

    def _run_job(self, job: Callable[[], object]) -> None:
        try:
            job()
        except Exception:
            log.exception("answering a waiting client failed")
