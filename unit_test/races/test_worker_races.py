"""The worker pool runs each job once."""

from dataclasses import dataclass
from functools import partial

import pytest

from libevrpc.server.executors.workers import WorkerPool

pytestmark = pytest.mark.untraced


@dataclass(eq=False)
class Job:
    fast: bool = True
    may_block: bool = True
    returned_s: float = 0.0
    runs: int = 0

    def run(self):
        self.runs += 1
        self.returned_s = 1.0
        self.may_block = False


@pytest.fixture
def pool(race):
    made = WorkerPool(2, 10)
    yield made
    made.stop()


@pytest.mark.parametrize("fast", [False, True])
def test_a_worker_that_falls_asleep_leaves_no_job_behind(race, pool, fast):
    for _ in race.schedules():
        jobs = [Job(fast), Job(fast)]
        race.run(partial(pool.submit, jobs[:1]), partial(pool.submit, jobs[1:]))
        assert [job.runs for job in jobs] == [1, 1]


def test_a_job_is_either_withdrawn_or_run(race, pool):
    for _ in race.schedules():
        job = Job()
        _, withdrawn = race.run(partial(pool.submit, [job]), partial(pool.withdraw, job))
        assert job.runs + withdrawn == 1


def test_a_stopping_pool_runs_exactly_the_jobs_that_it_has_accepted(race):
    for _ in race.schedules():
        job = Job()
        pool = WorkerPool(2, 10)
        pool.submit([Job()])
        accepted, _ = race.run(partial(pool.submit, [job]), pool.stop)
        assert job.runs == accepted
