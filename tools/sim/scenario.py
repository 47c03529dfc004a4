"""A scenario as plain values: how many processes, how the network and disks behave, which faults.

`generator` draws scenarios from seeds and `play` plays them. A scenario with fewer faults is still
a valid one, so a failing one can be made smaller.
"""

from dataclasses import dataclass, field
from enum import Enum

from libevrpc.cluster.mapcache import PullPolicy

__all__ = [
    "GOOD_LINKS",
    "LIST_LEARNT_S",
    "PULL_POLICY",
    "RESTART_MIN_S",
    "AccessCut",
    "ClientCrash",
    "ConnectionEvents",
    "Crash",
    "Cut",
    "DiskFault",
    "DiskSpeed",
    "Fault",
    "Flap",
    "Isolation",
    "LinkQuality",
    "ListChange",
    "Moment",
    "OldList",
    "Pause",
    "Restart",
    "Restore",
    "Scenario",
    "ServerCrash",
    "ServerLeave",
    "ServerSpell",
    "Spell",
    "StepCrash",
    "Target",
    "WrongList",
]

PULL_POLICY = PullPolicy(pull_min_s=3.0, pull_max_s=6.0, pull_timeout_s=1.0, long_poll_s=2.0)
"""How often clients ask for the map: ten times the usual rate, as scenarios last seconds."""
LIST_LEARNT_S = PULL_POLICY.pull_max_s + PULL_POLICY.long_poll_s + PULL_POLICY.pull_timeout_s
"""Within this time every client has asked for the map and learnt the present centers list."""
RESTART_MIN_S = 0.35
"""A center that restarts faster may help to elect a leader within the lease that it granted."""


# Network and disks --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class LinkQuality:
    """How the network between centers treats messages.

    Attributes:
        delay_s: shortest delay.
        jitter_s: largest addition to it, evenly distributed.
        loss: 0..1, share of the messages that are lost.
        duplicate: 0..1, share of the messages that arrive twice.
        tail: 0..1, share of the messages that take up to tail_s longer.
        tail_s: see tail.
        fifo: messages from one center to another keep their order, as over TCP.
    """

    delay_s: float = 0.001
    jitter_s: float = 0.001
    loss: float = 0.0
    duplicate: float = 0.0
    tail: float = 0.0
    tail_s: float = 0.0
    fifo: bool = True


GOOD_LINKS = LinkQuality()


@dataclass(frozen=True, slots=True)
class ConnectionEvents:
    """How reliably centers are informed that a connection to another center opened or closed.

    Attributes:
        missing: 0..1, share of the events that never arrive.
        late: 0..1, share of the events that arrive up to late_s later.
        late_s: see late.
    """

    missing: float = 0.0
    late: float = 0.0
    late_s: float = 0.0


@dataclass(frozen=True, slots=True)
class DiskSpeed:
    """How long a write takes.

    Attributes:
        delay_s: the shortest write.
        tail: 0..1, share of the writes that take up to tail_s longer.
        tail_s: see tail.
    """

    delay_s: float = 0.0005
    tail: float = 0.0
    tail_s: float = 0.0


# Faults -------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Target:
    """The center that a fault hits: the one that leads at that time if `leader`, else `center`."""

    center: int
    leader: bool = False


class Moment(Enum):
    """The protocol step after which a center crashes."""

    STEP = "step"
    """The node has handled an event and returned actions."""
    PERSIST = "persist"
    """The node has asked for a write."""
    DURABLE = "durable"
    """A write is durable, but the node has not been informed."""


@dataclass(frozen=True, slots=True)
class Crash:
    """A center crashes and is started again.

    Attributes:
        at_s: when.
        target: which center.
        down_s: for how long.
        wipe: its disk is emptied, unless too few centers would then have their state.
        lands: the process is killed, and the next one finds the write that was under way. Otherwise
            the machine loses power at any step of that write.
        torn: the wiped disk has an unreadable record instead of none.
    """

    at_s: float
    target: Target
    down_s: float
    wipe: bool = False
    lands: bool = False
    torn: bool = False


