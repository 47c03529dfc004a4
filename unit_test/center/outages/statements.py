"""Check each sentence of a row of trouble against the history of a drawn cluster."""

import linecache
import re
from collections import Counter
from math import inf
from pathlib import Path

from libevrpc.clock import monotonic_s
from unit_test.center.outages.cluster import BLOCKER, BYSTANDER, UNKNOWN

SOURCE = str(Path(__file__).with_name("cluster.py"))
_LATE_S = 6
"""A stated age may be wrong by this, since a loss and a client's symptom take time to arrive."""
_ATTEMPTS_MAX = 4
"""A call that a full server refuses is tried again, and the servers count each attempt."""
_TIME = r"[\d.]+ m?s"
_CALLS = rf"(In a queue or at a limit, )?(?:Seen by (.+?)(?: as of \d+ s ago)?: )?(\d+)(?: or more)? of (\d+) calls? (?:took over ({_TIME})|failed, most often with (\w+)(?: \(([\w ]+)\))?(?: at a timeout of ({_TIME}))?)(?:; affected methods: ([\w., ]+))?(?:; (.+))?"  # noqa: E501
_GIST = rf"(\d+) of (\d+) calls?(?: to [\w ]+?)? (?:took over ({_TIME})|(ran out of time)|failed, mostly with (\w+))(?:, waiting at outages/\S+:\d+| at \S+:(\d+))?(?:, last (\d+) s ago)?"  # noqa: E501
_FIGURES = r"Calls of .+ at ([\d.]+)/s(?: \(before ([\d.]+)/s\))?(?:; \w+\.(\w+) took (.+?) on .+)?"
_CHANGE = r"(\S+(?: \(client\))?) (started|stopped|was lost) (\d+) s ago"


def _seconds(text):
    number, unit = text.split()
    return float(number) / (1000 if unit == "ms" else 1)


def contradictions(cluster, fault_s, row):
    """Return the parts of a row that the history contradicts, or that no check here knows."""
    judge = _Judge(cluster, fault_s, row)
    false = [each for each in row.facts if not judge.holds(each.removesuffix("."))]
    false += [] if judge.headline_holds() else [row.text]
    false += [] if judge.kind_holds() else [row.kind]
    return [(round(monotonic_s() - fault_s), each, row) for each in false]


