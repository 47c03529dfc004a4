"""How long a server sends a monitoring page again instead of making it anew."""

from itertools import count
from types import SimpleNamespace

from libevrpc import HttpReply
from libevrpc.server.monitoring import page_maker
from unit_test.support.clock import FakeClock


def test_even_the_most_costly_page_is_made_anew_after_a_short_time(monkeypatch):
    clock = FakeClock()
    at_once = SimpleNamespace(run=lambda job, waiting_max: job() or True)
    monkeypatch.setattr(page_maker, "monotonic_s", clock)
    monkeypatch.setattr(page_maker, "thread_time", count().__next__)  # each page takes a second
    monkeypatch.setattr(page_maker, "SerialThread", lambda name: at_once)
    maker = page_maker.PageMaker()
    request = SimpleNamespace(head=SimpleNamespace(path="/status", query="", headers={}))
    numbers = count(1)
    replies = []
    for _ in range(3):
        maker.start(lambda _: HttpReply.text(200, str(next(numbers))), request, replies.append, 80)
        clock.advance(0.6 * page_maker.AGE_MAX_S)
    assert [each.body for each in replies] == [b"1", b"1", b"2"]
