"""The servers of inference.py. Run as a program, this is mosec's: `KIND --address A --port P`."""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import libevrpc

PROCESSES = 4
BATCH_SIZE_MAX = 32
SAMPLE = Path(__file__).resolve().parents[2] / "samples" / "embeddings"


def load_encoder() -> Any:
    sys.path.insert(0, str(SAMPLE))
    return __import__("model").Encoder()


@libevrpc.service
class Sleeper:
    def work(self, seconds: float) -> None:
        time.sleep(seconds)


@libevrpc.service(name="Model")
class Single:
    @libevrpc.on_start
    def load(self) -> None:
        self._encoder = load_encoder()

    def embed(self, text: str) -> list[float]:
        return list(self._encoder.encode([text])[0].tolist())


@libevrpc.service(name="Model")
class Batched:
    @libevrpc.on_start
    def load(self) -> None:
        self._encoder = load_encoder()

    @libevrpc.batched(BATCH_SIZE_MAX)
    def embed(self, text: list[str]) -> list[list[float]]:
        return list(self._encoder.encode(text).tolist())


_one_worker = ThreadPoolExecutor(1)


async def asgi_sleeper(
    scope: object, receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]
) -> None:
    body = b""
    while (message := await receive()).get("more_body"):
        body += message["body"]
    seconds = json.loads(body + message["body"])["seconds"]
    await asyncio.get_running_loop().run_in_executor(_one_worker, time.sleep, seconds)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"null"})


if __name__ in ("__main__", "__mp_main__"):  # mosec spawns its workers
    import mosec

    class SleepingWorker(mosec.Worker):  # type: ignore[misc]
        def forward(self, data: dict[str, float]) -> dict[str, Any]:
            time.sleep(data["seconds"])
            return {}

    class ModelWorker(mosec.Worker):  # type: ignore[misc]
        def __init__(self) -> None:
            self._encoder = load_encoder()

        def forward(self, data: Any) -> Any:
            if isinstance(data, list):
                return self._encoder.encode([each["text"] for each in data]).tolist()
            return self._encoder.encode([data["text"]])[0].tolist()

    if __name__ == "__main__":
        server = mosec.Server()
        if sys.argv[1] == "Sleeper":
            server.append_worker(SleepingWorker, num=PROCESSES)
        else:
            size_max = BATCH_SIZE_MAX if sys.argv[1] == "Batched" else 1
            server.append_worker(ModelWorker, max_batch_size=size_max, max_wait_time=10)
        server.run()
