"""Compare the CPU time of a call that carries many Pydantic models with Pydantic's own time.

    python tools/bench/models.py [--rows 1000] [--runs 50]

Pydantic's own time is that to validate, write and read the list. Server and client run in this
process, so a call's time is that of both. The three take turns, and the medians are printed.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from datetime import UTC, datetime

import pydantic

import libevrpc
from libevrpc import testing


class Article(pydantic.BaseModel):
    number: int
    title: str
    price: float
    added: datetime


@libevrpc.service
class Catalog:
    def __init__(self, articles: list[Article]) -> None:
        self._articles = articles

    def read(self) -> list[Article]:
        return self._articles

    def write(self, articles: list[Article]) -> int:
        return len(articles)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rows", type=int, default=1000)
    parser.add_argument("--runs", type=int, default=50)
    options = parser.parse_args()
    articles = [
        Article(number=each, title=f"article {each}", price=each / 8, added=datetime.now(UTC))
        for each in range(options.rows)
    ]
    own = pydantic.TypeAdapter(list[Article])
    with testing.serve(Catalog(articles)) as served:
        catalog = served.client.proxy(Catalog, timeout_s=60)
        ways: dict[str, Callable[[], object]] = {
            "Pydantic": lambda: own.validate_json(own.dump_json(own.validate_python(articles))),
            "result": catalog.read,
            "argument": lambda: catalog.write(articles),
        }
        seconds: dict[str, list[float]] = {name: [] for name in ways}
        for name, work in list(ways.items()) * options.runs:
            began = time.process_time()
            work()
            seconds[name].append(time.process_time() - began)
    medians = {name: statistics.median(each) for name, each in seconds.items()}
    for name, median in medians.items():
        print(f"{name:9} {median * 1000:7.2f} ms {median / medians['Pydantic']:5.1f}")


if __name__ == "__main__":
    main()
