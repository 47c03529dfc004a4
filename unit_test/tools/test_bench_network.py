"""The benchmark of networks runs each part and prints its table; the figures are not judged."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from measure.partitions import network

PROGRAM = Path(__file__).resolve().parent.parent.parent / "tools" / "bench" / "network.py"
SMALL = "--rounds 1 --seconds 0.01 --round-trips 2 --long-mib 0.5 --streams 3"

pytestmark = [pytest.mark.live, pytest.mark.slow]


def tables_of(words: str) -> list[list[list[str]]]:
    """Run the benchmark; return the cells of each table, without its head."""
    command = [sys.executable, str(PROGRAM), *words.split(), *SMALL.split()]
    run = subprocess.run(command, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    tables = []
    for paragraph in run.stdout.split("\n\n"):
        if paragraph.startswith("|"):
            head, _, *rows = (line.strip("| ").split(" | ") for line in paragraph.splitlines())
            assert {len(row) for row in rows} == {len(head)}
            tables.append(rows)
    return tables


def test_each_part_prints_its_table() -> None:
    tables = tables_of("--peers prpc --loads 64k-down,1m-up,16m-down")
    assert [len(rows) for rows in tables] == [3, 4, 3, 2, 2]
    assert [row[-2:] for row in tables[-1]] == [["0", "3"]] * 2  # failed calls, open streams


def test_calls_cross_a_lossy_link_between_namespaces() -> None:
    if os.geteuid() or not Path("/dev/net/tun").exists():
        pytest.skip("needs root and /dev/net/tun")
    if reason := network.missing():
        pytest.skip(reason)
    (rows,) = tables_of("rates --namespaces --peers grpc --loads 64k-up")
    assert [row[:2] for row in rows] == [["2 ms", "64 KiB messages, up"]]
