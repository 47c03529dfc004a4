"""The words that servers, clients and centers share for their findings."""

import pytest

from libevrpc.cluster.findings import duration, first_few, what_happened
from libevrpc.gen.center_pb2 import Finding


@pytest.mark.parametrize(
    ("facts", "text"),
    [
        ({"status": "TLS", "detail": "unknown ca"}, "3 TLS handshakes failed (unknown ca)"),
        ({"over_s": 0.25}, "3 of 9 calls took over 250 ms"),
        ({"status": "UNKNOWN", "detail": "KeyError"}, "most often with UNKNOWN (KeyError)"),
        ({"status": "DEADLINE_EXCEEDED", "timeout_s": 2}, "DEADLINE_EXCEEDED at a timeout of 2 s"),
    ],
)
def test_a_finding_becomes_a_sentence(facts, text):
    assert what_happened(Finding(**facts), 3, 9).endswith(text)


def test_times_are_rounded_and_further_names_are_counted():
    assert [duration(each) for each in (0.9999, 0.01234, 123)] == ["1 s", "12 ms", "120 s"]
    assert (first_few("abcd"), first_few("abcde")) == ([*"abcd"], [*"abc", "2 more"])
