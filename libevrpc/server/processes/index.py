"""`process_index`: which of a server's processes this is."""

_index: int | None = None
_was_asked_early = False


def process_index() -> int:
    """Return the index of this process among those of its server, from 0 to `processes - 1`.

    Use it to choose a GPU, for example. A process that replaces another one gets the same index,
    once the other one has ended. With one process, the index is 0.

    Call it in a start hook or a handler. Under `libevrpc serve`, it also works while the service is
    imported, unless `--start-method` is `fork`.
    """
    global _was_asked_early
    if _index is None:
        _was_asked_early = True
        return 0
    return _index


def set_process_index(index: int) -> None:
    """Make this process the child with this index."""
    global _index
    _index = index


def note_server_start() -> None:
    """Note that a server starts in this process, so that its hooks may ask for the index."""
    set_process_index(_index or 0)


def was_asked_before_fork() -> bool:
    """Return True if the program has got an index that all its forked children would keep."""
    return _was_asked_early
