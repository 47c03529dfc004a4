"""A sample of the tests reaches what all of them reach."""

import os
import re
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st
from launch.process import ROOT

from unit_test.support.sample import RECORD, SAMPLE, covering

records = st.dictionaries(
    st.text("abcdef", min_size=1, max_size=2),
    st.tuples(st.floats(0, 10), st.lists(st.integers(0, 20))),
)


@pytest.mark.slow
@given(records)
def test_a_sample_reaches_all_points(records):
    reached = {point for name in covering(records) for point in records[name][1]}
    assert reached == {point for _, points in records.values() for point in points}


def test_two_quick_tests_replace_a_slow_one():
    records = {"slow": (5, [1, 2]), "one": (0.1, [1]), "two": (0.1, [2]), "none": (0, [])}
    assert covering(records) == {"one", "two"}


TESTS = """
import pytest
from libevrpc.net.addresses import parse_endpoint

def test_first(): parse_endpoint("127.0.0.1:1")
def test_same_branches(): parse_endpoint("127.0.0.1:2")
def test_other_branch(): parse_endpoint("[::1]:1")
def test_skipped(): pytest.skip("it needs the data plane")
@pytest.mark.each_python
def test_interpreter(): pass
@pytest.mark.thinned
@pytest.mark.parametrize("case", "abcde")
def test_long(case): parse_endpoint("127.0.0.1:" + "1" * "-abcde".index(case))
"""


@pytest.mark.live
@pytest.mark.slow
def test_a_recorded_run_chooses_the_sample_of_the_next(tmp_path):
    (tmp_path / "test_it.py").write_text(TESTS)

    def run(variable):
        words = [sys.executable, "-m", "pytest", "-v", "-p", "unit_test.support.sample"]
        words += ["-c", ROOT / "setup.cfg", f"--rootdir={tmp_path}", f"--basetemp={tmp_path / 't'}"]
        options = {
            "cwd": ROOT,
            "env": os.environ | {variable: str(tmp_path / "records")},
            "text": True,
        }
        return subprocess.check_output([*words, tmp_path / "test_it.py"], **options)

    assert re.findall(r"test_long\[(.)] PASSED", run(RECORD)) == ["a", "d"]
    printed = run(SAMPLE)
    left_out = [name for name in re.findall(r"def (\w+)", TESTS) if name not in printed]
    assert left_out == ["test_same_branches"]
