"""The durable record of a center, and the versioned maps inside it."""

from dataclasses import dataclass

from center.core.map_patch import MapPatch
from center.core.map_state import MapState
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.errors import ProtocolError

Stamp = tuple[int, int]
"""(epoch, version) of a map; compared as a pair."""

NO_STAMP: Stamp = (0, 0)
"""The stamp of a center without a map; published maps have epoch >= 1 and version >= 1."""

LEAP_MAX = 1 << 40
"""A message is ignored if its epoch, version or round is this far beyond the center's own. No
cluster counts so far, and a center that promised the largest epoch could never promise again."""

RECORD_MAX = 1 << 62
"""Largest epoch or version of a valid record: beyond it, the center's next promises would exceed
the numbers that messages carry."""

PATCHES_MAX, PATCHES_BYTES_MAX = 256, 192 * 1024
"""The latest patches that a map keeps for slow followers and disks. They fit into one message. A
larger change is sent and stored as a whole map."""


def exceeds(held: Stamp, own: Stamp) -> bool:
    """Return whether `held` has a larger epoch or a larger version than `own`.

    Versions count on over epochs, so no map that was made before `own` exceeds it.
    """
    return held[0] > own[0] or held[1] > own[1]


def dotted(stamp: Stamp) -> str:
    """Return a stamp for a log line: EPOCH.VERSION."""
    return f"{stamp[0]}.{stamp[1]}"


@dataclass(frozen=True, slots=True)
class Patch:
    """The step to the next version of the same epoch, as it is stored and sent. Immutable.

    Attributes:
        parent: the stamp of the only map to which it applies.
        digest: `MapState.digest` of the result.
        payload: the encoded `MapPatch`.
    """

    parent: Stamp
    digest: int
    payload: bytes

    @property
    def stamp(self) -> Stamp:
        """The stamp of the result."""
        return self.parent[0], self.parent[1] + 1


class MapRecord:
    """One version of the map. It is encoded or decoded when that is first needed. Any thread.

    Args:
        content: the encoded `ClusterMap`, or the decoded one.

    Attributes:
        epoch: epoch of the leader that made it, >= 1.
        version: counts on over epochs, >= 1.
        parent: stamp of the map it was made from; (0, 0) for the first one. It shows that
            committed maps form one line.
    """

    __slots__ = ("_patches", "_patches_bytes", "_payload", "_state", "epoch", "parent", "version")

    def __init__(self, epoch: int, version: int, parent: Stamp, content: bytes | MapState) -> None:
        self.epoch = epoch
        self.version = version
        self.parent = parent
        self._payload = content if isinstance(content, bytes) else None
        self._state = None if isinstance(content, bytes) else content
        self._patches: tuple[Patch, ...] = ()
        self._patches_bytes = 0

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, MapRecord):
            return NotImplemented
        same_place = (self.stamp, self.parent) == (other.stamp, other.parent)
        return same_place and self.payload == other.payload

    def __hash__(self) -> int:
        return hash(self.stamp)

    def __repr__(self) -> str:
        return f"MapRecord({dotted(self.stamp)} after {dotted(self.parent)})"

    def __deepcopy__(self, memo: object) -> MapRecord:
        return self

    @property
    def stamp(self) -> Stamp:
        """(epoch, version): the order of maps."""
        return (self.epoch, self.version)

    @property
    def is_whole(self) -> bool:
        """Whether no patch leads to it, so that it is sent and stored whole."""
        return not self._patches

    @property
    def is_encoded(self) -> bool:
        """Whether `payload` takes no time."""
        return self._payload is not None

    @property
    def payload(self) -> bytes:
        """The encoded `ClusterMap`."""
        return self.encode()

    def encode(self) -> bytes:
        """Return the payload, and keep it; raise UsageError if the map is too long."""
        if self._payload is None:
            self._payload = self.state().whole().encode()
        return self._payload

    def state(self, like: MapState | None = None) -> MapState:
        """Return the decoded map, which shares equal rows with `like` if it is decoded now.

        Raises:
            ProtocolError: the payload is not a map.
        """
        if self._state is None:
            known = None if like is None else ClusterMap("", 0, 0, tuple(like.rows.copy().values()))
            self._state = MapState.of(ClusterMap.decode(self.payload, known))
        return self._state

    def patched(self, patch: Patch) -> MapRecord:
        """Return the next version.

        Raises:
            ProtocolError: the patch is invalid, or was made for another map.
        """
        if patch.parent != self.stamp:
            raise ProtocolError(f"a patch of {dotted(patch.parent)} follows {dotted(self.stamp)}")
        before = self.state()
        state = before.patched(MapPatch.decode(patch.payload))
        expected = before.cluster_id, patch.stamp, patch.digest
        if (state.cluster_id, state.stamp, state.digest) != expected:
            raise ProtocolError(f"the patch was made for another map {dotted(self.stamp)}")
        return self.followed_by(patch, state)

    def followed_by(self, patch: Patch, state: MapState) -> MapRecord:
        """Return the next version, where `state` is known to be the result of `patch`."""
        patches = (*self._patches, patch)
        size = self._patches_bytes + len(patch.payload)
        first = 0
        while len(patches) - first > PATCHES_MAX or size > PATCHES_BYTES_MAX:
            size -= len(patches[first].payload)
            first += 1
        record = MapRecord(state.epoch, state.version, self.stamp, state)
        record._patches = patches[first:]
        record._patches_bytes = size
        return record

    def patches_since(self, held: Stamp) -> tuple[Patch, ...] | None:
        """Return the patches that lead from the map of `held` to this one; None if not all do."""
        count = self.version - held[1]
        if held[0] != self.epoch or not 0 <= count <= len(self._patches):
            return None
        return self._patches[len(self._patches) - count :]


