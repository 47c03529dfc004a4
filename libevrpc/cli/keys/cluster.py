"""Make and change the folder of a cluster, which has a folder for each member and the authority."""

import contextlib
import os
import secrets
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path

from libevrpc.cli.keys import certificates, curve, ini
from libevrpc.cli.keys.certificates import Authority, Key
from libevrpc.cli.keys.changes import LOCK, SECRET_MODE, Changes, locked
from libevrpc.cli.keys.roster import (
    AUTHORITY,
    Member,
    Role,
    Roster,
    check_identity,
    parse_center,
    parse_host,
    read_roster,
)
from libevrpc.config.credentials import NOTES
from libevrpc.config.spelling import nearest
from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError

AUTHORITY_KEY = "ca.key"
ROSTER = "roster.json"
CENTERS_LIST = "centers_list"
BUNDLE = "browser.p12"
BUNDLE_PASSWORD = "browser.password"
PASSWORD_BYTES = 16


class Cluster:
    """Plans the changes of one command. `new_cluster` and `open_cluster` make one and apply them.

    Attributes:
        notes: what the user must know or do next, one sentence each.
        end: when the new certificates expire.
        install_dir: the folder that will hold the new members' folders.
    """

    def __init__(self, root: Path, roster: Roster, authority: Authority, install_dir: str) -> None:
        self.root, self.roster, self.authority = root, roster, authority
        self.install_dir = install_dir or roster.install_dir or os.path.abspath(root)
        ini.check_install_dir(self.install_dir)
        self.changes = Changes()
        self.notes: list[str] = []
        self.end: datetime = authority.end

    def add_first_centers(self, addresses: Sequence[str]) -> None:
        """Add the centers of a new cluster, with ids from 1."""
        centers = [parse_center(f"center-{n}", each) for n, each in enumerate(addresses, start=1)]
        self._add_centers(centers, "# id host peer_port client_port public_key\n", None)

    def add_center(self, name: str, address: str) -> None:
        """Add a center with the list and the rules of the newest one, whose files do not change."""
        center = parse_center(name, address)
        folders = (self.root / each.name for each in reversed(self.roster.having(Role.CENTER)))
        model = next(filter(os.path.isdir, folders), None)
        if model is None:
            raise ConfigError(f"{self.root} has no center's folder; copy one back from its host")
        rules = ini.ListSetting(model / ini.INI, "center", "register").values
        self._add_centers([center], read_text(model / CENTERS_LIST).rstrip() + "\n", rules)
        self.notes.append(
            f"before {name} starts, all centers need its {CENTERS_LIST} and a higher"
            ' list_generation; follow "Add, remove or replace a center" in the manual'
        )

    def add_service(
        self, name: str, services: Sequence[str], callers: Sequence[str], hosts: Sequence[str]
    ) -> None:
        """Add an identity that may register `services`, and that `callers` or else all may call."""
        for service in services:
            ini.check_service(service)
        for caller in callers:
            check_identity(caller)
        folder = self._add(Member(name, Role.SERVICE, list(map(parse_host, hosts))))
        self._refuse_hosts_among(callers, "--callers", self.roster.members)
        admins = [each.name for each in self.roster.having(Role.ADMIN)]
        self.notes.append(f"{name} may be called by {', '.join(callers) or 'every identity'}")
        if unknown := [each for each in callers if each not in self.roster.current]:
            self.notes.append(f"these callers have no identity yet: {', '.join(unknown)}")
        text = ini.server_section(folder, self._target, callers, admins)
        self.changes.put(
            self.root / name / ini.INI, text + ini.client_section(folder, self._target)
        )
        for path, setting in self._settings(Role.CENTER, "center", "register"):
            # A first rule would make all other members read-only.
            if not setting.values:
                self.notes.append(f"{path} has no register rules, so anyone may register anything")
            elif rules := ini.missing_rules(setting, name, services):
                self.changes.put(path, setting.text_with([*setting.values, *rules]))
        self._note_copies()

    def add_client(self, name: str, *, is_admin: bool, for_browser: bool) -> None:
        """Add an identity that only calls. An admin may also steer every server."""
        folder = self._add(Member(name, Role.ADMIN if is_admin else Role.CLIENT), for_browser)
        self.changes.put(self.root / name / ini.INI, ini.client_section(folder, self._target))
        if not is_admin:
            return
        for path, setting in self._settings(Role.SERVICE, "server", "admins"):
            if setting.values is None:
                self.notes.append(f"{path} has no setting admins, so {name} cannot steer there")
            elif name not in setting.values:
                self.changes.put(path, setting.text_with([*setting.values, name]))
        self._note_copies()

    def renew(self, name: str, hosts: Sequence[str], *, for_browser: bool) -> None:
        """Renew one certificate, and make it valid for further `hosts`."""
        current = self.roster.current
        if name not in current:
            raise ConfigError(f"{self.root} has no identity {name!r}{nearest(name, current)}")
        member = current[name]
        if hosts and member.role is not Role.SERVICE:
            raise ConfigError(f"--hosts is for a service, and {name} has the role {member.role}")
        if for_browser and member.role in (Role.SERVICE, Role.CENTER):
            raise ConfigError(f"--browser is for a person, and {name} is a {member.role}")
        member.hosts = list(dict.fromkeys([*member.hosts, *map(parse_host, hosts)]))
        self.roster.check_hosts(member)
        self._check_rules_for(member)
        self._renew(member, for_browser)
        self._note_copies()

    def renew_all(self) -> None:
        """Renew every certificate whose folder is here, and in its last year the authority's."""
        if self.authority.ends_soon:
            self.authority = self.authority.extended()
            self._put_authority_certificate(self.root / AUTHORITY)
        for name, member in self.roster.current.items():
            if os.path.isdir(self.root / name):
                self._renew(member, for_browser=False)
            else:
                self.notes.append(f"{name} was not renewed, because its folder is not here")
        if not self.changed_files:
            raise ConfigError(f"{self.root} has no folder to renew; copy them back from the hosts")
        self._note_copies()

    def put_authority(self) -> None:
        """Add the folder of a new authority."""
        folder = self.root / AUTHORITY
        self.changes.add_folder(folder)
        key = certificates.pem_of_key(self.authority.key)
        self.changes.put(folder / AUTHORITY_KEY, key, SECRET_MODE)
        self.changes.put(folder / LOCK, "", SECRET_MODE)
        self._put_authority_certificate(folder)
        self.notes.append(
            f"keep {folder} private and copy it to no host: it can issue any identity"
        )

    def apply(self) -> None:
        """Write all changes."""
        if self.authority.ends_soon:
            self.notes.append(f"the authority ends on {self.authority.end:%Y-%m-%d}; {self._cure}")
        # The roster comes last, so that it names no member whose files a killed command has lost.
        self.changes.put(self.root / AUTHORITY / ROSTER, self.roster.encode())
        self.changes.apply()
        self.notes += self.changes.notes

    @property
    def changed_files(self) -> list[Path]:
        """The files of earlier members that have changed, and that their hosts need."""
        others = {self.root, self.root / AUTHORITY, *self.changes.folders}
        return [path for path in self.changes.files if path.parent not in others]

    @property
    def new_folders(self) -> dict[Path, str]:
        """The folder of each new member, and where its settings expect it."""
        folders = (self.root / each.name for each in self.roster.members)
        return {
            each: self._installed(each.name) for each in folders if each in self.changes.folders
        }

    @property
    def _target(self) -> str:
        return "center://" + ",".join(each.address for each in self.roster.having(Role.CENTER))

    @property
    def _cure(self) -> str:
        return f"extend it with `libevrpc keygen cluster {self.root} --renew`"

    def _installed(self, name: str) -> str:
        return self.install_dir.rstrip("/\\") + f"/{name}"

    def _add_centers(
        self, centers: list[Member], centers_list: str, rules: list[str] | None
    ) -> None:
        for center in centers:
            text = ini.center_section(self._add(center), rules or [ini.NOBODY_REGISTERS])
            self.changes.put(self.root / center.name / ini.INI, text)
            public, secret = curve.new_key_pair()
            text = f"# {NOTES['key_file']}\n{secret}\n"
            self.changes.put(self.root / center.name / ini.CENTER_KEY, text, SECRET_MODE)
            centers_list += center.line(public)
        for center in centers:
            self.changes.put(self.root / center.name / CENTERS_LIST, centers_list)

    def _add(self, member: Member, for_browser: bool = False) -> str:
        """Add a member's folder with its key and certificates; return its installed path."""
        self.roster.add(member)
        self._check_rules_for(member)
        folder, key = self.root / member.name, certificates.new_key()
        self.changes.add_folder(folder)
        self.changes.put(folder / ini.KEY, certificates.pem_of_key(key), SECRET_MODE)
        self._put_authority_certificate(folder)
        self._certify(member, key, for_browser)
        return self._installed(member.name)

    def _check_rules_for(self, member: Member) -> None:
        """Raise ConfigError if a service's `allow` rules name one of a member's hosts."""
        for service in self.roster.having(Role.SERVICE) if member.hosts else ():
            if os.path.isfile(path := self.root / service.name / ini.INI):
                allow = ini.ListSetting(path, "server", "allow")
                callers = " ".join(rule.partition("=")[2] for rule in allow.values or ())
                self._refuse_hosts_among(callers.split(), allow.place, [member])

    @staticmethod
    def _refuse_hosts_among(callers: Sequence[str], place: str, members: list[Member]) -> None:
        """Raise ConfigError if a caller is a host: each name in a certificate is an identity."""
        for member in members:
            # A name with a dot can be no identity, so such a rule is meant for that host.
            hosts = (each for each in member.hosts if each != member.name and "." not in each)
            for host in (each for each in hosts if each in callers):
                raise ConfigError(
                    f"{place}: {host} is a caller, and as a host of {member.name} it would let that"
                    " one call too; use another name"
                )

    def _renew(self, member: Member, for_browser: bool) -> None:
        """Certify a member's key again. With a new key, the two files would briefly not match."""
        folder = self.root / member.name
        key = certificates.read_key(folder / ini.KEY)
        self._certify(member, key, for_browser or os.path.exists(folder / BUNDLE))
        trusted = folder / ini.AUTHORITY_CERTIFICATE
        if text := self.authority.updated_trust(trusted):
            self.changes.put(trusted, text)

    def _certify(self, member: Member, key: Key, for_browser: bool) -> None:
        if self.authority.has_expired:
            raise ConfigError(
                f"the authority expired on {self.authority.end:%Y-%m-%d}; {self._cure}"
            )
        folder, serves = self.root / member.name, member.role in (Role.CENTER, Role.SERVICE)
        certificate = self.authority.issue(key, member.name, member.certified_names, serves=serves)
        self.end = certificate.not_valid_after_utc
        self.changes.put(folder / ini.CERTIFICATE, certificates.pem_of_certificate(certificate))
        if for_browser:
            password = secrets.token_hex(PASSWORD_BYTES)
            bundle = certificates.browser_bundle(member.name, key, certificate, password)
            self.changes.put(folder / BUNDLE, bundle, SECRET_MODE)
            self.changes.put(folder / BUNDLE_PASSWORD, f"{password}\n", SECRET_MODE)
            self.notes.append(
                f"import {folder / BUNDLE} in the browser with the password in {BUNDLE_PASSWORD},"
                f" and trust {ini.AUTHORITY_CERTIFICATE}"
            )

    def _put_authority_certificate(self, folder: Path) -> None:
        text = certificates.pem_of_certificate(self.authority.certificate)
        self.changes.put(folder / ini.AUTHORITY_CERTIFICATE, text)

    def _settings(
        self, role: Role, section: str, name: str
    ) -> Iterator[tuple[Path, ini.ListSetting]]:
        """Yield the ini file of each member of a role with one of its settings."""
        for member in self.roster.having(role):
            path = self.root / member.name / ini.INI
            if os.path.isdir(path.parent):
                yield path, ini.ListSetting(path, section, name)
            else:
                self.notes.append(f"{path.parent} is not here, so edit {name} on its hosts")

    def _note_copies(self) -> None:
        if self.changed_files:
            self.notes.append("copy the changed files to their hosts; nothing needs a restart")


