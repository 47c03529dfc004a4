"""The program, run in this process."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from libevrpc.cli.main import main


@dataclass(frozen=True, slots=True)
class Outcome:
    """Exit status and output of one run."""

    status: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)


Run = Callable[..., Outcome]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    """Give a function that runs the program; every error must be one line.

    What `status --check`, `health` or `breaking` finds is its answer, on standard output.
    """

    def with_words(*words: str) -> Outcome:
        status = main(list(words))
        out, err = capsys.readouterr()
        assert "Traceback" not in err
        answered = status == 0 or "--json" in words or (status == 1 and "--check" in words)
        answered |= words[:1] in (("health",), ("breaking",)) and bool(out)
        assert len(err.splitlines()) == (0 if answered else 1)
        return Outcome(status, out, err.strip())

    return with_words
