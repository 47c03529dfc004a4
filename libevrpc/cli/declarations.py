"""Describes the typed services that `MODULE:NAME` stands for, in a process of its own.

Two versions of a program have modules of the same names, which one process cannot import both. A
module may also print, start threads or end its process while it is imported.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path
from typing import TYPE_CHECKING

from libevrpc.errors import UsageError
from libevrpc.gen.internal_pb2 import DescribeResponse

if TYPE_CHECKING:
    from libevrpc.server.services.offers import DeclaredKeys, Offer

_IMPORT_S_MAX = 120
_ANSWER, _ERROR = "answer", "error"
"""The files that the process writes."""
_EDITION = "0.4"
"""It imports a file within its own package, although the working folder has one of that name."""


def names_object(text: str) -> bool:
    """Return True for MODULE:NAME. An address ends with a number, or has a scheme or "unix@"."""
    where, _, name = text.rpartition(":")
    is_name = all(each.isidentifier() for each in name.split("."))
    return is_name and bool(where) and "://" not in text and not text.startswith("unix@")


def describe_declared(target: str) -> DescribeResponse:
    """Return what a server of the named services would answer, with their interfaces.

    Raises:
        UsageError: the target is wrong, names no typed service, or its import fails.
    """
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", __name__, target, folder]
        nothing = subprocess.DEVNULL
        try:
            status = subprocess.call(
                command, stdin=nothing, stdout=nothing, stderr=nothing, timeout=_IMPORT_S_MAX
            )
        except subprocess.TimeoutExpired:
            text = f"its import takes more than {_IMPORT_S_MAX} s; does it start a server?"
            raise UsageError(f"{target}: {text}") from None
        if Path(folder, _ERROR).exists():
            raise UsageError(Path(folder, _ERROR).read_text("utf-8"))
        if status or not Path(folder, _ANSWER).exists():
            raise UsageError(f"{target}: its import has ended the process, with status {status}")
        return DescribeResponse.FromString(Path(folder, _ANSWER).read_bytes())


def write_description(target: str, folder: Path) -> None:
    """Import a target into this process, and write its description or the error to a folder."""
    from libevrpc.server.calls.internal import whole_description

    try:
        response = whole_description(*_offers_in(_imported(target), target))
    except UsageError as exc:
        text = str(exc)
    except (Exception, SystemExit) as exc:  # noqa: BLE001 - it is the program's own
        last = traceback.extract_tb(exc.__traceback__)[-1]
        place = "" if isinstance(exc, SyntaxError) else f" ({last.filename}, line {last.lineno})"
        text = f"{target}: its import has raised {type(exc).__name__}: {exc}{place}"
    else:
        (folder / _ANSWER).write_bytes(response.SerializeToString())
        return
    (folder / _ERROR).write_text(text, "utf-8", "backslashreplace")


def _imported(target: str) -> object:
    from libevrpc.cli.loading import find_object, split_target

    where, _ = split_target(target)
    is_file = where.endswith(".py")
    sys.path.insert(0, os.getcwd())
    if is_file:
        # A file inside a package may import its neighbours by their own names.
        sys.path.append(str(Path(where).absolute().parent))
    loaded = set(sys.modules)
    # A file that changes twice within a second could otherwise run from its old bytecode.
    usual, sys.dont_write_bytecode = sys.dont_write_bytecode, True
    try:
        found = find_object(target, _EDITION)
    finally:
        sys.dont_write_bytecode = usual
    if is_file:
        _refuse_mixed_versions(Path(where), sys.modules.keys() - loaded)
    return found


def _refuse_mixed_versions(file: Path, modules: set[str]) -> None:
    """Raise UsageError if a file in a copy of the working folder has imported from the original.

    Both versions would then have the same types, and a change of those would pass.
    """
    here = Path.cwd()
    copies = [each for each in file.resolve().parents if not here.is_relative_to(each)]
    for name in sorted(modules):
        source = Path(str(getattr(sys.modules[name], "__dict__", {}).get("__file__")))
        is_installed = "site-packages" in source.parts or name.startswith("libevrpc.")
        for copy in copies if source.is_relative_to(here) and not is_installed else ():
            own = copy / source.relative_to(here)
            if own.is_file() and own.read_bytes() != source.read_bytes():
                raise UsageError(
                    f"{file} imports {name} from the working folder, although {copy} has its"
                    " own; run `libevrpc describe --json` there, and pass the saved output"
                )


def _offers_in(found: object, target: str) -> tuple[dict[str, Offer], DeclaredKeys]:
    """Return the services and keys of a class, an object, a list or a server. Nothing is called."""
    from libevrpc.call.contract import contract_of
    from libevrpc.call.interface.changes import USE_BUF
    from libevrpc.call.service import services_in
    from libevrpc.server.server import RpcServer, parts_of
    from libevrpc.server.services.typed_services import offer_of_class

    if isinstance(found, RpcServer):
        services = parts_of(found).services
        return dict(services.offers), services.declared_keys
    offers: dict[str, Offer] = {}
    keys: DeclaredKeys = {}
    for each in found if isinstance(found, list | tuple) and found else [found]:
        kind = each if isinstance(each, type) else type(each)
        if hasattr(each, "DESCRIPTOR"):
            raise UsageError(f"{target} is of protobuf: {USE_BUF}, or describe a running server")
        if not services_in(kind):
            text = "name a class with @libevrpc.service, an object, a list of these or an RpcServer"
            text += "; a factory is not called" * (callable(each) and not isinstance(each, type))
            raise UsageError(f"{target} is no typed service: {text}")
        for contract in map(contract_of, services_in(kind)):
            offers[contract.name] = offer_of_class(kind, contract)
            keys[contract.name] = contract.key
    return offers, keys


if __name__ == "__main__":
    write_description(sys.argv[1], Path(sys.argv[2]))
    os._exit(0)  # The module may have started threads that never end.
