"""`RuleFile`: takes changed access rules from the ini file of a running server or center."""

import contextlib
import dataclasses
import logging
import mmap
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from libevrpc.config.credentials import file_state
from libevrpc.config.inifile import parse_ini, salvage_list
from libevrpc.config.loading import FILE_PLACE, is_overridden, place_in, values_in
from libevrpc.config.patterns import ACCESS_SETTINGS, ANY, common_rules
from libevrpc.config.rules import MisfitError, require
from libevrpc.config.textfile import read_text, salvage_text
from libevrpc.errors import ConfigError

if TYPE_CHECKING:
    from libevrpc.config.center_settings import CenterSettings
    from libevrpc.config.server_settings import ServerSettings

log = logging.getLogger(__name__)

_OF_IDENTITIES = ("token_file", "tls", "tls_ca_file", "tls_client_cert")
"""The settings that decide which names the callers have."""


class RuleFile[Kind: ServerSettings | CenterSettings]:
    """Reads the file again after each change. One thread at a time may use it.

    An unusable file admits no further caller, but still shuts out those whom it lacks.

    Args:
        settings: with which the program has started. Their `places` have `FILE_PLACE`.
        names: the settings that may change, unless an argument or a variable has set them.
        check: raises ConfigError for rules with which the program would not start.
        apply: puts new rules into effect.
    """

    POLL_EVERY_S = 0.5

    def __init__(
        self,
        settings: Kind,
        names: tuple[str, ...],
        check: Callable[[Kind], object],
        apply: Callable[[Kind], object],
    ) -> None:
        self._applied = self._started = settings  # Only the latter knows its values' origins.
        self._check = check
        self._apply = apply
        self._path = settings.places()[FILE_PLACE]
        self._names = [each for each in names if not is_overridden(settings, each)]
        # A file that has not changed causes no warning, even if the program gives up its rights.
        self._polled = self._warned = file_state(self._path)
        self._taken: object = None
        self._has_changed = mmap.mmap(-1, 1)  # Forked processes share this byte.

    def start(self) -> None:
        """Apply the file as it is now. A program may have deleted it after reading its settings.

        Raises:
            ConfigError: it is missing or damaged, and another process has taken changes from it.
                The fork of a parent with older rules must not admit a caller again.
        """
        try:
            self._take(self._read())
        except ConfigError:
            if self._has_changed[0]:
                raise

    def poll(self) -> None:
        """Apply the file if it has changed, and has then stayed the same since the last call."""
        earlier, state = self._polled, file_state(self._path)
        self._polled = state
        if not self._names or state in (None, self._taken) or state != earlier:
            return
        try:
            settings = self._read()
        except ConfigError as exc:  # The next call tries again: descriptors may have been scarce.
            if state != self._warned:
                log.warning("only callers whom the old and the new rules admit remain: %s", exc)
                self._narrow(waits=any(e in _OF_IDENTITIES for e in getattr(exc, "names", ())))
            self._warned = state
            return
        if file_state(self._path) == state:
            self._taken = state
            self._take(settings)

    def _read(self) -> Kind:
        """Return the settings with the file's rules, or raise ConfigError."""
        old, text = self._applied, read_text(self._path)
        values = values_in(parse_ini(text, self._path), self._path).get(old.SECTION, {})
        rules: dict[str, Any] = {name: values.get(name, ()) for name in self._names}
        changed = {name: value for name, value in rules.items() if value != getattr(old, name)}
        if not changed:
            return old
        try:
            self._check_file(values, changed)
            self._check(new := dataclasses.replace(old, **changed))
        except ConfigError as exc:
            place = place_in(self._path, old.SECTION)
            raise MisfitError(f"{place}: {exc}", getattr(exc, "names", ())) from exc
        return new

    def _narrow(self, waits: bool) -> None:
        """Shut out the callers whom an unusable file lacks.

        If the file `waits` for a restart, so do a program's first rules: nobody has their names.
        """
        text = salvage_text(self._path)
        for name in self._names if file_state(self._path) == self._polled else ():
            old, new = getattr(self._applied, name), salvage_list(text, self._applied.SECTION, name)
            if name not in ACCESS_SETTINGS:
                kept = tuple(
                    each for each in " ".join(old).split() if each in " ".join(new).split()
                )
            elif old or (any(new) and not waits):
                kept = common_rules(name, old or [f"{ANY}={ANY}"], new)
            else:
                continue
            for rules in (kept, (f"{ANY}=",)):  # A center may refuse one of the new rules.
                values: dict[str, Any] = {name: rules}
                with contextlib.suppress(ConfigError):
                    self._take(dataclasses.replace(self._applied, **values))
                    break

    def _check_file(self, values: dict[str, object], changed: Iterable[str]) -> None:
        """Raise ConfigError if the file may be half written, or is meant for the next start."""
        old = self._applied
        require(bool(values), "the section is missing or empty")
        for name in changed:
            if name in ACCESS_SETTINGS and not values.get(name):
                cause = f"it has no rule in {name}, which would admit everyone"
                raise ConfigError(f"{cause}; if you mean that, write {name} = *=*")
        for name in (each for each in _OF_IDENTITIES if each in values):
            # Rules for identities that nobody has yet would shut out every caller.
            deciding = "tls" if name == "tls_ca_file" and self._started.tls == "off" else name
            is_same = is_overridden(self._started, deciding) or values[name] == getattr(old, name)
            require(is_same, f"{name} has changed too, which needs a restart", name)

    def _take(self, settings: Kind) -> None:
        changed = [e for e in self._names if getattr(settings, e) != getattr(self._applied, e)]
        if changed:
            self._has_changed[0] = 1
            self._apply(settings)
            self._applied = settings
            log.info("took the changed %s from %s", " and ".join(changed), self._path)