@dataclass(frozen=True, slots=True)
class StepCrash:
    """A center crashes right after a protocol step.

    Attributes:
        at_s: its steps are counted from then on.
        target: which center.
        moment: which steps are counted.
        nth: it crashes after this many of them, 1 or more.
        keep: 0..1, share of the step's actions that are still carried out.
        down_s, wipe, lands, torn: see `Crash`.
    """

    at_s: float
    target: Target
    moment: Moment
    nth: int
    keep: float
    down_s: float
    wipe: bool = False
    lands: bool = False
    torn: bool = False


@dataclass(frozen=True, slots=True)
class Restart:
    """A center is stopped, and started again.

    Attributes:
        at_s, target, down_s: see `Crash`.
        clean: the stop is completed. Otherwise the machine loses power at any step of it.
    """

    at_s: float
    target: Target
    down_s: float
    clean: bool = True


@dataclass(frozen=True, slots=True)
class Pause:
    """A center's process is suspended; events wait until it continues."""

    at_s: float
    target: Target
    span_s: float


@dataclass(frozen=True, slots=True)
class Cut:
    """Messages from the first center of each pair to the second are lost."""

    at_s: float
    span_s: float
    pairs: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class Isolation:
    """Messages from one center (`outward`), to it (`inward`) or both are lost."""

    at_s: float
    span_s: float
    target: Target
    outward: bool
    inward: bool


@dataclass(frozen=True, slots=True)
class Flap:
    """The connection between two centers breaks for a moment; no message is lost."""

    at_s: float
    span_s: float
    one: int
    other: int


@dataclass(frozen=True, slots=True)
class DiskFault:
    """A center's writes are slow, or fail.

    Attributes:
        at_s: when.
        span_s: for how long.
        target: which center.
        delay_s: added to the time of each write.
        fails: the writes fail.
        lands: they fail only at their last sync, so they may be on the disk all the same.
    """

    at_s: float
    span_s: float
    target: Target
    delay_s: float
    fails: bool
    lands: bool = False


@dataclass(frozen=True, slots=True)
class WrongList:
    """A center is restarted with a wrong centers list by mistake, and later with the right one.

    Attributes:
        at_s: when.
        span_s: time between the two restarts.
        center: which center.
        members: the centers of the wrong list, including `center`.
        down_s: how long each restart takes.
    """

    at_s: float
    span_s: float
    center: int
    members: tuple[int, ...]
    down_s: float


@dataclass(frozen=True, slots=True)
class ListChange:
    """The operator changes the centers list as described in docs/howto/change-centers.md.

    Attributes:
        at_s: when; later if an earlier change is still under way.
        members: the centers of the new list; ignored if too few would stay.
        down_s: how long each restart takes.
        return_s: this long after the change the removed centers are started again by mistake, with
            their old list and disks, until the faults end or they are in the list again; 0: never.
        old_folders: centers that were in an earlier list are first started with their old data
            folders, which they refuse; only then are these emptied.
        apart_s: for this long after the start of the new centers, these and the first of the
            staying ones are cut off from the others.
    """

    at_s: float
    members: tuple[int, ...]
    down_s: float
    return_s: float = 0.0
    old_folders: bool = False
    apart_s: float = 0.0


@dataclass(frozen=True, slots=True)
class OldList:
    """Centers are restarted with their previous centers list by mistake, later with the right one.

    Attributes:
        at_s: when.
        span_s: time between the two restarts.
        centers: which centers; those without a previous list are left alone.
        down_s: how long each restart takes.
    """

    at_s: float
    span_s: float
    centers: tuple[int, ...]
    down_s: float


@dataclass(frozen=True, slots=True)
class Restore:
    """All centers are stopped and started again with the disks that they had at `saved_s`.

    Servers and clients keep running.
    """

    at_s: float
    saved_s: float
    down_s: float


@dataclass(frozen=True, slots=True)
class ServerCrash:
    """A server crashes and is started again."""

    at_s: float
    server: int
    down_s: float


@dataclass(frozen=True, slots=True)
class ServerLeave:
    """A server leaves in an orderly way and is started again."""

    at_s: float
    server: int
    away_s: float


