"""Centers of version 0.2.0 among those of today.

A simulated old center runs today's node, limited to the messages and the record of 0.2.0. The real
release runs in unit_test/interop/compat/.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass

from center.core.messages import Body
from center.core.node import Node
from center.core.peers import EXTENDED
from center.core.record import Stamp
from center.sim.checker import Checker, Violation

__all__ = ["ReadableMessages", "is_old_message", "make_old"]

OLD_FIELDS = {
    "Inquiry": 3,
    "Introduction": 9,
    "Proposal": 8,
    "Confirmation": 6,
    "Acceptance": 6,
    "Refusal": 3,
    "Announcement": 3,
    "Join": 3,
    "Ping": 4,
    "Pong": 3,
    "Put": 3,
    "Stored": 2,
    "Fetch": 1,
    "Relay": 2,
    "Forward": 2,
    "NewerMap": 1,
    "CannotWrite": 1,
    "Ballot": 4,
    "SilentServer": 2,
    "Report": 7,
    "Departure": 3,
}
"""The kinds of messages and of their parts in 0.2.0, each with its number of fields."""


def make_old(node: Node) -> None:
    """Make a node that has not started neither advertise new kinds of messages nor send any."""
    node.role.incarnation &= ~EXTENDED
    # Production code has no switch for this.
    node.role.peers.is_extended = lambda peer: False  # type: ignore[method-assign]


def is_old_message(value: object) -> bool:
    """Return whether version 0.2.0 reads a message, or a part of one."""
    if isinstance(value, tuple):
        return all(map(is_old_message, value))
    if not is_dataclass(value):
        return True
    parts = tuple(getattr(value, each.name) for each in fields(value))
    return OLD_FIELDS.get(type(value).__name__) == len(parts) and is_old_message(parts)


class ReadableMessages(Checker):
    """I16: a new kind of message goes only to a center whose last message advertised support.

    One may still reach a center that was just rolled back, which drops it.
    """

    def __init__(self) -> None:
        self._incarnations: dict[int, dict[int, int]] = {}

    def center_started(self, center: int, served: Stamp) -> None:
        """Forget what the earlier process has received."""
        self._incarnations[center] = {}

    def message_received(self, center: int, sender: int, incarnation: int) -> None:
        """Note the sender's incarnation."""
        self._incarnations[center][sender] = incarnation

    def message_addressed(self, center: int, to: int, body: Body) -> None:
        """Compare the message with what its sender knows of the receiver."""
        if not self._incarnations[center].get(to, 0) & EXTENDED and not is_old_message(body):
            text = f"center {center} sends {type(body).__name__} to center {to}, which may be old"
            raise Violation("I16", text)
