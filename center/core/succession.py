"""Pass the slots of a server that leaves a service with a declared key to the one that replaces it.

A rolling deploy then moves each key once if it starts the new server first, and twice otherwise.
The slots stay together, so the load stays as even as it was. This is kept in the leader's memory.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from center.core.assignment import Assigned, Loan
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.cluster.ownership import USUAL_FACTOR

VACANT_S = 300.0
"""A server that joins within this time of another one's leaving takes its place."""
_NOBODY = ""
"""Stands for the owner of the slots that a successor had, so that others get them back."""


class _Vacancy(NamedTuple):
    """The place of a server that has left without a successor."""

    at_s: float
    factor: int
    is_planned: bool


class Succession:
    """The places that servers of one service have left, and the servers that have taken them.

    Attributes:
        loans: those of the service's table.
        predecessors: by each server that has joined lately, the one whose place it has.
        at_once: the successors that need no slow start. The successor of a crashed server keeps
            its slow start, since it may crash too.
    """

    def __init__(self) -> None:
        self.loans: dict[str, Loan] = {}
        self.predecessors: dict[str, str] = {}
        self.at_once: set[str] = set()
        self._vacancies: dict[str, _Vacancy] = {}

    def apply(
        self,
        table: Assigned,
        factors: dict[str, int],
        staying: Collection[str],
        joining: Sequence[str],
        crashed: Collection[str],
        now_s: float,
    ) -> Assigned:
        """Return the table in which successors own the slots of the servers that leave now.

        Args:
            table: the present one.
            factors: see `Grant.factor`; those of successors are replaced.
            staying: the servers that may own slots.
            joining: those of them that have joined lately, the oldest first.
            crashed: the servers that have gone without giving up their slots.
            now_s: the time.
        """
        self.predecessors = {new: old for new, old in self.predecessors.items() if new in joining}
        self.at_once.intersection_update(joining)
        leaving = [each for each in table.addresses if each not in staying]
        owned = table.count_by_owner() if leaving or joining else Counter()
        vacancies = {a: each for a, each in self._vacancies.items() if now_s < each.at_s + VACANT_S}
        for address in filter(owned.get, leaving):
            factor = factors.get(address, USUAL_FACTOR)
            vacancies[address] = _Vacancy(now_s, factor, address not in crashed)
        renamed: dict[str, str] = {}
        # A server that returns to its address has the first claim to its own place.
        for address in sorted(joining, key=lambda each: each not in vacancies):
            free = (each for each in reversed(vacancies) if each not in staying)
            predecessor = address if address in vacancies else next(free, "")
            # A server that has most of its slots already would have to give away as many.
            is_new = 2 * owned[address] < KEY_SLOTS / len(staying)
            if predecessor and is_new and address not in self.predecessors:
                vacancy = vacancies.pop(predecessor)
                self.predecessors[address] = predecessor
                renamed |= {address: _NOBODY, predecessor: address}
                factors.pop(predecessor, None)
                factors[address] = vacancy.factor
                if vacancy.is_planned or owned[predecessor]:
                    self.at_once.add(address)
        self._vacancies = {a: each for a, each in vacancies.items() if a not in staying}
        self.loans = {renamed.get(address, address): each for address, each in self.loans.items()}
        self.loans.pop(_NOBODY, None)
        return Assigned(tuple(renamed.get(each, each) for each in table.addresses), table.owners)
