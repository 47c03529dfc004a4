"""Measure subscribers and timers: a message to many, a deploy under them, and 100,000 timers.

    make rooms                      # all rows, about ten minutes
    make rooms ARGS=fan-out

Servers, centers and clients have their default settings, and PostgreSQL its default durability.
The exit status is 1 if a planned change fails a post, or a subscriber misses or repeats a message.
"""

import argparse
import asyncio
import resource
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count
from math import ceil
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from threading import Event, Thread

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # the packages of tools/

from launch.centers import CenterCluster
from launch.postgres import POSTGRES, Postgres
from launch.process import ServiceError, keep_compiled, wait_until
from network import Figures, Rounds, print_head, print_row
from network_child import MIB, Child
from rooms_peers import HISTORY_MAX, RIVAL, Rooms

from libevrpc import RpcClient, aio

TEXT = "A message of the length that people type in a chat room."
SIDES = {"stored": "libevrpc, stored", "memory": "libevrpc, in memory", RIVAL: RIVAL}
POSTS_PER_S = 50


def serve(stack: ExitStack, name: str = "stored", **settings: str) -> Child:
    """Start a server, and wait until it listens."""
    server = Child(stack, "rooms_peers.serve", name, settings)
    _ = server.address
    return server


def stop(server: Child) -> None:
    """Stop a server in order."""
    server.process.ask_to_end()
    if server.process.wait(60):
        raise ServiceError(server.process.log_tail())


def fan_out(clients: int, stack: ExitStack, postgres: Postgres, scale: float) -> int:
    """Print what one message to all subscribers of a room costs."""

    def turn(name: str) -> Figures:
        before = [each.processor_s() for each in peers[name]]
        peers[name][1].ask("post_to_all", TEXT, 10)
        server, client = (100 * (e.processor_s() - s) for e, s in zip(peers[name], before))  # noqa: B905
        return {"server": server, "client": client, "both": server + client}

    peers, rooms, clients = {}, ["lobby"] * round(1000 * scale), ceil(clients * scale)
    for name in SIDES:
        server = serve(stack, name, database=postgres.new_database())
        subscribers = name, server.address, rooms, clients
        peers[name] = server, Child(stack, "rooms_peers.subscribe", *subscribers)
        peers[name][1].ask("post_to_all", TEXT, HISTORY_MAX)
    rounds = Rounds(9, peers, turn)
    caption = f"CPU time of one message to {len(rooms):,} subscribers, in milliseconds."
    caption += f" Connections: {clients:,}."
    print_head(caption, ["Side"], ["Server", "Client", "Ratio of the servers", "Ratio of the sums"])
    for name, title in SIDES.items():
        ratios = (f"{rounds.ratio(name, RIVAL, each):.2f}" for each in ("server", "both"))
        print_row(title, rounds.median(name, "server"), rounds.median(name, "client"), *ratios)
    return 0


@contextmanager
def posting(client: RpcClient, rooms: list[str], numbers: Iterator[int]) -> Iterator[list[float]]:
    """Post at a steady rate in the block; give the time of each post, negative if it has failed."""
    times: list[float] = []
    ended, futures = Event(), []

    def note(began_s: float, future: object) -> None:
        times.append((time.monotonic() - began_s) * (-1 if future.exception() else 1))  # type: ignore[attr-defined]

    def post() -> None:
        while not ended.wait(1 / POSTS_PER_S):
            number, began_s = next(numbers), time.monotonic()
            room = rooms[number % len(rooms)]
            futures.append(client.future("Rooms.post", room, str(number), key=room))
            futures[-1].add_done_callback(partial(note, began_s))

    (thread := Thread(target=post)).start()
    try:
        yield times
    finally:
        ended.set()
        thread.join()
        wait_until(lambda: len(times) == len(futures))


