"""The `file://` registry: a list of servers that a person or a deployment tool writes.

Either one server per line, with `#` comments::

    10.0.0.7:9998
    10.0.0.8:9998;weight=2;tags=red,blue;limit=8

or JSON: a list of such strings and of records (`record.py`), or an object with that list under
"servers". A record that names services is used for those alone.

To change the file, write another one and rename it over this one. If a file is found half written,
the error names the line, and the last valid list stays in use.
"""

import json
import os
import re
import stat
from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.textfile import decode_text
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import Endpoint, parse_endpoint
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE
from libevrpc.registry.record import announcement_of, endpoint_of
from libevrpc.registry.session import ConnectionlessSession, RegistryError
from libevrpc.registry.state_file import state_folder
from libevrpc.registry.targets import Target
from libevrpc.registry.watcher import SessionResolver, WatchPolicy
from libevrpc.system import system

EVERY_S = 1.0
"""How often the file is checked for a change."""
FILE_BYTES_MAX = 4 << 20
"""A longer file is not read."""
INCOMPLETE_S = 0.05
"""If the last line has no end, the file is checked again after this time: it may be growing."""
_REFRESH_S = 3600.0

_Version = tuple[int, int, int, int]
"""Changes whenever the file is written or replaced: mtime, size, inode, device."""


def resolver(target: Target, service: str, settings: ClientSettings) -> SessionResolver:
    """Return the resolver of a `file://` target. See `open_resolver`."""
    path, every_s = system.path_of_url(target.path), target.seconds("every", EVERY_S)
    policy = WatchPolicy(refresh_s=_REFRESH_S, settle_s=0.0)
    return SessionResolver(
        target.text,
        service,
        lambda: FileWatchSession(path, service, every_s),
        state_folder(settings.state_dir),
        policy,
    )


class FileWatchSession(ConnectionlessSession):
    """Reads a list from a file, and again when the file has changed. See `WatchSession`.

    Args:
        path: of the file.
        service: full name of the service; records that name only other services are skipped.
        every_s: how often the file is checked for a change.
    """

    def __init__(self, path: str, service: str, every_s: float = EVERY_S) -> None:
        super().__init__()
        self._path = path
        self._service = service
        self._every_s = every_s
        self._read_version: _Version | None = None

    def fetch(self) -> tuple[Endpoint, ...]:
        """See `WatchSession.fetch`."""
        encoded, self._read_version = self._read()
        if encoded and not encoded.endswith((b"\n", b"\n\0", b"]", b"}")):
            self.delay.wait(INCOMPLETE_S)
            if self._version() != self._read_version:
                line = encoded.count(b"\n") + 1
                raise RegistryError(f"{self._path}:{line}: the file is being written")
        return parse_servers(self._path, encoded, self._service)

    def others(self) -> set[str]:
        """See `WatchSession.others`."""
        return services_of(self._read()[0])

    def wait(self, timeout_s: float) -> bool:
        """See `WatchSession.wait`."""
        left_s = timeout_s
        while left_s > 0.0:
            if self._version() != self._read_version:
                return True
            if self.delay.wait(min(left_s, self._every_s)):
                return False
            left_s -= self._every_s
        return self._version() != self._read_version

    def _version(self) -> _Version | None:
        """Return the file's present version; None: it does not exist."""
        try:
            return _version_of(os.stat(self._path))
        except OSError:
            return None

    def _read(self) -> tuple[bytes, _Version]:
        """Return the content, and the version before it was read: later changes will be noticed."""
        try:
            # without O_NONBLOCK opening a FIFO would block until another process writes to it
            number = os.open(self._path, os.O_RDONLY | system.nonblocking_flag)
            try:
                found = os.fstat(number)
                if not stat.S_ISREG(found.st_mode):
                    raise RegistryError(f"{self._path} is no regular file")
                with open(number, "rb", closefd=False) as file:
                    encoded = file.read(FILE_BYTES_MAX + 1)
            finally:
                os.close(number)
        except OSError as exc:
            raise RegistryError(f"cannot read {self._path}: {exc.strerror}") from None
        if len(encoded) > FILE_BYTES_MAX:
            raise RegistryError(f"{self._path} is longer than {FILE_BYTES_MAX} bytes")
        return encoded, _version_of(found)


def _version_of(found: os.stat_result) -> _Version:
    return (found.st_mtime_ns, found.st_size, found.st_ino, found.st_dev)


