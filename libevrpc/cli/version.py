"""The option `--version`: the release, the data plane, and the GIL of a free-threaded Python."""

import argparse
import contextlib
import warnings
from importlib import import_module

from libevrpc import __version__, gil, native

_WITH_EXTENSIONS = (
    "google.protobuf.descriptor_pb2", "httptools", "msgpack", "msgspec", "psutil", "zmq",
    "cramjam", "google_crc32c", "uvloop",
)  # fmt: skip
"""The required libraries that have C code, and the optional ones that a server uses by itself."""


class PrintVersion(argparse.Action):
    """Prints the lines and exits. Unlike argparse's own action, it makes them only when asked."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        """See `argparse.Action`."""
        print(f"libevrpc {__version__}\ndata plane: {native.DESCRIPTION}")
        if gil.IS_FREE_THREADED:
            print(f"GIL: {_gil_state()}")
        parser.exit()


def _gil_state() -> str:
    """Import the libraries one by one, and return whether the GIL is still off."""
    if gil.was_turned_on():
        return "on, since a module that is imported at the start needs it"
    if gil.is_enabled():
        return "on, by PYTHON_GIL or -X gil"
    for name in _WITH_EXTENSIONS:
        with warnings.catch_warnings(action="ignore"), contextlib.suppress(ImportError):
            import_module(name)
        if gil.is_enabled():
            return f"on, since the module {name} needs it"
    return "off"
