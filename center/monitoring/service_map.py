"""The map of the services: who calls whom, summed from the digests of all servers and clients."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import NamedTuple
from urllib.parse import urlencode

from center.monitoring import picture
from center.monitoring.client_digests import Claim, is_client
from center.monitoring.pacing import paced
from libevrpc.cluster.clustermap import ServerEntry
from libevrpc.cluster.findings import is_failing
from libevrpc.gen.center_pb2 import Digest
from libevrpc.protocols.http.report import Table

BOXES_MAX, ARROWS_MAX = 60, 150
_NOTE = (
    "The calls of handlers and clients in the last minute. An arrow has their rate, share of errors"
    " and mean latency, as the callers report them. Declared exceptions are no errors."
)


class Digested(NamedTuple):
    """A server of the map, and the digest in its newest report."""

    entry: ServerEntry
    digest: Digest


@dataclass(slots=True)
class Traffic:
    """The calls of about the last minute, of one service or one arrow, summed over servers.

    Attributes:
        timed, sum_s: how many of the calls have a duration, and the sum of those.
    """

    calls: int = 0
    calls_per_s: float = 0.0
    faults: int = 0
    timed: int = 0
    sum_s: float = 0.0

    def add(self, span_s: float, calls: int, faults: int, timed: int, sum_s: float) -> None:
        """Add the calls of one server."""
        self.calls += calls
        self.calls_per_s += calls / span_s
        self.faults += min(calls, faults)
        if 0.0 <= sum_s < math.inf:
            self.timed += timed
            self.sum_s += sum_s

    @property
    def faults_percent(self) -> float | None:
        """None without calls."""
        return _rounded(100.0 * self.faults / self.calls) if self.calls else None

    @property
    def mean_ms(self) -> float | None:
        """None if no call has a duration."""
        return _rounded(1000.0 * self.sum_s / self.timed) if self.timed else None

    @property
    def is_failing(self) -> bool:
        """Whether it is shown in red."""
        return is_failing(self.faults, self.calls)

    def label(self, share: str) -> str:
        """Return its figures for the picture, with `share` behind the percentage."""
        if not self.calls:
            return "no reported calls"
        parts = [f"{_short(self.calls_per_s)}/s", f"{_short(self.faults_percent or 0.0)} %{share}"]
        return ", ".join([*parts, f"{_short(self.mean_ms)} ms"] if self.mean_ms else parts)


def _rounded(number: float) -> float:
    return float(f"{number:.3g}")


def _short(number: float) -> str:
    return f"{number:.0f}" if number >= 9.95 else f"{number:.2g}" if number >= 0.01 else "0"


def service_url(name: str) -> str:
    """Return the address of a service's page, relative to the cluster's."""
    return f"service?{urlencode({'name': name})}"


def arrows_of(
    servers: Iterable[Digested], claims: Iterable[Claim] = ()
) -> dict[tuple[str, str], Traffic]:
    """Return the calls to services, by the calling service or client and the called one."""
    arrows: defaultdict[tuple[str, str], Traffic] = defaultdict(Traffic)
    for client, digest in paced(chain((("", each.digest) for each in servers), claims)):
        span_s = digest.span_s
        for each in digest.dependencies[:]:
            traffic = arrows[client or each.service, each.target]
            traffic.add(span_s, each.calls, each.errors, each.timed, each.sum_s)
    return dict(arrows)


def map_table(
    arrows: Mapping[tuple[str, str], Traffic],
    services: Mapping[str, Traffic],
    troubled: Collection[str],
    wanted: str = "",
) -> Table:
    """Return the table of the arrows, with their picture.

    Args:
        services: all of the cluster, each with its own calls.
        troubled: the services that the table of trouble names.
        wanted: the page's filter. The arrows that have it are drawn first.
    """

    def rank(pair: tuple[str, str]) -> tuple[object, ...]:
        # By powers of ten, so that the picture does not change with each small change of a rate.
        busy = int(math.log10(1 + arrows[pair].calls))
        is_wanted = wanted in " ".join(pair).lower()
        return not is_wanted, not arrows[pair].is_failing, pair[1] not in troubled, -busy, pair

    ranked = {pair: arrows[pair] for pair in sorted(arrows, key=rank)}
    rows = [
        (*pair, _rounded(each.calls_per_s), each.faults_percent, each.mean_ms)
        for pair, each in ranked.items()
    ]
    names, drawn = _choose(ranked, services, troubled)
    note = _NOTE
    if len(drawn) < len(arrows) or not names.issuperset(services):
        note += (
            f" The picture has {len(drawn)} of {len(arrows)} arrows and {len(names)} services:"
            " those in trouble, and the busiest."
        )
    return Table(
        "service_map",
        "caller service calls_per_s errors_percent mean_ms",
        rows,
        note,
        {name: service_url(name) for pair in ranked for name in pair if name in services},
        picture=partial(_draw, names, drawn, services, troubled) if arrows else str,
    )


def _choose(
    ranked: Mapping[tuple[str, str], Traffic], services: Collection[str], troubled: Collection[str]
) -> tuple[set[str], dict[tuple[str, str], Traffic]]:
    """Return the services and arrows that fit into the picture."""
    names = set(sorted(troubled)[: BOXES_MAX // 2])
    drawn: dict[tuple[str, str], Traffic] = {}
    for pair, traffic in ranked.items():
        if len(drawn) < ARROWS_MAX and len(names.union(pair)) <= BOXES_MAX:
            names.update(pair)
            drawn[pair] = traffic
    names.update(sorted(set(services) - names)[: BOXES_MAX - len(names)])
    return names, drawn


def _draw(
    names: Iterable[str],
    arrows: Mapping[tuple[str, str], Traffic],
    services: Mapping[str, Traffic],
    troubled: Collection[str],
) -> str:
    boxes = [
        picture.Box(name, services[name].label(" faults"), service_url(name), name in troubled)
        if name in services
        else picture.Box(
            name, "" if is_client(name) else "not in this cluster", "", name in troubled
        )
        for name in sorted(names)
    ]
    lines = [picture.Arrow(*pair, each.label(""), each.is_failing) for pair, each in arrows.items()]
    return picture.draw(boxes, lines)
