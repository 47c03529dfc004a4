"""What a connection remembers of the tokens and certificates that it has seen."""

from types import SimpleNamespace

import pytest

from libevrpc import StatusCode
from libevrpc.errors import Errno
from libevrpc.protocols.engine import Features, TokenPlace
from libevrpc.protocols.events import Head, Request
from libevrpc.server.calls import authentication
from libevrpc.server.calls.authentication import Authenticator, PeerCredentials


def peer_of(names, /, **fields):
    tokens = SimpleNamespace(accept=names.__contains__, name_of=names.get)
    return PeerCredentials(Authenticator(lambda: tokens), **fields)


def check(peer, token, place=TokenPlace.EACH_REQUEST, *, ordered=False, **options):
    engine = SimpleNamespace(features=Features(token=place, ordered=ordered))
    return peer.check(Request(engine, Head("Shop", "buy"), token=token), "peer", 0.0, **options)


def test_the_token_of_a_first_request_holds_for_its_connection():
    peer = peer_of({b"good": "shop"}, names=("host",))
    assert check(peer, None, TokenPlace.FIRST_REQUEST).text == authentication.MISSING
    assert check(peer, b"good", TokenPlace.FIRST_REQUEST) == ""
    assert (peer.token, peer.token_name, peer.names) == (b"good", "shop", ("shop", "host"))
    assert (peer.has_passed, peer.settled, peer.accepts(None)) == (True, True, True)


def test_a_wrong_first_token_cannot_be_corrected_on_that_connection():
    peer = peer_of({b"good": "shop"})
    for token in (b"bad", None, b"good"):
        assert check(peer, token, TokenPlace.FIRST_REQUEST).text == authentication.WRONG
    assert (peer.ends_connection, peer.has_passed) == (True, False)


def test_a_token_in_each_request_holds_only_for_that_request():
    peer = peer_of({b"good": "shop"})
    assert check(peer, b"bad").text == authentication.WRONG
    assert check(peer, b"good") == "shop"
    assert check(peer, None).text == authentication.MISSING_FROM_ADAPTER
    assert [peer.accepts(each) for each in (b"good", b"bad", None)] == [True, False, False]


@pytest.mark.parametrize(
    ("ordered", "errno"), [(False, Errno.STOPPING), (True, Errno.UNAUTHENTICATED)]
)
def test_a_removed_token_invites_a_repeat_where_the_client_can_make_one(ordered, errno):
    names = {b"old": "shop", b"new": "shop"}
    peer = peer_of(names)
    assert check(peer, b"old") == check(peer, b"new") == "shop"
    del names[b"old"]
    error = check(peer, b"old", ordered=ordered)
    assert (error.code, error.errno) == (StatusCode.UNAUTHENTICATED, errno)


def test_a_certificate_replaces_only_a_missing_token_of_a_method_that_allows_it():
    peer = peer_of({})
    assert check(peer, None, by_certificate=True).text == authentication.NO_CERTIFICATE
    peer.properties = lambda: {"x509_pem_cert": [b"pem"]}
    assert check(peer, None).text == authentication.MISSING_FROM_ADAPTER
    assert check(peer, b"bad", by_certificate=True).text == authentication.WRONG
    assert (check(peer, None, by_certificate=True), peer.has_passed) == ("", True)


@pytest.mark.parametrize(
    ("name", "oneway", "now_s", "served"),
    [
        ("Shop/buy", False, 10.0, False),
        ("Shop/buy", True, 10.99, True),
        ("Shop/buy", True, 11.0, False),
        ("evrpc.Internal/Ping", False, 99.0, True),
        ("evrpc.Internal/Cancel", False, 99.0, True),
        ("evrpc.Internal/Steer", True, 10.0, False),
    ],
)
def test_which_requests_outlast_a_revoked_token(name, oneway, now_s, served):
    peer = PeerCredentials(None, revoked_s=10.0)
    request = Request(None, Head(*name.split("/")), oneway=oneway)
    assert (peer.check(request, "peer", now_s) == "") == served
    assert (peer.has_passed, peer.settled) == (served, False)
