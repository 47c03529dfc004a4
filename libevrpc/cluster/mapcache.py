"""The map that a client holds: when to ask for a newer one, and which one to take.

Pure: answers of centers and `now_s` in, actions out. A thread of the client drives it in
production, the simulator in tests. It guarantees:

* The map never goes back: of one cluster only a larger (epoch, version) is taken, also after a
  restart, since the map is stored on disk.
* An empty map takes no servers away. Centers publish one only after every server has left, so it
  is taken, but calls go on with the last servers: if these are gone the calls fail either way.
* A new client calls the cluster of the first center that answers with a map, and asks the
  configured centers before the stored ones. It uses the stored servers only if all configured
  centers have failed or are silent.
* After that, the map of another cluster is taken only if no listed center has the old cluster:
  after ROUNDS_MAX rounds that asked all of them, or at once if no known server accepts a connection
  either. This is how a cluster looks after its centers lost their disks. The map of a temporary
  cluster is replaced at once, since that cluster never returns. No server of the old cluster stays.
* While no center answers the map stays as it is, without a time limit.

The client pulls the map, with the servers' loads, every 30 to 60 s. In between it keeps a long-poll
open, a request that the center answers as soon as the service has changed in more than its loads.
If that fails it is repeated after a back-off, at the next center; the pulls go on regardless.

Each client asks the centers in an order of its own, or all would use the first one of their target.
The order is random until the answer to a pull names the centers that serve this client. Pulls go to
the first center of the order, the long-poll to the center that answered the last pull. So a center
that returns gets its clients back one after the other, and a center that one client cannot reach
delays nothing.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import assert_never

import msgpack

from libevrpc.balancing.backoff import Backoff, BackoffPolicy, Randomness
from libevrpc.cluster.centers import (
    CENTER_BACKOFF,
    CenterList,
    Failed,
    Note,
    NotReady,
    PersistRecord,
    shuffled,
)
from libevrpc.cluster.clustermap import TEMPORARY_PREFIX, ClusterMap
from libevrpc.cluster.part_patch import apply_patch
from libevrpc.errors import ProtocolError
from libevrpc.gen import center_pb2

NEVER_S = float("inf")
ROUNDS_MAX = 3
"""Rounds without any center of the old cluster before the map of another cluster is taken."""
DIALLED_MAX = 32
"""Known servers, drawn at random, that are dialled to see whether any still runs."""
REFRESH_MIN_S = 1.0
"""Shortest time between a pull and another one that failing calls cause."""
HURRY_S = 0.1
"""A client with a stored map waits so long for its first center, and then asks all the others."""
SPREAD_MAX_S = 30.0
FULL_NOTE_S = 600.0
"""How often the log has that a center had no place for the long-poll."""
RECORD_FORMAT = 1


@dataclass(frozen=True, slots=True)
class PullPolicy:
    """When a client asks its centers. Immutable, any thread.

    Attributes:
        pull_min_s, pull_max_s: range of the time between two pulls, which is random.
        pull_timeout_s: a center that has not answered by then has failed.
        long_poll: keep a long-poll open.
        long_poll_s: how long a center may hold it; the answer may take pull_timeout_s more.
        backoff: after failures.
        patience_s: how long a new client waits for silent centers before it uses its stored map.
    """

    pull_min_s: float = 30.0
    pull_max_s: float = 60.0
    pull_timeout_s: float = 2.0
    long_poll: bool = True
    long_poll_s: float = 25.0
    backoff: BackoffPolicy = CENTER_BACKOFF
    patience_s: float = 2.0


@dataclass(frozen=True, slots=True)
class MapAnswer:
    """A center's committed map; None: it has none that is newer than the client's.

    Attributes:
        centers: the addresses of all centers.
        stale: the center follows no leader, so a newer map may exist.
        places: the centers that serve this client, owner first; empty: not given.
        retry_after_s: not 0: the center has no place for a long-poll, and asks for this pause.
        spread_s: when this center fails, its clients move to others over this time.
        revision: the center's number for the content of the map; 0: it offers no patches.
    """

    map: ClusterMap | None
    centers: tuple[str, ...] = ()
    stale: bool = False
    places: tuple[str, ...] = ()
    retry_after_s: float = 0.0
    spread_s: float = 0.0
    revision: int = 0


Answer = MapAnswer | NotReady | Failed


def pull_answer(response: center_pb2.PullResponse, held: ClusterMap | None = None) -> Answer:
    """Return a center's response to a pull as `MapCache.answered` takes it; see `Pull.held`."""
    centers = tuple(response.centers)
    if response.not_ready:
        return NotReady(centers) if response.stale else NotReady(centers, "it has no map yet")
    try:
        found = ClusterMap.decode(response.map, held) if response.map else None
        if response.patch:
            found = apply_patch(held, response.patch)
    except ProtocolError as exc:
        return Failed(str(exc))
    pauses_s = response.retry_after_ms / 1000.0, response.spread_ms / 1000.0
    return MapAnswer(
        found, centers, response.stale, tuple(response.places), *pauses_s, response.revision
    )


