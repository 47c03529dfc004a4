"""A string that is not UTF-8 makes a reply invalid, also for protobuf in pure Python."""

import pytest

from libevrpc import RpcError
from libevrpc.client.method import protobuf_method
from libevrpc.errors import Errno
from unit_test.support.rpc import ECHO


def test_the_caller_gets_an_error_of_the_call():
    with pytest.raises(RpcError) as raised:
        protobuf_method(ECHO.methods_by_name["Echo"]).parse(b"\x0a\x01\xff")
    assert raised.value.errno == Errno.BAD_RESPONSE
