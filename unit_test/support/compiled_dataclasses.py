"""Keep the compiled methods of dataclasses between programs, as Python keeps compiled modules.

`dataclasses` writes methods such as `__init__` as text, and passes it to `exec` at each import (see
CPython's Lib/dataclasses.py). Compiling that text is a quarter of the start of a center,
and the tests start hundreds of them. The code that runs is the same with and without this module.

The Makefile copies this file into the venv, with a .pth file that calls `install` in each program
whose environment has the variable FOLDER. So it imports only the standard library.
"""

import dataclasses
import marshal
import os
import sys
import zlib
from contextlib import suppress
from types import CodeType

FOLDER = "LIBEVRPC_TEST_COMPILED"
"""Environment variable with the folder of the compiled methods."""


def compiled(source: str, folder: str) -> CodeType:
    """Return the code of `source` from the folder; compile and store it if it is not there."""
    kind = f"{sys.hexversion:x}-{sys.flags.optimize}"
    path = f"{folder}/{kind}-{zlib.crc32(source.encode()):x}"
    # Another program may be writing the file. `marshal` refuses a file that is cut short.
    with suppress(OSError, EOFError, ValueError, TypeError), open(path, "rb", buffering=0) as file:
        stored_source, code = marshal.loads(file.read())
        if stored_source == source:
            return code
    code = compile(source, "<string>", "exec", dont_inherit=True)
    with suppress(OSError), open(path, "xb") as file:
        file.write(marshal.dumps((source, code)))
    return code


def install() -> None:
    """Give `dataclasses` an `exec` that uses the folder."""
    folder = os.environ[FOLDER]

    def execute(source: str, *namespaces: dict[str, object]) -> None:
        exec(compiled(source, folder), *namespaces)

    dataclasses.exec = execute
