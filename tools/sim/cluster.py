"""A whole simulated cluster, and the operator who changes its centers list."""

from collections.abc import Callable, Collection, Iterable, Mapping
from random import Random

from center.core.election import majority
from center.core.events import Dial, LinkDown, LinkUp
from center.core.messages import Body, State
from center.core.record import Record, Voters
from sim.centers import CenterHost
from sim.checker import Checker, Checkers, decoded_map
from sim.invariants import (
    ClientMaps,
    CommittedCopies,
    DurableMessages,
    LastServer,
    Leases,
    LinearHistory,
    ListOrder,
    MassSilence,
    NeverBack,
    OneLeader,
    QuorumContact,
    SamePlans,
    ServerEvidence,
    ServerExpiry,
    SlotMoves,
    SlotOwners,
    routes_of,
)
from sim.key_invariants import KeyOwners
from sim.keyed_servers import KeyedServer
from sim.scenario import LIST_LEARNT_S, RESTART_MIN_S, ListChange, ServerLeave
from sim.servers_and_clients import AccessNetwork, ClientHost, ServerHost
from sim.stalls import Stalls
from sim.world import Network, World, client_address_of, list_text, new_planner, voters_of

__all__ = ["Cluster", "is_allowed_change"]


# Connections between centers ----------------------------------------------------------------------

PROCESS_END_S = 0.001
"""The kernel closes the connections of a process that ends; other centers notice after this."""
CONNECT_S = 0.002
SILENCE_MARGIN = 1.05
"""A cut connection is closed after a silence of its center's lease times this, or later."""


