"""The centers list: a file that every center and every client reads.

It has one line per center: `id host peer_port client_port [public_key[,public_key]]`. Centers
connect to each other at the peer port, servers and clients at the client port. Either every line
has a public key or none has. With keys, a center accepts only connections of the owners of these
keys. `#` starts a comment; an IPv6 host is in brackets. The order of the lines has no meaning.
"""

import hashlib
import ipaddress
import os
import re
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from libevrpc.config.textfile import cannot_read, decode_text, read_text
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import is_host_name
from libevrpc.observe.oneline import counted
from libevrpc.system import system

__all__ = [
    "KEY_SHAPE",
    "CenterLine",
    "CentersList",
    "default_path",
    "is_loopback",
    "parse_centers_list",
    "read_centers_list",
]

ID_MAX = 65535
"""Largest id of a center. The smallest is 1: in a status, 0 means no center."""

CENTERS_MAX = 15
"""Most centers in a list: each vote is sent to all, and more centers add no safety."""

DEFAULT_PATHS = (Path("centers_list"), Path("/tmp/centers_list"))
"""Where the list is searched if no path is given, in this order."""

LINE_SHAPE = "id host peer_port client_port [public_key]"
KEY_SHAPE = re.compile(r"[0-9a-f]{64}")
"""The pattern of a public key in the list: 64 hexadecimal digits.

ZeroMQ's own text form (Z85) is not used because it may contain `#`, which starts a comment.
"""
KEYS_MAX = 2
"""Most keys of one center: the old and the new one while it changes its key."""


@dataclass(frozen=True, slots=True)
class CenterLine:
    """Describes one center of a `CentersList`.

    `str()` and the list's digest omit the keys, so centers whose lists differ only in their keys
    can still elect a leader together.

    Attributes:
        id: the center's id.
        host: a host name or an IP address, without brackets.
        peer_port: the port to which other centers connect.
        client_port: the port to which servers and clients connect.
        line: the line number in the file.
        keys: the center's public keys in hexadecimal.
    """

    id: int
    host: str
    peer_port: int
    client_port: int
    line: int
    keys: tuple[str, ...] = ()

    @property
    def peer_address(self) -> str:
        """The address `host:peer_port`, with an IPv6 host in brackets."""
        return f"{_in_brackets(self.host)}:{self.peer_port}"

    @property
    def client_address(self) -> str:
        """The address `host:client_port`, with an IPv6 host in brackets."""
        return f"{_in_brackets(self.host)}:{self.client_port}"

    def __str__(self) -> str:
        return f"{self.id} {_in_brackets(self.host)} {self.peer_port} {self.client_port}"


