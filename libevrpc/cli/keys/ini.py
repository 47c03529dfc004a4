"""Write the ini file of a cluster's member, and add to the rules of one that exists."""

import bisect
import re
from collections.abc import Sequence
from pathlib import Path, PurePosixPath, PureWindowsPath

from libevrpc.config.inifile import parse_ini
from libevrpc.config.kinds import KINDS
from libevrpc.config.loading import parse_value, place_in
from libevrpc.config.patterns import ANY, patterns_of_service, read_rules
from libevrpc.config.quotes import plain_value
from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import SERVER_NAME

INI = "libevrpc.ini"
AUTHORITY_CERTIFICATE = "ca.pem"
CERTIFICATE = "tls.pem"
KEY = "tls.key"
CENTER_KEY = "center.key"
NOBODY_REGISTERS = f"{ANY}="
"""Without any rule, the centers would let every member register any service."""

_NO_RESTART = "# An edit of the rules in this file needs no restart.\n"
_SERVICE = re.compile(r"[\w-]+(\.[\w-]+)*")
_METHOD = re.compile(r"(.*\.)?[A-Z]\w*\.[a-z]\w*")
"""Centers refuse to start with a rule of this form."""


class ListSetting:
    """A setting with several values in an ini file, which a user may have edited.

    Attributes:
        values: None if the file lacks the setting.

    Raises:
        ConfigError: the file is missing or damaged.
    """

    def __init__(self, path: Path, section: str, name: str) -> None:
        self._text = read_text(path)
        sections = parse_ini(self._text, str(path))
        if section not in sections:
            raise ConfigError(f"{path} has no section [{section}]; restore it from its host")
        self._section, self._name = section, name
        self._written = sections[section].get(name, "")
        self.place = place_in(str(path), section)
        try:
            values = parse_value(KINDS[section], name, self._written) if self._written else ()
        except ConfigError as exc:
            raise ConfigError(f"{self.place}: {exc}") from None
        assert isinstance(values, tuple)
        self.values: list[str] | None = list(values) if name in sections[section] else None

    def text_with(self, values: Sequence[str]) -> str:
        """Return the file's text with other values. All other lines and all comments stay."""
        lines = self._text.splitlines(keepends=True)
        index = line_of(lines, self._section, self._name)
        comment = self._written.removeprefix(plain_value(self._written))
        gap = " " if comment[:1].strip() else ""
        line = f"{self._name} = {', '.join(values)}{gap}{comment}"
        lines[index] = lines[index].replace(lines[index].strip(), line)
        return "".join(lines)


def line_of(lines: Sequence[str], section: str, key: str) -> int:
    """Return the index of a key's line in a valid ini file, which configparser does not keep."""

    def has_key(index: int) -> bool:
        return key in parse_ini("".join(lines[: index + 1]), "").get(section, ())

    return bisect.bisect_left(range(len(lines)), True, key=has_key)


def check_service(service: str) -> None:
    """Raise ConfigError unless a text can be the service in a rule of `register`."""
    if not _SERVICE.fullmatch(service) or _METHOD.fullmatch(service):
        raise ConfigError(f"--serves {service!r}: name a whole service, as in Stock or shop.Stock")


def missing_rules(register: ListSetting, name: str, services: Sequence[str]) -> list[str]:
    """Return the rules that a center lacks to let `name` register its services.

    Raises:
        ConfigError: a rule is damaged, or gives one of the services to another identity.
    """
    try:
        rules = read_rules("register", register.values or (), "Stock=stock")
    except ConfigError as exc:
        raise ConfigError(f"{register.place}: {exc}") from None
    for service in services:
        for rule, owners in rules.items():
            overlaps = rule in patterns_of_service(service) or service in patterns_of_service(rule)
            if rule != ANY and overlaps and name not in owners.split():
                raise ConfigError(
                    f"{register.place}: the rule {rule}={owners} covers {service} already; replicas"
                    " share one folder, and another identity needs that rule removed"
                )
    return [f"{service}={name}" for service in services if service not in rules]


def check_install_dir(folder: str) -> None:
    """Raise ConfigError unless a path is absolute on some system, or starts at a home folder."""
    is_absolute = PurePosixPath(folder).is_absolute() or PureWindowsPath(folder).is_absolute()
    if not (is_absolute or folder.startswith("~")):
        raise ConfigError(f"--install-dir {folder!r}: write an absolute path, as in /etc/libevrpc")


def center_section(folder: str, register: Sequence[str]) -> str:
    """Return the settings of a center whose files will be in `folder`."""
    return (
        "[center]\n"
        f"key_file = {_path(folder, CENTER_KEY)}\n"
        f"{_tls_lines(folder)}"
        "# Who may register which service, as SERVICE=IDENTITY. `*=` closes all other services.\n"
        f"register = {', '.join(register)}\n"
        f"{_NO_RESTART}"
    )


def server_section(folder: str, target: str, callers: Sequence[str], admins: Sequence[str]) -> str:
    """Return the settings of a server whose files will be in `folder`."""
    return (
        "[server]\n"
        f"registry = {target}\n"
        f"{_tls_lines(folder)}"
        "# Who may call, as METHOD=IDENTITIES or SERVICE=IDENTITIES. `*` stands for all.\n"
        f"allow = {ANY}={' '.join(callers) or ANY}\n"
        "# Who may drain this server and change its weight.\n"
        f"admins = {', '.join(admins)}".rstrip()
        + f"\n{_NO_RESTART}\n"
    )


def client_section(folder: str, target: str) -> str:
    """Return the settings of a client whose files will be in `folder`."""
    return (
        "[client]\n"
        f"target = {target}\n"
        f"{_tls_lines(folder)}"
        "# Every server's certificate has this name, whatever its address is.\n"
        f"tls_server_name = {SERVER_NAME}\n"
    )


def _tls_lines(folder: str) -> str:
    return (
        f"tls_ca_file = {_path(folder, AUTHORITY_CERTIFICATE)}\n"
        f"tls_cert_file = {_path(folder, CERTIFICATE)}\n"
        f"tls_key_file = {_path(folder, KEY)}\n"
    )


def _path(folder: str, name: str) -> str:
    """Return the path of a file as an ini value, in quotes if a part would be a comment."""
    path = f"{folder}/{name}"
    quote = "'" if '"' in path else '"'
    if path.isprintable():
        if plain_value(path) == path:
            return path
        if quote not in path:
            return f"{quote}{path}{quote}"
    raise ConfigError(f"an ini file cannot hold the path {path!r}; choose another --install-dir")
