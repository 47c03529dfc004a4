"""What HTTP registries store and exchange. Pure.

For the registry (`libevrpc/server/http_registry.py`) and for the servers and clients that use it
(`libevrpc/registry/backends/http/adapter.py`).

TinyRPC's and gee-rpc's peers use headers alone, the same two under different names. Our own peers
add bodies: a server sends its record with each POST, and a client that accepts JSON gets all
records with each GET. With WAIT_HEADER and VERSION_HEADER a GET is answered when the list changes.
"""

import json
import math
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from libevrpc.encoding.body_text import utf8_body
from libevrpc.errors import ConfigError, Errno, ProtocolError, RpcError, StatusCode

EXPIRY_HEADER: Final = "X-Libevrpc-Expiry"
"""Seconds. Of a POST: when the server's entry should expire without another POST. Of its answer:
when it will; 0: never."""
VERSION_HEADER: Final = "X-Libevrpc-Version"
"""Of an answer to GET: version of the list. Of a GET: the version that the client has."""
WAIT_HEADER: Final = "X-Libevrpc-Wait"
"""Seconds. Of a GET with VERSION_HEADER: how long the answer may wait for another version."""
SEQUENCE_HEADER: Final = "X-Libevrpc-Word"
"""Of a POST or DELETE: ``process-number``; a process counts its requests up."""
RECORD_BYTES_MAX: Final = 256 << 10
"""Longest record of one server."""
SEQUENCE_CHARS_MAX: Final = 40
SECONDS_MAX: Final = 7 * 86400.0
ADDRESS_BYTES_MAX: Final = 256
"""Longest address of one server."""
TABLE_BYTES_MAX: Final = 8 << 20
"""Most bytes of all addresses and records together, as they are stored."""
STATE_MAGIC: Final = b"libevrpc-registry "
"""Start of a stored table; the checksum of the rest follows."""
_STATE_VERSION = 1


@dataclass(frozen=True, slots=True)
class Dialect:
    """The names that one of the two original registries uses.

    Attributes:
        path: the registry's usual path.
        server_header: of a POST: the server's address.
        servers_header: of the answer to a GET: all addresses, separated by commas.
    """

    path: str
    server_header: str
    servers_header: str


DIALECTS: Mapping[str, Dialect] = {
    "tinyrpc": Dialect("/_tinyrpc_/registry", "X-Tinyrpc-Server", "X-Tinyrpc-Servers"),
    "geerpc": Dialect("/_geerpc_/registry", "X-Geerpc-Server", "X-Geerpc-Servers"),
}


# -- messages ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ListedServer:
    """One server in the answer to a GET.

    Attributes:
        address: as the server wrote it.
        record: its JSON record; empty: none.
    """

    address: str
    record: bytes


def check_record(body: bytes) -> str:
    """Return the record in the body of a POST.

    Raises:
        RpcError: 1003, it is not a JSON object, or too long.
    """
    if len(body) > RECORD_BYTES_MAX:
        text = f"record of {len(body)} bytes, at most {RECORD_BYTES_MAX}"
        raise RpcError.from_errno(Errno.BAD_REQUEST, text)
    record = utf8_body(body).decode()
    try:
        found = json.loads(record, parse_constant=_refuse_constant)
        if isinstance(found, dict):
            json.dumps(found, ensure_ascii=False).encode()  # fails for half a surrogate pair
            return record
    except (ValueError, RecursionError) as exc:
        reason = str(exc) or "nested too deeply"
        raise RpcError.from_errno(Errno.BAD_REQUEST, f"record is not JSON: {reason}") from None
    raise RpcError.from_errno(Errno.BAD_REQUEST, "record is not a JSON object")


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


def seconds_of(text: str | None) -> float:
    """Return the seconds in a header; 0 if it is missing or empty.

    Raises:
        RpcError: 1003, it is not a number of seconds.
    """
    if not text:
        return 0.0
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0.0 <= seconds <= SECONDS_MAX:
        raise RpcError.from_errno(Errno.BAD_REQUEST, f"{text[:40]!r} is not a number of seconds")
    return seconds


