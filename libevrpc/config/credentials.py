"""Read and write the files of secrets: keys of centers, and tokens.

No secret may appear in a log, an error text or a `repr`, neither here nor in the callers.
"""

import contextlib
import logging
import math
import os
import re
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise, repeat
from typing import TYPE_CHECKING

from libevrpc.clock import monotonic_s
from libevrpc.config.quotes import has_quoted_name
from libevrpc.config.textfile import cannot_read, decode_text, salvage_text
from libevrpc.errors import ConfigError
from libevrpc.system import system

if TYPE_CHECKING:
    from pathlib import Path

log = logging.getLogger(__name__)

FILE_BYTES_MAX = 64 * 1024
FORBIDDEN_MODE = stat.S_IWGRP | stat.S_IRWXO
"""Permissions that a file of secrets must not have: others could replace or read the secret. The
group may read it, since containers mount secrets that way."""
_MOUNT_CURE = (
    "it is on a read-only mount, so change the mode at its source: in Kubernetes, give the volume"
    " `defaultMode: 0440` and the pod an `fsGroup`"
)
NOTES: Mapping[str, str] = {
    "key_file": "libevrpc: secret key of one center; key_file in [center]",
    "token_file": "libevrpc: a token; token_file of centers, servers and clients",
}
"""Setting -> the comment that `libevrpc keygen` writes above its secret. Only the comment shows
whether a file has a key or a token, since a token may also be 64 hexadecimal digits."""
_IF_EMPTY: Mapping[str, str] = {
    "auth_file": "write one line, user:password or Consul's token",
    "token_file": "see `libevrpc keygen`; to revoke the last token, replace it by a new one",
}
TOKEN_CHARS_MIN = 16
TOKEN_CHARS_MAX = 512
_NAME = re.compile(r"#\s*name\s*[:=]\s*(\S.*)", re.IGNORECASE)
"""Names the token on the next line. A comment, since a token may have any form."""
_READ_AGAIN_S = 0.25
"""After a failure, which may pass without a change of the file, as a lack of descriptors does."""
REWRITE_S = 1.0
"""How long a token file may be unusable before it revokes tokens: it may be being rewritten."""


