"""The registered servers, and which of them are alive: judged by the leader from their reports."""

import math
import re
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import islice
from zlib import crc32

from center.core.codec import TEXT_CHARS_MAX
from center.core.events import Action, Dial, Log, LogLevel, Timing
from center.core.map_state import MapState
from center.core.messages import Departure, Report, SilentServer
from libevrpc.cluster.clustermap import (
    NAMES_BYTES_MAX,
    WEIGHT_MAX,
    ServerEntry,
    ServerState,
)
from libevrpc.cluster.reporting import SERIAL
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import is_canonical_ipv4, parse_endpoint
from libevrpc.observe.oneline import one_line
from libevrpc.observe.throttle import Throttle

SERVERS_MAX = 10_000
"""Most registered servers; further ones are refused."""
SILENT_AFTER_S = 1.5
"""The leader's pings list the servers that have been silent for longer."""
SILENT_MAX = 64
"""Most servers listed in one ping, the longest silent ones."""
LATE_SHARE = 0.25
"""A report is late after this share of the time from when it is due until its server expires."""
MASS_MIN = 3
"""Fewer servers that fall silent at once are removed, however large their share is: of three
servers, a single frozen one is more than the usual `suspect_ratio`."""
RETURN_S = 10.0
"""After a silence of all servers, the suspects get this long to follow the first one that reports.
A server may first wait in vain for each center, and then back off. It is less than `suspect_s`,
since the first one may also be the replacement of servers that are gone."""
ENDED_MAX = 1024
"""Most ended sessions that are remembered; the oldest is dropped first."""
NAMES_MAX = 1024
"""Most services and tags of one server together."""
NAMES_SHARED_MAX = 1024
"""Different lists of services or tags of which one copy is shared."""
WEIGHT_MIN = 0.001
"""Smallest weight of a server; the map keeps weights to a thousandth."""
LOAD_MAX = 1000.0
"""Largest load that a report may have; loads over 1 are published as 1."""
LOAD_BAND = 0.1
"""A row is renewed for its load only if that differs this much from the published one."""
LOADS_PER_MAP = 200
"""Most rows of one map that are renewed for their loads, so that its patch stays small."""
_REFUSES = "its port refuses connections"
_SERIAL = re.compile(f"{SERIAL}([0-9]{{1,18}})")


def error_in(report: Report) -> str:
    """Return why `report` cannot be registered, "" if it can."""
    if not is_canonical_ipv4(report.address):
        if len(report.address) > TEXT_CHARS_MAX:  # the zone of an IPv6 address has no limit
            return f"an address of over {TEXT_CHARS_MAX} characters"
        try:
            endpoint = parse_endpoint(report.address)
        except ConfigError as exc:
            return str(exc)
        if endpoint.address != report.address:
            return f"address {report.address!r} must be written as {endpoint.address!r}"
    names = (report.session, *report.services, *report.tags)
    if len(names) > 1 + NAMES_MAX or len("".join(names).encode()) > NAMES_BYTES_MAX:
        return f"{report.address}: over {NAMES_MAX} names or {NAMES_BYTES_MAX} bytes of them"
    if max(map(len, names)) > TEXT_CHARS_MAX:
        return f"{report.address}: a name of over {TEXT_CHARS_MAX} characters"
    if not WEIGHT_MIN <= report.weight <= WEIGHT_MAX:
        return (
            f"{report.address}: weight {report.weight:g} is not in {WEIGHT_MIN:g}..{WEIGHT_MAX:g}"
        )
    if not 0 <= report.load <= LOAD_MAX:
        return f"{report.address}: load {report.load:g} is not in 0..{LOAD_MAX:g}"
    return ""


def digest_of(report: Report) -> int:
    """Return a checksum of all that a report registers, which is everything but its load."""
    names = "\0".join((report.session, *report.services, "", *report.tags))
    return crc32(names.encode(), round(report.weight * 1000) << 1 | report.draining)


def is_other_session(ended: str, session: str) -> bool:
    """Return whether the session `ended` is known to be another one than `session`."""
    return bool(ended and session) and ended != session


def is_older(report: Report, other: Report) -> bool:
    """Return whether one process has changed its registration between `report` and `other`."""
    return report.session == other.session and _serial_of(report) < _serial_of(other)


def _serial_of(report: Report) -> int:
    found = _SERIAL.fullmatch(report.tags[-1]) if report.tags else None
    return int(found[1]) if found else 0


