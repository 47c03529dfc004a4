"""What the options of servers and of channels have in common: their form, and messages' limits."""

from collections.abc import Iterable
from typing import Any

import grpc

from libevrpc.config.rules import FRAME_BYTES_MAX, KIB, MIB
from libevrpc.errors import ConfigError, Errno, RpcError, StatusCode
from libevrpc.net.poller import has_real_threads

Options = Iterable[tuple[str | bytes, Any]]

RECEIVE_BYTES_MAX = 4 * MIB
"""GRPC_DEFAULT_MAX_RECV_MESSAGE_LENGTH."""

_HARD_METADATA_BYTES = 16 * KIB
"""The default of `absolute_max_metadata_size` is this or 1.25 times `max_metadata_size`, whichever
is more, by channel_arg_names.h of gRPC."""


class UnservedError(ConfigError):
    """An argument is invalid, or asks for what only grpcio has. `install` leaves it to grpcio."""


def require_real_threads() -> None:
    """Raise UnservedError in a process that gevent or eventlet has patched."""
    if not has_real_threads():
        raise UnservedError("gevent or eventlet has patched this process")


class OptionReader:
    """Takes options by their names without ``grpc.``; raises UnservedError for a wrong type.

    Attributes:
        left: the options that were not taken, by their full names.
    """

    def __init__(self, options: Options | None) -> None:
        self.left: dict[str, Any] = {}
        for key, value in options or ():
            self.left.setdefault(_text(key), value)  # grpcio takes the first of a repeated option

    def text(self, name: str) -> str:
        """Take a text; it is empty if the option is not given."""
        value = _text(self.left.pop(f"grpc.{name}", ""))
        if not isinstance(value, str):
            raise UnservedError(f"option grpc.{name} is {value!r}: must be text")
        return value

    def number(self, name: str) -> int | None:
        """Take a whole number; return None if the option is not given."""
        value = self.left.pop(f"grpc.{name}", None)
        try:
            return None if value is None else int(value)  # programs also give 1e9, or "2000"
        except TypeError, ValueError, OverflowError:
            text = f"option grpc.{name} is {value!r}: must be a whole number"
            raise UnservedError(text) from None

    def count(self, name: str) -> int | None:
        """Take a whole number from 0 up. Any other value stays in `left`: grpcio ignores it."""
        value = self.left.get(f"grpc.{name}")
        return self.number(name) if isinstance(value, int) and value >= 0 else None

    def metadata_bytes_max(self) -> int | None:
        """Take the limits of metadata, and return the larger, up to which grpcio accepts some."""
        given = map(self.number, ("max_metadata_size", "absolute_max_metadata_size"))
        sizes = [size for size in given if size is not None and size >= 0]
        return min(max(KIB, *sizes), FRAME_BYTES_MAX) if sizes else None

    def take_compression(self) -> int | None:
        """Take the default compression. An unknown one stays in `left`: grpcio ignores it."""
        name = "default_compression_algorithm"
        number = self.number(name)
        if number is None or number in list(grpc.Compression):
            return number
        self.left[f"grpc.{name}"] = number
        return None

    def length(self, name: str) -> int | None:
        """Take the limit of a message; a negative one means the highest possible."""
        limit = self.number(name)
        return limit if limit is None or 0 <= limit < FRAME_BYTES_MAX else FRAME_BYTES_MAX


def too_long(size: int, bytes_max: int, direction: str, errno: Errno | None = None) -> RpcError:
    """Return the error of a message beyond its option. Our clients get `errno`, if it is given."""
    text = f"message of {size} bytes, limit {bytes_max} (grpc.max_{direction}_message_length)"
    code = StatusCode.RESOURCE_EXHAUSTED
    error = RpcError(code, text) if errno is None else RpcError.from_errno(errno, text)
    return error._over_grpc_(code)


def _text(value: Any) -> Any:
    return value.decode() if isinstance(value, bytes) else value


def with_hard_limit(options: Options | None) -> list[Any]:
    """Add grpcio's default of the hard limit on metadata to options that have the soft one.

    grpcio refuses only some of the calls between the two. The first of two equal options counts.
    """
    given = list(options or ())
    if (soft := OptionReader(given).number("max_metadata_size")) is not None:
        given.append(("grpc.absolute_max_metadata_size", max(_HARD_METADATA_BYTES, soft * 5 // 4)))
    return given