def read_secrets(path: str | Path, what: str, *, comments: bool = False) -> list[str]:
    """Return the lines of a file of secrets, without comments (`#`) and empty lines.

    Args:
        path: the file.
        what: the setting that names it.
        comments: return these too.

    Raises:
        ConfigError: it cannot be read, others may read or write it, it is empty, or it was made for
            another setting. A key in place of a token would be sent to every server.
    """
    try:
        with open(path, "rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            is_exposed = system.has_file_modes and bool(mode & FORBIDDEN_MODE)
            is_mounted = is_exposed and system.is_on_read_only_mount(file.fileno())
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as exc:
        raise ConfigError(f"{what} = {path}: {cannot_read(path, exc)}") from None
    if is_exposed:
        cure = _MOUNT_CURE if is_mounted else f"chmod 600 {path}"
        raise ConfigError(f"{what} = {path}: others may read or write it (mode {mode:04o}); {cure}")
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{what} = {path}: too long for a file of secrets; see `libevrpc keygen`")
    lines = [line.strip() for line in decode_text(data, f"{what} = {path}").splitlines()]
    for setting, note in NOTES.items():
        if setting != what and f"# {note}" in lines:
            raise ConfigError(f"{what} = {path}: it was made for another setting: {note!r}")
    secrets = [line for line in lines if line and not line.startswith("#")]
    if not secrets:
        hint = _IF_EMPTY.get(what, "see `libevrpc keygen`")
        raise ConfigError(f"{what} = {path}: it has no secret; {hint}")
    return lines if comments else secrets


def write_secret(path: str | Path, about: str, secret: str) -> None:
    """Create a file that only its owner can read, and write a secret to it, below any `about`.

    Raises:
        ConfigError: the file exists already, or cannot be written.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise ConfigError(
            f"{path} exists already; a secret is never overwritten: name another file"
        ) from None
    except OSError as exc:
        raise ConfigError(f"{path}: cannot make it: {exc.strerror or exc}") from None
    try:
        with os.fdopen(descriptor, "w", encoding="ascii") as file:
            file.write(f"# {about}\n" * bool(about) + f"{secret}\n")
            file.flush()
            os.fsync(file.fileno())
    except OSError as exc:
        with contextlib.suppress(OSError):
            os.unlink(path)
        raise ConfigError(f"{path}: cannot write it: {exc.strerror or exc}") from None


class Tokens:
    """The tokens of one file: one to send, and all that are accepted. Immutable, thread-safe.

    A file has several while a cluster changes its token.

    Attributes:
        shown: the token to send: the first one of the file.
    """

    __slots__ = ("_compare", "_digests", "_firsts", "_names", "_sha256", "shown")

    def __init__(self, tokens: list[bytes], names: Sequence[str] = ()) -> None:
        """Take the tokens, and the name of each."""
        from hashlib import sha256  # loads OpenSSL, 4 MB, which a program without tokens saves
        from hmac import compare_digest

        self._sha256 = sha256
        self._compare: Callable[[bytes, bytes], bool] = compare_digest
        self.shown = tokens[0] if tokens else b""
        self._digests = [sha256(each).digest() for each in tokens]
        self._names = dict(zip(self._digests, names, strict=False))
        self._firsts = set({self._names.get(each): each for each in self._digests[::-1]}.values())

    @property
    def names(self) -> set[str]:
        """The names of those tokens that have one."""
        return set(self._names.values()) - {""}

    def name_of(self, shown: bytes) -> str | None:
        """Return the name of a peer's token, empty if it has none; None if it is not accepted.

        The time of the comparison does not depend on the token.
        """
        digest = self._sha256(shown).digest()
        matches = sum(map(self._compare, self._digests, repeat(digest)))
        return self._names.get(digest, "") if matches else None

    def is_first(self, shown: bytes) -> bool:
        """Return True if a token is accepted, and no other one of its name stands before it."""
        return self._sha256(shown).digest() in self._firsts

    def still_in(self, path: str) -> Tokens:
        """Return those of these tokens that an unusable file still has, under the same name."""
        lines = ["", *map(str.strip, salvage_text(path, FILE_BYTES_MAX).splitlines())]
        named = {line.encode(): _name_in(above) for above, line in pairwise(lines)}
        kept = {token: name for token, name in named.items() if self.name_of(token) == name}
        return self if len(kept) == len(self._names) else Tokens([*kept], [*kept.values()])

    def __repr__(self) -> str:
        return f"Tokens({len(self._digests)})"


def _name_in(line: str) -> str:
    return named[1] if (named := _NAME.fullmatch(line)) else ""


def read_tokens(path: str) -> Tokens | None:
    """Return the tokens of the file `path`; None if `path` is empty.

    Raises:
        ConfigError: the file cannot be read, others may read or write it, or a token is invalid.
    """
    if not path:
        return None
    tokens, names = [], []
    lines = read_secrets(path, "token_file", comments=True)
    for number, (above, line) in enumerate(pairwise(["", *lines, ""])):
        name = _name_in(above)
        if line and not line.startswith("#"):
            tokens.append(line)
            names.append(name)
            if has_quoted_name(name):
                log.warning("%s:%d: this name has quotes, so no rule matches it", path, number)
        elif name:  # it may be left from a revoked token, so it must not name a later one
            log.warning("%s:%d: this name is ignored: no token is on the next line", path, number)
    for token in tokens:
        if token.endswith(NOTES["token_file"]):
            raise ConfigError(f"token_file = {path}: a line break is missing before a #")
        fits = TOKEN_CHARS_MIN <= len(token) <= TOKEN_CHARS_MAX
        if not fits or not token.isascii() or not token.isprintable():
            raise ConfigError(
                f"token_file = {path}: a token is {TOKEN_CHARS_MIN} to {TOKEN_CHARS_MAX}"
                " printable ASCII characters on a line of its own; see `libevrpc keygen token`"
            )
    return Tokens([token.encode("ascii") for token in tokens], names)


class Reloading[T]:
    """Returns, when called, what `read` makes of some files. Thread-safe.

    It reads them again after a change, so a new secret needs no restart. While they are invalid,
    the last valid value stays in use; after `REWRITE_S`, only what `narrow` leaves of it.

    Raises:
        ConfigError: `read` does, the first time.
    """

    def __init__(
        self,
        what: str,
        paths: Iterable[str],
        read: Callable[[], T],
        narrow: Callable[[T], T] = lambda value: value,
    ) -> None:
        self._what, self._read, self._narrow = what, read, narrow
        self._paths = list(filter(None, paths))
        # The state is taken first, so that a change during the read is noticed. Both are stored
        # together, so that a slower thread cannot leave an old value beside a new state.
        self._latest = list(map(file_state, self._paths)), read()
        self._again_s = self._failed_s = math.inf

    def __call__(self) -> T:
        """Return the newest valid value."""
        state, (seen, value) = list(map(file_state, self._paths)), self._latest
        if state != seen or monotonic_s() >= self._again_s:
            try:
                value, self._again_s, self._failed_s = self._read(), math.inf, math.inf
            except ConfigError as exc:
                now_s = monotonic_s()
                self._again_s, self._failed_s = now_s + _READ_AGAIN_S, min(self._failed_s, now_s)
                if state != seen:
                    log.warning("the previous %s stays in use: %s", self._what, exc)
                if now_s >= self._failed_s + REWRITE_S:
                    value = self._narrow(value)
            self._latest = state, value
        return value


class ShownToken(Reloading[bytes]):
    """The token that this process sends to others; empty without a path."""

    def __init__(self, path: str) -> None:
        super().__init__("token", [path], lambda: getattr(read_tokens(path), "shown", b""))


def file_state(path: str) -> tuple[int, int, int] | None:
    """Return numbers that change when a file is replaced, written or gets another mode."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_ctime_ns, found.st_size