def write_list(servers: Iterable[tuple[str, str]]) -> bytes:
    """Return a list's body; `servers` are pairs of address and record, which may be empty."""
    entries = (
        f'{{"server":{json.dumps(address)},"record":{record or "null"}}}'
        for address, record in servers
    )
    return f'{{"v":1,"servers":[{",".join(entries)}]}}\n'.encode()


def read_list(
    headers: Mapping[str, str], body: bytes, dialect: Dialect
) -> tuple[ListedServer, ...]:
    """Read the answer to a GET: the body if it comes from a registry of ours, else the header.

    Raises:
        ProtocolError: it has neither.
    """
    listed = headers.get(dialect.servers_header.lower())
    if VERSION_HEADER.lower() in headers and headers.get("content-type") == "application/json":
        return _read_body(body)
    if listed is None:
        raise ProtocolError(f"it answered without {dialect.servers_header}: no registry is there")
    return tuple(ListedServer(each.strip(), b"") for each in listed.split(",") if each.strip())


def _read_body(body: bytes) -> tuple[ListedServer, ...]:
    try:
        found: Any = json.loads(body)
        return tuple(
            ListedServer(_string(each["server"]), _record(each.get("record")))
            for each in found["servers"]
        )
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        raise ProtocolError("its list cannot be read: no registry of ours wrote it") from None


def _string(value: object) -> str:
    if isinstance(value, str):
        return value
    raise TypeError(value)


def _record(value: object) -> bytes:
    return b"" if value is None else json.dumps(value).encode()


class SequenceNumbers:
    """The last sequence number of each server, to recognise requests that arrive out of order.

    A registry that was frozen finds several connections with requests and reads them in any order.
    A heartbeat read after the server's removal would list it again. One thread at a time.

    Args:
        servers_max: most servers; beyond that the least recently seen one is forgotten.
    """

    def __init__(self, servers_max: int) -> None:
        self._servers_max = servers_max
        self._last: dict[str, tuple[str, int]] = {}

    def is_late(self, address: str, sequence: str) -> bool:
        """Note a request; return True if a later one of the same process came before.

        Args:
            address: of the server.
            sequence: the request's SEQUENCE_HEADER; an unreadable one is never late.
        """
        process, _, digits = sequence.partition("-")
        readable = digits.isascii() and digits.isdecimal() and len(sequence) <= SEQUENCE_CHARS_MAX
        if not readable:
            return False
        this = (process, int(digits))
        last = self._last.pop(address, this)
        late = last[0] == process and this[1] < last[1]
        self._last[address] = last if late else this
        if len(self._last) > self._servers_max:
            del self._last[next(iter(self._last))]
        return late


# -- the registry's table ---------------------------------------------------------------


@dataclass(slots=True)
class RegisteredServer:
    """One entry of a `ServerTable`.

    Attributes:
        address: as the server wrote it, such as ``tcp@10.0.0.7:9998``.
        record: its JSON record; empty: none.
        expiry_s: it expires this long after its last heartbeat; 0: never.
        until_s: when that is; infinite: never.
    """

    address: str
    record: str
    expiry_s: float
    until_s: float


