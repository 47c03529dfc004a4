"""A string that is not UTF-8 makes a message unreadable, also for protobuf in pure Python."""

from contextlib import closing

import pytest

from center.monitoring.figures import Figures, digest_in
from center.xds.service import _parsed
from libevrpc import RpcError, StatusCode
from libevrpc.gen import center_pb2
from libevrpc.protocols.prpc.codec import encode_reply
from libevrpc.registry.backends.center.link import CenterLink
from unit_test.support.channel import Fake
from unit_test.support.rpc import WAIT_S


def damaged(message):
    return message.SerializeToString().replace(b"text", b"\xff" * 4)


REPORT = damaged(center_pb2.ReportRequest(address="text"))
"""Its first field is a string, as that of an xDS request is."""


def test_a_center_ignores_the_digest():
    digest = damaged(center_pb2.Digest(span_s=1.0, faults={"text": 1}))
    assert digest_in(center_pb2.ReportRequest(digest=digest)) is None


def test_a_center_ignores_the_report_that_another_one_has_sent():
    figures = Figures(10.0)
    figures.take(2, center_pb2.FiguresResponse(addresses=["a:1"], ages_s=[0.0], reports=[REPORT]))
    assert figures.usage_of("a:1") is None


def test_a_center_refuses_the_xds_request():
    with pytest.raises(RpcError) as raised:
        _parsed(REPORT)
    assert raised.value.code is StatusCode.INVALID_ARGUMENT


@pytest.mark.live
def test_the_answer_of_a_center_is_a_failure():
    body, errors = damaged(center_pb2.PlacesResponse(places=["text"])), []
    center = Fake(lambda sock, request: sock.sendall(encode_reply(request.correlation_id, body)))
    request, kind = center_pb2.PlacesRequest(), center_pb2.PlacesResponse
    with closing(center), closing(CenterLink(bool)) as link:
        link.ask(center.address, "Places", request, kind, WAIT_S, lambda _, why: errors.append(why))
        while not errors:
            link.events.get(timeout=WAIT_S)()
    assert "unreadable answer" in errors[0]
