"""The interface of a node: its time spans, the events it takes, its actions and its status."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, fields
from enum import Enum
from typing import Protocol

from center.core.map_patch import MapPatch
from center.core.map_state import MapState
from center.core.messages import Body, Report, State
from center.core.record import MapRecord, Record, Stamp
from libevrpc.cluster.clustermap import ServerEntry
from libevrpc.errors import ConfigError

# What a node is made with -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Timing:
    """The time spans of a center, in seconds; the defaults suit one machine room.

    Attributes:
        heartbeat_s: a leader pings every center this often. No node waits longer between two
            steps, so that it notices when its own process runs late.
        lease_s: a leader claims to lead while a quorum has answered a ping sent within this span.
        patience_s: a follower that receives no ping for this long starts an election, and so does
            a leader without answers. Pauses raise it: see `Patience`.
        patience_jitter: the actual patience is random in patience_s * [1, 1 + patience_jitter].
        finalize_s: how long a candidate with a quorum of votes waits for a better one, while
            votes are missing.
        retry_min_s: the first delay after which a vote is sent again.
        retry_max_s: the delay doubles up to this.
        handshake_s: a candidate that is not leading after this span starts a new election, unless
            a quorum is still writing its promises.
        batch_s: registrations are collected for this long before the next map.
        round_s: loads are compared and weights adjusted this often.
        expire_s: a server that has not reported for this long is removed.
        suspect_s: how long suspected servers stay in the map after many fell silent at once.
        suspect_ratio: share of the servers that must fall silent at once for them to be
            suspected instead of removed; 1: never.
        loads_s: the loads in the map are renewed at most this often.

    Raises:
        ConfigError: a span is not positive, or two contradict each other.
    """

    heartbeat_s: float = 0.1
    lease_s: float = 0.3
    patience_s: float = 0.5
    patience_jitter: float = 0.2
    finalize_s: float = 0.05
    retry_min_s: float = 0.1
    retry_max_s: float = 1.6
    handshake_s: float = 2.0
    batch_s: float = 0.02
    round_s: float = 1.0
    expire_s: float = 3.0
    suspect_s: float = 60.0
    suspect_ratio: float = 0.3
    loads_s: float = 30.0

    def __post_init__(self) -> None:
        """Check each span, then those that depend on each other."""
        for each in fields(self):
            if not 0 < getattr(self, each.name) <= 3600:
                raise ConfigError(f"{each.name} must be in (0, 3600]")
        if not self.heartbeat_s * 2 <= self.lease_s < self.patience_s:
            raise ConfigError(
                f"lease_s = {self.lease_s} must be at least 2 * heartbeat_s = "
                f"{2 * self.heartbeat_s} and below patience_s = {self.patience_s}"
            )
        if self.retry_min_s > self.retry_max_s:
            raise ConfigError(
                f"retry_min_s = {self.retry_min_s} is over retry_max_s = {self.retry_max_s}"
            )
        if self.suspect_ratio > 1 or self.expire_s <= self.round_s:
            raise ConfigError(
                f"suspect_ratio = {self.suspect_ratio} must be at most 1 and expire_s = "
                f"{self.expire_s} over round_s = {self.round_s}"
            )


class RandomSource(Protocol):
    """The methods of `random.Random` that a node uses; a seeded one makes a run repeatable."""

    def random(self) -> float:
        """Return a number in [0, 1)."""
        ...

    def getrandbits(self, k: int, /) -> int:
        """Return a number of `k` random bits."""
        ...


@dataclass(frozen=True, slots=True)
class PlanRequest:
    """What a leader passes to its planner.

    Attributes:
        changes: the servers that have changed since the last request, None for removed ones; at
            first all servers. `weight` is the configured one, `load` the last reported one.
        now_s: the node's clock.
        weigh: do the next step of a round, which adjusts weights to the reports.
        unreported: those of the changed servers whose `weight` is that of the adopted map.
    """

    changes: Mapping[str, ServerEntry | None]
    now_s: float
    weigh: bool = False
    unreported: Collection[str] = ()


class Planner(Protocol):
    """Computes weights and slot tables from the registered servers.

    Each leader makes a new one; it may remember earlier plans, and depends on nothing else.
    """

    @property
    def in_round(self) -> bool:
        """Whether the present round has more steps."""
        ...

    def plan(self, previous: MapState, request: PlanRequest) -> MapPatch:
        """Return the changes to the leader's newest map. The patch's head has that map's stamp.

        If the last patch was not published, `previous` is the same object as in the last call.
        """
        ...


class PlanJob(Protocol):
    """The work of making the next map, to be run once."""

    def run(self) -> PlannedMap:
        """Plan and encode the map. Takes seconds for many services.

        Any thread may run it, but only one job of a node at a time.
        """
        ...


@dataclass(frozen=True, slots=True)
class PlannedMap:
    """The result of a `PlanJob`.

    Attributes:
        map: the next map; None if nothing has changed, or no map could be made.
        error: what could not be done; empty if all could.
        in_round: see `Planner`.
    """

    map: MapRecord | None
    error: str = ""
    in_round: bool = False


# Events -------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Message:
    """A message of another center; `from_id` is the sender's id as the message has it.

    `host` is the host that it came from, for log lines; empty if unknown.
    """

    from_id: int
    incarnation: int
    body: Body
    host: str = ""


@dataclass(frozen=True, slots=True)
class LinkUp:
    """The connection to `peer` is established."""

    peer: int


@dataclass(frozen=True, slots=True)
class LinkDown:
    """The connection to `peer` was closed or refused: most likely its process has ended.

    It may start an election early. It never changes how many centers make a quorum.
    """

    peer: int


@dataclass(frozen=True, slots=True)
class Tick:
    """The time of `next_deadline_s` has come."""


@dataclass(frozen=True, slots=True)
class Persisted:
    """The record of `Persist(token)` is durable."""

    token: int


@dataclass(frozen=True, slots=True)
class PersistFailed:
    """The record of `Persist(token)` could not be written; `text` is the reason."""

    token: int
    text: str


@dataclass(frozen=True, slots=True)
class Planned:
    """The job of `Plan(token)` has ended."""

    token: tuple[int, int]
    made: PlannedMap


@dataclass(frozen=True, slots=True)
class ServerReport:
    """A server reported to this center.

    Attributes:
        repeated: the report differs only in its load from the server's last one at this center.
    """

    report: Report
    repeated: bool = False


@dataclass(frozen=True, slots=True)
class RepeatedReports:
    """Many valid reports that are `repeated` (see `ServerReport`), for one step of the node."""

    reports: tuple[Report, ...]


@dataclass(frozen=True, slots=True)
class ServerGoodbye:
    """A server said goodbye to this center."""

    address: str
    session: str = ""


@dataclass(frozen=True, slots=True)
class ServerConnectionClosed:
    """The connection on which the server at `address` reported has closed."""

    address: str
    session: str = ""


class DialOutcome(Enum):
    """How an attempt to connect ended."""

    REFUSED = "refused"
    ACCEPTED = "accepted"
    TIMEOUT = "timeout"


@dataclass(frozen=True, slots=True)
class DialResult:
    """The result of `Dial(address, session)`. Only REFUSED proves that the server has ended."""

    address: str
    outcome: DialOutcome
    session: str = ""


@dataclass(frozen=True, slots=True)
class ListAnswer:
    """The answer to `AskForList(peer)`: its list, as in `Voters.members`; None: no answer."""

    peer: int
    listed: tuple[tuple[int, str], ...] | None


@dataclass(frozen=True, slots=True)
class NewerMapSeen:
    """A client or server holds the map of `stamp`, which is newer than the served one."""

    stamp: Stamp


Event = (
    Message
    | LinkUp
    | LinkDown
    | Tick
    | Persisted
    | PersistFailed
    | Planned
    | ServerReport
    | RepeatedReports
    | ServerGoodbye
    | ServerConnectionClosed
    | DialResult
    | ListAnswer
    | NewerMapSeen
)

# Actions ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Send:
    """Send `message` to another center. It may be lost, doubled or late."""

    to: int
    message: Body


@dataclass(frozen=True, slots=True)
class Persist:
    """Write `record` durably, then feed `Persisted(token)` or `PersistFailed(token, text)`.

    Until then the node requests no other write, and continues with everything else. A caller that
    begins the write later may get a newer record for it from `Node.extend_write`.
    """

    token: int
    record: Record


@dataclass(frozen=True, slots=True)
class Plan:
    """Run `job`, then feed `Planned(token, ...)` in any case.

    A leader requests one job at a time; the next leader may request one before that has ended.
    """

    token: tuple[int, int]
    job: PlanJob


@dataclass(frozen=True, slots=True)
class Dial:
    """Try once to connect to the server at `address`, then feed `DialResult` with `session`."""

    address: str
    session: str = ""


@dataclass(frozen=True, slots=True)
class AskForList:
    """Ask `peer` for its centers list at its port for clients, then feed `ListAnswer`.

    The node asks when `peer` does not answer at its port for centers.
    """

    peer: int


@dataclass(frozen=True, slots=True)
class MapCommitted:
    """Serve `map`: it is committed. The stamps of successive ones increase."""

    map: MapRecord


@dataclass(frozen=True, slots=True)
class RoleChanged:
    """The node's state, leader or epoch has changed; `leader` is None without one."""

    state: State
    leader: int | None
    epoch: int


