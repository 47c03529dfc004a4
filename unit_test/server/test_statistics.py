"""The load that a server reports, and the CPU quotas that count in it."""

import math
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import pytest

from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.cluster.usage import Usage, utilisation
from libevrpc.server.monitoring import statistics
from libevrpc.server.monitoring.statistics import (
    REREAD_S,
    CpuQuota,
    LoadSampler,
    ServerStatistics,
)
from unit_test.center.core.whole import WholePlanner

UNLIMITED = (math.inf, 0.0)
PERIOD_US = 100_000


class Group:
    """A control group with a quota, as the kernel shows it below `root`.

    Args:
        root: where the groups are "mounted"; a file `own` there names those of the process.
        layout: "v1" or "v2".
        quota_us: -1 is none.
        path: the group, below the mount.
        named: the path in `own`, where it is another one.
    """

    def __init__(
        self, root: Path, layout: str, quota_us: int = -1, path: str = "", named: str = ""
    ) -> None:
        self._folder = root / ("cpu" if layout == "v1" else "") / path
        self._layout = layout
        self._throttled = 0
        self._folder.mkdir(parents=True, exist_ok=True)
        line = "4:cpu,cpuacct:/" if layout == "v1" else "0::/"
        (root / "own").write_text(f"9:name=systemd:/x\n{line}{named or path}\n")
        self.set_quota(quota_us)
        self.throttle(0)

    def set_quota(self, quota_us: int) -> None:
        if self._layout == "v1":
            (self._folder / "cpu.cfs_quota_us").write_text(f"{quota_us}\n")
            (self._folder / "cpu.cfs_period_us").write_text(f"{PERIOD_US}\n")
        else:
            quota = "max" if quota_us < 0 else quota_us
            (self._folder / "cpu.max").write_text(f"{quota} {PERIOD_US}\n")

    def throttle(self, periods: int) -> None:
        """Use up the quota in so many further periods."""
        self._throttled += periods
        (self._folder / "cpu.stat").write_text(f"nr_periods 99\nnr_throttled {self._throttled}\n")


WORKERS = 4
NOTHING_DONE = ServerStatistics(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, (), 0, 0.0)


@dataclass
class Machine:
    """A host of two processors, and a server on it."""

    now_s: float = 100.0
    cpu_s: float = 5.0
    idle_s: float = 1000.0
    all_s: float = 2000.0
    statistics: ServerStatistics = NOTHING_DONE

    def pass_by(self, span_s: float, own: float = 0.0, others: float = 0.0, calls: int = 0) -> None:
        """Let time pass; `own` and `others` are processors in use."""
        self.now_s += span_s
        self.cpu_s += own * span_s
        self.idle_s += (2.0 - own - others) * span_s
        self.all_s += 2.0 * span_s
        self.statistics = replace(self.statistics, calls=self.statistics.calls + calls)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Machine:
    made = Machine()
    monkeypatch.setattr(statistics, "CpuQuota", lambda: CpuQuota(tmp_path, tmp_path / "own"))
    monkeypatch.setattr(statistics, "monotonic_s", lambda: made.now_s)
    monkeypatch.setattr(statistics, "_cpu_seconds", lambda: made.cpu_s)
    monkeypatch.setattr(statistics, "_host_seconds", lambda: (made.idle_s, made.all_s))
    monkeypatch.setattr(statistics.gil, "usable_cores", lambda: 1)
    return made


def sampler(machine: Machine) -> LoadSampler:
    return LoadSampler(lambda: machine.statistics, WORKERS)


@pytest.mark.parametrize(
    ("others", "host_load", "load"),
    [
        (0.0, 0.0, 0.4),
        (1.0, 0.0, 0.4),  # the other processor is free for the server
        (1.3, 0.3, 0.4 * 1.3 / 1.12),
        (1.6, 0.6, 0.4 * 1.6 / 1.24),
    ],
)
def test_other_programs_count_where_they_take_what_the_server_could_use(
    machine: Machine, others: float, host_load: float, load: float
) -> None:
    measured = sampler(machine)
    machine.pass_by(1.0, own=0.4, others=others)
    sample = measured.sample()
    assert sample.cpu == pytest.approx(0.4)
    assert sample.host_load == pytest.approx(host_load)
    assert sample.utilisation == pytest.approx(load)


def test_a_host_without_processor_times_counts_as_idle(machine: Machine) -> None:
    measured = sampler(machine)
    machine.now_s += 1.0
    machine.cpu_s += 0.4
    sample = measured.sample()
    assert (sample.host_load, sample.utilisation) == (0.0, pytest.approx(0.4))


@pytest.mark.parametrize("layout", ["v1", "v2"])
def test_what_uses_up_its_cpu_quota_is_fully_loaded(
    machine: Machine, tmp_path: Path, layout: str
) -> None:
    group = Group(tmp_path, layout, quota_us=50_000)
    measured = sampler(machine)
    machine.pass_by(1.0, own=0.2)
    assert measured.sample().utilisation == pytest.approx(0.4)
    machine.pass_by(1.0, own=0.5)
    group.throttle(10)
    sample = measured.sample()
    assert (sample.cpu, sample.host_load, sample.utilisation) == pytest.approx((1.0, 0.0, 1.0))
    machine.pass_by(1.0, own=0.1, others=0.4)  # of the same container
    group.throttle(10)
    sample = measured.sample()
    assert (sample.cpu, sample.host_load, sample.utilisation) == pytest.approx((0.2, 0.8, 1.0))
    machine.pass_by(1.0)
    assert measured.sample().utilisation == 0.0


