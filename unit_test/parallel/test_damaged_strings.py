"""A string that is not UTF-8 makes a message invalid, also for protobuf in pure Python."""

import pytest

from libevrpc import RpcError
from libevrpc.client.method import protobuf_method
from libevrpc.errors import Errno
from unit_test.support.rpc import ECHO


def test_the_caller_gets_an_error_of_the_call():
    with pytest.raises(RpcError) as raised:
        protobuf_method(ECHO.methods_by_name["Echo"]).parse(b"\x0a\x01\xff")
    assert raised.value.errno == Errno.BAD_RESPONSE


@pytest.mark.live
def test_a_server_refuses_such_a_request(serving):
    raw = serving.raw()
    raw.call(f"{ECHO.full_name}.Echo", b"\x0a\x01\xff")
    assert raw.reply().error_code == Errno.BAD_REQUEST