class Spell(Enum):
    """What a server with keys undergoes for a while. Only a freeze is no planned change."""

    FROZEN = "its process is suspended"
    DRAINED = "it reports that it is drained"
    HEAVY = "it reports a larger weight"
    NOT_READY = "it gives up its slots"
    SLOW_SAVES = "its calls and saves are slow"
    FAILING_SAVES = "its saves fail"
    LATE_MAPS = "it gets each map late, and so skips others"
    NEW_ADDRESS = "a process that starts takes another port"
    LATE_REPORTS = "a copy of each report reaches some center seconds later"


@dataclass(frozen=True, slots=True)
class ServerSpell:
    """A server of a keyed scenario undergoes a spell."""

    at_s: float
    server: int
    span_s: float
    spell: Spell


@dataclass(frozen=True, slots=True)
class AccessCut:
    """Messages between `processes` (servers and clients, by name) and `centers` are lost."""

    at_s: float
    span_s: float
    processes: tuple[str, ...]
    centers: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ClientCrash:
    """A client crashes and is started again."""

    at_s: float
    client: int
    down_s: float


Fault = (
    Crash
    | StepCrash
    | Restart
    | Pause
    | Cut
    | Isolation
    | Flap
    | DiskFault
    | WrongList
    | ListChange
    | OldList
    | Restore
    | ServerCrash
    | ServerLeave
    | ServerSpell
    | AccessCut
    | ClientCrash
)


# The scenario -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Scenario:
    """What is played.

    Attributes:
        seed: of all random numbers while it is played.
        centers: 1..7; the first centers list is 1 .. this.
        servers: how many.
        clients: how many.
        safety_s: faults happen within this time; then all are ended and the cluster must recover.
        link_quality: of the network between centers.
        connection_events: between centers.
        disk: speed of each center's disk.
        loss: 0..1, share of the messages between centers and servers or clients that are lost.
        tail_s: a tenth of these messages take up to this much longer.
        slots: leaders assign slots as in production; otherwise maps have no slot tables.
        clocks: (rate, offset in seconds) of each center's clock.
        faults: sorted by time.
        cut_off: at the end a follower is cut off for a while.
        join: at the end a follower restarts.
        planning_s: the longest time that a leader needs to plan a map.
        leases_s: lease of each center; empty: the usual one.
        leaders_max: most leaderships; 0: any number, and the checker `Stalls` is not used.
        commit_s: for that checker, the longest time from a goodbye to the next commit.
        keyed: the service of all servers has a declared key.
    """

    seed: int
    centers: int = 3
    servers: int = 0
    clients: int = 0
    safety_s: float = 3.0
    link_quality: LinkQuality = GOOD_LINKS
    connection_events: ConnectionEvents = field(default_factory=ConnectionEvents)
    disk: DiskSpeed = field(default_factory=DiskSpeed)
    loss: float = 0.0
    tail_s: float = 0.0
    slots: bool = False
    clocks: tuple[tuple[float, float], ...] = ((1.0, 0.0),) * 7
    faults: tuple[Fault, ...] = ()
    cut_off: bool = False
    join: bool = False
    planning_s: float = 0.0
    leases_s: tuple[float, ...] = ()
    leaders_max: int = 0
    commit_s: float = 0.0
    keyed: bool = False

    @property
    def has_right_clocks(self) -> bool:
        """Whether the centers' clocks agree."""
        return len(set(self.clocks)) == 1

    @property
    def is_planned(self) -> bool:
        """Whether the networks are good, and the only faults are planned changes of servers."""
        return (self.link_quality, self.loss, self.tail_s) == (GOOD_LINKS, 0.0, 0.0) and all(
            isinstance(each, ServerLeave)
            or (isinstance(each, ServerSpell) and each.spell is not Spell.FROZEN)
            for each in self.faults
        )

    @property
    def ids(self) -> range:
        """The centers of all lists of the scenario."""
        changes = [each.members for each in self.faults if isinstance(each, ListChange)]
        return range(1, max(self.centers, *(max(each) for each in changes), 1) + 1)

    @property
    def may_overlap(self) -> bool:
        """Whether a follower may forget its leader within the lease, by a restart or a flap."""
        return any(
            isinstance(each, Flap)
            or (
                isinstance(
                    each,
                    Crash | StepCrash | Restart | WrongList | ListChange | OldList | Restore,
                )
                and each.down_s < RESTART_MIN_S
            )
            for each in self.faults
        )
