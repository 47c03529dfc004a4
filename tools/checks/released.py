"""Run the tests and the samples of a release on today's packages.

python tools/checks/released.py [--release COMMIT] [--all] [PYTEST OPTIONS] [TESTS]

Today's tests change together with the source, so they can miss what breaks a released program.
`releases.toml` describes each release. TESTS are paths in the release that begin with `unit_test`;
only these run then, including slow ones.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from public_tests import PACKAGES, PublicNames, keep_public_tests

ROOT = Path(__file__).resolve().parents[2]
TABLE = tomllib.loads(Path(__file__).with_name("releases.toml").read_text())
FACES = ROOT / "unit_test/interop/compat"
PARALLEL = ("-n", "3", "--dist", "loadgroup", "--no-loadscope-reorder")
TESTS_FAILED = 1
"""The status of pytest after a complete run with failures."""


@dataclass(frozen=True)
class Release:
    """An entry of `releases.toml`, which explains the fields."""

    commit: str
    face: str
    switch: Mapping[str, str] = field(default_factory=dict)
    moved: Mapping[str, str] = field(default_factory=dict)
    renewed: Sequence[str] = ()
    exceptions: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Stage:
    """One run of pytest.

    Attributes:
        title: what the summary calls it.
        words: the arguments of pytest.
        is_repeated: whether a test gets a second run before its failure counts as a break.
    """

    title: str
    words: Sequence[str]
    is_repeated: bool = False


def find_release(name: str) -> Release:
    """Return the release with this commit or version, or the last one for an empty name."""
    releases = TABLE["release"]
    for version, entry in releases.items():
        if entry["commit"].startswith(name[:7]) or name == version:
            return Release(**entry)
    known = ", ".join(f"{entry['commit']} ({version})" for version, entry in releases.items())
    sys.exit(f"{name} is not a release; the releases are {known}")


@contextmanager
def unpacked(release: Release) -> Iterator[Path]:
    """Give a temporary copy of the release, with today's packages in place of its own."""
    # The release's own packages are never unpacked, so no test or child process can import them.
    words = ["git", "archive", release.commit, ".", *(f":!{each}" for each in PACKAGES)]
    archive = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        sys.exit(f"this needs a clone with the commit {release.commit}: try git fetch --unshallow")
    with tempfile.TemporaryDirectory(prefix="libevrpc-released-") as folder:
        subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)
        for name in (*PACKAGES, ".services"):
            Path(folder, name).symlink_to(ROOT / name)
        try:
            yield Path(folder)
        finally:
            if sys.pycache_prefix:
                shutil.rmtree(sys.pycache_prefix + folder, ignore_errors=True)


def remove_internal_tests(copy: Path, release: Release, with_all: bool) -> tuple[int, int]:
    """Remove the tests and fixtures that use internals; count the remaining and all tests."""
    unchanged = tuple(TABLE["suite"] + TABLE["fixtures"] + TABLE["left_out"])
    paths = [
        path
        for path in sorted(copy.glob("unit_test/**/*.py"))
        if not str(path.relative_to(copy)).startswith(unchanged)
        if with_all or not path.name.startswith("test_")  # reading them all takes seconds
    ]
    public = PublicNames([*json.loads((FACES / release.face).read_text()), *TABLE["accepted"]])
    return keep_public_tests(copy, paths, public, TABLE["internal"])


def follow_moves(copy: Path, release: Release) -> None:
    """Adapt the release's fixtures and tools to the internals that have changed since."""
    for name in release.renewed:
        shutil.copy(ROOT / name, copy / name)
    for path in (*copy.glob("unit_test/**/*.py"), *copy.glob("tools/**/*.py")):
        text = path.read_text()
        for old, new in release.moved.items():
            text = text.replace(old, new)
        path.write_text(text)


def names_tests(words: Sequence[str]) -> bool:
    """Return whether the arguments for pytest name the tests to run."""
    return any(each.startswith("unit_test") for each in words)


def stages(copy: Path, words: Sequence[str], with_all: bool) -> Iterator[Stage]:
    if names_tests(words):
        yield Stage("the named tests", [*PARALLEL, *words])
        return
    for path in sorted(copy.glob("samples/*/test_*.py")):
        folder = str(path.parent.relative_to(copy))
        yield Stage(folder, [folder, "-o", f"pythonpath={folder}", *words])
    suite = [each for each in TABLE["suite"] if (copy / each).exists()]
    yield Stage("the contract suite and the samples", [*PARALLEL, *suite, *words])
    if with_all:
        rest = ["-m", "not slow and not sim", *(f"--ignore={each}" for each in suite)]
        # A test that depends on timing cannot be corrected in its release any more.
        yield Stage("the manual and the public tests", [*PARALLEL, *rest, *words], is_repeated=True)


def run_pytest(copy: Path, release: Release, words: Sequence[str]) -> tuple[int, list[str]]:
    """Run pytest in the copy under the release's switch; return its status and the failed tests."""
    left_out = [
        f"--deselect={each}" if "::" in each else f"--ignore={each}"
        for each in (*TABLE["left_out"], *release.exceptions)
    ]
    inherited = {name: value for name, value in os.environ.items() if name not in switches()}
    status = subprocess.call(
        [sys.executable, "-m", "pytest", "-q", "--tb=short", *left_out, *words],
        cwd=copy,
        env={**inherited, **release.switch, "PYTHONPATH": str(copy)},
    )
    failed = copy / ".pytest_cache/v/cache/lastfailed"
    return status, sorted(json.loads(failed.read_text())) if failed.exists() else []


def switches() -> set[str]:
    """Return the variables that select the behaviour of any release."""
    return {name for entry in TABLE["release"].values() for name in entry.get("switch", ())}


def run_stage(copy: Path, release: Release, stage: Stage) -> tuple[bool, list[str]]:
    """Return whether a stage passes, and its lines of the summary."""
    print(f"\n{release.commit}: {stage.title}", flush=True)
    began_s = time.monotonic()
    status, failed = run_pytest(copy, release, ["--cache-clear", *stage.words])
    at_first = failed
    if status == TESTS_FAILED and stage.is_repeated:
        print(f"\n{release.commit}: the failed tests again", flush=True)
        status, failed = run_pytest(copy, release, ["--last-failed", *stage.words])
    outcome = "FAILED" if status else "passed"
    lines = [f"{outcome} {time.monotonic() - began_s:4.0f} s  {stage.title}"]
    lines += [f"  break: {each}" for each in failed]
    lines += [f"  passed only the second time: {each}" for each in at_first if each not in failed]
    return not status, lines


def main() -> int:
    parser = argparse.ArgumentParser(
        description="run the tests of a release on today's packages", allow_abbrev=False
    )
    parser.add_argument("--release", default="", help="its commit or version; the last release")
    parser.add_argument("--all", action="store_true", help="add the manual and the public tests")
    given, words = parser.parse_known_args()
    release = find_release(given.release)
    with unpacked(release) as copy:
        kept, total = remove_internal_tests(copy, release, given.all or names_tests(words))
        follow_moves(copy, release)
        results = [run_stage(copy, release, each) for each in stages(copy, words, given.all)]
    switch = "".join(f", with {name}={value}" for name, value in release.switch.items())
    print(f"\nthe tests of {release.commit} on today's packages{switch}")
    if given.all:
        print(f"{kept} of {total} further test functions use only public names")
        print(f"{len(release.exceptions)} known exceptions are in tools/checks/releases.toml")
    print(*(line for _, lines in results for line in lines), sep="\n")
    has_passed = all(passed for passed, _ in results)
    print("no break" if has_passed else "BROKEN")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
