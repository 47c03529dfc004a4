"""The order that the rungs `pydantic` and `fastapi-pydantic` of ladder.py echo.

It has the features of Pydantic that need most work from a typed service: a validator, factories
whose values differ each time, a tagged union and values without a type.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

from pydantic import BaseModel, Field, field_validator

LINES = 200


class Item(BaseModel):
    """A line of an order."""

    article: str
    quantity: int = Field(default=1, gt=0)
    price: float
    labels: list[str] = Field(default_factory=list)


class Delivery(BaseModel):
    """The order is sent to an address."""

    way: Literal["delivery"] = "delivery"
    postcode: str


class Pickup(BaseModel):
    """The customer fetches the order."""

    way: Literal["pickup"] = "pickup"
    store: int = 1


class FullOrder(BaseModel):
    """An order as a shop would declare it."""

    number: UUID = Field(default_factory=uuid4)
    placed: datetime = Field(default_factory=lambda: datetime.now(UTC))
    customer: str
    items: list[Item]
    shipping: Annotated[Delivery | Pickup, Field(discriminator="way")]
    attributes: dict[str, Any]
    remark: str | None = None

    @field_validator("customer")
    @classmethod
    def fold_case(cls, customer: str) -> str:
        """Return the customer's address in lower case."""
        return customer.lower()

    def is_echo_of(self, sent: FullOrder) -> bool:
        """Compare the number and the last line, since `==` would cost a good part of a call."""
        return self.number == sent.number and self.items[LINES - 1] == sent.items[-1]


def new_order() -> FullOrder:
    """Return an order of `LINES` lines, in which the factories have filled their fields."""
    return FullOrder(
        customer="Grace@example.org",
        items=[Item(article=f"part-{each}", quantity=3, price=1.5) for each in range(LINES)],
        shipping=Delivery(postcode="10115"),
        attributes={"channel": "app", "trial": {"groups": [3, 7]}},
    )