class Connections:
    """Informs nodes that a connection to another center opened or closed, as ZeroMQ does.

    Events can be late or missing. An event is dropped if the connection has changed since.

    Attributes:
        quality: how reliable the events are.
    """

    def __init__(self, world: World, centers: Mapping[int, CenterHost], network: Network) -> None:
        self.quality = world.scenario.connection_events
        self._world = world
        self._centers = centers
        self._network = network
        self._rng = Random(f"{world.scenario.seed} links")
        self._changes: dict[frozenset[int], int] = {}

    def _count_change(self, one: int, other: int) -> None:
        pair = frozenset((one, other))
        self._changes[pair] = self._changes.get(pair, 0) + 1

    def _notify(self, one: int, other: int, event: LinkUp | LinkDown, after_s: float) -> None:
        """Pass an event about the connection to `other` to the center `one`, unless it is lost."""
        quality, rng = self.quality, self._rng
        if quality.missing and rng.random() < quality.missing:
            return
        if quality.late and rng.random() < quality.late:
            after_s += quality.late_s * rng.random()
        change = self._changes[frozenset((one, other))]
        self._world.scheduler.after(after_s, self._arrive, one, other, event, change)

    def _arrive(self, one: int, other: int, event: LinkUp | LinkDown, change: int) -> None:
        if self._changes[frozenset((one, other))] == change:
            center = self._centers[one]
            if center.node is not None:
                self._world.log(center.name, f"~ {type(event).__name__} {other}")
            center.submit(event)

    def center_ended(self, center: int) -> None:
        """Close the connections of a center whose process ended."""
        for other in self._centers:
            if other != center:
                self._count_change(center, other)
                if self._network.is_open(center, other):
                    self._notify(other, center, LinkDown(center), PROCESS_END_S)

    def center_started(self, center: int) -> None:
        """Open the connections of a center whose process started."""
        for other in self._centers:
            if other != center:
                self._open(center, other)

    def _open(self, one: int, other: int) -> None:
        self._count_change(one, other)
        both = self._centers[one].node is not None and self._centers[other].node is not None
        if both and self._network.is_open(one, other):
            self._notify(one, other, LinkUp(other), CONNECT_S)
            self._notify(other, one, LinkUp(one), CONNECT_S)

    def cut(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Close connections whose network was cut, after a silence."""
        for one, other in sorted({(min(pair), max(pair)) for pair in pairs}):
            self._count_change(one, other)
            for center, peer in ((one, other), (other, one)):
                timing = self._world.timing_of(center)
                silence_s = timing.lease_s * SILENCE_MARGIN
                heartbeat_s = timing.heartbeat_s * self._rng.random()
                self._notify(center, peer, LinkDown(peer), silence_s + heartbeat_s)

    def mended(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Open connections whose network works again."""
        for one, other in sorted({(min(pair), max(pair)) for pair in pairs}):
            if self._network.is_open(one, other):
                self._open(one, other)

    def flap(self, one: int, other: int, span_s: float) -> None:
        """Close a connection and open it again after `span_s`."""
        self._count_change(one, other)
        self._notify(one, other, LinkDown(other), PROCESS_END_S)
        self._notify(other, one, LinkDown(one), PROCESS_END_S)
        self._world.scheduler.after(span_s, self._open, one, other)


# The cluster --------------------------------------------------------------------------------------

DRIFT_MARGIN = 1.03
"""Clocks are up to one percent fast or slow; the checkers measure spans with this margin."""
EXPIRY_MARGIN = 0.97


class Cluster:
    """Centers, servers and clients, the networks between them, and the checkers."""

    def __init__(self, world: World) -> None:
        scenario = world.scenario
        self.world = world
        self.network = Network(
            world.scheduler,
            world.ids,
            scenario.link_quality,
            Random(f"{scenario.seed} network"),
            self._deliver,
        )
        self.centers = {each: CenterHost(each, world, self.network) for each in world.ids}
        self.connections = Connections(world, self.centers, self.network)
        self.access = AccessNetwork(
            world.scheduler,
            {client_address_of(each): center for each, center in self.centers.items()},
            Random(f"{scenario.seed} access"),
            loss=scenario.loss,
            tail_s=scenario.tail_s,
        )
        self.key_owners = KeyOwners(world)
        self.servers = {
            each: KeyedServer(each, world, self.access, self.centers, self.key_owners)
            if scenario.keyed
            else ServerHost(each, world, self.access, self.centers)
            for each in range(1, scenario.servers + 1)
        }
        self.clients = {
            each: ClientHost(each, world, self.access, self.servers.values())
            for each in range(1, scenario.clients + 1)
        }
        self._server_at = {each.name.partition(":")[0]: each for each in self.servers.values()}
        for center in self.centers.values():
            center.dial = self._dial
        world.checkers = Checkers(self._new_checkers())
        self.operator = Operator(self)
        self._saved: dict[int, Record | None] = {}

    def _new_checkers(self) -> list[Checker]:
        scenario, history, timing = self.world.scenario, self.world.history, self.world.timing
        lease_s = timing.lease_s * DRIFT_MARGIN
        evidence = ServerEvidence(timing.expire_s * EXPIRY_MARGIN)
        checkers: list[Checker] = [
            history,
            evidence,
            OneLeader(),
            ListOrder(),
            DurableMessages(),
            CommittedCopies(history),
            LinearHistory(history),
            NeverBack(),
            ClientMaps({client.name: client.service for client in self.clients.values()}),
            Leases(timing.lease_s, overlap_s=lease_s if scenario.may_overlap else 0.0),
            QuorumContact(history, lease_s=lease_s),
            ServerExpiry(evidence, timing.expire_s * EXPIRY_MARGIN),
            LastServer(evidence),
            self.key_owners if scenario.keyed else MassSilence(evidence),  # see KEYED_TIMING
            SlotOwners(),
        ]
        if scenario.slots:
            checkers += [SlotMoves(history), SamePlans(new_planner)]
        if scenario.leaders_max:
            leaving = {each.server for each in scenario.faults if isinstance(each, ServerLeave)}
            live = {host.name for each, host in self.servers.items() if each not in leaving}
            checkers.append(Stalls(scenario, live))
        return checkers

    def _deliver(self, to: int, sender: int, incarnation: int, body: Body) -> None:
        self.centers[to].deliver(sender, incarnation, body)

    def _dial(self, center: CenterHost, dial: Dial) -> None:
        self._server_at[dial.address.partition(":")[0]].answer_dial(center, dial)

    # Changing it ----------------------------------------------------------------------------

    def start(self, center: int) -> None:
        """Start a center's process if it is down and should run."""
        host = self.centers[center]
        # The restart after an earlier crash may fall due just after a later crash.
        soonest_s = host.ended_s + (0.0 if self.world.scenario.may_overlap else RESTART_MIN_S)
        if self.world.now_s < soonest_s:
            self.world.scheduler.at(soonest_s, self.start, center)
        elif host.node is None and host.right_list is not None and host.start():
            self.connections.center_started(center)
            self.check_reach()

    def end(self, center: int, *, lands: bool, stopping: bool = False) -> None:
        """End a center's process; see `Disk.end_process`."""
        host = self.centers[center]
        if host.node is not None:
            self.world.log(host.name, "ends")
            host.end(lands=lands, stopping=stopping)
            self.connections.center_ended(center)
            self.check_reach()

    def wipe(self, center: int, *, torn: bool) -> None:
        """Empty the disk of a center that is down, unless too few would have their state then."""
        host = self.centers[center]
        if not host.disk.lost_state and not host.new_cluster and self.can_lose(center):
            self.empty(center, torn=torn)

    def can_lose(self, center: int) -> bool:
        """Return whether a quorum of each present list has its state without `center`."""
        gone = {*self.operator.removed, *self.operator.returned}
        with_state = {
            each
            for each, host in self.centers.items()
            if host.has_state and each != center and each not in gone
        }
        return all(
            len(with_state.intersection(voters.ids)) >= majority(len(voters.ids))
            for voters in (self.world.voters, self.operator.new_list)
            if voters is not None
        )

    def correct_list(self, center: int) -> bool:
        """Stop a center that has a wrong list and correct that; return False if it has none.

        The disk is emptied if it was written under a list that does not fit the right one.
        """
        host = self.centers[center]
        if host.right_list is None or host.list_file is host.right_list:
            return False
        self.end(center, lands=False)
        host.list_file = host.right_list
        if host.disk.record is not None and not host.disk.record.fits(host.right_list):
            self.empty(center)
        return True

    def empty(self, center: int, *, torn: bool = False) -> None:
        """Empty the disk of a center that is down; leave an unreadable record if `torn`."""
        host = self.centers[center]
        self.world.log(host.name, "is torn" if torn else "is wiped")
        host.disk.wipe(torn=torn)
        for check in self.world.checkers.disk_wiped:
            check(center)

    def save_disks(self) -> None:
        """Copy the disks of all centers."""
        self.world.log("operator", "saves the disks")
        self._saved = {center: host.disk.record for center, host in self.centers.items()}
        self.world.checkers.save()

    def restore_disks(self) -> None:
        """Stop all centers and restore the copies of their disks."""
        for center, host in self.centers.items():
            self.end(center, lands=False)
            host.disk.restore(self._saved[center])
        self.world.checkers.restore()

    def cut(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Cut the links from the first center of each pair to the second."""
        pairs = tuple(pairs)
        for pair in pairs:
            self.network.links[pair].cuts += 1
        self.connections.cut(pairs)
        self.check_reach()

    def mend(self, pairs: Iterable[tuple[int, int]]) -> None:
        """End one cut of each of these links."""
        pairs = tuple(pairs)
        for pair in pairs:
            self.network.links[pair].cuts -= 1
        self.connections.mended(pairs)
        self.check_reach()

    def check_reach(self) -> None:
        """Inform the checkers which centers can exchange messages now."""
        centers, links = self.centers, self.network.links
        for center, host in centers.items():
            voters = host.list_in_use
            others = [each for each in voters.ids if each != center]
            sends = {each for each in others if host.runs and not links[center, each].cuts}
            receives = {
                each
                for each in others
                if centers[each].runs
                and centers[each].list_in_use == voters
                and not links[each, center].cuts
            }
            for check in self.world.checkers.reach_changed:
                check(center, voters, sends, receives, self.world.now_s)

    # Looking at it --------------------------------------------------------------------------

    def leader(self) -> CenterHost | None:
        """Return the center that leads; None unless there is exactly one."""
        leading = [
            host for host in self.centers.values() if host.state is State.LEADING and host.node
        ]
        return leading[0] if len(leading) == 1 else None

    def common_leader(self, centers: Iterable[int]) -> CenterHost | None:
        """Return the leader among `centers` if all of them follow it and serve its map."""
        leader = self.leader()
        if leader is None:
            return None
        stamp = leader.snapshot.stamp
        hosts = [self.centers[each] for each in centers]
        same = leader in hosts and all(
            host.runs
            and host.snapshot.leader == leader.id
            and host.snapshot.has_leader
            and host.snapshot.stamp == stamp
            and stamp[0] == leader.epoch
            for host in hosts
        )
        return leader if same else None

    def has_leader(self) -> bool:
        """Return whether all centers of the list follow one leader and serve its map."""
        return self.common_leader(self.world.voters.ids) is not None

    def running_servers(self) -> frozenset[str]:
        """Return the addresses of the servers that run."""
        return frozenset(server.name for server in self.servers.values() if server.running)

    def is_up_to_date(self) -> bool:
        """Return whether the map has exactly the running servers and no client lacks a change."""
        newest = self.world.history.newest
        if newest is None or not self.has_leader():
            return False
        whole = decoded_map(newest.payload)
        listed = {entry.address for entry in whole.servers}
        return listed == self.running_servers() and all(
            client.cache is not None
            and client.cache.map is not None
            and routes_of(client.cache.map, client.service) == routes_of(whole, client.service)
            for client in self.clients.values()
            if client.running
        )


# The operator -------------------------------------------------------------------------------------

PACE_S = 0.05
"""Time between two looks of the operator at the centers."""
IN_FLIGHT_S = 0.5
"""Messages of a stopped center have arrived after this time."""


def is_allowed_change(old: Collection[int], new: Collection[int]) -> bool:
    """Return whether enough centers stay: more than half of each list, or one that grows to three.

    The same centers again are no change.
    """
    stay = len(set(old) & set(new))
    enough = 2 * stay > len(old) and (2 * stay > len(new) or (len(old) == 1 and len(new) == 3))
    return enough and set(old) != set(new)


class Operator:
    """Changes the centers list by the steps of docs/howto/change-centers.md, one at a time.

    A change that has begun is completed, also after the faults have ended.

    Attributes:
        new_list: the list of the change under way; None: there is no change.
        removed: the centers that it removes.
        returned: centers that were removed and run again by mistake, with their old list and disk.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.new_list: Voters | None = None
        self.removed: list[int] = []
        self.returned: set[int] = set()
        self._cluster = cluster
        self._world = cluster.world
        self._scheduler = cluster.world.scheduler
        self._changes: list[ListChange] = []
        self._faults_ended = False
        self._past: list[tuple[float, Voters]] = []

    def change(self, change: ListChange) -> None:
        """Change the list after the changes that were asked for before."""
        self._changes.append(change)
        self._begin_next()

    def end_faults(self) -> None:
        """Begin no further change, and stop the centers that returned by mistake."""
        self._faults_ended = True
        self._changes.clear()
        for center in self.returned:
            self._stop(center)
        self.returned.clear()

    def _begin_next(self) -> None:
        """Begin the next change once all centers follow one leader and serve its map."""
        if self.new_list is not None or not self._changes:
            return
        change, old = self._changes[0], self._world.voters
        if not self._cluster.has_leader() or self._would_lose_clients(change.members):
            self._scheduler.after(PACE_S, self._begin_next)
            return
        del self._changes[0]
        if not is_allowed_change(old.ids, change.members):
            self._world.log("operator", f"keeps the list: too few of {list_text(old)} would stay")
            self._begin_next()
            return
        new = self.new_list = voters_of(change.members, old.generation + 1)
        self._world.log("operator", f"changes the list {list_text(old)} to {list_text(new)}")
        self.removed = [each for each in old.ids if each not in new.ids]
        self._stop_removed(change, new, self.removed)

    def _would_lose_clients(self, members: Collection[int]) -> bool:
        """Return whether a client may still have an old list without any of the new `members`."""
        since_s = self._world.now_s - LIST_LEARNT_S
        return any(
            ended_s > since_s and not set(past.ids) & set(members) for ended_s, past in self._past
        )

    def _await(
        self,
        condition: Callable[[Voters], bool],
        then: Callable[[ListChange, Voters], object],
        change: ListChange,
        new: Voters,
    ) -> None:
        """Continue with `then` once `condition` holds."""
        if condition(new):
            then(change, new)
        else:
            self._scheduler.after(PACE_S, self._await, condition, then, change, new)

    def _staying(self, new: Voters) -> list[int]:
        return [each for each in self._world.voters.ids if each in new.ids]

    # The steps, in their order --------------------------------------------------------------

    def _stop_removed(self, change: ListChange, new: Voters, rest: list[int]) -> None:
        """Stop the removed centers for good, one after the other."""
        if rest:
            self._scheduler.after(change.down_s, self._stop, rest[0])
            self._scheduler.after(change.down_s, self._stop_removed, change, new, rest[1:])
            return
        # An acknowledgement of the last one may commit a map that few of the others have stored.
        wait_s = IN_FLIGHT_S if self.removed else 0.0
        self._scheduler.after(
            wait_s, self._await, self._staying_agree, self._write_list, change, new
        )

    def _staying_agree(self, new: Voters) -> bool:
        """Return whether the staying centers follow one of them and serve its map."""
        return self._cluster.common_leader(self._staying(new)) is not None

    def _write_list(self, change: ListChange, new: Voters) -> None:
        """Write the new list to the staying centers, then restart them one after the other."""
        staying = self._staying(new)
        for center in staying:
            self._cluster.centers[center].set_list(new)
        self._restart(change, new, staying)

    def _restart(self, change: ListChange, new: Voters, rest: list[int]) -> None:
        if not rest:
            self._start_added(change, new)
            return
        center = rest[0]
        host = self._cluster.centers[center]
        if host.list_in_use is not new:
            self._cluster.end(center, lands=False)
            self._scheduler.after(change.down_s, self._cluster.start, center)

        def is_restarted(new: Voters) -> bool:
            return host.node is not None and host.list_in_use is new

        self._await(
            is_restarted, lambda change, new: self._restart(change, new, rest[1:]), change, new
        )

    def _start_added(self, change: ListChange, new: Voters) -> None:
        """Start the added centers with empty data folders, or with old ones by mistake."""
        old = self._world.voters.ids
        added = [each for each in new.ids if each not in old]
        founding = self._founding(old, added)
        if change.apart_s and not self._faults_ended:
            self._divide({*added, self._staying(new)[0]}, change.apart_s)
        for center in added:
            self.returned.discard(center)
            self._cluster.end(center, lands=False)
            host = self._cluster.centers[center]
            if host.disk.record is not None and not change.old_folders:
                self._cluster.empty(center)
            host.set_list(new)
            host.new_cluster = center in founding
            self._cluster.start(center)
            if change.old_folders:
                self._scheduler.after(change.down_s, self._empty_refused, center, new)
        self._await(self._new_centers_agree, self._complete, change, new)

    def _founding(self, old: Collection[int], added: list[int]) -> list[int]:
        """Return the added centers to start with --new-cluster.

        A single old center needs the vote of one new one; a second could outvote it.
        """
        return added[:1] if len(old) == 1 else []

    def _divide(self, side: Collection[int], span_s: float) -> None:
        """Cut some centers off from all others for a while."""
        others = [each for each in self._cluster.centers if each not in side]
        pairs = [pair for one in side for other in others for pair in ((one, other), (other, one))]

        def mend() -> None:
            if not self._faults_ended:
                self._cluster.mend(pairs)

        self._cluster.cut(pairs)
        self._scheduler.after(span_s, mend)

    def _empty_refused(self, center: int, new: Voters) -> None:
        """Empty the old data folder that a center refused, and start it again."""
        host = self._cluster.centers[center]
        if host.node is None and host.disk.record is not None and not host.disk.record.fits(new):
            self._cluster.empty(center)
            self._cluster.start(center)

    def _new_centers_agree(self, new: Voters) -> bool:
        """Return whether all centers of the new list follow one leader."""
        leader = self._cluster.common_leader(new.ids)
        return leader is not None and leader.list_in_use is new

    def _complete(self, change: ListChange, new: Voters) -> None:
        """Make the new list the present one."""
        removed, self.removed = self.removed, []
        for center in new.ids:
            self._cluster.centers[center].new_cluster = False
        self._past.append((self._world.now_s, self._world.voters))
        self._world.voters = new
        self.new_list = None
        self._world.log("operator", f"is done: the list is {list_text(new)}")
        if change.return_s:
            for center in removed:
                self._scheduler.after(change.return_s, self._start_again, center)
        self._begin_next()
        self._world.on_change()

    # Removed centers ------------------------------------------------------------------------

    def _stop(self, center: int) -> None:
        host = self._cluster.centers[center]
        self._world.log(host.name, "is stopped for good")
        self._cluster.end(center, lands=False)
        host.right_list = host.previous_list = None

    def _start_again(self, center: int) -> None:
        """Start a removed center with its old list and disk, by mistake.

        It must not disturb the others, even if they are about to add it again.
        """
        host = self._cluster.centers[center]
        if host.right_list is not None or center in self._world.voters.ids:
            return
        self.returned.add(center)
        host.right_list = host.list_file
        self._cluster.start(center)
