"""The contract of the shop. Clients import this module, and nothing of the server."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Protocol

from msgspec import Meta

import libevrpc


@dataclass
class Line:
    """So many pieces of one item."""

    item: str
    count: Annotated[int, Meta(gt=0, le=1_000_000)]


@dataclass
class Receipt:
    """An order that was placed."""

    number: int
    total: Decimal
    due: datetime


@dataclass
class OutOfStock(Exception):  # noqa: N818
    """Fewer pieces are left than were ordered."""

    item: str
    left: int


@libevrpc.service(name="shop.Orders", errors=[OutOfStock])
class Orders(Protocol):
    """Takes orders."""

    def place(self, lines: list[Line], due: datetime) -> Receipt:
        """Take all lines from the stock, or none."""
        ...

    def follow(self, after: int = 0) -> Iterator[Receipt]:
        """Yield the orders after this number, then each new one, until the server stops."""
        ...
