"""`RuleFile`: takes changed access rules from the ini file of a running server or center."""

import logging
from collections.abc import Callable

from libevrpc.config.base import Settings
from libevrpc.config.credentials import Reloading
from libevrpc.config.loading import FILE_PLACE, is_overridden, reread
from libevrpc.config.patterns import ACCESS_SETTINGS
from libevrpc.errors import ConfigError

log = logging.getLogger(__name__)


class RuleFile[Kind: Settings]:
    """Reads the file again after each change. One thread at a time may use it.

    Args:
        settings: with which the program has started.
        names: the settings that may change.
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
        self._first = self._applied = self._polled = settings
        self._is_valid = True
        self._check = check
        self._apply = apply
        self._path = settings.places().get(FILE_PLACE, "")
        fixed = [each for each in names if is_overridden(settings, each)]
        self._names = [each for each in names if self._path and each not in fixed]
        if not self._path:
            log.warning("reload_rules has no effect: this program has no ini file")
        elif fixed:
            text = "reload_rules does not change %s, since an argument or a variable sets it"
            log.warning(text, " or ".join(fixed))

    def start(self) -> None:
        """Apply the file as it is now.

        Raises:
            ConfigError: it is damaged. This process may be the fork of a parent that still has the
                rules of its own start, which must not admit a caller again.
        """
        self._latest = Reloading("set of access rules", [self._path], self._read)
        self._apply_changes(self._latest())

    def poll(self) -> None:
        """Apply the file if it has changed, and has then stayed the same since the last call."""
        # An editor may have written only a part, whose rules could admit more than the whole.
        earlier, self._polled = self._polled, self._latest()
        if earlier is self._polled and self._is_valid:
            self._apply_changes(earlier)

    def _read(self) -> Kind:
        if not self._names:
            return self._first
        was_valid, self._is_valid = self._is_valid, False
        settings = reread(self._first, self._names)
        for name in (each for each in ACCESS_SETTINGS if each in self._names):
            if getattr(self._applied, name) and not getattr(settings, name):
                text = f"it has no rule in {name}, which would admit everyone"
                raise ConfigError(f"{self._path}: {text}; if you mean that, write {name} = *=*")
        with settings.located(self._names[0]):
            self._check(settings)
        if not was_valid:
            log.info("%s is valid again", self._path)
        self._is_valid = True
        return settings

    def _apply_changes(self, settings: Kind) -> None:
        changed = [e for e in self._names if getattr(settings, e) != getattr(self._applied, e)]
        if changed:
            self._apply(settings)
            self._applied = settings
            log.info("took the changed %s from %s", " and ".join(changed), self._path)