def _is_json(text: str) -> bool:
    """Return whether `text` is a JSON list or object; lines may begin with an [IPv6 address]."""
    return re.match(r"\s*(\{|\[(?![\w.%]*:[\w:.%]*\]))", text) is not None


def parse_servers(path: str, encoded: bytes, service: str) -> tuple[Endpoint, ...]:
    """Read a list of servers. Any thread.

    Args:
        path: of the file, for messages.
        encoded: its content.
        service: full name of the service; records that name only other services are skipped.

    Raises:
        RegistryError: the list is invalid; the text names the line, or the position in the list.
    """
    try:
        text = decode_text(encoded, path)
    except ConfigError as exc:
        raise RegistryError(str(exc)) from None
    if not text.strip():
        raise RegistryError(f"{path} is empty; write one host:port per line, or [] for no server")
    return _of_json(path, text, service) if _is_json(text) else _of_lines(path, text)


def _of_lines(path: str, text: str) -> tuple[Endpoint, ...]:
    found: dict[str, Endpoint] = {}
    for number, line in enumerate(text.splitlines(), start=1):
        spelled = line.partition("#")[0].strip()
        if not spelled:
            continue
        if spelled.startswith("//"):
            hint = "JSON has none, a list of lines has #"
            raise RegistryError(f"{path}:{number}: // begins no comment: {hint}")
        try:
            endpoint = _parse_server(spelled)
            if endpoint.address in found:
                raise ConfigError(f"{endpoint.address} is listed twice")
        except ConfigError as exc:
            raise RegistryError(f"{path}:{number}: {exc}") from None
        found[endpoint.address] = endpoint
    return tuple(found.values())


def _parse_server(text: str) -> Endpoint:
    """Read ``host:port;weight=2;tags=a,b;limit=8``."""
    address, *options = text.split(";")
    given: dict[str, Any] = {}
    for option in options:
        key, _, value = (part.strip() for part in option.partition("="))
        parse = _OPTIONS.get(key)
        if parse is None:
            raise ConfigError(
                f"{key!r} is not an option of a server; options: {', '.join(_OPTIONS)}"
            )
        try:
            given[key] = parse(value)
        except ValueError:
            raise ConfigError(f"{key} {value!r} is not a number") from None
    return replace(parse_endpoint(address.strip()), **given)


def _parse_tags(value: str) -> tuple[str, ...]:
    return tuple(word for word in (part.strip() for part in value.split(",")) if word)


_OPTIONS: Mapping[str, Callable[[str], object]] = MappingProxyType(
    {"weight": float, "tags": _parse_tags, "limit": int}
)


def _of_json(path: str, text: str, service: str) -> tuple[Endpoint, ...]:
    try:
        found = json.loads(text)
    except json.JSONDecodeError as exc:
        raise RegistryError(f"{path}:{exc.lineno}: {exc.msg}") from None
    except ValueError as exc:  # a number with thousands of digits
        raise RegistryError(f"{path}: {exc}") from None
    except RecursionError:
        raise RegistryError(f"{path}: nested too deeply") from None
    if isinstance(found, dict):
        found = found.get("servers")
    if not isinstance(found, list):
        raise RegistryError(f'{path}: neither a list nor an object with a list "servers"')
    servers: dict[str, Endpoint] = {}
    for number, each in enumerate(found, start=1):
        try:
            endpoint = _of_item(each, service)
        except (ConfigError, RegistryError) as exc:
            raise RegistryError(f"{path}: server {number}: {exc}") from None
        if endpoint is None:
            continue
        if endpoint.address in servers:
            raise RegistryError(f"{path}: server {number}: {endpoint.address} is listed twice")
        servers[endpoint.address] = endpoint
    return tuple(servers.values())


def services_of(encoded: bytes) -> set[str]:
    """Return the services that a list of servers names; none if it is invalid. Any thread."""
    try:
        found = json.loads(encoded)
        servers = found["servers"] if isinstance(found, dict) else found
        announced = [announcement_of(each) for each in servers if isinstance(each, dict)]
    except ValueError, KeyError, TypeError, RecursionError, RegistryError:
        return set()
    return {service for each in announced for service in each.services}


def _of_item(found: object, service: str) -> Endpoint | None:
    """Return one server of a JSON list; None: it names services, but not `service`."""
    if isinstance(found, str):
        return _parse_server(found)
    announcement = announcement_of(found)
    if announcement.services and service not in (*announcement.services, INTERNAL_SERVICE):
        return None
    return endpoint_of(announcement)
