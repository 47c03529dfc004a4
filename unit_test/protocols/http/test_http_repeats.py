"""What a server keeps of earlier requests is bounded, and changes no later answer."""

from contextlib import closing

import pytest

import libevrpc
from libevrpc import HttpReply, testing
from libevrpc.protocols.http.memo import ENTRIES_MAX, KEY_CHARS_MAX, Memo
from unit_test.protocols.http.http_peer import JSON, HttpPeer

ORIGINS = "https://a.example.com", "https://b.example.com"


def test_a_memo_makes_a_value_once():
    made = []
    memo = Memo(lambda key: made.append(key) or key * 2)
    assert [memo[1], memo[2], memo[1]] == [2, 4, 2]
    assert made == [1, 2]


def test_a_memo_keeps_neither_long_keys_nor_many():
    memo = Memo(len)
    assert (memo["a", "x" * KEY_CHARS_MAX], len(memo)) == (2, 0)
    for number in range(2 * ENTRIES_MAX + 1):
        assert memo[str(number)] == len(str(number))
        assert 0 < len(memo) <= ENTRIES_MAX


@libevrpc.service
class Shop:
    def __init__(self, name="first"):
        self._name = name

    def name(self) -> str:
        return self._name

    def seen(self, controller) -> tuple[dict[str, str], bool]:
        return dict(controller.metadata), controller.time_remaining_s() < 1000


@pytest.mark.live
def test_the_same_request_follows_the_services_and_pages():
    def answer():
        found = peer.ask("/Shop/name", "{}")
        return found.body if found.status == 200 else found.status

    with testing.serve(Shop()) as served, closing(HttpPeer(served.address)) as peer:
        assert answer() == b'"first"'
        served.server.pages.add("/Shop/name", {"POST": lambda _: HttpReply(200, b"page")})
        assert answer() == b"page"
        served.server.pages.remove(["/Shop/name"])
        assert answer() == b'"first"'
        served.server.remove_service("Shop")
        assert answer() in (404, 503)
        served.server.add_object(Shop("second"))
        assert answer() == b'"second"'


@pytest.mark.live
def test_each_request_of_a_connection_needs_a_token_that_is_valid_now(tmp_path):
    def status(token):
        header = f"Authorization: Bearer {token * 32}\r\n" if token else ""
        return peer.ask("/Shop/name", "{}", JSON + header).status

    (path := tmp_path / "tokens").touch(0o600)
    path.write_text("a" * 32)
    with testing.serve(Shop(), token_file=str(path)) as served:
        with closing(HttpPeer(served.address)) as peer:
            assert [status(each) for each in ("a", "b", "", "a")] == [200, 401, 401, 200]
            path.write_text("b" * 32 + "\n")
            assert status("a") == 401
        with closing(HttpPeer(served.address)) as peer:
            assert status("b") == 200


@pytest.mark.live
def test_each_request_has_its_own_origin_metadata_and_time_out():
    cases = [
        (f"Origin: {ORIGINS[0]}\r\nX-Meta-A: 1\r\n", ORIGINS[0], b'[{"a":"1"},false]'),
        (f"Origin: {ORIGINS[1]}\r\nX-Meta-A: 2\r\n", ORIGINS[1], b'[{"a":"2"},false]'),
        ("Origin: https://c.example.com\r\nX-Timeout-Ms: 90000\r\n", None, b"[{},true]"),
        ("", None, b"[{},false]"),
    ]
    with (
        testing.serve(
            Shop(), cors_origins=ORIGINS, call_timeout_max_s=9000, security="none"
        ) as served,
        closing(HttpPeer(served.address)) as peer,
    ):
        for headers, origin, body in cases * 2:
            answer = peer.ask("/Shop/seen", "{}", JSON + headers)
            assert answer.headers.get("access-control-allow-origin") == origin
            assert answer.body == body


@pytest.mark.live
def test_a_page_may_give_its_headers_as_lists_and_change_them():
    headers = [["X-Count", ""]]
    with testing.serve(Shop()) as served, closing(HttpPeer(served.address)) as peer:
        served.server.pages.add("/own", lambda _: HttpReply(200, b"", headers))
        for headers[0][1] in "12":
            assert peer.get("/own").headers["x-count"] == headers[0][1]
