"""Make one call in any style, compare its replies with its job, and record how it has ended."""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any
from weakref import WeakSet

from google.protobuf.wrappers_pb2 import BytesValue

from libevrpc import CallFuture, ClientController, RpcClient, RpcError, aio
from swarm.history import LEFT, Called
from swarm.jobs import Job
from swarm.protobuf_service import DESCRIPTOR, pack
from swarm.service import Swarm
from swarm.stage import stage, without_zeros

Client = RpcClient | aio.RpcClient

_closing: WeakSet[Client] = WeakSet()


async def close(client: Client) -> None:
    """Close a client. From now on, its calls may fail for that reason."""
    _closing.add(client)
    if isinstance(client, aio.RpcClient):
        await client.close()
    else:
        await asyncio.to_thread(client.close)


class Call:
    """Is one call, which is made once. One thread at a time.

    Args:
        record: says how to call, and gets the outcome.
        cancel_s: when the caller gives up. A blocking caller drops a stream at its first message.
        key: routes the call.
        collect: makes the requests of a stream a list or an iterator, which the client treats
            differently.
    """

    def __init__(
        self,
        client: Client,
        job: Job,
        record: Called,
        *,
        cancel_s: float | None = None,
        key: str = "",
        collect: Callable[[Iterable[Any]], Iterable[Any]] = list,
    ) -> None:
        self._client = client
        self._job = job
        self._record = record
        self._cancel_s = cancel_s
        self._collect = collect
        self._controller = None
        if stage().setup.metadata:
            self._controller = ClientController(metadata={"name": job.name})
        self._options = without_zeros(
            timeout_s=record.timeout_s,
            idempotent=record.idempotent,
            key=key,
            controller=self._controller,
        )
        record.count = job.count if record.reads_stream else 1
        record.fails = job.fails
        record.cancels = cancel_s is not None

    def block(self) -> None:
        """Make the call with an `RpcClient`, and wait for its end."""
        with self._recording():
            result = self._start()
            if self._record.style == "future":
                if self._cancel_s is not None:
                    time.sleep(self._cancel_s)
                    result.cancel()
                self._take(result.result())
            elif self._record.reads_stream:
                for reply in result:
                    self._take(reply)
                    if self._cancel_s is not None:
                        self._record.status = LEFT
                        break
            elif self._record.style != "oneway":
                self._take(result)

    async def wait(self) -> None:
        """Make the call with an `aio.RpcClient`, and wait for its end."""
        with self._recording():
            try:
                async with asyncio.timeout(self._cancel_s) as limit:
                    if self._record.reads_stream:
                        async for reply in self._start():
                            self._take(reply)
                    elif self._record.style == "oneway":
                        await self._start()
                    else:
                        self._take(await self._start())
            except TimeoutError:
                if not limit.expired():
                    raise
                self._record.status = LEFT

    def send(self) -> Callable[[], None]:
        """Start the call as a future, and return a function that waits for its end."""
        began_s = time.monotonic()
        future: CallFuture[Any] = self._start()

        def finish() -> None:
            with self._recording():
                self._record.began_s = began_s
                self._take(future.result())

        return finish

    def _start(self) -> Any:
        """Start the call, and return whatever the client returns for its method and style."""
        record, job = self._record, self._job
        by_name = record.style in ("future", "oneway")
        if record.service == "protobuf":
            method = getattr(self._client.stub(DESCRIPTOR), record.method)
            request: object = pack(job)
            if record.sends_stream:
                parts = (BytesValue(value=each) for each in job.messages())
                request = self._collect(chain([request], parts))
            return (getattr(method, record.style) if by_name else method)(request, **self._options)
        if by_name:
            start = getattr(self._client, record.style)
            return start(f"Swarm.{record.method}", job, **self._options)
        method = getattr(self._client.proxy(Swarm, **self._options), record.method)
        return method(job, self._collect(job.messages())) if record.sends_stream else method(job)

    def _take(self, reply: bytes | BytesValue) -> None:
        data = reply.value if isinstance(reply, BytesValue) else reply
        if data != self._job.message(self._record.received):
            place = f"reply {self._record.received} of {self._job.name}"
            stage().report("reply", f"{place} has {len(data)} bytes and begins {data[:30]!r}")
        self._record.received += 1

    @contextmanager
    def _recording(self) -> Iterator[None]:
        record = self._record
        record.began_s = time.monotonic()
        try:
            yield
        except RpcError as error:
            record.status, record.errno, record.text = error.code.name, error.errno, error.text
        except Exception as error:  # noqa: BLE001 - The checks judge it.
            record.status, record.text = type(error).__name__, str(error)
        record.ended_s = time.monotonic()
        record.closed = self._client in _closing
        stage().record(record)
        self._check_response_metadata()

    def _check_response_metadata(self) -> None:
        record = self._record
        if self._controller is None or record.status != "OK" or record.style == "oneway":
            return
        if record.reads_stream or record.sends_stream or "batch" in record.method:
            return
        if (seen := self._controller.response_metadata.get("name")) != record.name:
            stage().report("context", f"{record.name} has the response metadata of {seen}")
