"""The order in which a table's members get a slot, as an oracle for the balancers."""


def ranking(table, slot):
    """Return all members: the owner of the slot, then its backups in order."""
    owner = table.owner(slot)
    backups = (table.members[index] for index in table.ring().walk(slot))
    return owner, *(each for each in backups if each is not owner)