class LogLevel(Enum):
    """Level of a log line; a warning asks for an operator's attention."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


@dataclass(frozen=True, slots=True)
class Log:
    """Write one line to the log."""

    level: LogLevel
    text: str


Action = Send | Persist | Plan | Dial | AskForList | MapCommitted | RoleChanged | Log


# Status -------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CenterStatus:
    """One center, as another center sees it.

    Attributes:
        id: of the center.
        address: as in the list.
        state: None: unknown, or the connection to it is closed.
        leader: its leader, None without one.
        last_heard_s: time since its last message; None: there was none. Followers send each
            other few messages.
        trouble: why the center does not count; "" if it does.
    """

    id: int
    address: str
    state: State | None
    leader: int | None
    last_heard_s: float | None
    trouble: str = ""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A node at one moment. Immutable: any thread may read it.

    Attributes:
        id: the node's own id.
        state: its state.
        leader: its leader, which may be itself; None without one.
        epoch: epoch of that leader, else the promised epoch.
        accepted_epoch: the promised epoch on its disk.
        version: version of the served map, 0 without one.
        stamp: stamp of the served map.
        uptime_s: how long the node has run.
        cluster_id: "" before the first map.
        votes: whether it may vote (see `VotingRight`).
        centers: every listed center, itself included.
        servers: those of the served map, with their present ages.
        waiting: why it has no leader, or may not vote; else empty.
    """

    id: int
    state: State
    leader: int | None
    epoch: int
    accepted_epoch: int
    version: int
    stamp: Stamp
    uptime_s: float
    cluster_id: str
    votes: bool
    centers: tuple[CenterStatus, ...]
    servers: tuple[ServerEntry, ...]
    waiting: str
