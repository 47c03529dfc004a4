"""`StoredValues`: values whose JSON is kept in a database."""

from dataclasses import dataclass
from math import inf
from typing import Any

from libevrpc.call.keys import bytes_of
from libevrpc.errors import RpcError, StatusCode
from libevrpc.server.keys.database import KEY_BYTES_MAX, VALUE_BYTES_MAX
from libevrpc.server.keys.slots import Slots
from libevrpc.server.keys.store import Store
from libevrpc.server.keys.stored_type import StoredType, StoredValueError
from libevrpc.server.keys.values import DROP_COST, DROPPED, Entry, Holder, Values


@dataclass(slots=True, eq=False, repr=False)
class Decoded:
    """The `Entry.value` of a stored value. It is None instead until a holder has read the JSON.

    Attributes:
        unknown: the fields of its row that its class lacks.
        data: its JSON at the end of the last hold, which shows whether the next one has changed it.
        is_checked: False while a shared hold has left that comparison to a later one.
    """

    value: Any
    unknown: object
    data: bytes
    is_checked: bool = True


class StoredValues(Values):
    """Makes each hold all or nothing, and has its `Store` commit the result.

    A hold is undone by dropping the object, so that the next holder reads `Entry.data` again. Only
    holders turn objects into JSON and back, since that may run code of the program.
    """

    save_cost = DROP_COST

    def __init__(
        self,
        slots: Slots,
        kind: StoredType,
        name: str,
        size_max: int,
        within_s: float,
        idle_s: float,
    ) -> None:
        super().__init__(slots, size_max, within_s, idle_s)
        self.name = name
        self.checks_fences = not within_s
        self._kind = kind
        self._store: Store = slots.store

    def enqueue(self, key: Any, slot: int, fence: int, call: object, holder: Holder) -> Entry:
        """See `Values`."""
        if key not in self.by_key and (length := len(bytes_of(key))) > KEY_BYTES_MAX:
            text = f"the key has {length} bytes, and that of a stored value at most {KEY_BYTES_MAX}"
            raise RpcError(StatusCode.INVALID_ARGUMENT, text)
        return super().enqueue(key, slot, fence, call, holder)

    def begin_load(self, entry: Entry) -> None:
        """See `Values`."""
        self._store.load(entry)

    def begin_save(self, entry: Entry) -> bool:
        """See `Values`."""
        self._store.commit(entry)
        return True

    def save_changed(self) -> None:
        """See `Values`. The check of the fences ends the answers of a former owner."""
        for entry in self.changed:
            if not entry.failed_s:
                self.save(entry)
        self._store.check_fences()

    def look(self, now_s: float) -> bool:
        """See `Values`."""
        self._store.interrupt_if_hung(now_s)
        super().look(now_s)
        return bool(self.by_key) or self._store.is_busy

    def delete(self, entry: Entry) -> None:
        """Let the next commit remove a row. The entry leaves too, unless it is used again."""
        entry.value, entry.data, entry.timers, entry.needs_row = None, b"", None, True
        entry.used_s = -inf
        self.by_key.move_to_end(entry.key, last=False)

    # -- for holders: not under the lock ------------------------------------------------

    def decoded(self, entry: Entry, loads: int) -> Decoded:
        """Read the JSON of a value, for a holder that has found it after `loads` resets.

        Raises:
            StoredValueError: it does not fit its class.
            RpcError: a commit has failed since then.
        """
        with self.slots.lock:
            if entry.loads != loads:
                raise RpcError(*DROPPED)
            if not entry.is_shared:  # Its holder gets no object that a reader may have changed.
                entry.value = None
            data = entry.data
            row = (entry.stored if data is None else data) or None
        try:
            value, unknown = self._kind.read(row, not data)
            decoded = Decoded(value, unknown, self.written(value, unknown))
            # A default that is random must be stored before a reader sees it.
            is_random = (
                not data
                and decoded.data != row
                and (decoded.data != self._kind.write(*self._kind.read(row, True)))
            )
        except Exception as exc:
            if type(exc) is StoredValueError:
                exc.args = (f"{exc} (service={self.slots.name} key={entry.key!r:.200})",)
            with self.slots.lock:
                if entry.loads == loads and entry.data is None:  # An operator may mend the row.
                    self.reset(entry)
            raise
        with self.slots.lock:
            if entry.loads == loads and entry.value is None:
                entry.value = decoded
                if entry.data is None or is_random:
                    entry.data, entry.needs_row = decoded.data, is_random
                    if is_random:
                        self.note_change(entry)
        return decoded

    def written(self, value: object, unknown: object) -> bytes:
        """Return the JSON of a value; raise if it cannot be stored."""
        data = self._kind.write(value, unknown)
        if len(data) > VALUE_BYTES_MAX:
            text = f"the value would have {len(data)} bytes, and a stored one has at most"
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, f"{text} {VALUE_BYTES_MAX}")
        return data
