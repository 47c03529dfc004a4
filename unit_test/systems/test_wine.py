"""The tutorial works with a Python for Windows, which `make test-windows` prepares."""

import contextlib
import os

import pytest

from unit_test.support.manual import ROOT, TUTORIAL, Reader

PYTHON = os.environ.get("LIBEVRPC_TEST_WINE")

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PYTHON, reason="`make test-windows` runs it"),
]

# Under Wine, Python starts only if its standard streams are pipes. It replaces this script, so that
# `kill` reaches it. On Windows, a path is absolute only with a drive.
SCRIPT = """#!/bin/bash
XDG_STATE_HOME=Z:$XDG_STATE_HOME exec wine {} "$@" < <(:) > >(cat) 2> >(cat >&2)
"""


def test_the_tutorial_works(tmp_path):
    (scripts := tmp_path / "bin").mkdir()
    for name, command in (("python", PYTHON), ("libevrpc", f"{PYTHON} -m libevrpc")):
        (scripts / name).write_text(SCRIPT.format(command))
        (scripts / name).chmod(0o755)
    with contextlib.closing(Reader(tmp_path, scripts / "python")) as reader:
        reader.run("python -c 'import sys; print(sys.platform)' | cat", "win32")
        for page in TUTORIAL:
            reader.follow((ROOT / page).read_text())
