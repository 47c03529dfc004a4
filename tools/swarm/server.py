"""Make the server that `libevrpc serve` runs, with a service that lets the player look inside."""

import asyncio
import ctypes
import gc
import os
import threading

import libevrpc
from libevrpc import RpcServer
from swarm.counters import TALLY, Counter, ProtobufCounter
from swarm.drawing import LONG_S, MIB, Steering
from swarm.protobuf_service import DESCRIPTOR, ProtobufSwarm
from swarm.service import Swarm, onward_clients
from swarm.stage import stage

NODE_VARIABLE = "SWARM_NODE"


class HeapFigures(ctypes.Structure):
    """Is glibc's `struct mallinfo2`, with names for the two fields that count used bytes."""

    _fields_ = (
        ("before", ctypes.c_size_t * 4),
        ("mapped", ctypes.c_size_t),
        ("between", ctypes.c_size_t * 2),
        ("allocated", ctypes.c_size_t),
        ("after", ctypes.c_size_t * 2),
    )


def process_holdings() -> dict[str, int]:
    """Return the threads, descriptors and memory that this process holds.

    Workers do not count, because they stay once they have started.
    """
    gc.collect()
    names = [each.name for each in threading.enumerate() if each.name.startswith("libevrpc-")]
    holdings = {
        "threads": sum(not name.startswith("libevrpc-work") for name in names),
        "descriptors": len(os.listdir("/proc/self/fd")),
    }
    # Resident memory would count what the allocator keeps for reuse. glibc has this since 2.33.
    if (mallinfo := getattr(ctypes.CDLL(None), "mallinfo2", None)) is not None:
        mallinfo.restype = HeapFigures
        heap = mallinfo()
        holdings["mib"] = (heap.mapped + heap.allocated) // MIB
    return holdings


@libevrpc.service(name="Control")
class Control:
    """Shows the state of one process. Only `hold` needs a worker."""

    def __init__(self, server: RpcServer) -> None:
        self._server = server
        self._released = threading.Event()
        self._holders: list[int] = []

    async def work(self) -> dict[str, int]:
        """Return the server's counts of work, without this call."""
        statistics = self._server.statistics()
        return {
            "in_flight": statistics.in_flight - 1,
            "waiting": statistics.waiting,
            "unfinished": statistics.unfinished - 1,
        }

    async def holdings(self) -> dict[str, int]:
        return process_holdings() | {"tasks": len(asyncio.all_tasks())}

    async def close_clients(self) -> None:
        while onward_clients:
            await onward_clients.popitem()[1].close()

    def hold(self) -> None:
        """Occupy a worker until `release` is called."""
        self._holders.append(threading.get_ident())
        self._released.wait(LONG_S)

    async def count_held(self) -> int:
        return len(self._holders)

    async def release(self) -> None:
        self._released.set()

    async def steer(self, change: Steering, is_on: bool) -> None:
        """Make a planned change, or undo it."""
        if change == "unready":
            self._server.set_ready(not is_on)
        elif change == "weight":
            await asyncio.to_thread(self._server.set_weight, 4 if is_on else None)
        elif is_on:
            await asyncio.to_thread(self._server.drain, force=True)
        else:
            await asyncio.to_thread(self._server.resume)


def make_server() -> RpcServer:
    """Return the server of the node that the environment names."""
    node = int(os.environ[NODE_VARIABLE])
    address, settings = f"{stage().host}:{stage().ports(node)[0]}", stage().server_settings()
    if stage().setup.counters:
        server = RpcServer(address, **settings, **stage().counter_settings(node))
        server.add_object(Counter())
        server.add_service(ProtobufCounter(), TALLY, key="root")
    else:
        server = RpcServer(address, **settings)
        typed = Swarm()
        server.add_object(typed)
        server.add_service(ProtobufSwarm(typed), DESCRIPTOR, inline=["inline"])
    server.add_object(Control(server))
    gc.freeze()  # This keeps the collections of `process_holdings` short.
    return server
