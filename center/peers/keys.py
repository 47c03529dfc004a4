"""The keys of the centers: which one belongs to which center.

Keys have 32 bytes here, and 64 hexadecimal digits in files.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from center.centers_list import KEY_SHAPE, CentersList
from libevrpc.config.credentials import read_secrets
from libevrpc.errors import ConfigError

ZAP_DOMAIN = b"centers"
_ZAP_VERSION = b"1.0"
_ZAP_CREDENTIALS_AT = 6


@dataclass(frozen=True, slots=True)
class KeyRing:
    """The keys that one center needs.

    Attributes:
        secret, public: its own pair.
        peers: public keys of each other center, the one to try first in front.
    """

    secret: bytes = field(repr=False)
    public: bytes
    peers: Mapping[int, tuple[bytes, ...]]


def open_key_ring(
    centers: CentersList, own_id: int, key_file: str, public_of: Callable[[bytes], bytes]
) -> KeyRing | None:
    """Read the keys of center `own_id`; None if neither the list nor `key_file` has any.

    Args:
        centers: the list.
        own_id: the center whose secret key is in `key_file`.
        key_file: the setting of this name.
        public_of: returns the public key that belongs to a secret one.

    Raises:
        ConfigError: only one of list and setting has keys, or the two do not belong together.
    """
    me = centers.center(own_id)
    where = f"{centers.path}:{me.line}"
    if not key_file:
        if not centers.keyed:
            return None
        raise ConfigError(
            f"{where}: center {own_id} has a key there; set key_file to the file with its secret"
        )
    lines = read_secrets(key_file, "key_file")
    if len(lines) != 1 or not KEY_SHAPE.fullmatch(lines[0]):
        raise ConfigError(
            f"key_file = {key_file}: not a file that `libevrpc keygen center` has written"
        )
    secret = bytes.fromhex(lines[0])
    public = public_of(secret)
    if not centers.keyed:
        raise ConfigError(
            f"key_file = {key_file}, but {centers.path} has no keys; add each center's to its"
            f" line, {public.hex()} to line {me.line}"
        )
    if public.hex() not in me.keys:
        raise ConfigError(
            f"key_file = {key_file} is not the key of center {own_id}: its public key is"
            f" {public.hex()}, {where} has {' and '.join(me.keys)}"
        )
    peers = {
        each.id: tuple(map(bytes.fromhex, each.keys))
        for each in centers.centers
        if each.id != own_id
    }
    return KeyRing(secret, public, peers)


class ZapHandler:
    """Answer ZeroMQ's question whether a key may connect (protocol ZAP, 27/ZAP).

    Args:
        peers: public keys of each center that may.
    """

    def __init__(self, peers: Mapping[int, tuple[bytes, ...]]) -> None:
        self._owners = {key: center for center, keys in peers.items() for key in keys}

    def answer(self, question: list[bytes]) -> tuple[list[bytes], str, str]:
        """Return the reply, the host of the connection, and why it is refused, "" if it is not."""
        version, number, host, mechanism, key = b"", b"", "", b"", b""
        if len(question) > _ZAP_CREDENTIALS_AT:
            version, number, _, address, _, mechanism, key = question[: _ZAP_CREDENTIALS_AT + 1]
            host = address.decode("ascii", "replace").removeprefix("::ffff:")
        owner = self._owners.get(key)
        if owner is not None and version == _ZAP_VERSION and mechanism == b"CURVE":
            return [_ZAP_VERSION, number, b"200", b"OK", b"%d" % owner, b""], host, ""
        refusal = f"its key {key.hex()} belongs to no other center of our list"
        return [_ZAP_VERSION, number, b"400", b"unknown key", b"", b""], host, refusal