def test_a_sample_soon_after_another_repeats_its_rates(machine: Machine) -> None:
    measured = sampler(machine)
    machine.pass_by(0.001, own=10.0, calls=1)  # one tick of the processor's clock
    assert (measured.sample().cpu, measured.sample().qps) == (0.0, 0.0)
    machine.pass_by(0.999, own=0.5, calls=99)
    first = measured.sample()
    assert (first.cpu, first.qps) == (pytest.approx(0.51, abs=0.001), pytest.approx(100.0))
    machine.pass_by(0.001, own=10.0, calls=1)
    assert replace(measured.sample(), memory_bytes=first.memory_bytes) == first
    machine.pass_by(0.999, own=0.1, calls=1)
    assert measured.sample().qps == pytest.approx(2.0)


def test_the_load_keeps_the_order_of_servers_on_one_host_and_stays_within_bounds() -> None:
    for host_load in (0.0, 0.5, 1.0):
        loads = [utilisation(own / 100.0, host_load) for own in range(101)]
        assert loads == sorted(set(loads))
        assert (loads[0], loads[-1]) == (0.0, 1.0)


def weighed(own: float, host_loads: list[list[float]]) -> list[list[float]]:
    """Return the weights of each second of servers that are alike but for their hosts."""
    usage = {}
    planner, made, weights = WholePlanner(usage_of=usage.get), ClusterMap("c", 0, 0), []
    for second, hosts in enumerate(host_loads):
        servers = tuple(
            ServerEntry(f"{number}:80", ("s.S",), load=utilisation(own, host_load))
            for number, host_load in enumerate(hosts)
        )
        usage.update({each.address: Usage(0.3, each.load, 500, 0, 0) for each in servers})
        made = planner.next_map(made, servers, 100.0 + second, weigh=True)
        weights.append([each.weight for each in made.servers])
    return weights


def test_idle_servers_keep_their_weights_whatever_their_hosts_do() -> None:
    rng = Random(3)
    noise = [[rng.random() for _ in range(5)] for _ in range(60)]
    assert weighed(0.005, noise) == [[1.0] * 5] * 60


def test_servers_at_work_keep_their_weights_beside_a_little_housekeeping() -> None:
    rng = Random(3)
    noise = [[rng.uniform(0.0, 0.1) for _ in range(5)] for _ in range(60)]
    assert weighed(0.7, noise) == [[1.0] * 5] * 60


def test_a_server_on_a_full_host_gets_less_than_its_peers() -> None:
    last = weighed(0.45, [[1.0, 0.0, 0.0]] * 10)[-1]
    assert last[0] < 0.8 < 1.0 == last[1] == last[2]


# -- CPU quotas, read from folders like those of cgroups --------------------------------------


def quota(root: Path) -> CpuQuota:
    return CpuQuota(root, root / "own")


@pytest.fixture(params=["v1", "v2"])
def layout(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def test_the_quota_and_the_time_without_any_left_are_measured(tmp_path: Path, layout: str) -> None:
    group = Group(tmp_path, layout, 150_000, "a/b")
    group.throttle(1000)  # before this process looked
    measured = quota(tmp_path)
    assert measured.measure(1.0) == (1.5, 0.0)
    group.throttle(4)
    assert measured.measure(2.0) == (1.5, pytest.approx(0.2))
    group.throttle(11)
    assert measured.measure(1.0) == (1.5, 1.0)


@pytest.mark.parametrize("named", ["docker/0123", "../../x"])
def test_a_container_that_sees_only_its_own_group_finds_its_quota(
    tmp_path: Path, layout: str, named: str
) -> None:
    Group(tmp_path, layout, 50_000, named=named)
    assert quota(tmp_path).measure(1.0) == (0.5, 0.0)


def test_the_quota_of_a_group_above_counts_too(tmp_path: Path, layout: str) -> None:
    above = Group(tmp_path, layout, 50_000, "pod")
    Group(tmp_path, layout, 200_000, "pod/one")
    measured = quota(tmp_path)
    above.throttle(5)
    assert measured.measure(1.0) == (0.5, pytest.approx(0.5))


def test_a_quota_that_changes_is_seen_within_half_a_minute(tmp_path: Path, layout: str) -> None:
    group = Group(tmp_path, layout)
    measured = quota(tmp_path)
    assert measured.measure(1.0) == UNLIMITED
    group.set_quota(50_000)
    assert measured.measure(REREAD_S) == (0.5, 0.0)
    group.set_quota(-1)
    assert measured.measure(REREAD_S) == UNLIMITED


def test_where_no_group_or_nothing_readable_is_there_nothing_is_limited(
    tmp_path: Path, layout: str
) -> None:
    assert quota(tmp_path).measure(1.0) == UNLIMITED
    Group(tmp_path, layout, 50_000)
    for file in tmp_path.rglob("cpu.*"):
        file.write_text("?")
    assert quota(tmp_path).measure(1.0) == UNLIMITED
    Group(tmp_path, layout, 50_000)
    (tmp_path / "own").write_text("?")
    assert quota(tmp_path).measure(1.0) == UNLIMITED
