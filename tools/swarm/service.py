"""Serve jobs as a typed service, with a method for each kind of handler."""

import asyncio
import itertools
import os
import time
from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import libevrpc
from libevrpc import RpcError, StatusCode, aio
from swarm.history import Began, Finished
from swarm.jobs import ONWARD, Job
from swarm.stage import INTERCEPTED, stage

BATCH_SIZE = 4
SCARCE_PLACES = 2
"""How many calls of the method `scarce` make progress at a time."""

_run_numbers = itertools.count()
_batched = libevrpc.batched(
    size_max=BATCH_SIZE,
    wait_s=stage().setup.batch_wait_s,
    key=lambda job: job.identity if stage().setup.keys else "",
)
onward_clients: dict[str, aio.RpcClient] = {}
"""The clients of the method `hop`, by identity. Only the asyncio loop uses them."""


@contextmanager
def recorded(job: Job) -> Iterator[None]:
    """Record the beginning and the end of a handler's work on a job."""
    pid, run = os.getpid(), next(_run_numbers)
    stage().record(Began(job.name + ONWARD * job.is_onward, pid, run, time.monotonic()))
    if job.ballast != job.make_ballast(len(job.ballast)):
        stage().report("request", f"{job.name} has changed on its way")
    interrupted = True
    try:
        yield
        interrupted = False
    finally:
        stage().record(Finished(pid, run, interrupted))


@contextmanager
def running(job: Job) -> Iterator[None]:
    """Record a handler's work, check its context before and after, and fail if the job says so."""
    with recorded(job):
        check_context(job)
        yield
        check_context(job)
    if job.fails:
        raise RpcError(StatusCode.NOT_FOUND, job.name)


@contextmanager
def running_batch(jobs: list[Job]) -> Iterator[list[bytes | Exception]]:
    """Record the work on a batch, and provide its results."""
    if stage().setup.keys and len({job.identity for job in jobs}) > 1:
        stage().report("batch", f"it mixes keys: {[job.name for job in jobs]}")
    with ExitStack() as stack:
        for job in jobs:
            stack.enter_context(recorded(job))
        yield [
            RpcError(StatusCode.NOT_FOUND, job.name) if job.fails else job.message(0)
            for job in jobs
        ]


def check_context(job: Job) -> None:
    """Report a context that belongs to another call, and set the options of the response."""
    setup = stage().setup
    sent = job.name if setup.metadata else None
    if INTERCEPTED.get() != (sent if setup.interceptors else None):
        stage().report("context", f"{job.name} has the variable of {INTERCEPTED.get()}")
    if not (setup.metadata or setup.tokens):
        return  # Some seeds leave the controller alone, so that their calls take the shortcuts.
    controller = libevrpc.current_controller()
    if (seen := controller.metadata.get("name")) != sent:
        stage().report("context", f"{job.name} has the metadata of {seen}")
    if setup.tokens and controller.identity != job.identity:
        stage().report("context", f"{job.name} has the identity {controller.identity}")
    if setup.metadata:
        controller.response_fields["name"] = job.name
    if setup.compress:
        controller.compress_type = libevrpc.CompressType.GZIP


def check_upload(job: Job, received: list[bytes]) -> None:
    """Report a stream of requests that has ended normally, but is not what was sent."""
    if received != list(job.messages()):
        stage().report("upload", f"{job.name} differs, with {len(received)} of {job.count} parts")


def is_rare(job: Job) -> bool:
    """Return whether this is one of the few jobs for which a quick handler blocks."""
    return job.name.endswith("33")


@libevrpc.service(name="Swarm")
class Swarm:
    """Does what each job says. The names that begin with `task` are those of async handlers."""

    def __init__(self) -> None:
        self._scarce_places = asyncio.Semaphore(SCARCE_PLACES)

    def thread(self, job: Job) -> bytes:
        with running(job):
            time.sleep(job.sleep_s)
        return job.message(0)

    def quick(self, job: Job) -> bytes:
        """Return at once, so that the server learns to run it on a loop, but rarely block."""
        with running(job):
            if is_rare(job):
                time.sleep(job.sleep_s)
        return job.message(0)

    @libevrpc.inline
    def inline(self, job: Job) -> bytes:
        with running(job):
            return job.message(0)

    async def task(self, job: Job) -> bytes:
        with running(job):
            await asyncio.sleep(job.sleep_s)
            if is_rare(job):
                time.sleep(0.03)
        return job.message(0)

    async def scarce(self, job: Job) -> bytes:
        """Wait for a scarce resource, so that calls pile up inside an async handler."""
        with running(job):
            async with self._scarce_places:
                await asyncio.sleep(job.sleep_s)
        return job.message(0)

    async def hop(self, job: Job) -> bytes:
        """Pass the job on to one of the servers, with its deadline and its metadata."""
        if job.identity not in onward_clients:
            settings = stage().balancing_settings(job.identity)
            client = aio.RpcClient(stage().target(), pass_metadata=["name"], **settings)
            onward_clients[job.identity] = client
        onward = onward_clients[job.identity].proxy(Swarm)
        with running(job):
            return await onward.task(replace(job, is_onward=True, fails=False))

    @_batched
    def batch(self, job: list[Job]) -> list[bytes | Exception]:
        with running_batch(job) as results:
            time.sleep(max(each.sleep_s for each in job))
        return results

    @_batched
    async def task_batch(self, job: list[Job]) -> list[bytes | Exception]:
        with running_batch(job) as results:
            await asyncio.sleep(max(each.sleep_s for each in job))
        return results

    def down(self, job: Job) -> Iterator[bytes]:
        with running(job):
            for message in job.messages():
                yield message
                time.sleep(job.sleep_s / job.count)

    def up(self, job: Job, parts: Iterable[bytes]) -> bytes:
        with running(job):
            time.sleep(job.sleep_s)
            check_upload(job, list(parts))
        return job.message(0)

    def both(self, job: Job, parts: Iterable[bytes]) -> Iterator[bytes]:
        with running(job):
            received = []
            for part in parts:
                received.append(part)
                yield part
                time.sleep(job.sleep_s / job.count)
            check_upload(job, received)

    async def task_down(self, job: Job) -> AsyncIterator[bytes]:
        with running(job):
            for message in job.messages():
                yield message
                await asyncio.sleep(job.sleep_s / job.count)

    async def task_up(self, job: Job, parts: AsyncIterable[bytes]) -> bytes:
        with running(job):
            await asyncio.sleep(job.sleep_s)
            check_upload(job, [part async for part in parts])
        return job.message(0)

    async def task_both(self, job: Job, parts: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
        with running(job):
            received = []
            async for part in parts:
                received.append(part)
                yield part
                await asyncio.sleep(job.sleep_s / job.count)
            check_upload(job, received)