@lru_cache(maxsize=NAMES_SHARED_MAX)
def _shared(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the first tuple with these names: thousands of servers offer the same services."""
    return names


@lru_cache(maxsize=NAMES_SHARED_MAX)
def _in_order(services: tuple[str, ...]) -> tuple[str, ...]:
    """Return the services as the map has them: sorted, each once."""
    return tuple(sorted(set(services)))


@dataclass(slots=True)
class Member:
    """One registered server.

    Attributes:
        report: the first report of this registration.
        load: the last reported load.
        reported_s: when it last reported, on the clock of `Members`.
        suspect_s: when it became a suspect; None: it is not one.
        from_map: known only from the map of the previous leader.
        digest: see `digest_of`; None while it is `from_map`.
    """

    report: Report
    load: float
    reported_s: float
    suspect_s: float | None = None
    from_map: bool = False
    digest: int | None = None


@dataclass(frozen=True, slots=True)
class MemberChanges:
    """The servers that have changed, as of one moment. Any thread.

    Attributes:
        copies: by address, None for removed servers.
        clock_s: that moment, on the clock of `Members`.
    """

    copies: dict[str, Member | None]
    clock_s: float

    def entries(self) -> dict[str, ServerEntry | None]:
        """Return the entries for the planner. For ten thousand servers that takes 40 ms."""
        return {key: self._entry_of(each) if each else None for key, each in self.copies.items()}

    def unreported(self) -> list[str]:
        """Return the servers that are known only from the map of the previous leader."""
        return [address for address, each in self.copies.items() if each and each.from_map]

    def _entry_of(self, member: Member) -> ServerEntry:
        report = member.report
        state = ServerState.DRAINING if report.draining else ServerState.UP
        return ServerEntry(
            report.address,
            _in_order(report.services),
            report.weight,
            state if member.suspect_s is None else ServerState.SUSPECT,
            max(0.0, self.clock_s - member.reported_s),
            min(1.0, member.load),
            report.tags,
        )


class Members:
    """The registered servers of a leader.

    Methods that change which servers the map should have, or their states, return True.

    Time in which the leader's own process ran late does not count as silence of a server. So the
    members have a clock of their own, which is behind by all lags.
    """

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._members: OrderedDict[str, Member] = OrderedDict()  # the longest silent first
        self._changed: dict[str, None] = {}  # since the last plan
        self._drifted: list[str] = []  # their loads wait to be renewed
        self._lag_s = 0.0
        self._late_s = timing.round_s + LATE_SHARE * (timing.expire_s - timing.round_s)
        self._all_silent_s = -math.inf  # when no server was reporting, on the clock of the members
        self._irregular = 0
        self._gaps_s: list[float] = []
        self._ended: dict[str, tuple[str, float, float]] = {}  # session, until when, least serial
        self._last_departure: Departure | None = None  # of the only server: the map keeps it
        self._full = Throttle(timing.round_s)
        self.log: list[Action] = []

    def __len__(self) -> int:
        return len(self._members)

    def take_over(self, adopted: MapState, ages_s: dict[str, float], now_s: float) -> None:
        """Continue from the map of the previous leader.

        Args:
            adopted: the map.
            ages_s: newer ages than those in the map, by address. The time without a leader does
                not count.
            now_s: the time from which ages increase.
        """
        rows = adopted.rows.copy()
        self._changed = dict.fromkeys(rows)
        for entry in sorted(rows.values(), key=lambda row: -ages_s.get(row.address, row.age_s)):
            report = Report(
                entry.address,
                entry.services,
                entry.load,
                entry.weight or 1.0,
                entry.state is ServerState.DRAINING,
                entry.tags,
            )
            reported_s = now_s - ages_s.get(entry.address, entry.age_s)
            suspect_s = now_s if entry.state is ServerState.SUSPECT else None
            self._members[entry.address] = Member(report, entry.load, reported_s, suspect_s, True)

    def is_overtaken(self, report: Report, now_s: float) -> bool:
        """Return whether its process has since deregistered, or sent a newer report."""
        session, until_s, serial = self._ended.get(report.address, ("", -math.inf, 0))
        if now_s < until_s and report.session == session and _serial_of(report) < serial:
            return True
        known = self._members.get(report.address)
        return (
            known is not None
            and report.tags != known.report.tags
            and is_older(report, known.report)
        )

    def report(self, report: Report, now_s: float) -> bool:
        """Take a report; the first one of a server registers it."""
        if self.is_overtaken(report, now_s):
            return False
        address = report.address
        known = self._members.get(address)
        if known is None:
            return self._register(report, now_s)
        if self._last_departure is not None and self._last_departure.address == address:
            self._last_departure = None
        registered = known.report
        if known.from_map:
            # The map has the planner's weight, the report the configured one: no change.
            registered = replace(registered, weight=report.weight)
        changed = known.suspect_s is not None or not _same_registration(registered, report)
        if changed or known.from_map or registered.session != report.session:
            gap_s = now_s - self._lag_s - known.reported_s
            if gap_s > self._late_s and known.suspect_s is None:
                self._gaps_s.append(gap_s)
            self._enter(report, now_s)
        else:
            self._note_life(known, report.load, now_s)
        return changed

    def note_alive(self, address: str, digest: int, load: float, now_s: float) -> bool:
        """Take the short form of a report; return False if the whole report is needed."""
        known = self._members.get(address)
        if known is None or known.suspect_s is not None:
            return False
        self._note_life(known, load, now_s)
        return known.digest == digest

    def _note_life(self, known: Member, load: float, now_s: float) -> None:
        clock_s = now_s - self._lag_s
        if clock_s - known.reported_s > self._late_s:
            self._irregular += 1
            self._gaps_s.append(clock_s - known.reported_s)
        known.load = load
        known.reported_s = clock_s
        self._members.move_to_end(known.report.address)

    def _enter(self, report: Report, now_s: float) -> None:
        """Add a server, or replace its registration."""
        member = Member(_sharing_names(report), report.load, now_s - self._lag_s)
        member.digest = digest_of(report)
        self._members.pop(report.address, None)
        self._members[report.address] = member
        self._changed[report.address] = None
        self._irregular += 1

    def take_irregular(self) -> tuple[int, list[float]]:
        """Return the number of registrations and late reports since the last call.

        Also return the silence before each late one, unless its server was a suspect.
        """
        taken = self._irregular, self._gaps_s
        self._irregular, self._gaps_s = 0, []
        return taken

    def _remove(self, address: str, now_s: float) -> None:
        report = self._members.pop(address).report
        if serial := _serial_of(report):
            self._remember_end(address, report.session, serial, now_s)
        self._changed[address] = None

    def _register(self, report: Report, now_s: float) -> bool:
        if len(self._members) >= SERVERS_MAX:
            if self._full.due(now_s):
                text = f"server refused address={report.address} limit={SERVERS_MAX}"
                self.log.append(Log(LogLevel.WARNING, text))
            return False
        self._enter(report, now_s)
        departure, self._last_departure = self._last_departure, None
        if departure is not None:
            self.depart(departure, now_s)
        return True

    def depart(self, departure: Departure, now_s: float) -> bool:
        """Remove a server that has ended.

        The only server stays as a suspect until there is another one, unless it said goodbye: an
        error of the center must not empty the map.
        """
        address = departure.address
        known = self._members.get(address)
        if known is None or not _ends(departure, known):
            return False
        if not departure.goodbye and len(self._members) == 1:
            self._last_departure = departure
            if known.suspect_s is None:
                self._log_loss(known, "suspected", _REFUSES)
            return self._suspect(address, now_s)
        self._remove(address, now_s)
        if departure.goodbye:
            self._remember_end(address, departure.session or known.report.session, math.inf, now_s)
        elif known.suspect_s is None:
            self._log_loss(known, "removed", _REFUSES)
        return True

    def _log_loss(self, member: Member, fate: str, reason: str) -> None:
        """Log a server that is gone without deregistering."""
        report = member.report
        services = one_line(",".join(report.services)) or "none"
        text = f"server lost and {fate} address={report.address} services={services}: {reason}"
        self.log.append(Log(LogLevel.WARNING, text))

    def _remember_end(self, address: str, session: str, serial: float, now_s: float) -> None:
        """Ignore late reports of a removed session, if their serial is below `serial`."""
        if session:
            self._ended.pop(address, None)
            self._ended[address] = (session, now_s + self._timing.expire_s, serial)
            if len(self._ended) > ENDED_MAX:
                del self._ended[next(iter(self._ended))]

    def _suspect(self, address: str, now_s: float) -> bool:
        member = self._members[address]
        if member.suspect_s is not None:
            return False
        member.suspect_s = now_s - self._lag_s
        self._changed[address] = None
        return True

    def sweep(self, now_s: float, grace_s: float = 0.0) -> tuple[bool, list[Action]]:
        """Remove servers that were silent for too long.

        If many or all fall silent at once, the network is the more likely cause: they stay as
        suspects for a while, and the center tries once to connect to each. Call it only while a
        quorum of centers answers. Servers expire later by `grace_s`.
        """
        now_s -= grace_s
        timing, clock_s = self._timing, now_s - self._lag_s
        near_s, far_s = timing.expire_s - timing.round_s, timing.expire_s + timing.round_s
        last = next(reversed(self._members.values()), None)
        quiet_s = 0.0 if last is None else clock_s - last.reported_s
        if self._late_s <= quiet_s < near_s:
            return False, []  # All are late, and it will soon show whether all are silent.
        if all_silent := quiet_s >= self._late_s:
            self._all_silent_s = clock_s
        may_return = clock_s - self._all_silent_s < min(RETURN_S, timing.suspect_s)
        ages_s = dict(self._silent_for(near_s, now_s))
        expired = [address for address, age_s in ages_s.items() if age_s >= timing.expire_s]
        # Count the servers that fell silent within a round of each other, present suspects
        # included: else the last ones of such a group would be judged alone, and removed.
        falling = sum(
            self._members[address].suspect_s is None or age_s < far_s
            for address, age_s in ages_s.items()
        )
        mass = falling >= MASS_MIN and falling > timing.suspect_ratio * len(self._members)
        changed, actions = False, list[Action]()
        for address in expired:
            member = self._members[address]
            reason = f"no report for {ages_s[address] + grace_s:.1f} s"
            if member.suspect_s is None and (mass or all_silent):
                self._log_loss(member, "suspected", reason)
                changed = self._suspect(address, now_s)
                actions.append(Dial(address, member.report.session))
            elif member.suspect_s is None or (
                not may_return and clock_s - member.suspect_s >= timing.suspect_s
            ):
                self._log_loss(member, "removed", reason)
                self._remove(address, now_s + grace_s)
                changed = True
        return changed, actions

    def _silent_for(self, span_s: float, now_s: float) -> Iterator[tuple[str, float]]:
        """Yield the address and age of each server that has been silent for so long."""
        clock_s = now_s - self._lag_s
        for address, member in self._members.items():
            age_s = clock_s - member.reported_s
            if age_s < span_s:
                return
            yield address, age_s

    def postpone(self, lag_s: float) -> None:
        """Exclude the time that this process ran late from the silence of servers."""
        self._lag_s += lag_s

    def find_drifted(self, published: MapState) -> bool:
        """Look for loads that differ from the published ones; return whether there are any."""
        rows = published.rows.copy()
        self._drifted = [
            address
            for address, each in self._members.items()
            if address in rows and abs(min(1.0, each.load) - rows[address].load) >= LOAD_BAND
        ]
        return bool(self._drifted)

    def take_changes(self, now_s: float, *, loads: bool = False) -> MemberChanges:
        """Return the changes since the last call; with `loads`, also some drifted servers."""
        addresses = list(self._changed)
        self._changed = {}
        if loads:
            addresses += self._drifted[-LOADS_PER_MAP:]
            del self._drifted[-LOADS_PER_MAP:]
        copies: dict[str, Member | None] = dict.fromkeys(addresses)
        for address in addresses:
            if each := self._members.get(address):
                copies[address] = Member(
                    each.report, each.load, each.reported_s, each.suspect_s, each.from_map
                )
        return MemberChanges(copies, now_s - self._lag_s)

    def ages_s(self, now_s: float) -> dict[str, float]:
        """Return how long each server has been silent, by address."""
        clock_s = now_s - self._lag_s
        return {address: clock_s - each.reported_s for address, each in self._members.items()}

    def silent(self, now_s: float) -> tuple[SilentServer, ...]:
        """Return the silent servers for the next ping, the longest silent first."""
        aged = islice(self._silent_for(SILENT_AFTER_S, now_s), SILENT_MAX)
        return tuple(SilentServer(*each) for each in aged if each[1] > SILENT_AFTER_S)


def _sharing_names(report: Report) -> Report:
    return replace(report, services=_shared(report.services), tags=_shared(report.tags))


def _same_registration(one: Report, other: Report) -> bool:
    """Return whether two reports differ only in what needs no new map at once, as the load."""
    return (
        one.services == other.services
        and one.weight == other.weight
        and one.draining == other.draining
        and one.tags == other.tags
    )


def _ends(departure: Departure, member: Member) -> bool:
    """Return whether the departure is of this process, not of an earlier one at its address."""
    if departure.goodbye:
        return not is_other_session(departure.session, member.report.session)
    return member.from_map or departure.session == member.report.session