@dataclass(frozen=True, slots=True)
class Record:
    """Everything that one center keeps on disk.

    Attributes:
        cluster_id: name of the cluster, drawn by its first leader; "" before its first map.
        accepted_epoch: the largest epoch that this center has promised to a leader; never
            decreases.
        map: the newest stored map, committed or not.
        committed: whether `map` is known to be committed.
        list_digest: digest of the centers list that the center ran with.
        list_generation: generation of that list.
        lost_state: an earlier record was lost, and no map of an established leader has been
            stored since: the center must not vote.
    """

    cluster_id: str = ""
    accepted_epoch: int = 0
    map: MapRecord | None = None
    committed: bool = False
    list_digest: str = ""
    list_generation: int = 0
    lost_state: bool = False

    @property
    def stamp(self) -> Stamp:
        """Stamp of the stored map, (0, 0) without one."""
        return NO_STAMP if self.map is None else self.map.stamp

    @property
    def has_state(self) -> bool:
        """Whether it holds a promise or a map.

        A center without either writes an empty record when it tests a disk that has failed.
        """
        return self.map is not None or self.accepted_epoch > 0

    def fits(self, voters: Voters) -> bool:
        """Return whether a center with the list `voters` may continue from this record.

        It may with the list that the record was written under, and with the list of the next
        generation. After any other change, its votes under the old list, together with those of
        some remaining centers, could form a quorum beside that of the new list.
        """
        same = self.list_digest in ("", voters.digest)
        return same or voters.generation == self.list_generation + 1


@dataclass(frozen=True, slots=True)
class Voters:
    """The centers of the configured list: those that vote.

    Attributes:
        members: id -> address, as the status shows it; ids ascending.
        digest: of the centers list. Two different lists can have two majorities, so messages
            with another digest do not count.
        generation: counts the changes of the list.
        peer_addresses: id -> address for the other centers, used in log lines; a center that
            is missing here is shown with its address in `members`.
    """

    members: tuple[tuple[int, str], ...]
    digest: str
    generation: int = 0
    peer_addresses: tuple[tuple[int, str], ...] = ()

    def peer_address(self, center: int) -> str:
        """Return the address at which the other centers connect to `center`."""
        return dict((*self.members, *self.peer_addresses))[center]

    @property
    def ids(self) -> tuple[int, ...]:
        """The ids, ascending."""
        return tuple(center_id for center_id, _ in self.members)
