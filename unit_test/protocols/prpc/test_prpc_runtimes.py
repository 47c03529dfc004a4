"""The golden bytes on each implementation of protobuf, one process each."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
REPLAY = """
import sys
sys.path.append("tools")
from google.protobuf.internal import api_implementation
from unit_test.protocols.prpc import test_prpc_golden as golden

if api_implementation.Type() != sys.argv[1]:
    sys.exit(f"runs on {api_implementation.Type()}, not on {sys.argv[1]}")
for name in golden.GOLDEN:
    golden.test_vector_in_one_piece(name)
    golden.test_vector_byte_by_byte(name)
    golden.test_vector_twice_on_one_connection(name)
print(len(golden.GOLDEN), "vectors")
"""


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("implementation", ["upb", "python"])
def test_golden_bytes_read_the_same_on_each_implementation(implementation: str) -> None:
    if implementation == "upb":
        pytest.importorskip("google._upb._message")  # Free-threaded Python lacks it.
    done = subprocess.run(
        [sys.executable, "-c", REPLAY, implementation],
        cwd=ROOT,
        env={**os.environ, "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": implementation},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.endswith(" vectors\n")