@dataclass(frozen=True, slots=True)
class CentersList:
    """Holds a parsed centers list, as `read_centers_list` returns it.

    Attributes:
        path: the file from which the list was read.
        centers: 1 to 15 centers in the order of their ids. Ids and addresses are unique.
    """

    path: str
    centers: tuple[CenterLine, ...]

    @property
    def quorum(self) -> int:
        """The number of centers that must agree."""
        return len(self.centers) // 2 + 1

    @property
    def keyed(self) -> bool:
        """Whether the centers have public keys."""
        return bool(self.centers[0].keys)

    def digest(self, generation: int = 1) -> str:
        """Return 32 hexadecimal digits that identify these centers in a `generation` of the list.

        Comments, spacing, keys and the order of lines do not matter. Centers with different digests
        do not vote for each other. If an earlier list is used again, the generation excludes a
        center that still has the list from that earlier time.
        """
        text = "".join(f"{center}\n" for center in self.centers)
        if generation > 1:
            text = f"generation {generation}\n{text}"
        return hashlib.sha256(text.encode()).hexdigest()[:32]

    def center(self, center_id: int) -> CenterLine:
        """Return the line of `center_id`.

        Raises:
            ConfigError: no line has this id.
        """
        for center in self.centers:
            if center.id == center_id:
                return center
        known = ", ".join(str(center.id) for center in self.centers)
        raise ConfigError(f"{self.path}: no line with id {center_id}; it has {known}")

    def local_id(self, is_local: Callable[[str], bool]) -> int:
        """Return the id of the one line whose host is this machine.

        Args:
            is_local: returns whether a host of the list is an address of this machine.

        Raises:
            ConfigError: there is no such line, or more than one.
        """
        local = [center for center in self.centers if is_local(center.host)]
        if len(local) == 1:
            return local[0].id
        if not local:
            raise ConfigError(
                f"{self.path}: no line has an address of this machine; choose one with --id"
            )
        ids = ", ".join(str(center.id) for center in local)
        raise ConfigError(
            f"{self.path}: ids {ids} all have an address of this machine; choose one with --id"
        )

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each property of the list that is valid but may be unintended."""
        count = len(self.centers)
        if count == 2:
            yield (
                f"{self.path}: of two centers both are needed: the cluster stops when either does;"
                " list one, or three"
            )
        elif count % 2 == 0:
            yield (
                f"{self.path}: {count} centers bear the loss of {(count - 1) // 2},"
                f" as {count - 1} would"
            )
        loopback = [center for center in self.centers if is_loopback(center.host)]
        if loopback and len(loopback) < count:
            yield (
                f"{self.path}:{loopback[0].line}: {loopback[0].host} cannot be reached from the"
                " other hosts of the list"
            )


def default_path() -> Path:
    """Return `./centers_list` if it exists, and otherwise `/tmp/centers_list`.

    Raises:
        ConfigError: neither file exists.
    """
    for path in DEFAULT_PATHS:
        if path.exists():
            return path
    tried = " nor ".join(str(path) for path in DEFAULT_PATHS)
    raise ConfigError(f"no centers list: neither {tried} exists; name one with --centers-list")


def read_centers_list(path: str | Path) -> CentersList:
    """Read the list at `path`.

    Raises:
        ConfigError: it cannot be read, a line is invalid, or it is `/tmp/centers_list` and another
            user could have written it.
    """
    shared, given = DEFAULT_PATHS[-1], Path(path)
    is_shared = given.name == shared.name and given.parent.resolve() == shared.parent.resolve()
    return parse_centers_list(_read_own(path) if is_shared else read_text(path), str(path))


def _read_own(path: str | Path) -> str:
    """Read a file in a folder where every user may create one."""

    def require_own(found: os.stat_result) -> None:
        # Another user can make a link to a file of ours that was never meant as the list.
        is_plain = stat.S_ISREG(found.st_mode) and found.st_nlink == 1
        is_open = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        if not is_plain or is_open or found.st_uid not in (0, system.user_id()):
            raise ConfigError(
                f"{path}: another user could have written it; it must be no link, belong to you or"
                " root, and have the mode 0644 or less. Or name another file with --centers-list"
            )

    try:
        require_own(os.lstat(path))  # `open` follows a link, and blocks at a named pipe.
        with open(path, "rb") as file:
            require_own(os.fstat(file.fileno()))
            return decode_text(file.read(), str(path))
    except OSError as exc:
        raise ConfigError(f"{path}: {cannot_read(path, exc)}") from exc


def parse_centers_list(text: str, path: str) -> CentersList:
    """Parse the text of a list; `path` names the file in error messages.

    Raises:
        ConfigError: a line is invalid.
    """
    centers: list[CenterLine] = []
    for number, raw_line in enumerate(text.splitlines(), start=1):
        line = raw_line.partition("#")[0].strip()
        if line:
            try:
                center = _parse_line(line, number)
                _refuse_duplicate(center, centers)
            except ConfigError as exc:
                raise ConfigError(f"{path}:{number}: {exc}") from exc
            centers.append(center)
            if len(centers) > CENTERS_MAX:
                raise ConfigError(f"{path}:{number}: at most {CENTERS_MAX} centers may be listed")
    if not centers:
        raise ConfigError(f"{path}: it lists no center; the form of a line is: {LINE_SHAPE}")
    _require_keys_of_all(centers, path)
    return CentersList(path, tuple(sorted(centers, key=lambda center: center.id)))


def _require_keys_of_all(centers: list[CenterLine], path: str) -> None:
    keyed = next((center for center in centers if center.keys), None)
    bare = next((center for center in centers if not center.keys), None)
    if keyed is not None and bare is not None:
        raise ConfigError(
            f"{path}:{bare.line}: no public key, though line {keyed.line} has one;"
            " every center needs one, or none has"
        )


def _parse_line(line: str, number: int) -> CenterLine:
    words = line.split()
    if len(words) not in (4, 5):
        found = counted(len(words), "word")
        raise ConfigError(f"{found} in {line!r}; the form of a line is: {LINE_SHAPE}")
    center_id = _parse_number(words[0], "id", 1, ID_MAX)
    host = _parse_host(words[1])
    peer_port = _parse_number(words[2], "peer port", 1, 65535)
    client_port = _parse_number(words[3], "client port", 1, 65535)
    if peer_port == client_port:
        raise ConfigError(f"peer port and client port are both {peer_port}; they must differ")
    keys = _parse_keys(words[4]) if len(words) == 5 else ()
    return CenterLine(center_id, host, peer_port, client_port, number, keys)


def _parse_keys(word: str) -> tuple[str, ...]:
    keys = tuple(word.lower().split(","))
    for key in keys:
        if not KEY_SHAPE.fullmatch(key):
            raise ConfigError(
                f"public key {key!r}: must be 64 hexadecimal digits, as `libevrpc keygen center`"
                " prints them"
            )
    if len(keys) > KEYS_MAX:
        raise ConfigError(f"{len(keys)} public keys: at most the old and the new one")
    return keys


def _parse_number(word: str, what: str, low: int, high: int) -> int:
    if not (word.isascii() and word.isdecimal() and len(word) <= 10 and low <= int(word) <= high):
        raise ConfigError(f"{what} {word!r}: must be a number from {low} to {high}")
    return int(word)


def _parse_host(word: str) -> str:
    bracketed = word.startswith("[") and word.endswith("]")
    bare = word[1:-1] if bracketed else word
    try:
        address = ipaddress.ip_address(bare)
    except ValueError:
        if bracketed or not is_host_name(word):
            raise ConfigError(
                f"host {word!r}: must be a host name, an IPv4 address or an [IPv6 address]"
            ) from None
        return word.lower()
    if address.version == 6 and not bracketed:
        raise ConfigError(f"host {word!r}: an IPv6 address must be in brackets: [{word}]")
    if address.version == 4 and bracketed:
        raise ConfigError(f"host {word!r}: brackets are for IPv6: write {bare}")
    if address.is_unspecified:
        raise ConfigError(f"host {word!r}: must be an address that the other centers can reach")
    return str(address)


def _refuse_duplicate(center: CenterLine, earlier: list[CenterLine]) -> None:
    ports = {center.peer_port, center.client_port}
    for other in earlier:
        if other.id == center.id:
            raise ConfigError(f"id {center.id} is already on line {other.line}")
        if not set(center.keys).isdisjoint(other.keys):
            raise ConfigError(f"the public key is already on line {other.line}")
        shared = ports & {other.peer_port, other.client_port} if other.host == center.host else ()
        for port in shared:
            raise ConfigError(f"{_in_brackets(center.host)}:{port} is already on line {other.line}")


def _in_brackets(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def is_loopback(host: str) -> bool:
    """Return whether `host` is localhost or a loopback address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
