"""Frames, modules and hosts of Lars. Pure.

A frame is a message id and the length of the body, as little-endian 32-bit integers, and the body.
libevrpc/proto/lars.proto has the bodies.
"""

import struct
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from typing import NamedTuple

from google.protobuf.message import Message

from libevrpc.errors import ProtocolError, UsageError
from libevrpc.gen import lars_pb2

GET_ROUTE, ROUTE, REPORT_STATUS, GET_HOST, HOST, REPORT, API_GET_ROUTE, API_ROUTE = range(1, 9)
"""Message ids."""
OK, OVERLOADED, SYSTEM_ERROR, NO_MODULE = range(4)
"""Return codes of GET_HOST."""

HEADER_BYTES = 8
FRAME_BYTES_MAX = 65535
BODY_BYTES_MAX = FRAME_BYTES_MAX - HEADER_BYTES
AGENT = "127.0.0.1:8888"
AGENT_PORTS = 3
"""An agent has consecutive ports; a module belongs to number (modid + cmdid) mod 3."""
ID_MAX = 2**31 - 1
HOSTS_MAX = 2000
"""Most hosts of a module: the report about all of them, 31 bytes each, must fit one frame."""
IP_MIN, IP_MAX = 0x01000000, 0xDFFFFFFF
"""Outside are 0.0.0.0/8, multicast and reserved addresses (RFC 6890, RFC 5771)."""
PORT_MAX = 65535

Module = tuple[int, int]
"""modid and cmdid."""
Route = tuple[int, ...]
"""The hosts of a module. A host is one number, ``ip << 16 | port``, which takes little memory."""

_HEADER = struct.Struct("<ii")
pack_header, unpack_header = _HEADER.pack, _HEADER.unpack_from
_MASK = 0xFFFFFFFF


class CallCounts(NamedTuple):
    """What a report has about one host, named as the columns of ServerCallStatus."""

    modid: int
    cmdid: int
    ip: int
    port: int
    caller: int
    succ_cnt: int
    err_cnt: int
    ts: int
    overload: bool
    incremental: bool

    @property
    def key(self) -> tuple[int, ...]:
        """The module, host and caller, which are the primary key of that table."""
        return self.modid, self.cmdid, self.ip, self.port, self.caller


def encode_frame(message_id: int, body: bytes) -> bytes:
    """Return a message as it is sent.

    Raises:
        UsageError: the body is too long.
    """
    if len(body) > BODY_BYTES_MAX:
        raise too_long(body)
    return pack_header(message_id, len(body)) + body


def too_long(body: bytes) -> UsageError:
    """Return the error of a body that no frame can hold."""
    return UsageError(f"a message of {len(body)} bytes; at most {BODY_BYTES_MAX} are possible")


def encode_body(message: Message) -> bytes:
    """Return the body of a message of lars.proto, which is never empty.

    An original server aborts if a read ends with an empty body (lars_reactor/src/tcp_conn.cpp,
    do_read). Protobuf omits zeros, so field 1, a number in every message, is then written as 0.
    """
    return message.SerializeToString() or b"\x08\x00"


def decode_datagram(data: bytes) -> tuple[int, bytes]:
    """Return message id and body.

    Raises:
        ProtocolError: the datagram is not exactly one frame.
    """
    if len(data) >= HEADER_BYTES:
        message_id, length = unpack_header(data)
        if length == len(data) - HEADER_BYTES:
            return message_id, data[HEADER_BYTES:]
    raise ProtocolError(f"a datagram of {len(data)} bytes is not one whole message")


class StreamDecoder:
    """Cuts the bytes of a connection into messages; `rest` keeps less than one frame."""

    rest = b""

    def receive_data(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield id and body of each message that is complete now.

        Raises:
            ProtocolError: at a header with an impossible length.
        """
        data, start = self.rest + data, 0
        while len(data) - start >= HEADER_BYTES:
            message_id, length = unpack_header(data, start)
            if not 0 <= length <= BODY_BYTES_MAX:
                raise ProtocolError(f"a header announces {length} bytes, limit {BODY_BYTES_MAX}")
            end = start + HEADER_BYTES + length
            if end > len(data):
                break
            yield message_id, data[end - length : end]
            start = end
        self.rest = data[start:]


def parse_module(text: str) -> Module | None:
    """Read ``MODID.CMDID``; return None if `text` is something else."""
    modid, _, cmdid = text.partition(".")
    for each in (modid, cmdid):
        if not (each.isascii() and each.isdecimal() and len(each) <= 10 and int(each) <= ID_MAX):
            return None
    return int(modid), int(cmdid)


def parse_host(ip: str, port: int) -> int | None:
    """Return the host of a dotted address and a port; None if no server can have them."""
    try:
        return decode_host(int(IPv4Address(ip)), port)
    except ValueError:
        return None


def split_host(host: int) -> tuple[str, int]:
    """Return the dotted address and the port."""
    return f"{host >> 40}.{host >> 32 & 255}.{host >> 24 & 255}.{host >> 16 & 255}", host & PORT_MAX


def format_host(host: int) -> str:
    """Return ``ip:port``."""
    return "{}:{}".format(*split_host(host))


def decode_host(ip: int, port: int, swapped: bool = False) -> int | None:
    """Return the host of a message's fields; None if no server can have them."""
    ip = _swap(ip & _MASK) if swapped else ip & _MASK
    return ip << 16 | port if IP_MIN <= ip <= IP_MAX and 0 < port <= PORT_MAX else None


def encode_host(host: int, swapped: bool = False) -> tuple[int, int]:
    """Return the fields `ip`, which is signed, and `port`."""
    ip = _swap(host >> 16) if swapped else host >> 16
    return ip - (ip >> 31 << 32), host & PORT_MAX


def encode_route(module: Module, hosts: Iterable[int] | None, swapped: bool = False) -> bytes:
    """Return the body of ROUTE and API_ROUTE; `hosts` is None while they are unknown."""
    message = lars_pb2.GetRouteResponse(modid=module[0], cmdid=module[1], pending=hosts is None)
    for host in hosts or ():
        each = message.host.add()
        each.ip, each.port = encode_host(host, swapped)
    return encode_body(message)


def decode_counts(report: lars_pb2.ReportStatusRequest) -> list[CallCounts]:
    """Return the results of a report, without those of impossible hosts."""
    module, caller = (report.modid, report.cmdid), report.caller & _MASK
    return [
        CallCounts(
            *module,
            each.ip & _MASK,
            each.port,
            caller,
            each.succ,
            each.err,
            report.ts,
            each.overload,
            report.incremental,
        )
        for each in report.results
        if decode_host(each.ip, each.port)
    ]


def murmur_hash(data: bytes) -> int:
    """Return the 32-bit MurmurHash2 of `data`, with seed 97."""
    factor, whole = 0x5BD1E995, len(data) & ~3
    value = 97 ^ len(data)
    for (word,) in struct.iter_unpack("<I", data[:whole]):
        mixed = word * factor & _MASK
        value = (value * factor ^ (mixed ^ mixed >> 24) * factor) & _MASK
    if whole < len(data):
        value = (value ^ int.from_bytes(data[whole:], "little")) * factor & _MASK
    value = (value ^ value >> 13) * factor & _MASK
    return value ^ value >> 15


def _swap(ip: int) -> int:
    return int.from_bytes(ip.to_bytes(4, "big"), "little")
