"""The situations that are simulated, and the calls that arrive in them."""

import math
from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random
from typing import NamedTuple

from libevrpc.errors import StatusCode

CALL_S, CALL_S_OF_MANY, MANY_SERVERS = 0.1, 0.5, 20
"""The mean time of a call. Many servers get longer and fewer calls, which keeps their runs short
and leaves the leader and the clients less evidence."""
KEYS = 1_000_000
HOT_KEY = b"popular"
BURST_S, BURST_PERIOD_S = 6.0, 16.0
HIGH_LOAD = 0.8


class Routing(StrEnum):
    """How clients choose a server."""

    PLAIN = "plain"  # calls without a key
    KEYS = "keys"
    XDS = "xds"  # by the weights alone


@dataclass(frozen=True, slots=True)
class Trouble:
    """What is wrong with some of the servers from `start_s` to `end_s`.

    Attributes:
        servers: the share of the servers that have it; at least one server has it.
        slowness: their calls take this many times as long.
        failing: the share of their calls that fail at once, with `status`.
        hangs: their calls keep a worker until the trouble ends.
    """

    servers: float = 0.1
    start_s: float = 5.0
    end_s: float = math.inf
    slowness: float = 1.0
    failing: float = 0.0
    status: StatusCode = StatusCode.INTERNAL
    hangs: bool = False


NO_TROUBLE = Trouble(start_s=math.inf)


@dataclass(frozen=True, slots=True)
class Scenario:
    """One situation, for any number of servers and clients.

    Attributes:
        load: the share of the workers that the ordinary calls would keep busy on healthy servers.
        call_s: the mean time of a call; 0 stands for CALL_S or CALL_S_OF_MANY.
        spread: the sigma of the log-normal distribution of those times.
        patience: the time-out, as a multiple of that mean.
        hot_load: further calls with HOT_KEY, as a multiple of the calls that fill one server.
        hot_cost: the time of such a call, relative to an ordinary one.
        bad_status: those calls come from one client, and fail with this status on any server.
        zones: half of the servers are in a zone that four of five clients prefer.
        bursts: calls arrive only for BURST_S of each BURST_PERIOD_S.
        canary: the first server asks for a fixed share of the calls.
        restarts: the servers restart, a quarter of them at a time.
    """

    title: str
    trouble: Trouble = NO_TROUBLE
    load: float = 0.3
    duration_s: float = 30.0
    workers: int = 8
    call_s: float = 0.0
    spread: float = 0.5
    patience: float = 30.0
    hot_load: float = 0.0
    hot_cost: float = 1.0
    bad_status: StatusCode | None = None
    zones: bool = False
    bursts: bool = False
    canary: bool = False
    restarts: bool = False


USUAL_SCENARIOS = {
    "fails": Scenario("A server fails quickly", Trouble(failing=1.0)),
    "slow": Scenario(
        "A server is three times slower", Trouble(slowness=3.0), load=0.4, patience=10.0
    ),
    "hangs": Scenario("A server hangs", Trouble(hangs=True), patience=10.0),
    "recovers": Scenario(
        "A server recovers", Trouble(end_s=15.0, failing=1.0, status=StatusCode.UNAVAILABLE)
    ),
    "all-fail": Scenario(
        "All servers fail alike",
        Trouble(servers=1.0, failing=0.4, status=StatusCode.UNAVAILABLE),
        load=0.8,
    ),
    "bad-requests": Scenario(
        "One caller sends bad requests", hot_load=0.2, bad_status=StatusCode.INVALID_ARGUMENT
    ),
    "crashes": Scenario(
        "One caller's requests crash handlers", hot_load=0.2, bad_status=StatusCode.UNKNOWN
    ),
    "unequal": Scenario(
        "Unequal machines", Trouble(servers=0.5, start_s=0.0, slowness=2.0), load=0.42
    ),
    "zones": Scenario("Zones", zones=True, load=0.35),
    "hot-key": Scenario("A hot key", hot_load=0.5),
    "cached-key": Scenario("A hot key with cheap calls", load=0.6, hot_load=1.5, hot_cost=0.02),
    "bursts": Scenario("Bursts and idleness", bursts=True, load=0.8),
    "canary": Scenario("A canary", Trouble(servers=0.0, start_s=0.0, slowness=1.5), canary=True),
    "restart": Scenario("A rolling restart", restarts=True, duration_s=40.0, load=0.45),
    "long-calls": Scenario(
        "Long uneven calls",
        load=0.5,
        duration_s=120.0,
        workers=1,
        call_s=1.0,
        spread=1.0,
    ),
}
SCENARIOS = USUAL_SCENARIOS | {
    f"{name}-{100 * HIGH_LOAD:.0f}": replace(scenario, load=HIGH_LOAD)
    for name, scenario in USUAL_SCENARIOS.items()
    if scenario.load < HIGH_LOAD
}
"""Each scenario at its usual load, and then at HIGH_LOAD, where little or no capacity is spare."""


class Setup(NamedTuple):
    """A scenario with its numbers of servers and clients, and a routing."""

    scenario: Scenario
    servers: int
    clients: int
    routing: Routing


@dataclass(slots=True)
class Call:
    """One call. Everything random about it is drawn beforehand, so all policies get the same calls.

    Attributes:
        work_s: how long a healthy server needs for it.
        caller: 0..1, selects its client.
        luck: 0..1; it fails on a server that fails a larger share of its calls.
        draw: 0..1, selects its server if the client goes by weights alone.
        bad_status: how it fails on any server.
    """

    at_s: float
    deadline_s: float
    work_s: float
    key: bytes
    caller: float
    luck: float
    draw: float
    bad_status: StatusCode | None


def calls_of(scenario: Scenario, servers: int, seed: int) -> list[Call]:
    """Return the calls of one run, which arrive at random whether or not others are answered."""
    rng = Random(f"calls {seed}")
    random = rng.random
    call_s = scenario.call_s or (CALL_S if servers < MANY_SERVERS else CALL_S_OF_MANY)
    mu = math.log(call_s) - scenario.spread**2 / 2
    whole_load = scenario.load * servers + scenario.hot_load
    rate = whole_load * scenario.workers / call_s
    calls = []
    at_s = 0.0
    while (at_s := at_s + rng.expovariate(rate)) < scenario.duration_s:
        if scenario.bursts and at_s % BURST_PERIOD_S > BURST_S:
            continue
        is_hot = random() * whole_load < scenario.hot_load
        key = b"%s %d" % (HOT_KEY, seed) if is_hot else b"user %d" % (random() * KEYS)
        bad_status = scenario.bad_status if is_hot else None
        caller = random() if bad_status is None else 0.0
        work_s = rng.lognormvariate(mu, scenario.spread) * (scenario.hot_cost if is_hot else 1.0)
        deadline_s = at_s + scenario.patience * call_s
        calls.append(Call(at_s, deadline_s, work_s, key, caller, random(), random(), bad_status))
    return calls
