"""Record to whom a cluster's authority has given certificates, and check the names of newcomers.

Access rules match every host name in a certificate, and clients accept a server for any of them.
A name may therefore belong to one member only, even after its folder has been moved away.
"""

import ipaddress
import re
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Literal

import msgspec

from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import SERVER_NAME, format_address, is_host_name, parse_endpoint

AUTHORITY = "authority"
"""The folder of the authority, beside those of the members."""
CLIENT_PORT = 8899
CENTERS_MAX = 15
"""The most lines of a centers list."""

_NAME = re.compile(r"[a-z]([a-z0-9-]{0,61}[a-z0-9])?")
"""One label of a host name (RFC 1035, 2.3.1). TLS and some file systems ignore case."""
_CENTER_NAME = re.compile(r"center-[1-9][0-9]{0,3}")
_RESERVED = re.compile(rf"{AUTHORITY}|localhost|center-[0-9]+")


class Role(StrEnum):
    """What a member does. Only a user's edit makes one `RETIRED`, which keeps its names taken."""

    CENTER = "center"
    SERVICE = "service"
    ADMIN = "admin"
    CLIENT = "client"
    RETIRED = "retired"


@dataclass(slots=True)
class Member:
    """The holder of one certificate.

    Attributes:
        name: its identity, and the name of its folder.
        hosts: the host names and IP addresses for which its certificate is valid.
        port: the client port of a center, even a retired one; else 0. The peer port is one below.
    """

    name: str
    role: Role
    hosts: list[str] = field(default_factory=list)
    port: int = 0

    @property
    def certified_names(self) -> list[str]:
        """The alternative names of its certificate. The first is what handlers and logs show."""
        if self.role is Role.CENTER:
            return self.hosts
        shared = [SERVER_NAME] if self.role is Role.SERVICE else []
        return list(dict.fromkeys([self.name, *shared, *self.hosts]))

    @property
    def address(self) -> str:
        """A center's address for servers and clients."""
        return format_address(self.hosts[0], self.port)

    def line(self, public_key: str) -> str:
        """Return a center's line in the centers list."""
        number, host = self.name.removeprefix("center-"), self.address.rpartition(":")[0]
        return f"{number} {host} {self.port - 1} {self.port} {public_key}\n"


@dataclass(slots=True)
class Roster:
    """The members of a cluster.

    Attributes:
        format: the number of this stored format.
        install_dir: the folder that will hold the members' folders; empty: they stay in place.
    """

    format: Literal[1]
    install_dir: str
    members: list[Member]

    @property
    def current(self) -> dict[str, Member]:
        """The members that have not retired, by name."""
        return {each.name: each for each in self.members if each.role is not Role.RETIRED}

    def having(self, role: Role) -> list[Member]:
        """Return the members that have a role."""
        return [each for each in self.members if each.role is role]

    def add(self, member: Member) -> None:
        """Add a member.

        Raises:
            ConfigError: its name or one of its hosts is invalid or taken.
        """
        _check_name(member)
        if known := next((each for each in self.members if each.name == member.name), None):
            raise ConfigError(
                f"{member.name} exists already, with the role {known.role}; to change its rights,"
                " edit `register` in the centers' ini files or `allow` and `admins` in the"
                " services'; to renew its certificate, pass --renew"
            )
        self.check_hosts(member)
        if member.role is Role.CENTER and len(self.having(Role.CENTER)) == CENTERS_MAX:
            raise ConfigError(f"a cluster has at most {CENTERS_MAX} centers")
        self.members.append(member)

    def check_hosts(self, member: Member) -> None:
        """Raise ConfigError if the member's certificate would pass for that of another member."""
        if SERVER_NAME in member.hosts:
            raise ConfigError(f"{SERVER_NAME} is the name of all servers; it cannot be a host")
        for other in self.members:
            if other is not member:
                _check_pair(member, other)
                _check_pair(other, member)

    def encode(self) -> bytes:
        """Return the content of the roster's file."""
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"


def read_roster(path: Path) -> Roster:
    """Read a roster.

    Raises:
        ConfigError: the file is missing or damaged.
    """
    text = read_text(path)
    try:
        roster = msgspec.json.decode(text, type=Roster)
        for member in roster.members:
            _check_name(member)
            member.hosts = list(map(parse_host, member.hosts))
        centers = roster.having(Role.CENTER)
        if not centers or not all(each.hosts and each.port for each in centers):
            raise ConfigError("it needs centers, each with a host and a port")
    except (msgspec.DecodeError, ConfigError) as exc:
        raise ConfigError(f"{path} is damaged: {exc}") from None
    return roster


def parse_host(text: str) -> str:
    """Return a host name or an IP address as a certificate has it.

    Raises:
        ConfigError: the text is neither, or no other machine can connect to it.
    """
    try:
        address = ipaddress.ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        if is_host_name(text) and text.isascii():
            return text.lower().removesuffix(".")
        raise ConfigError(f"{text!r} is neither a host name nor an IP address") from None
    if address.is_unspecified or "%" in text:
        raise ConfigError(f"{text}: write the address that other machines connect to")
    return str(address)


def parse_center(name: str, text: str) -> Member:
    """Return the center at `HOST` or `HOST:CLIENT_PORT`.

    Raises:
        ConfigError: the address is invalid.
    """
    host, port = text.removeprefix("center://"), CLIENT_PORT
    if host.count(":") == 1 or "]:" in host:
        endpoint = parse_endpoint(host)
        host, port = endpoint.host, endpoint.port
    if port == 1:
        raise ConfigError(f"{text}: the port below the client port must be free for the peer port")
    return Member(name, Role.CENTER, [parse_host(host)], port)


def check_identity(name: str) -> None:
    """Raise ConfigError unless a text has the form of an identity."""
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{name!r} cannot be an identity: write up to 63 lower-case letters, digits and inner"
            " hyphens, with a letter first, such as billing-eu"
        )


def _check_name(member: Member) -> None:
    check_identity(member.name)
    if member.port:
        if not _CENTER_NAME.fullmatch(member.name):
            raise ConfigError(f"{member.name}: a center is named after its id, such as center-4")
    elif _RESERVED.fullmatch(member.name):
        raise ConfigError(f"the name {member.name} is reserved; choose another")


def _check_pair(one: Member, other: Member) -> None:
    """Raise ConfigError if `one` has a host that stands for `other`. Services may share hosts."""
    if other.port and one.port:
        if one.role is other.role and one.hosts == other.hosts and abs(one.port - other.port) < 2:
            raise ConfigError(
                f"{one.name} and {other.name} would share a port of {one.hosts[0]}; each needs its"
                " client port and the one below"
            )
    elif other.name in one.hosts:
        raise ConfigError(
            f"{other.name} would be both an identity and a host of {one.name}, so that one could"
            " pose as the other; choose another name"
        )
    elif other.port and (shared := set(one.hosts) & set(other.hosts)):
        raise ConfigError(
            f"{shared.pop()} would be a host of both {other.name} and {one.name}, which could then"
            " pose as that center; use another name of that machine"
        )
