"""Encode and decode the file in which a center stores its record.

A file begins with MAGIC, one byte for the format, and the big-endian CRC-32 of that byte and the
rest of the file. In format 2, which is only read, the rest is a snapshot in msgpack. In format 3,
which a center writes, the rest is a series of frames:

    4 bytes   FRAME_MARK
    4 bytes   the frame's offset in the file, big-endian
    4 bytes   the length of the body, big-endian
    any       the body in msgpack: the snapshot in the first frame, and
              [promised epoch, committed, patches] in the others
    4 bytes   the CRC-32 of the format byte and of all frames up to here, little-endian

An unreadable last frame is dropped, because a crash can tear a write that was not yet
acknowledged. Later damage to the end of the file looks the same.

The checksum in the head covers the whole file in every format, which tells a newer format from
damage. A growing file needs a constant checksum, so each frame ends with the CRC-32 of all before
it, which makes the CRC-32 of the whole RESIDUE.
"""

import struct
import zlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import msgpack

from center.core.record import PATCHES_BYTES_MAX, RECORD_MAX, MapRecord, Patch, Record
from libevrpc.errors import ConfigError, ProtocolError

MAGIC = b"evrpc-center"
JOURNAL_FORMAT = 3
"""A file of a newer format may contain promises that this version does not understand, so the
center refuses to start."""
CRC_BYTES = 4
HEAD_BYTES = len(MAGIC) + 1 + CRC_BYTES
RESIDUE = 0x2144DF1C
"""The CRC-32 of any bytes that end with their own CRC-32, little-endian."""
JOURNAL_HEAD = MAGIC + bytes([JOURNAL_FORMAT]) + RESIDUE.to_bytes(CRC_BYTES, "big")

FRAME_MARK = b"\xc1rec"
FRAME_HEAD = struct.Struct(">4sII")
"""The mark, the frame's offset in the file, and the length of its body. The first two identify a
frame even behind a damaged one."""
CHANGE_BYTES_MAX = 2 * PATCHES_BYTES_MAX
"""No appended frame is longer, so more unreadable bytes are not one torn write."""


def encode_journal(center_id: int, record: Record) -> bytes:
    """Return a file of format 3, to which changes can be appended."""
    return JOURNAL_HEAD + encode_frame(HEAD_BYTES, msgpack.packb(_pack(center_id, record)))


def patches_between(stored: Record, record: Record) -> tuple[Patch, ...] | None:
    """Return the patches of a frame that leads from `stored` to `record`; None if no frame does."""
    if _fixed_part(stored) != _fixed_part(record):
        return None
    if record.map is None:
        return () if stored.map is None else None
    return record.map.patches_since(stored.stamp)


def encode_change(offset: int, record: Record, patches: tuple[Patch, ...]) -> bytes:
    """Return the frame to append to a file of `offset` bytes."""
    steps = [(*each.parent, each.digest, each.payload) for each in patches]
    return encode_frame(offset, msgpack.packb([record.accepted_epoch, record.committed, steps]))


def decode(content: bytes) -> tuple[int, Record]:
    """Return the center's id and its record, without the change of a torn last frame.

    Raises:
        ProtocolError: the file is damaged.
        ConfigError: it is of a newer format.
    """
    has_frames = content.startswith(JOURNAL_HEAD)
    snapshot, *changes = _frame_bodies(content) if has_frames else [_only_body(content)]
    try:
        center_id, record = _unpack(msgpack.unpackb(snapshot))
        for change in changes:
            record = _changed(record, msgpack.unpackb(change))
        _require_range(record)
    except (ValueError, TypeError) as exc:
        raise ProtocolError(f"not a record of a center: {exc}") from exc
    return center_id, record


# Frames -------------------------------------------------------------------------------------------


def encode_frame(offset: int, body: bytes) -> bytes:
    """Return `body` as the frame at `offset` of a file."""
    crc_before = zlib.crc32(bytes([JOURNAL_FORMAT])) if offset == HEAD_BYTES else RESIDUE
    framed = FRAME_HEAD.pack(FRAME_MARK, offset, len(body)) + body
    return framed + zlib.crc32(framed, crc_before).to_bytes(CRC_BYTES, "little")


def _frame_bodies(content: bytes) -> Iterator[bytes]:
    """Yield the body of each complete frame, at least one."""
    offset = HEAD_BYTES
    while (body := _body_at(content, offset)) is not None:
        yield body
        offset += FRAME_HEAD.size + len(body) + CRC_BYTES
    # The snapshot was synced before the file got its name, so a crash cannot tear it.
    if offset == HEAD_BYTES or not _is_last(content, offset):
        raise ProtocolError(f"incomplete or changed (wrong checksum of the frame at byte {offset})")


