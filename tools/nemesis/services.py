"""The services of the nemesis, which keep a list of ids for each key.

Each method answers with the list itself and not with a copy, since a call keeps its key's turn
until its result is encoded.
"""

import asyncio
import math
import os

import libevrpc
from libevrpc import PerKey, RpcError, StatusCode
from nemesis.plants import PLANT_VARIABLE, PLANTS
from nemesis.saved import Ids, load, save

ABORT_AFTER_S = 0.01
"""An async handler holds its changed value for this long, so some deadlines cancel it there."""


@libevrpc.service(name="Plain", key="key")
class Plain:
    def __init__(self) -> None:
        self._lists = PerKey.stored(Ids)

    def add(self, key: str, number: int) -> list[int]:
        with self._lists.hold(key) as value:
            value.ids.append(number)
            return value.ids

    def read(self, key: str, number: int) -> list[int]:
        with self._lists.hold(key, shared=True) as value:
            return value.ids

    def abort(self, key: str, number: int) -> list[int]:
        with self._lists.hold(key) as value:
            value.ids.append(number)
            raise RpcError(StatusCode.ABORTED, "on purpose")


@libevrpc.service(name="Small", key="key")
class Small(Plain):
    """Evicts its values all the time."""

    def __init__(self) -> None:
        self._lists = PerKey.stored(Ids, size_max=1)


@libevrpc.service(name="Async", key="key")
class Async:
    def __init__(self) -> None:
        self._lists = PerKey.stored(Ids)

    async def add(self, key: str, number: int) -> list[int]:
        async with self._lists.hold(key) as value:
            value.ids.append(number)
            await asyncio.sleep(0)
            return value.ids

    async def read(self, key: str, number: int) -> list[int]:
        async with self._lists.hold(key, shared=True) as value:
            await asyncio.sleep(0)
            return value.ids

    async def abort(self, key: str, number: int) -> list[int]:
        async with self._lists.hold(key) as value:
            value.ids.append(number)
            await asyncio.sleep(ABORT_AFTER_S)
            raise RpcError(StatusCode.ABORTED, "on purpose")


@libevrpc.service(name="Saved", key="key")
class Saved(Plain):
    """Saves a value only when its key moves, so a crash may lose changes. It has no undo."""

    def __init__(self) -> None:
        self._lists = PerKey(load, save, save_within_s=math.inf)

    def abort(self, key: str, number: int) -> list[int]:
        with self._lists.hold(key):
            raise RpcError(StatusCode.ABORTED, "on purpose")


STORED = {"Plain": Plain, "Small": Small, "Async": Async}
SERVICES = STORED | {"Saved": Saved}


def make_services() -> list[object]:
    """Return what a server's process serves, after planting what the environment names."""
    if name := os.environ[PLANT_VARIABLE]:
        PLANTS[name]()
    return [each() for each in SERVICES.values()]
