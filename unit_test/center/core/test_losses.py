"""The leader logs each server that it loses without a goodbye, once and with the reason."""

import random

from center.core.events import Log, LogLevel, ServerReport, Timing
from center.core.leading import LINES_PER_TICK_MAX
from center.core.members import Members
from center.core.messages import Departure, Report
from center.core.node import Node
from unit_test.center.core.bench import RECORD, Bench
from unit_test.center.core.pump import PlainPlanner, voters_of

REFUSES = "its port refuses connections"


def report(number, services=("a.A", "B")):
    return Report(f"127.0.0.1:{number}", services)


def members(count):
    made = Members(Timing())
    for number in range(1, count + 1):
        made.report(report(number), 0.0)
    return made


def lost(number, fate, reason):
    text = f"server lost and {fate} address=127.0.0.1:{number} services=a.A,B: {reason}"
    return Log(LogLevel.WARNING, text)


def test_a_refusing_port_is_logged_and_a_goodbye_is_not():
    made = members(3)
    made.depart(Departure("127.0.0.1:1", goodbye=True), 1.0)
    made.depart(Departure("127.0.0.1:2"), 1.0)
    assert made.log == [lost(2, "removed", REFUSES)]


def test_the_only_server_is_logged_once():
    made = members(1)
    made.depart(Departure("127.0.0.1:1"), 1.0)
    made.depart(Departure("127.0.0.1:1"), 2.0)
    made.report(report(2), 3.0)
    assert (len(made), made.log) == (1, [lost(1, "suspected", REFUSES)])


def test_the_silence_includes_the_grace():
    made = members(2)
    made.report(report(2), 4.0)
    made.sweep(4.5, 2.0)
    assert made.log == []
    made.sweep(5.25, 2.0)
    assert made.log == [lost(1, "removed", "no report for 5.2 s")]


def test_a_suspect_is_logged_again_only_after_it_has_come_back():
    made = members(1)
    made.sweep(3.0)
    made.sweep(4.0)
    made.report(report(1), 5.0)
    made.sweep(9.0)
    assert made.log == [lost(1, "suspected", f"no report for {s} s") for s in (3.0, 4.0)]


def test_the_name_of_a_service_cannot_forge_a_line():
    made = Members(Timing())
    made.report(report(1, ("a\nERROR",)), 0.0)
    made.sweep(3.0)
    assert r"services=a\nERROR:" in made.log[0].text


def test_a_lost_fleet_is_logged_whole_over_several_ticks(monkeypatch):
    bench = Bench()
    bench.node = Node(1, voters_of(1), RECORD, 0.0, rng=random.Random(1), planner=PlainPlanner)
    bench.advance(5.0)
    for number in range(1, 251):
        bench.feed(ServerReport(report(number)))
    counts = []
    step = Node.step

    def counting_step(*arguments):
        actions = step(*arguments)
        counts.append(sum(isinstance(each, Log) and "lost" in each.text for each in actions))
        return actions

    monkeypatch.setattr(Node, "step", counting_step)
    bench.advance(15.0)
    assert (sum(counts), max(counts)) == (250, LINES_PER_TICK_MAX)