def deploy(stack: ExitStack, postgres: Postgres, scale: float) -> int:
    """Print what a join, a rolling deploy and a crash do to posts and subscribers."""

    def join() -> None:
        servers.append(start())
        time.sleep(40 * scale)  # beyond its slow start

    def roll() -> None:
        for _ in range(len(servers)):
            servers.append(start())
            time.sleep(3 * scale)
            stop(servers.pop(0))
            time.sleep(5 * scale)

    def crash() -> None:
        servers.pop(0).process.kill()
        time.sleep(10 * scale)

    centers = stack.enter_context(CenterCluster(Path(stack.enter_context(TemporaryDirectory()))))
    start = partial(serve, stack, registry=centers.target(), database=postgres.new_database())
    servers, rooms = [start(), start()], [f"room {each}" for each in range(round(200 * scale))]
    client, numbers, wrong = stack.enter_context(RpcClient(centers.target())), count(), 0
    gateway = Child(stack, "rooms_peers.subscribe", "stored", centers.target(), rooms * 10)
    time.sleep(3 + 35 * scale)
    caption = (
        f"{10 * len(rooms):,} subscribers in {len(rooms)} rooms, {POSTS_PER_S} posts a second."
    )
    figures = ["Posts", "Failed", "Longest, ms", "Streams resumed", "Subscribers with a fault"]
    print_head(caption, ["Change"], figures)
    for title, change in ("A join", join), ("A rolling deploy", roll), ("SIGKILL", crash):
        resumed = gateway.ask("count_resumed")
        with posting(client, rooms, numbers) as times:
            change()
        histories = {room: client.proxy(Rooms).history(room) for room in rooms}
        with suppress(ServiceError):
            wait_until(lambda: not gateway.ask("count_wrong", histories), 10)  # noqa: B023
        failed, faulty = sum(each < 0 for each in times), gateway.ask("count_wrong", histories)
        longest = f"{1000 * max(map(abs, times)):,.0f}"
        resumed = gateway.ask("count_resumed") - resumed
        print_row(title, f"{len(times):,}", str(failed), longest, f"{resumed:,}", str(faulty))
        wrong += faulty + failed * (change is not crash)
    return wrong


async def remind(address: str, rooms: Iterator[str], delay_s: float, callers: int) -> None:
    """Set a timer for each room."""

    async def caller() -> None:
        for room in rooms:
            await proxy.remind(room, delay_s)
            await asyncio.sleep(0.01 * (callers == 1))

    async with aio.RpcClient(address, timeout_s=60) as client:
        proxy = client.proxy(Rooms)
        await asyncio.gather(*(caller() for _ in range(callers)))


def timers(stack: ExitStack, postgres: Postgres, scale: float) -> int:
    """Print what pending timers cost a server that has just started, and how late others run."""
    figures = ["Idle, % of a core", "Memory, MiB", "Late at the median, ms", "At most, ms"]
    print_head("Pending timers of keys that are not loaded.", ["Database", "Timers"], figures)
    sqlite = str(Path(stack.enter_context(TemporaryDirectory()), "values.db"))
    for title, database in ("PostgreSQL", postgres.new_database()), ("SQLite", sqlite):
        for pending in 0, round(100_000 * scale):
            server = serve(stack, database=database)
            asyncio.run(remind(server.address, map(str, range(pending)), 86_400, 64))
            stop(server)
            server, idle_s = serve(stack, database=database), 20 * scale
            time.sleep(1)
            before_s = server.processor_s()
            time.sleep(idle_s)
            share, size = (server.processor_s() - before_s) / idle_s, server.process.memory_bytes()
            rooms = [f"soon {each}" for each in range(round(500 * scale))]
            asyncio.run(remind(server.address, iter(rooms), 0.5, 1))
            client = stack.enter_context(RpcClient(server.address))
            lateness = partial(client.call, "Rooms.lateness", "")
            wait_until(lambda: len(lateness()) == len(rooms))  # noqa: B023
            late_ms = [1000 * each for each in lateness()]
            idle = f"{100 * share:.2f}"
            print_row(title, f"{pending:,}", idle, size / MIB, median(late_ms), max(late_ms))
            stop(server)
    return 0


ROWS: dict[str, Callable[[ExitStack, Postgres, float], int]] = {
    "fan-out": partial(fan_out, 1),
    "connections": partial(fan_out, 1000),
    "deploy": deploy,
    "timers": timers,
}


def main() -> int:
    """Measure the chosen rows; return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("rows", nargs="*", choices=ROWS, help="default: all")
    parser.add_argument("--scale", type=float, default=1.0, help="of all counts and times (1)")
    given, wrong = parser.parse_args(), 0
    if POSTGRES is None:
        parser.error("PostgreSQL is missing: run `sudo make services`")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 65_536), files_max))
    with TemporaryDirectory() as folder, Postgres(Path(folder, "log"), fsync=True) as postgres:
        keep_compiled(Path(folder))
        for row in given.rows or ROWS:
            with ExitStack() as stack:
                wrong += ROWS[row](stack, postgres, given.scale)
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