class ServerTable:
    """The servers of an HTTP registry, until they stop sending heartbeats. One thread at a time.

    Args:
        expiry_s: how long after its last heartbeat a server expires; 0: never. Servers may ask for
            a shorter time, not for a longer one.
        servers_max: most servers; another one is refused.

    Attributes:
        version: grows with each change of what `servers` returns.
        due_s: no server expires before this time.
    """

    __slots__ = ("_bytes", "_expiry_s", "_servers", "_servers_max", "due_s", "version")

    def __init__(self, expiry_s: float, servers_max: int) -> None:
        self._expiry_s = expiry_s
        self._servers_max = servers_max
        self._servers: dict[str, RegisteredServer] = {}
        self._bytes = 0
        self.version = 0
        self.due_s = math.inf

    def heartbeat(self, address: str, record: str, asked_s: float, now_s: float) -> float:
        """Add or renew a server; return how soon it expires, 0: never.

        Args:
            address: of the server.
            record: its JSON record; empty: none.
            asked_s: the expiry that the server asks for; 0: the table's own.
            now_s: the present time.

        Raises:
            RpcError: the address is invalid (1003), or the table is full (2004).
        """
        _check_address(address)
        expiry_s = min(asked_s or math.inf, self._expiry_s or math.inf)
        until_s = now_s + expiry_s
        known = self._servers.get(address)
        if known is None or known.record != record:
            self._take_room(address, record, known)
            self._servers[address] = known = RegisteredServer(address, record, 0.0, 0.0)
            self.version += 1
        known.until_s = until_s
        known.expiry_s = 0.0 if math.isinf(expiry_s) else expiry_s
        self.due_s = min(self.due_s, until_s)
        return known.expiry_s

    def _take_room(self, address: str, record: str, known: RegisteredServer | None) -> None:
        size = self._bytes + _size(address, record)
        if known is None and len(self._servers) >= self._servers_max:
            raise _full(f"{self._servers_max} servers")
        if known is not None:
            size -= _size(known.address, known.record)
        if size > TABLE_BYTES_MAX:
            raise _full(f"{TABLE_BYTES_MAX} bytes")
        self._bytes = size

    def remove(self, address: str) -> bool:
        """Remove a server; return False if it is not in the table."""
        gone = self._servers.pop(address, None)
        if gone is None:
            return False
        self._bytes -= _size(gone.address, gone.record)
        self.version += 1
        return True

    def expire(self, now_s: float) -> list[str]:
        """Remove the servers without a recent heartbeat; return their addresses."""
        if now_s < self.due_s:
            return []
        gone = [each.address for each in self._servers.values() if each.until_s <= now_s]
        for address in gone:
            self.remove(address)
        self.due_s = min((each.until_s for each in self._servers.values()), default=math.inf)
        return gone

    def servers(self) -> Sequence[RegisteredServer]:
        """Return all servers, sorted by address."""
        return sorted(self._servers.values(), key=lambda each: each.address)

    def encode(self) -> bytes:
        """Return the table as it is stored, for `restore` after a restart."""
        servers = [[each.address, each.record, each.expiry_s] for each in self.servers()]
        body = _json({"v": _STATE_VERSION, "servers": servers})
        return b"%s%08x\n%s\n" % (STATE_MAGIC, zlib.crc32(body), body)

    def restore(self, encoded: bytes, now_s: float) -> int:
        """Fill the empty table with what `encode` returned; return the number of servers.

        How long the registry was down is unknown, so each server gets its whole expiry from now on.

        Raises:
            ConfigError: the bytes are damaged, of a later version, or too many; the table is empty
                then.
        """
        for address, record, expiry_s in _stored_servers(encoded):
            try:
                self.heartbeat(address, record, expiry_s, now_s)
            except RpcError as exc:
                for each in self.servers():
                    self.remove(each.address)
                raise ConfigError(exc.text) from None
        return len(self._servers)


def _json(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


def _size(address: str, record: str) -> int:
    """Return about how many bytes a server takes on disk."""
    return len(_json([address, record]))


def _check_address(address: str) -> None:
    """Refuse an address that a list separated by commas cannot contain."""
    fit = address.isascii() and address.isprintable() and not set(address) & set(" ,;\"'\\<>")
    if not fit or not 0 < len(address) <= ADDRESS_BYTES_MAX:
        text = f"{address[:80]!r} is no address; write tcp@host:port, http@host:port, unix@/path"
        raise RpcError.from_errno(Errno.BAD_REQUEST, text)


def _full(limit: str) -> RpcError:
    text = f"the registry is full: {limit} are the limit"
    return RpcError(StatusCode.RESOURCE_EXHAUSTED, text, errno=Errno.LIMIT)


def _stored_servers(encoded: bytes) -> list[tuple[str, str, float]]:
    """Return address, record and expiry of each stored server.

    Raises:
        ConfigError: `ServerTable.encode` did not return these bytes.
    """
    checksum, _, body = encoded.partition(b"\n")
    body = body.removesuffix(b"\n")
    if checksum != b"%s%08x" % (STATE_MAGIC, zlib.crc32(body)):
        raise ConfigError("it is damaged, or no registry wrote it")
    found: Any = json.loads(body)
    if found["v"] != _STATE_VERSION:
        raise ConfigError(f"version {found['v']}; this libevrpc reads {_STATE_VERSION}")
    return [(address, record, expiry_s) for address, record, expiry_s in found["servers"]]