@dataclass(frozen=True, slots=True)
class Pull:
    """Action: ask `center` for a map; pass the answer to `MapCache.answered` with this number.

    `stamp` is the client's map of cluster `cluster_id` (empty: it has none). A center of that
    cluster answers with a newer map, or with none after `wait_s` (0: at once); a center of another
    cluster answers with its own map.

    `held` is that map itself, to which a patch applies, and `revision` came with it.
    """

    number: int
    center: str
    cluster_id: str
    stamp: tuple[int, int]
    wait_s: float
    revision: int = 0
    held: ClusterMap | None = field(default=None, compare=False, repr=False)

    def request(self, client_id: str, service: str) -> center_pb2.PullRequest:
        """Return the message to send."""
        return center_pb2.PullRequest(
            client_id=client_id,
            service=service,
            cluster_id=self.cluster_id,
            epoch=self.stamp[0],
            version=self.stamp[1],
            wait_ms=int(self.wait_s * 1000.0),
            revision=self.revision,
        )


@dataclass(frozen=True, slots=True)
class MapAdopted:
    """Action: balance over this map from now on. It is empty only if the cluster has changed."""

    map: ClusterMap


@dataclass(frozen=True, slots=True)
class DialServers:
    """Action: pass to `MapCache.dialled` whether any of `servers` accepts a connection."""

    servers: tuple[str, ...]


CacheAction = Pull | PersistRecord | MapAdopted | DialServers | Note


def may_replace(stored: bytes, record: bytes) -> bool:
    """Return whether `record` may be stored in place of `stored`, both PersistRecords.

    Several processes share a file. An older map of the same cluster must not replace a newer one,
    or the next process would start with a map that goes back.
    """
    old, new = _newest_of(stored), _newest_of(record)
    if old is None:
        return True
    if new is not None and (old.cluster_id != new.cluster_id or old.stamp <= new.stamp):
        return True
    return _newest_of(stored, ClusterMap.decode) is None  # a damaged map must not stay for ever


def _newest_of(
    record: bytes, decode: Callable[[bytes], ClusterMap] = ClusterMap.decode_head
) -> ClusterMap | None:
    """Return the newest map of a PersistRecord; None if it has none or cannot be read."""
    try:
        record_format, newest, _, _ = msgpack.unpackb(record)
        if record_format != RECORD_FORMAT or newest is None:
            return None
        return decode(newest)
    except ValueError, TypeError, ProtocolError:
        return None


@dataclass(slots=True)
class _Request:
    """A pull or long-poll that waits for its answer."""

    number: int
    center: str
    started_s: float
    deadline_s: float
    stamp: tuple[int, int]


@dataclass(frozen=True, slots=True)
class _Rounds:
    """The rounds in a row that asked every center and did not find the client's cluster.

    Attributes:
        other_id: the cluster that they found.
        count: how many they are.
        counted_s: when the last one was counted.
    """

    other_id: str = ""
    count: int = 0
    counted_s: float = -NEVER_S


