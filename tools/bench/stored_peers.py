"""The servers and clients of stored.py. A side is "async", "plain" or "FastAPI"."""

# mypy: disable-error-code="untyped-decorator"
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
from network_child import TIMEOUT_S, play

import libevrpc
from libevrpc import aio

HOST = "127.0.0.1"
RIVAL = "FastAPI"
SERVICE = "bench.Carts"
ITEMS_MAX = 10
POOL_SIZE = 16

type Add = Callable[[str, str], Awaitable[int]]


@dataclass
class Cart:
    """The number of all calls of a user, and the latest items."""

    count: int = 0
    items: list[str] = field(default_factory=list)

    def add(self, item: str) -> int:
        self.count += 1
        self.items = [*self.items[1 - ITEMS_MAX :], item]
        return self.count


@libevrpc.service(name=SERVICE, key="user")
class AsyncCarts:
    def __init__(self, **options: Any) -> None:
        self._carts = libevrpc.PerKey.stored(Cart, **options)

    async def add(self, user: str, item: str) -> int:
        async with self._carts.hold(user) as cart:
            return cart.add(item)


@libevrpc.service(name=SERVICE, key="user")
class PlainCarts:
    def __init__(self, **options: Any) -> None:
        self._carts = libevrpc.PerKey.stored(Cart, **options)

    def add(self, user: str, item: str) -> int:
        with self._carts.hold(user) as cart:
            return cart.add(item)


def fastapi_app(url: str) -> Any:
    """Return a stateless application, which locks the row that it changes. The row must exist."""
    import asyncpg
    from fastapi import Body, FastAPI

    encode, decode = msgspec.json.encode, msgspec.json.Decoder(Cart).decode

    async def keep_session(connection: object) -> None:
        """Save the round trip with which the pool resets each connection that returns."""

    @asynccontextmanager
    async def lifespan(app: Any) -> AsyncIterator[None]:
        sizes = {"min_size": POOL_SIZE, "max_size": POOL_SIZE}
        async with asyncpg.create_pool(url, reset=keep_session, **sizes) as app.state.pool:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/carts/{user}")
    async def add(user: str, item: Annotated[str, Body()]) -> int:
        async with app.state.pool.acquire() as database, database.transaction():
            read = "SELECT value FROM carts WHERE key = $1 FOR UPDATE"
            cart = decode(await database.fetchval(read, user))
            count = cart.add(item)
            await database.execute("UPDATE carts SET value = $2 WHERE key = $1", user, encode(cart))
        return count

    return app


def serve(side: str, port: int, url: str, options: dict[str, Any]) -> None:
    """Serve the carts until SIGTERM. The options are those of `PerKey.stored`."""
    if side == RIVAL:
        import uvicorn

        tuned = {"loop": "uvloop", "http": "httptools", "timeout_keep_alive": int(TIMEOUT_S)}
        uvicorn.run(fastapi_app(url), host=HOST, port=port, log_level="warning", **tuned)
    else:
        server = libevrpc.RpcServer(f"{HOST}:{port}", database=url)
        server.add_object((AsyncCarts if side == "async" else PlainCarts)(**options))
        server.run()


async def connect(stack: AsyncExitStack, side: str, port: int) -> Add:
    """Return the method `add` of a side's server."""
    if side != RIVAL:
        client = aio.RpcClient(f"{HOST}:{port}", timeout_s=TIMEOUT_S)
        return (await stack.enter_async_context(client)).proxy(AsyncCarts).add

    import aiohttp

    connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=TIMEOUT_S)
    session = aiohttp.ClientSession(connector=connector, raise_for_status=True)
    await stack.enter_async_context(session)

    async def add(user: str, item: str) -> int:
        async with session.post(f"http://{HOST}:{port}/carts/{user}", json=item) as reply:
            return int(await reply.read())

    return add


if __name__ == "__main__":
    play(globals())
