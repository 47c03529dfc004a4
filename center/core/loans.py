"""Remember the slots of departed, drained, failing and slow servers, to give the same ones back.

Loans live in the leader's memory. After an election, a server that returns gets the slots that
rank it first on the hash ring, which are many of its former ones but not all.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from center.core.assignment import Assigned, Loan

ABSENT_MAX, ABSENT_PER_MEMBER = 64, 4
"""Most loans of a table whose servers have left it, in all and for each server that it has. The
oldest is dropped first. Servers that are deployed at new addresses never return."""

Loans = Mapping[str, Loan]
"""The loans of one table by the address of the lender, the oldest first."""


def updated_loans(
    loans: Loans,
    table: Assigned,
    members: Collection[str],
    reduced: Collection[str],
    starting: Collection[str],
) -> Loans:
    """Return the loans for the next assignment.

    Args:
        loans: those of the last assignment.
        table: the result of the last assignment.
        members: the servers of the next table.
        reduced: those of them that are drained, or whose weight the leader has lowered.
        starting: those of them that are in their slow start.
    """
    absent_max = min(ABSENT_MAX, ABSENT_PER_MEMBER * (len(members) or 1))
    dropped = [address for address in loans if address not in members][:-absent_max]
    updated = {}
    for address, loan in loans.items():
        if address not in dropped:
            due = address in members and address not in reduced and address not in starting
            updated[address] = replace(loan, due=due)
    departed = [address for address in table.addresses if address not in members]
    if lenders := [address for address in (*reduced, *departed) if address not in loans]:
        owned = table.slots_by_owner()
        for address in lenders:
            if address in members or owned[address]:
                updated[address] = Loan(tuple(owned.get(address, ())), len(table.owners) // 2)
    return updated


def without_repaid(loans: Loans) -> Loans:
    """Return the loans that are not due, without the slots that older loans have taken back."""
    if not any(loan.due for loan in loans.values()):
        return loans
    size = max(loan.table_size for loan in loans.values())
    repaid: set[int] = set()
    left = {}
    for address, loan in loans.items():
        slots = loan.slots_in(size)
        if loan.due:
            repaid.update(slots)
        else:
            left[address] = Loan(tuple(slot for slot in slots if slot not in repaid), size)
    return left