class _Judge:
    def __init__(self, cluster, fault_s, row):
        self.cluster, self.fault_s, self.row, self.now_s = cluster, fault_s, row, monotonic_s()
        called = re.match(r"It calls (\w+)\.", " ".join(row.facts))
        self.calls_centers = "It calls the centers." in row.facts
        self.service = called[1] if called else row.service
        self.calls = [each for each in cluster.calls if each.service == self.service]
        host = BLOCKER if self.service == BYSTANDER else self.service
        self.addresses = {at for at, name in cluster.service_at.items() if name == host}
        self.losses = Counter(
            who for _, who, what in cluster.events if what == "was lost" and who in self.addresses
        )

    def headline_holds(self):
        row = self.row
        start = rf"{re.escape(row.service)}(?: at {row.server})? (?:is|has) (?:a )?{row.kind}"
        found = re.fullmatch(rf"{start}(?: \d+ servers?)?: (.)(.+)\.", row.text)
        return len(row.text) <= 120 and found and self.holds(found[1].upper() + found[2])

    def gist_holds(self, count, total, over, expired, error, line, last):
        if self.calls_centers:
            return error == "UNAUTHENTICATED"
        raised = any(name == error for _, name in self.cluster.raised)
        statuses = {each.status for each in self.cluster.calls}
        return (
            0 < int(count) <= int(total) <= _ATTEMPTS_MAX * len(self.cluster.calls)
            and (not over or self.some_took(over))
            and (not expired or "DEADLINE_EXCEEDED" in statuses)
            and (not error or raised or error in statuses or self.is_refusing())
            and (not raised or not line or "raise" in linecache.getline(SOURCE, int(line)))
            and (not last or int(last) <= self.now_s - self.fault_s)
        )

    def is_blocked(self, *_):
        names = BLOCKER, BYSTANDER
        blocks = any(getattr(each, "blocks_s", 0) for each in self.cluster.handlers.values())
        return blocks and self.row.service in names

    def saves_failed(self, count=1):
        failures = [e for e in self.cluster.events if e[1:] == (self.row.server, "failed to save")]
        return 0 < int(count) <= len(failures)

    def kind_holds(self):
        kind = self.row.kind
        if kind == "failing saves":
            return self.saves_failed()
        if kind in ("down", "lost", "restarting"):
            least = {"down": len(self.addresses), "lost": 1, "restarting": 2}[kind]
            return self.losses.total() >= least
        if kind == "overloaded":
            before, after = self.rate(0, self.fault_s), self.rate(self.fault_s, self.now_s)
            return bool(self.losses) or after > 1.2 * before
        if kind == "stuck":
            return self.is_held() or self.is_blocked()
        if kind == "blocked":
            return self.is_blocked()
        if kind == "short timeout":
            usual = [e.ended_s - e.began_s for e in self.calls if e.ended_s < self.fault_s]
            own = [e.timeout_s for e in self.calls if e.caller == self.row.service]
            return min(own, default=60) <= 2 * max([0.05, *usual])
        if kind == "slow":
            return any(self.took_s(each) > 0.1 for each in self.calls)
        late = {each.status for each in self.calls if each.ended_s >= self.fault_s}
        if kind == "sudden errors":
            return "NOT_FOUND" in late
        if kind in ("refused", "refusing"):
            return bool(late & {"PERMISSION_DENIED", "UNAUTHENTICATED"}) or self.is_unknown_client()
        return bool(late - {"", "NOT_FOUND"})

    def is_unknown_client(self):
        return any(each.caller == f"{UNKNOWN} (client)" for each in self.cluster.calls)

    def took_s(self, call):
        return min(call.ended_s, self.now_s) - call.began_s

    def rate(self, start_s, end_s):
        times = [each.began_s for each in self.calls if start_s <= each.began_s < end_s]
        return len(times) / (end_s - (start_s or min(times, default=0)))

    def holds(self, sentence):
        callers = {each.caller for each in self.calls}
        for pattern, check in (
            (
                _CALLS,
                self.calls_hold,
            ),
            (_GIST, self.gist_holds),
            (
                rf"Its asyncio loop was blocked for {_TIME}(?: at .+| by {BLOCKER}.+|, last .+)?",
                self.is_blocked,
            ),
            (r"The loop is blocked in .*Blocking\._handle.*", self.is_blocked),
            (
                r"(\w+) is raised in Handlers\._begin .+",
                lambda name: (self.service, name) in self.cluster.raised,
            ),
            (r"It has had (\d+) failed saves? in the last minute", self.saves_failed),
            (r"It has not handed over \d+ slots? for (\d+) s", self.start_holds),
            (r"It calls \w+", lambda: self.row.service in callers),
            (r"Their commonest caller is (\S+)", lambda name: self.came_from(name, callers)),
            (r"Also seen by (.+)", lambda names: self.are_some(names, callers)),
            (r"It affects \d+ of (\d+) servers: (.+)", self.servers_hold),
            (_FIGURES, self.figures_hold),
            (r"It began about (\d+) s ago(?:, and was last seen (\d+) s ago)?", self.span_holds),
            (
                rf"(?:Changes before: )?((?:{_CHANGE}(?:, | and )?)+)(?:\d+ more|, and is back)?",
                self.changes_hold,
            ),
            (r"The oldest handlers wait(?: for (\w+)\.\w+)? in (.+)", self.wait_holds),
            (r"Origin: (\w+)\.\w+", lambda name: name in (*self.cluster.services, "Stokc")),
            (r"The busiest caller that reports is (.+), at ([\d.]+)/s", self.calls_so_often),
            (r"(?:At \S+: )?A handler (?:of \S+ )?still runs (\d+) s after .+", self.start_holds),
            (r"(?:At \S+: )?Most calls of \w+\.\w+ take over (.+?) here.+", self.some_took),
            (r"Its servers have crashed or no longer report", lambda: bool(self.losses)),
            (r"(\d+) servers? (?:is|are) up(?:, with (.+) again)?", self.are_up),
            (r"No server of this cluster offers it", lambda: not self.addresses),
            (r"It calls the centers", self.is_unknown_client),
        ):
            if found := re.fullmatch(pattern, sentence):
                return check(*found.groups())
        return False

    def came_from(self, name, callers):
        return bool({name, f"{name} (client)"} & callers) or self.is_unknown_client()

    @staticmethod
    def are_some(listed, known):
        return all(each in known or each.endswith(" more") for each in re.split(", | and ", listed))

    def calls_hold(self, queue, caller, count, total, over, status, error, timeout, methods, where):
        if self.calls_centers:
            return status == "UNAUTHENTICATED"
        called = re.match(r"they go to (\w+)", where or "")
        calls = [e for e in self.cluster.calls if e.service == called[1]] if called else self.calls
        calls = [each for each in calls if caller in (None, each.caller)]
        if over:  # A handler may go on after its caller has left.
            bad = [
                e for e in calls if self.took_s(e) >= _seconds(over) or (e.status and not caller)
            ]
        else:
            bad = [each for each in calls if each.status or self.took_s(each) >= each.timeout_s]
        attempts = _ATTEMPTS_MAX if queue else 1
        return (
            0 < int(count) <= (len(bad) if attempts == 1 else attempts * len(calls))
            and int(count) <= int(total) <= (1 if caller else _ATTEMPTS_MAX) * len(calls)
            and (not queue or self.has_queue())
            and (not status or not caller or any(each.status == status for each in bad))
            and (
                error in (None, "inherited deadline")
                or (self.service, error) in self.cluster.raised
            )
            and (not timeout or _seconds(timeout) <= 1.06 * max(e.timeout_s for e in bad) + 0.001)
            and (not methods or self.are_some(methods, {f"{e.service}.{e.method}" for e in bad}))
            and {*re.findall(r"127[\d.:]+", where or "")} <= self.addresses
        )

    def servers_hold(self, total, listed):
        return int(total) <= len(self.addresses) and self.are_some(listed, self.addresses)

    def figures_hold(self, now, before, method, mean):
        """A rate is that of some servers or callers in some seconds, so only its bound is known."""
        if self.calls_centers:
            return True
        longest_s = max((self.took_s(e) for e in self.calls if e.method == method), default=0)
        if mean and _seconds(mean) > 1.1 * longest_s + 0.001 and not self.is_held():
            return False
        peak = max(Counter(int(each.began_s) for each in self.calls).values())
        return max(float(now), float(before or 0)) <= peak * (
            _ATTEMPTS_MAX if self.is_refusing() else 2
        )

    def is_held(self):
        handlers = [self.cluster.handlers[each] for each in self.addresses]
        return any(each.locked or each.delay_s for each in handlers) or self.is_blocked()

    def is_refusing(self):
        return any(each.status == "RESOURCE_EXHAUSTED" for each in self.calls)

    def start_holds(self, age):
        return int(age) <= self.now_s - self.fault_s + _LATE_S

    def span_holds(self, age, last):
        """If the calls fail to this day, the row must not say that this has ended."""
        recent = [e for e in self.calls if self.now_s - int(last or 0) + _LATE_S < e.ended_s < inf]
        goes_on = last and len(recent) > 10 and all(each.status for each in recent)
        return self.start_holds(age) and not (goes_on and self.row.kind == "failing")

    def changes_hold(self, text, *_):
        return all(
            any(
                (who, what) == event[1:] and abs(self.now_s - int(age) - event[0]) <= _LATE_S
                for event in self.cluster.events
            )
            for who, what, age in re.findall(_CHANGE, text)
        )

    def wait_holds(self, callee, place):
        is_locked = any(self.cluster.handlers[each].locked for each in self.addresses)
        is_callee = callee in (None, *self.cluster.services[self.service].calls)
        return is_callee and (is_locked or "_wait_for_lock" not in place)

    def calls_so_often(self, name, per_s):
        seconds = Counter(int(each.began_s) for each in self.calls if each.caller == name)
        return 0 < float(per_s) <= 2 * max(seconds.values(), default=0)

    def are_up(self, count, back):
        starts = Counter(who for _, who, what in self.cluster.events if what == "started")
        restarted = {each for each in self.addresses if starts[each] > 1}
        return int(count) <= len(self.addresses) and (not back or self.are_some(back, restarted))

    def has_queue(self):
        return self.is_refusing() or self.some_took("100 ms")

    def some_took(self, time):
        return any(self.took_s(each) >= _seconds(time) or each.status for each in self.calls)