class MapCache:
    """The map of one client. One thread, or under one lock.

    Call `start` once, `answered` with every answer, `tick` at `next_deadline_s`. Carry out the
    returned actions in their order.

    Attributes:
        map: the newest map taken; None before the first.
        usable: the one to balance over: the newest map with servers, if the cluster has had any.
        fallback: the stored map with servers, while it is held back for the centers' answer.
        reached: a center that follows a leader has answered since this object was made.
        confirmed: such a center has sent `usable`, or has nothing newer, since this object was
            made. Until then a stored map may be out of date.
        errors: the listed centers whose last answer was of no use, with that answer. The mapping is
            replaced, never changed, so any thread may read it.
    """

    def __init__(
        self,
        centers: Iterable[str],
        rng: Randomness,
        policy: PullPolicy | None = None,
        record: bytes | None = None,
    ) -> None:
        """Begin with the stored map.

        Args:
            centers: configured addresses.
            rng: jitter, and the order in which centers are asked.
            policy: see `PullPolicy`.
            record: the last PersistRecord of an earlier process; an unreadable one is ignored.

        Raises:
            ConfigError: there are neither configured nor stored centers.
        """
        self._rng = rng
        self._policy = policy or PullPolicy()
        self.map: ClusterMap | None = None
        self.usable: ClusterMap | None = None
        self.fallback: ClusterMap | None = None
        self.reached = False
        self.confirmed = False
        self.errors: Mapping[str, NotReady | Failed] = {}
        self._notes: list[CacheAction] = []
        stored = self._restore(record)
        self._is_map_stored = self.map is not None
        """No center has answered for `map` yet, so that of any other cluster replaces it."""
        self._hurry_s = self._fallback_s = NEVER_S
        self.centers = CenterList(shuffled(centers, rng), shuffled(stored, rng))
        self._revision = 0  # of `map`
        self._numbers = 0
        self._pull: _Request | None = None
        self._pull_due_s = NEVER_S
        self._pulled_s = -NEVER_S
        self._pull_backoff = Backoff(self._policy.backoff, rng)
        self._poll: _Request | None = None
        self._poll_due_s = NEVER_S
        self._poll_backoff = Backoff(self._policy.backoff, rng)
        self._full_noted_s = -NEVER_S
        self._spread_s = 0.0
        self._round: dict[str, Answer] = {}
        """Answers to the present pull, by center, while none was from our cluster."""
        self._hurried: dict[int, _Request] = {}
        """Further requests of the first round, by number; see `_hurry`."""
        self._rounds = _Rounds()
        self._dialling = False
        self._servers_gone = False
        self._owner_asked = False
        """The first pull, whose answer names the center that serves this client, is done."""

    def start(self, now_s: float) -> list[CacheAction]:
        """Pull at once."""
        actions, self._notes = self._notes, []
        if self._is_map_stored:
            self._hurry_s, self._fallback_s = now_s + HURRY_S, now_s + self._policy.patience_s
        self._pull_due_s = now_s
        return actions + self.tick(now_s)

    def next_deadline_s(self) -> float:
        """When to call `tick` next; infinity before `start`."""
        pull_s = self._pull.deadline_s if self._pull else self._pull_due_s
        if self._hurried:
            pull_s = min(each.deadline_s for each in self._hurried.values())
        poll_s = self._poll.deadline_s if self._poll else self._poll_due_s
        return min(pull_s, poll_s, self._hurry_s, self._fallback_s)

    def tick(self, now_s: float) -> list[CacheAction]:
        """Give up overdue requests, send those that are due."""
        actions: list[CacheAction] = []
        for request in (self._pull, self._poll, *self._hurried.values()):
            if request is not None and now_s >= request.deadline_s:
                actions += self.answered(request.number, Failed("no answer in time"), now_s)
        if now_s >= self._hurry_s:
            self._hurry(now_s, actions)
        if now_s >= self._fallback_s:
            self.usable, self.fallback, self._fallback_s = self.fallback, None, NEVER_S
            actions += [MapAdopted(self.usable)] if self.usable else []
        if self._pull is None and not self._hurried and now_s >= self._pull_due_s:
            self._pull = self._ask(self._center_to_pull(), now_s, 0.0, actions)
            self._pulled_s = now_s
        if self._poll is None and now_s >= self._poll_due_s:
            self._poll = self._ask(self.centers.current, now_s, self._policy.long_poll_s, actions)
        return actions

    def answered(self, number: int, answer: Answer, now_s: float) -> list[CacheAction]:
        """Take the answer to a `Pull`; one to a request that was given up is ignored."""
        actions: list[CacheAction] = []
        if self._pull is not None and self._pull.number == number:
            request, self._pull = self._pull, None
            self._pulled(request, answer, now_s, actions)
        elif self._poll is not None and self._poll.number == number:
            request, self._poll = self._poll, None
            self._polled(request, answer, now_s, actions)
        elif number in self._hurried:
            self._pulled(self._hurried.pop(number), answer, now_s, actions)
        else:
            return []
        return actions + self.tick(now_s)

    def refresh(self, now_s: float) -> list[CacheAction]:
        """Pull soon, because calls fail at every server; a long-poll makes that needless."""
        if not self._policy.long_poll:
            self._pull_due_s = min(self._pull_due_s, self._pulled_s + REFRESH_MIN_S)
        return self.tick(now_s)

    def pull_soon(self, now_s: float) -> None:
        """Have the next `tick` pull, for the sake of the client's report, unless centers fail."""
        if not self._round and self.reached:
            self._pull_due_s = now_s

    def dialled(self, accepted: bool, now_s: float) -> list[CacheAction]:
        """Take the result of a `DialServers`; if no server accepted, ask all centers at once."""
        self._dialling = False
        self._servers_gone = not accepted
        if not accepted:
            self._pull_due_s = now_s
        return self.tick(now_s)

    # -- requests ---------------------------------------------------------------------

    def _hurry(self, now_s: float, actions: list[CacheAction]) -> None:
        """Ask the remaining configured centers at once, so that a frozen one cannot hide them."""
        self._hurry_s = NEVER_S
        if self._pull is not None:
            self._hurried[self._pull.number], self._pull = self._pull, None
        asked = {*self._round, *(each.center for each in self._hurried.values())}
        for center in self.centers.configured:
            if center not in asked:
                request = self._ask(center, now_s, 0.0, actions)
                self._hurried[request.number] = request

    def _ask(
        self, center: str, now_s: float, wait_s: float, actions: list[CacheAction]
    ) -> _Request:
        self._numbers += 1
        cluster_id, stamp = "", (0, 0)
        if self.map is not None:
            cluster_id, stamp = self.map.cluster_id, self.map.stamp
        actions.append(
            Pull(self._numbers, center, cluster_id, stamp, wait_s, self._revision, self.map)
        )
        deadline_s = now_s + wait_s + self._policy.pull_timeout_s
        return _Request(self._numbers, center, now_s, deadline_s, stamp)

    def _center_to_pull(self) -> str:
        """Return the next center of this round: the owner, the one in use, then all others."""
        centers = self.centers
        order = (centers.addresses[0], centers.current, *centers.addresses)
        return next((each for each in order if each not in self._round), centers.current)

    def _open_poll(self, now_s: float) -> None:
        if self._policy.long_poll and self.map is not None and self._poll_due_s == NEVER_S:
            self._poll_due_s = now_s

    def _advance_from(self, center: str) -> None:
        if self.centers.current == center:
            self.centers.advance()

    # -- answers ----------------------------------------------------------------------

    def _pulled(
        self, request: _Request, answer: Answer, now_s: float, actions: list[CacheAction]
    ) -> None:
        newer = self._take_ours(answer, actions)
        self._note_error(request.center, answer, newer is not None)
        if newer is not None:
            self._round.clear()
            self._hurried.clear()
            self._rounds = _Rounds(counted_s=self._rounds.counted_s)
            self._servers_gone = False
            self._pull_backoff.succeeded()
            self.centers.prefer(request.center)
            owner_asked, self._owner_asked = self._owner_asked, True
            if not owner_asked and request.center != self.centers.addresses[0]:
                self._pull_due_s = now_s  # the answer has named another center to serve us
                return
            self._open_poll(now_s)
            self._pull_due_s = now_s + self._interval_s()
            return
        self._round[request.center] = answer
        self._advance_from(request.center)
        if self._fallback_s < NEVER_S:
            self._weigh_fallback(answer, now_s)
        if isinstance(answer, MapAnswer):
            self._pull_due_s = now_s
        else:
            self._pull_due_s = now_s + self._pull_backoff.failed()
        if self._round.keys() >= set(self.centers.addresses):
            self._end_round(now_s, actions)

    def _weigh_fallback(self, answer: Answer, now_s: float) -> None:
        """Decide about the stored map after a center of the first round has sent none."""
        centers = self.centers
        listed = answer.centers if isinstance(answer, NotReady) else ()
        is_foreign = listed and centers.stored and set(listed).isdisjoint(centers.stored)
        if centers.configured and (is_foreign or getattr(answer, "auth_error", False)):
            # A center is there, and what is stored may belong to another cluster than it does.
            self.fallback, self.centers = None, CenterList(centers.configured)
        if len(self._round) == 1:
            self._hurry_s = now_s
        if self._round.keys() >= set(centers.configured):
            self._hurry_s, self._fallback_s = NEVER_S, now_s

    def _polled(
        self, request: _Request, answer: Answer, now_s: float, actions: list[CacheAction]
    ) -> None:
        newer = self._take_ours(answer, actions)
        self._note_error(request.center, answer, newer is not None)
        held = now_s - request.started_s >= self._policy.long_poll_s / 2
        # A pull may have brought the same map a moment earlier.
        news = isinstance(answer, MapAnswer) and answer.map and answer.map.stamp > request.stamp
        if newer is not None and (newer or news or held):
            self._poll_backoff.succeeded()
            self._poll_due_s = now_s
            return
        if newer is None and isinstance(answer, MapAnswer):
            self._dial_servers(actions)
        self._advance_from(request.center)
        self._poll_due_s = now_s + self._poll_backoff.failed()
        if newer is None and (spread_s := min(self._spread_s, SPREAD_MAX_S)):
            self._poll_due_s, self._spread_s = self._poll_due_s + spread_s * self._rng.random(), 0.0
        if isinstance(answer, MapAnswer) and answer.retry_after_s:
            pause_s = min(answer.retry_after_s, self._policy.pull_max_s)
            self._poll_due_s = now_s + pause_s * (0.5 + self._rng.random())
            if now_s - self._full_noted_s >= FULL_NOTE_S:
                self._full_noted_s = now_s
                text = f"center {request.center} has too many waiting clients (clients_max)"
                actions.append(Note(f"{text}: changes arrive about {pause_s:g} s late"))

    def _note_error(self, center: str, answer: Answer, ours: bool) -> None:
        """Keep an answer that was of no use, or forget the center's last error."""
        errors = {c: kept for c, kept in self.errors.items() if c in self.centers.addresses}
        if not isinstance(answer, MapAnswer):
            errors[center] = answer
        elif not ours:
            errors[center] = NotReady((), "it belongs to another cluster")
        elif answer.stale:
            errors[center] = NotReady()
        else:
            errors.pop(center, None)
        self.errors = errors

    def _take_ours(self, answer: Answer, actions: list[CacheAction]) -> bool | None:
        """Take an answer of our own cluster.

        Returns True if its map is newer, False if not, None if the answer is of no use.
        """
        match answer:
            case MapAnswer(found, centers, stale, places, _, spread_s):
                held = self.map
                if found is not None and held and found.cluster_id != held.cluster_id:
                    if not (self._is_map_stored or held.cluster_id.startswith(TEMPORARY_PREFIX)):
                        return None
                    held = None
                newer = found is not None and (held is None or found.stamp > held.stamp)
                changed, self._spread_s = self._name_centers(centers, places), spread_s
                if found is not None and newer:
                    self._adopt(found, actions, answer.revision)
                elif held and self.usable is None and held.servers:  # The stored map is right.
                    self._adopt(held, actions)
                elif changed:
                    actions.append(self._record())
                self._is_map_stored, self.fallback = False, None
                self._hurry_s = self._fallback_s = NEVER_S
                if not stale:
                    self._confirm()
                return newer
            case NotReady(centers, _):
                if self.map is None and self._name_centers(centers):
                    actions.append(self._record())
                return None
            case Failed():
                self._revision = 0  # if a patch did not fit, the whole part is needed
                return None
            case _:
                assert_never(answer)

    def _end_round(self, now_s: float, actions: list[CacheAction]) -> None:
        """Decide about another cluster after a pull that asked every center and never found ours.

        A round without any map shows nothing: it neither counts nor interrupts the count.
        """
        answers, self._round = list(self._round.values()), {}
        gone, self._servers_gone = self._servers_gone, False
        maps = [
            each.map for each in answers if isinstance(each, MapAnswer) and each.map is not None
        ]
        if not maps:
            return
        self._pull_due_s = now_s + self._interval_s()
        other = maps[-1]
        agreed = all(each.cluster_id == other.cluster_id for each in maps)
        rounds = self._rounds
        # Rounds after failures follow each other fast, so not each of them counts.
        if now_s >= rounds.counted_s + self._policy.pull_min_s:
            again = agreed and other.cluster_id == rounds.other_id
            count = rounds.count + 1 if again else int(agreed)
            self._rounds = _Rounds(other.cluster_id, count, now_s)
            text = f"centers have the map of another cluster id={other.cluster_id}"
            actions.append(Note(f"{text} pulls={count}"))
        # One wrong center must not win while the others restart: a cluster that has replaced ours
        # answers from at least half of the configured addresses.
        not_ready = any(isinstance(each, NotReady) for each in answers)
        replaced = agreed and not not_ready and 2 * len(maps) >= len(self.centers.configured)
        if self._rounds.count >= ROUNDS_MAX or (gone and replaced):
            self._rounds = _Rounds()
            actions.append(Note(f"taking the map of another cluster id={other.cluster_id}"))
            self._adopt(other, actions)
            self._confirm()
            self._open_poll(now_s)
        elif not gone:
            self._dial_servers(actions)

    def _dial_servers(self, actions: list[CacheAction]) -> None:
        """Have known servers dialled: while one accepts, the old cluster may still be healthy."""
        if self._dialling:
            return
        self._dialling = True
        servers = self.usable.servers if self.usable is not None else ()
        drawn = shuffled((each.address for each in servers), self._rng)[:DIALLED_MAX]
        actions.append(DialServers(tuple(drawn)))

    def _confirm(self) -> None:
        """Note that the newest map is up to date; if it is empty, `usable` stays unconfirmed."""
        self.reached = True
        if self.usable is not None and self.usable is self.map:
            self.confirmed = True

    def _name_centers(self, centers: tuple[str, ...], places: tuple[str, ...] = ()) -> bool:
        """Take the list of centers; return whether one was added or removed.

        The centers that serve this client come first, then the others in their present order, then
        new ones.
        """
        if not centers:
            return False
        before = set(self.centers.named or self.centers.stored)
        known = (each for each in self.centers.addresses if each in centers)
        self.centers.set_named((*places, *known, *shuffled(centers, self._rng)))
        return before != set(self.centers.named)

    def _adopt(self, found: ClusterMap, actions: list[CacheAction], revision: int = 0) -> None:
        self.map, self._revision = found, revision
        if found.servers or (self.usable and self.usable.cluster_id != found.cluster_id):
            self.usable = found
            actions += [self._record(), MapAdopted(found)]
            return
        actions.append(self._record())
        # Without servers to go on with, calls fail with the reason. `dev` reports its own restarts.
        if (
            self.usable
            and self.usable.servers
            and not found.cluster_id.startswith(TEMPORARY_PREFIX)
        ):
            actions.append(Note("map without servers: calls go on with the last known servers"))

    def _interval_s(self) -> float:
        policy = self._policy
        return policy.pull_min_s + (policy.pull_max_s - policy.pull_min_s) * self._rng.random()

    # -- record -----------------------------------------------------------------------

    def _record(self) -> PersistRecord:
        newest = self.map.encode() if self.map else None
        usable = self.usable.encode() if self.usable and self.usable is not self.map else None
        centers = self.centers.named or self.centers.stored
        record: bytes = msgpack.packb([RECORD_FORMAT, newest, usable, centers])
        return PersistRecord(record)

    def _restore(self, record: bytes | None) -> tuple[str, ...]:
        """Take the stored maps; return the stored centers."""
        if record is None:
            return ()
        try:
            record_format, newest, usable, centers = msgpack.unpackb(record)
            if record_format != RECORD_FORMAT or not all(isinstance(c, str) for c in centers):
                raise ValueError(f"format {record_format!r}")
            restored = ClusterMap.decode(newest) if newest is not None else None
            fallback = ClusterMap.decode(usable) if usable is not None else restored
        except (ValueError, TypeError, ProtocolError) as exc:
            self._notes.append(Note(f"stored map is unreadable, starting without: {exc}"))
            return ()
        self.map = restored
        self.fallback = fallback if fallback and fallback.servers else None
        return tuple(centers)
