"""What real clients with late calls report, by how they use their asyncio loops."""

import asyncio
import contextlib
import sys
import threading
from types import SimpleNamespace

import pytest

from libevrpc import RpcClient, RpcError, RpcServer, aio
from libevrpc.gen.center_pb2 import Digest
from libevrpc.net.eventloop import running_asyncio_loop
from libevrpc.registry.backends.center.call_reports import CallReports
from libevrpc.server.server import parts_of

pytestmark = pytest.mark.virtual

TIMEOUT_S = 0.5


class Limiter:
    async def admit(self, after_s):
        await asyncio.sleep(after_s)

    def fail(self):
        raise KeyError


@pytest.fixture
def rig(world, monkeypatch):
    """Give clients of a server, whose calls are counted as under a center."""

    def counted(client):
        router = client._route_("Limiter").router
        router.calls, router.on_calls = reports.calls, note_loop
        return client

    def note_loop():
        reports.loop = running_asyncio_loop() or reports.loop

    def read():
        while not over.wait(2):
            digests.append(Digest.FromString(reports.report(world.now_s)))

    monkeypatch.setitem(sys.modules, "uvloop", None)
    monkeypatch.setattr("libevrpc.registry.backends.center.call_reports.IMPORTED_S", 0)
    reports, over, digests = CallReports(world.now_s), threading.Event(), []
    server = RpcServer("127.0.0.1:0", threads=1, asyncio_reads=False, drain_s=0)
    server.add_object(Limiter())
    with server, RpcClient(server.address, timeout_s=TIMEOUT_S) as blocking:
        awaited = aio.RpcClient(server.address, timeout_s=TIMEOUT_S)
        (reader := threading.Thread(target=read)).start()
        yield SimpleNamespace(
            server=server, blocking=counted(blocking), awaited=counted(awaited), digests=digests
        )
        over.set()
        reader.join()
        asyncio.run(awaited.close())


async def hang(client):
    with contextlib.suppress(RpcError):
        await client.call("Limiter.admit", 60)


def test_a_blocked_loop_is_marked_from_the_first_report_of_its_calls(world, rig):
    async def post(block_s):
        threading.Event().wait(block_s)
        with contextlib.suppress(RpcError):
            await rig.awaited.call("Limiter.admit", 0.001)

    async def main():
        for block_s in [0] * 40 + [0.2] * 30:
            await asyncio.gather(post(block_s), post(block_s), post(block_s), asyncio.sleep(0.1))

    asyncio.run(main())
    findings = [each for digest in rig.digests for each in digest.findings]
    assert findings
    assert all(each.blocked_s >= 0.2 for each in findings)


def one_loop(rig):
    async def main():
        for _ in range(24):
            await hang(rig.awaited)

    asyncio.run(main())


def a_loop_for_each_call(rig):
    for _ in range(24):
        asyncio.run(hang(rig.awaited))


def a_loop_that_pauses(rig):
    with asyncio.Runner() as runner:
        for _ in range(12):
            runner.run(hang(rig.awaited))
            threading.Event().wait(0.7)


def blocking_calls_on_a_loop(rig):
    async def main():
        for _ in range(24):
            with contextlib.suppress(RpcError):
                rig.blocking.call("Limiter.admit", 60)
            await asyncio.sleep(0)

    asyncio.run(main())


@pytest.mark.parametrize(
    "program", [one_loop, a_loop_for_each_call, a_loop_that_pauses, blocking_calls_on_a_loop]
)
def test_a_callee_that_hangs_is_reported_however_the_loop_is_used(rig, program):
    program(rig)
    [finding] = rig.digests[-1].findings
    assert (finding.target, finding.status, finding.blocked_s) == (
        "Limiter",
        "DEADLINE_EXCEEDED",
        0,
    )


def test_a_server_without_admins_sends_no_frame_to_its_center(world, rig):
    make = parts_of(rig.server).lifecycle._new_digests()  # noqa: SLF001
    for _ in range(5):
        assert rig.blocking.future("Limiter.fail").exception()
    world.advance(1)
    digest = make().digest
    assert (b"KeyError" in digest, b"Limiter.fail (" in digest) == (True, False)
