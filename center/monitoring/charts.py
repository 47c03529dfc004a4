"""The recent course of each service: its servers that are up, its calls and its errors.

Each center sums the rates of its own servers by service. So a report is decoded at one center only,
and the other centers' work grows with the number of services.
"""

import math
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import islice

from center.core.map_state import MapState
from center.monitoring.pacing import paced
from center.monitoring.rows import changed_rows
from libevrpc.cluster.clustermap import ServerState
from libevrpc.gen.center_pb2 import ServiceSums

POINTS = 90
"""Of a chart, one for each exchange: three minutes."""
ENDED_MAX = 1000
"""Most services without servers that keep their charts."""
_LINES = 3
_ZEROS = array("f", [0.0] * _LINES)


class Charts:
    """The last POINTS of each service. One thread extends them, and any thread may read them."""

    def __init__(self) -> None:
        self._counted = MapState()
        self._up: Counter[str] = Counter()
        self._round = 0
        # The round of the last point, and the interleaved lines; the latest round comes first.
        self._charts: dict[str, tuple[int, array[float]]] = {}

    def of(self, service: str) -> tuple[Sequence[float], ...]:
        """Return the servers that were up, and the calls and errors a second, the oldest first."""
        last, points = self._charts.get(service, (0, array("f")))
        points = points + _ZEROS * min(POINTS, self._round - last)
        return tuple(points[line::_LINES][-POINTS:] for line in range(_LINES))

    def extend(self, served: MapState, sums: Iterable[ServiceSums]) -> None:
        """Add a point for each service of the map, from the sums of all centers."""
        self._count_servers(served)
        totals, charts, this_round = _totals_of(sums), {}, self._round + 1
        for service, table in paced(served.tables.copy().items()):
            servers, calls, errors = totals[service]
            # For a few seconds, a server that has moved is in the sums of two centers.
            scale = min(1.0, len(table.members) / (servers or 1))
            last, points = self._charts.get(service) or (self._round, array("f"))
            points = points + _ZEROS * (self._round - last)
            points.extend((self._up[service], scale * calls, scale * errors))
            charts[service] = this_round, points[-POINTS * _LINES :]
        ended = (
            (service, chart)
            for service, chart in self._charts.items()
            if service not in charts and this_round - chart[0] < POINTS
        )
        self._charts = charts | dict(islice(ended, ENDED_MAX))
        self._round = this_round

    def _count_servers(self, served: MapState) -> None:
        for _, was, now in paced(changed_rows(self._counted, served)):
            if now is not None and now.state is ServerState.UP:
                self._up.update(now.services)
            if was is not None and was.state is ServerState.UP:
                for service in was.services:
                    self._up[service] -= 1
                    if not self._up[service]:
                        del self._up[service]
        self._counted = served


def _totals_of(sums: Iterable[ServiceSums]) -> defaultdict[str, list[float]]:
    """Return the servers, the calls and the errors of each service."""
    totals: defaultdict[str, list[float]] = defaultdict(lambda: [0, 0.0, 0.0])
    for each in sums:
        rows = zip(each.services, each.servers, each.calls_per_s, each.errors_per_s, strict=False)
        for service, servers, calls, errors in paced(rows):
            if math.isfinite(calls + errors):
                total = totals[service]
                total[0] += servers
                total[1] += calls
                total[2] += errors
    return totals
