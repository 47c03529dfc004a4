"""A window follows what its reader consumes in a round trip, within two budgets."""

import pytest

from libevrpc.protocols.windows import GAIN, STEP_BYTES, ServerBudget, Windows

MIB = 2**20


class Reader:
    """Consumes from one stream of a connection with a round trip of 0.1 s."""

    def __init__(self, windows, clock):
        self.windows = windows
        self.clock = clock
        self.window = windows.adapt(None, MIB, STEP_BYTES)

    def read(self, bytes_per_s, span_s):
        """Return the size of the window after so long. Its far edge must never move back."""
        for _ in range(int(bytes_per_s * span_s / STEP_BYTES)):
            self.clock.advance(STEP_BYTES / bytes_per_s)
            before_bytes = self.window.grown_bytes
            self.windows.adapt(self.window, MIB, STEP_BYTES)
            assert self.window.grown_bytes >= before_bytes - STEP_BYTES
        return MIB + self.window.grown_bytes


@pytest.fixture
def connect(clock):
    def make(bytes_max=64 * MIB, server_budget=None):
        windows = Windows(bytes_max, clock, server_budget)
        windows.round_trip_s = 0.1
        return windows

    return make


def test_a_window_grows_and_shrinks_with_the_rate(connect, clock):
    reader = Reader(connect(), clock)
    assert reader.read(MIB / 2, 2) == MIB
    assert reader.read(40 * MIB, 1) == pytest.approx(GAIN * 4 * MIB, rel=0.05)
    assert reader.read(10 * MIB, 2) == pytest.approx(GAIN * MIB, rel=0.1)


def test_a_window_grows_although_each_takes_many_round_trips(connect, clock):
    reader = Reader(connect(), clock)
    assert reader.read(MIB, 2) == pytest.approx(1.6 * MIB, rel=0.05)  # the first window in ten
    assert reader.read(5 * MIB, 2) == 4 * MIB


@pytest.mark.parametrize(("size", "grown"), [(MIB // 4, 0), (MIB // 2, MIB), (16 * MIB, 3 * MIB)])
def test_a_first_long_message_makes_room_for_several(connect, size, grown):
    assert connect().adapt(None, MIB, size).grown_bytes == grown


def test_a_stream_alone_gets_the_largest_window_and_leaves_room_for_the_next(connect, clock):
    windows = connect(8 * MIB)
    sizes = [Reader(windows, clock).read(400 * MIB, 0.5) - MIB for _ in range(2)]
    assert sizes == [8 * MIB, 6 * MIB]


def test_one_pause_only_halves_what_a_window_aims_at(connect, clock):
    reader = Reader(connect(), clock)
    size = reader.read(40 * MIB, 1)
    reader.read(STEP_BYTES / 10, 10)
    assert reader.window.wanted_bytes == pytest.approx(size / 2, rel=0.05)


def test_a_link_without_delay_needs_no_window(connect):
    windows = connect()
    windows.round_trip_s = 0.0
    assert windows.adapt(windows.adapt(None, MIB, MIB), MIB, 8 * MIB).grown_bytes == 0


def test_a_new_stream_soon_gets_the_latest_measurement(connect, clock):
    windows = connect()
    size = Reader(windows, clock).read(40 * MIB, 1)
    reader = Reader(windows, clock)
    assert reader.read(40 * MIB, 0.01) <= 2 * MIB  # a reader that stops here keeps little
    assert reader.read(40 * MIB, 0.004) == size


@pytest.mark.parametrize(("bytes_per_s", "size"), [(1.25 * MIB, 2 * MIB), (40 * MIB, 4 * MIB)])
def test_one_new_stream_takes_over_the_window_of_an_ended_one(connect, clock, bytes_per_s, size):
    windows = connect()
    reader = Reader(windows, clock)
    reader.read(bytes_per_s, 2)
    assert windows.take_over(MIB) is None
    windows.release(reader.window)
    unread = windows.take_over(MIB)
    assert MIB + unread.grown_bytes == pytest.approx(size, rel=0.05)
    assert windows.take_over(MIB) is None
    for each in reader.window, unread:
        windows.release(each)
    assert windows.take_over(MIB) is None


@pytest.mark.parametrize("shared", [False, True], ids=["connection", "server"])
def test_streams_that_are_never_read_leave_room_for_a_largest_window(connect, clock, shared):
    budget = ServerBudget(16 * MIB if shared else 2**40)
    one = connect(8 * MIB, budget)
    taken_over = []
    for _ in range(6):
        windows = connect(8 * MIB, budget) if shared else one
        reader = Reader(windows, clock)
        reader.read(40 * MIB, 0.5)
        windows.release(reader.window)
        taken_over.append(windows.take_over(MIB) is not None)
    assert taken_over == [True] * 3 + [False] * 3  # each holds 3 of the 16 MiB


@pytest.mark.parametrize("shared", [False, True], ids=["connection", "server"])
def test_streams_share_a_budget_equally(connect, clock, shared):
    budget = ServerBudget(10 * MIB if shared else 2**40)
    one = connect(5 * MIB, budget)
    readers = [Reader(connect(64 * MIB, budget) if shared else one, clock) for _ in range(3)]
    for _ in range(40):
        for reader in readers:
            reader.read(400 * MIB, 0.02)
            assert sum(each.window.grown_bytes for each in readers) < 10 * MIB
    assert [each.window.grown_bytes for each in readers] == [pytest.approx(3 * MIB, rel=0.05)] * 3


def test_a_budget_gets_back_what_ended_streams_and_connections_held(connect, clock):
    budget = ServerBudget(32 * MIB)
    windows = connect(server_budget=budget)
    first, second = Reader(windows, clock), Reader(windows, clock)
    sizes = [each.read(20 * MIB, 1) - MIB for each in (first, second)]
    assert budget.free_bytes == 32 * MIB - sum(sizes) < 20 * MIB
    for _ in range(2):
        windows.release(first.window)
        assert budget.free_bytes == 32 * MIB - sizes[1]
    for _ in range(2):
        windows.close()
        windows.release(second.window)
        assert (budget.free_bytes, second.read(20 * MIB, 1)) == (32 * MIB, MIB)


def test_the_round_trip_is_measured_once_a_second(connect, clock):
    windows = connect()
    due = []
    for _ in range(5):
        due.append(windows.begin_probe())
        clock.advance(0.5)
    assert due == [True, False, True, False, True]
