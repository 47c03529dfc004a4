"""Compare the CPU time of a call that carries many Pydantic models with Pydantic's own time.

    python tools/bench/models.py [--rows 1000] [--runs 50] [--unset]

Pydantic's own time is that to validate, write and read the list. Server and client run in this
process, so a call's time is that of both. The three take turns, and the medians are printed.

`--unset` compares the editions 0.4 and 0.3 instead, for models with three fields that were not set.
It times the client's writing and the server's reading of a request, which is all that differs.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

import pydantic

import libevrpc
from libevrpc import testing
from libevrpc.call.contract import MethodContract, contract_of
from libevrpc.encoding.typed.codec import MSGPACK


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


class Payment(pydantic.BaseModel):
    account: str
    amount: int
    currency: str = "JPY"
    is_final: bool = False
    remark: str | None = None


class CheckedPayment(Payment):
    @pydantic.field_validator("currency")
    @classmethod
    def in_capitals(cls, currency: str) -> str:
        return currency.upper()


@libevrpc.service
class Ledger:
    def plain(self, payments: list[Payment]) -> None: ...

    def checked(self, payments: list[CheckedPayment]) -> None: ...


def medians_of(
    ways: dict[str, Callable[[], object]], runs: int, repeats: int = 1
) -> dict[str, float]:
    """Let the ways take turns, and return the median CPU time of each in seconds."""
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for name, work in list(ways.items()) * runs:
        began = time.process_time()
        for _ in range(repeats):
            work()
        seconds[name].append((time.process_time() - began) / repeats)
    return {name: statistics.median(each) for name, each in seconds.items()}


def compare_editions(method: MethodContract, payments: list[Payment], runs: int) -> None:
    """Print the microseconds and bytes of one request in edition 0.4, and their ratios to 0.3."""
    ways: dict[str, Callable[[], object]] = {}
    lengths = {}
    for edition in "0.3", "0.4":
        write = partial(method.arguments.in_edition(edition).encode, {"payments": payments})
        ways[f"client {edition}"] = write
        ways[f"server {edition}"] = partial(method.decode_request, write(), MSGPACK)
        lengths[f"bytes {edition}"] = len(write())
    medians = medians_of(ways, runs, repeats=max(1, 200 // len(payments)))
    figures = {name: each * 1e6 for name, each in medians.items()} | lengths
    line = f"{method.name:8}{len(payments):6}"
    for name in "client", "server", "bytes":
        new = figures[f"{name} 0.4"]
        line += f"   {name} {new:7.0f} ({new / figures[f'{name} 0.3']:.1f})"
    print(line)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rows", type=int, default=1000)
    parser.add_argument("--runs", type=int, default=50)
    parser.add_argument("--unset", action="store_true")
    options = parser.parse_args()
    if options.unset:
        for name, kind in ("plain", Payment), ("checked", CheckedPayment):
            for rows in 1, options.rows:
                payments = [kind(account=f"account {each}", amount=each) for each in range(rows)]
                compare_editions(contract_of(Ledger).methods[name], payments, options.runs)
        return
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
        medians = medians_of(ways, options.runs)
    for name, median in medians.items():
        print(f"{name:9} {median * 1000:7.2f} ms {median / medians['Pydantic']:5.1f}")


if __name__ == "__main__":
    main()
