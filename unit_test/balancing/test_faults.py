"""Which errors count against a server."""

import pytest

from libevrpc.balancing.faults import is_fault, is_mistake
from libevrpc.call.exceptions.declared import DeclaredError
from libevrpc.errors import Errno, RpcError, StatusCode, UsageError

FAULTS = {
    "UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "UNKNOWN", "INTERNAL", "DATA_LOSS",
}  # fmt: skip


def test_six_statuses_are_faults():
    assert {code.name for code in StatusCode if is_fault(RpcError(code, "failed"))} == FAULTS
    assert not any(is_mistake(RpcError(code, "failed")) for code in StatusCode)


@pytest.mark.parametrize("name", sorted(FAULTS))
def test_no_declared_exception_has_the_status_of_a_fault(name):
    with pytest.raises(UsageError, match="status"):
        DeclaredError(KeyError, StatusCode[name])


@pytest.mark.parametrize(
    ("errno", "text", "expected"),
    [
        (Errno.BAD_REQUEST, "body inflates to over 9 bytes, the limit", False),
        (Errno.LIMIT, "8 calls are in flight on this connection already", False),
        (4008, "8 calls are in flight on this connection already", True),
        (Errno.LIMIT, "too many calls wait for a worker", True),
        (4008, "message of 10 bytes, limit 9", False),
        (4008, "OSError: message of 10 bytes", True),
    ],
)
def test_a_limit_of_the_caller_is_no_fault(errno, text, expected):
    assert is_fault(RpcError(StatusCode.RESOURCE_EXHAUSTED, text, errno=errno)) is expected
