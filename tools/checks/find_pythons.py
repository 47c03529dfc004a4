"""Print one interpreter for each other supported version of Python, oldest first.

Arguments such as 3.15 select versions. A free-threaded one is printed only if it is selected, as by
3.14t.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path

OLDEST = (3, 14)
NEWEST = (3, 15)
INSTALLED = Path(__file__).resolve().parents[2] / ".services"
"""Where `make services` puts the versions that Debian lacks."""
PROBE = "import ensurepip, sys, venv; print(*sys.version_info[:2], int('t' in sys.abiflags))"


def candidates() -> Iterator[str]:
    """Yield programs that may be interpreters: from `make services`, PATH and pyenv."""
    yield from map(str, sorted(INSTALLED.glob("python*/bin/python3")))
    for minor, suffix in product(range(OLDEST[1], NEWEST[1] + 1), ("", "t")):
        found = shutil.which(f"python3.{minor}{suffix}")
        if found:
            yield found
    pyenv = shutil.which("pyenv")
    if pyenv:
        answer = subprocess.run([pyenv, "root"], capture_output=True, text=True, check=False)
        versions = Path(answer.stdout.strip() or os.devnull) / "versions"
        yield from sorted(str(path) for path in versions.glob("3.*/bin/python"))


def name_of(major: int, minor: int, is_free_threaded: int) -> str:
    """Return a version as the arguments have it."""
    return f"{major}.{minor}{'t' * is_free_threaded}"


def version_of(program: str) -> str | None:
    """Return the version of an interpreter; None if it does not run (a dead shim), or no
    environment can be made of it (a distribution keeps that in another package)."""
    answer = subprocess.run([program, "-c", PROBE], capture_output=True, text=True, check=False)
    if answer.returncode != 0:
        return None
    return name_of(*map(int, answer.stdout.split()))


def main() -> None:
    wanted = set(sys.argv[1:]) or {f"3.{minor}" for minor in range(OLDEST[1], NEWEST[1] + 1)}
    wanted.discard(name_of(*sys.version_info[:2], "t" in sys.abiflags))
    by_version: dict[str, str] = {}
    for program in candidates():
        if len(by_version) == len(wanted):
            break
        version = version_of(program)
        if version is None:
            print(f"left out: {program} does not run, or makes no venv", file=sys.stderr)
        elif version in wanted:
            by_version.setdefault(version, program)
    for _, program in sorted(by_version.items()):
        print(program)


if __name__ == "__main__":
    main()
