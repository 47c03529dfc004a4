"""What counts as waiting for a client, and which clients count as not reading."""

from types import SimpleNamespace

import pytest

from center.xds.backlog import BYTES_MAX, SHORT_BYTES, Backlog


class Client:
    """Stands for a subscriber and its connection."""

    def __init__(self, backlog, *sizes):
        self.backlog, self.unsent_bytes, self.transport = backlog, 0, SimpleNamespace(bytes_out=0)
        for size in sizes:
            self.send(size)

    def send(self, size):
        self.unsent_bytes += size
        self.backlog.add(self, size)

    def read(self, size):
        self.unsent_bytes -= size
        self.transport.bytes_out += size


@pytest.fixture
def backlog():
    return Backlog()


def test_a_response_counts_until_its_last_byte_is_taken(backlog):
    client = Client(backlog, BYTES_MAX, 1000)
    client.read(BYTES_MAX - 1)
    backlog.count_all(0.0)
    assert backlog.is_full
    client.read(1)
    backlog.count_all(0.0)
    assert backlog
    assert not backlog.is_full
    client.read(1000)
    backlog.count_all(0.0)
    assert not backlog


def test_tiny_responses_fill_it_too(backlog):
    Client(backlog, *[1] * 40_000)
    backlog.count_all(0.0)
    assert backlog.is_full


def test_when_it_is_full_only_clients_that_have_taken_all_get_short_responses(backlog):
    stalled, other = Client(backlog, 1), Client(backlog)
    assert (backlog.room_for(stalled), backlog.room_for(other)) == (None, None)
    Client(backlog, BYTES_MAX)
    assert (backlog.room_for(stalled), backlog.room_for(other)) == (0, SHORT_BYTES)


@pytest.mark.parametrize(("bytes_per_s", "closed_at_s"), [(0, 5), (1000, 5), (5000, None)])
def test_a_slow_client_reads_and_one_that_only_trickles_does_not(backlog, bytes_per_s, closed_at_s):
    def stalls(now_s):
        client.read(bytes_per_s)
        return backlog.count_all(now_s) == [client]

    client = Client(backlog, 1 << 20)
    assert next(filter(stalls, range(60)), None) == closed_at_s


def test_the_time_starts_again_when_a_client_has_taken_all(backlog):
    client = Client(backlog, 10)
    backlog.count_all(0.0)
    client.read(10)
    backlog.count_all(1.0)
    client.send(10)
    assert [backlog.count_all(now_s) for now_s in (9.0, 13.0, 14.0)] == [[], [], [client]]