@contextlib.contextmanager
def new_cluster(root: Path, install_dir: str) -> Iterator[Cluster]:
    """Yield a cluster without members, and write it at the end of the block.

    Raises:
        ConfigError: `root` is neither new nor an empty folder, or cannot be written.
    """
    cluster = Cluster(root, Roster(1, install_dir, []), certificates.new_authority(), install_dir)
    if not _is_empty_folder(root):
        cluster.changes.add_folder(root)
    cluster.changes.put(root / ".gitignore", "# These folders hold secret keys.\n*\n")
    cluster.put_authority()
    yield cluster
    cluster.apply()


@contextlib.contextmanager
def open_cluster(root: Path, install_dir: str) -> Iterator[Cluster]:
    """Yield the cluster in a folder, and write its changes at the end of the block.

    Raises:
        ConfigError: `root` holds no cluster, or a file is damaged or cannot be written.
    """
    folder = root / AUTHORITY
    with locked(folder):
        authority = certificates.read_authority(
            folder / AUTHORITY_KEY, folder / ini.AUTHORITY_CERTIFICATE
        )
        cluster = Cluster(root, read_roster(folder / ROSTER), authority, install_dir)
        yield cluster
        cluster.apply()


def _is_empty_folder(path: Path) -> bool:
    try:
        return not os.listdir(path)
    except OSError:
        return False