def _body_at(content: bytes, offset: int) -> bytes | None:
    """Return the body of the frame at `offset`; None if there is no intact frame."""
    start = offset + FRAME_HEAD.size
    if start > len(content):
        return None
    _, _, length = FRAME_HEAD.unpack_from(content, offset)
    body = content[start : start + length]
    return body if content.startswith(encode_frame(offset, body), offset) else None


def _is_last(content: bytes, offset: int) -> bool:
    """Return whether no frame follows the one at `offset`, which would show that it was synced."""
    if len(content) - offset > CHANGE_BYTES_MAX:
        return False
    while (offset := content.find(FRAME_MARK, offset + 1)) >= 0:
        if content.startswith(offset.to_bytes(4, "big"), offset + len(FRAME_MARK)):
            return False
    return True


def _fixed_part(record: Record) -> tuple[object, ...]:
    """Return the fields that only a snapshot holds."""
    return record.cluster_id, record.list_digest, record.list_generation, record.lost_state


def _changed(record: Record, change: object) -> Record:
    """Return the record after the change in a frame."""
    accepted_epoch, committed, steps = _checked(change, (int, bool, list))
    kept = record.map
    for step in steps:
        epoch, version, digest, payload = _checked(step, (int, int, int, bytes))
        if kept is None:
            raise ValueError("a patch without a map")
        kept = kept.patched(Patch((epoch, version), digest, payload))
    return replace(record, accepted_epoch=accepted_epoch, map=kept, committed=committed)


# Snapshots ----------------------------------------------------------------------------------------


def _only_body(content: bytes) -> bytes:
    """Return the body of a file without frames."""
    if len(content) < HEAD_BYTES or not content.startswith(MAGIC):
        raise ProtocolError("not a record of a center")
    version = content[len(MAGIC)]
    body = content[HEAD_BYTES:]
    if _checksum(version, body) != content[len(MAGIC) + 1 : HEAD_BYTES]:
        raise ProtocolError("incomplete or changed (wrong checksum)")
    if version > JOURNAL_FORMAT:
        raise ConfigError(
            f"written by a newer libevrpc (format {version}, this one reads {JOURNAL_FORMAT}); "
            "update this center"
        )
    return body


def _checksum(version: int, body: bytes) -> bytes:
    # With the version, so that a flipped bit there counts as damage and not as a newer format.
    return zlib.crc32(body, zlib.crc32(bytes([version]))).to_bytes(4, "big")


def _pack(center_id: int, record: Record) -> list[Any]:
    kept = record.map
    packed = None if kept is None else [kept.epoch, kept.version, kept.parent, kept.payload]
    return [
        center_id,
        record.cluster_id,
        record.accepted_epoch,
        packed,
        record.committed,
        record.list_digest,
        record.list_generation,
        record.lost_state,
    ]


def _unpack(packed: object) -> tuple[int, Record]:
    """Return the center's id and its record: the inverse of `_pack`.

    Raises:
        ValueError: the checksum is right, but the content is not a record.
    """
    center_id, cluster_id, accepted_epoch, kept, committed, digest, generation, lost_state = (
        _checked(packed, (int, str, int, list | None, bool, str, int, bool))
    )
    stored = None
    if kept is not None:
        epoch, version, parent, payload = _checked(kept, (int, int, list, bytes))
        parent_epoch, parent_version = _checked(parent, (int, int))
        stored = MapRecord(epoch, version, (parent_epoch, parent_version), payload)
    record = Record(cluster_id, accepted_epoch, stored, committed, digest, generation, lost_state)
    return center_id, record


def _require_range(record: Record) -> None:
    numbers = (record.accepted_epoch, *record.stamp)
    if min(numbers) < 0 or max(numbers) > RECORD_MAX:
        raise ValueError(f"epoch or version {max(numbers, key=abs)} is out of range")


def _checked(packed: object, kinds: tuple[Any, ...]) -> list[Any]:
    """Return `packed` if it is a list of values of these types, in this order.

    Raises:
        ValueError: it is not.
    """
    if (
        not isinstance(packed, list)
        or len(packed) != len(kinds)
        or not all(
            isinstance(value, kind) and isinstance(value, bool) is (kind is bool)
            for value, kind in zip(packed, kinds, strict=True)
        )
    ):
        raise ValueError("values of other types")
    return packed
