"""Who reads a connection after whom, and when its descriptor is closed. In virtual time."""

import weakref
from math import inf

import pytest

from libevrpc.channel import shared_reader
from libevrpc.channel.pending import CallFailure, CallStage, ClientCall, PendingCalls
from libevrpc.errors import Errno
from libevrpc.protocols.events import Reply
from unit_test.channel.fakes import ManualLoop, failed

pytestmark = pytest.mark.virtual
CLOSED = CallFailure(Errno.CLOSED, "closed", sent=False)


class Call(ClientCall):
    """A call that allows weak references."""


class FakeTransport:
    """Reads one byte at a time."""

    def __init__(self, sock):
        self.sock = sock
        self.reads = 0
        self.loop_reads = False
        self.released = False

    def receive(self):
        self.reads += 1
        try:
            return self.sock.recv(1)
        except BlockingIOError:
            return None

    def resume_reading(self):
        self.loop_reads = True

    def pause_reading(self):
        self.loop_reads = False

    def release(self):
        self.released = True


class FakeWatcher(ManualLoop):
    def __init__(self):
        super().__init__()
        self.steps = []

    def prepare(self):
        self.steps.append("prepare")

    def watch(self, fd, reader):
        self.steps.append("watch")

    def unwatch(self, fd):
        self.steps.append("unwatch")


class Owner:
    """A connection on which a byte is the reply to the call of that number; "!" is a Ctrl-C."""

    peer = "peer"

    def __init__(self, world, socket_pair):
        self.world = world
        self.down = None
        self.loop = ManualLoop()
        self.transport = FakeTransport(socket_pair[0])
        self.far = socket_pair[1]
        self.pending = PendingCalls(self, self.loop, 9)
        self.reader = shared_reader.SharedReader(self, self.loop, self.pending)
        self.reader.after_long_read = lambda: None
        self.abandon = self.reader.clean_up

    def connect(self):
        self.reader.begin(self.transport)
        self.reader.hand_over()

    def run(self, number, timeout_s=60, frame=b"x"):
        call = Call(number, self.world.now_s + timeout_s)
        self.reader.run(call, frame)
        return call

    def start(self, number, loop=None):
        call = ClientCall(number, inf, lambda _: None, loop)
        self.pending.start(call, b"x")
        self.reader.read_for(call)
        return call

    def has_reader(self):
        if is_free := self.reader.lock.acquire(False):
            self.reader.lock.release()
        return not is_free

    def send(self, call, frame):
        return frame() if callable(frame) else self.down is None

    def send_failure(self):
        return CLOSED

    def receive(self, data):
        if data == b"!":
            raise KeyboardInterrupt
        self.pending.answer(Reply(data[0], 0, "", b""))

    def expire(self, call):
        call.failure = CallFailure(Errno.TIMED_OUT, "late", sent=True)

    def end(self, failure=CLOSED):
        self.down = failure
        self.reader.wanted = True

    on_eof = end


@pytest.fixture
def dialling(world, socket_pair):
    return Owner(world, socket_pair)


@pytest.fixture
def owner(dialling):
    dialling.connect()
    return dialling


def interrupt(*_):
    raise KeyboardInterrupt


def refuse_descriptor():
    raise OSError("too many open files")


@pytest.mark.parametrize("timeout_s", [0, 0.25, 2.25])
@pytest.mark.parametrize("connects_s", [0, 0.125, 9], ids=["reader", "made the reader", "waiter"])
def test_a_caller_leaves_at_its_deadline_and_is_forgotten(
    world, dialling, after, connects_s, timeout_s
):
    after(connects_s, dialling.connect)
    world.settle()
    with world.takes(timeout_s):
        call = dialling.run(1, timeout_s)
    assert failed(call) == (Errno.TIMED_OUT, True)
    dialling.abandon(call)  # a Ctrl-C that comes this late concerns no other call
    assert dialling.down is None
    assert dialling.has_reader() == (connects_s > timeout_s)
    assert dialling.transport.reads == 0
    reference = weakref.ref(call)
    del call
    assert reference() is None


@pytest.mark.parametrize(("ends_s", "returns_s"), [(0.1, 0.5), (0.7, 0.7)])
def test_another_thread_can_wake_a_reader_after_its_first_turn(
    world, owner, after, ends_s, returns_s
):
    after(ends_s, owner.pending.answer, Reply(1, 0, "", b""))
    with world.takes(returns_s):
        assert owner.run(1).reply
    assert owner.transport.reads == 0


def test_a_long_read_sleeps_until_bytes_arrive(world, owner, after):
    after(0, owner.run, 1)
    world.advance(0.49)
    assert not owner.reader.reads_long
    world.advance(0.02)
    assert owner.reader.reads_long
    assert owner.pending.calls[1].stage is CallStage.READING
    assert world.wakeups_within(30) == {}
    owner.far.send(b"\1")
    world.settle()
    assert not owner.reader.reads_long
    assert owner.loop.jobs == [owner.reader.after_long_read]


def test_without_a_free_descriptor_a_reader_takes_further_turns(world, owner, after, monkeypatch):
    monkeypatch.setattr(shared_reader, "ReaderWakeup", refuse_descriptor)
    after(1.7, owner.far.send, b"\1")
    with world.takes(1.7):
        assert owner.run(1).reply


@pytest.mark.parametrize(("idle_s", "reads"), [(0, 0), (0.002, 1)])
def test_only_an_idle_connection_is_read_before_a_request(world, owner, idle_s, reads):
    owner.far.send(b"\7")
    world.advance(idle_s)
    assert owner.run(1, frame=lambda: False).failure is CLOSED
    assert owner.transport.reads == reads
    assert not owner.has_reader()


def test_the_check_of_an_idle_connection_does_not_wait(world, owner):
    world.advance(1)
    with world.takes(0):
        owner.run(1, frame=lambda: False)


def test_the_reading_passes_through_all_waiters_and_then_to_the_loop(world, owner, after):
    for number in (1, 2, 3):
        after(0, owner.run, number)
        world.settle()
    owner.start(4)
    for number in (1, 3, 2):
        assert not owner.transport.loop_reads
        assert owner.pending.calls[number].stage is CallStage.READING
        owner.far.send(bytes([number]))
        world.settle()
        owner.loop.advance()
    assert owner.transport.loop_reads
    assert owner.has_reader()
    assert owner.reader.reader is None


@pytest.mark.parametrize("made_reader", [False, True])
def test_a_refused_waiter_does_not_keep_the_reading(world, dialling, made_reader):
    def refuse():
        if made_reader:
            dialling.connect()
        return False

    with world.takes(0):
        assert dialling.run(1, frame=refuse).failure is CLOSED
    assert not dialling.pending.waiters
    assert dialling.has_reader() != made_reader


@pytest.mark.parametrize("after_s", [0.1, 0.9], ids=["first turn", "long read"])
def test_an_interrupt_amid_a_read_ends_the_connection_and_wakes_all(world, owner, after, after_s):
    others = []
    after(0.05, lambda: others.append(owner.run(2)))
    after(after_s, owner.far.send, b"!")
    with pytest.raises(KeyboardInterrupt):
        owner.run(1)
    world.settle()
    assert failed(others[0]) == (Errno.FAILED_SOCKET, True)
    assert not owner.pending.waiters
    owner.reader.on_shut()
    assert owner.transport.released


@pytest.mark.parametrize("made_reader", [False, True])
@pytest.mark.parametrize("asleep", [False, True])
def test_an_interrupted_waiter_ends_the_connection_only_if_it_was_running(
    dialling, monkeypatch, asleep, made_reader
):
    references = []

    def interrupted(*_):
        references.append(weakref.ref(dialling.pending.calls[1]))
        if made_reader:
            dialling.connect()
        raise KeyboardInterrupt

    monkeypatch.setattr(shared_reader, "sleep_until", interrupted)
    with pytest.raises(KeyboardInterrupt):
        dialling.run(1, frame=b"x" if asleep else interrupted)
    assert (dialling.down is None) == asleep
    assert references[0]() is None
    if not made_reader:
        dialling.connect()
    dialling.reader.on_shut()
    assert dialling.transport.released


def test_a_reader_that_is_interrupted_as_it_sends_frees_the_descriptor(owner):
    with pytest.raises(KeyboardInterrupt):
        owner.run(1, frame=interrupt)
    owner.reader.on_shut()
    assert owner.transport.released


@pytest.mark.parametrize("watcher", [False, True])
def test_an_interrupt_amid_a_single_read_ends_the_connection(owner, watcher):
    read = owner.reader.on_readable if watcher else lambda _: owner.reader.read_arrived()
    owner.far.send(b"!")
    with pytest.raises(KeyboardInterrupt):
        read(FakeWatcher())
    assert "interrupted" in owner.down.text
    owner.reader.on_shut()
    assert owner.transport.released


@pytest.mark.parametrize(("arrived", "reads"), [(0, 1), (3, 4), (99, 16)])
def test_what_has_arrived_is_read_but_not_for_ever(world, owner, arrived, reads):
    owner.receive = lambda _: world.advance(0.001)
    world.advance(1)
    owner.far.send(bytes(arrived))
    owner.reader.read_arrived()
    assert (owner.transport.reads, owner.down) == (reads, None)
    assert not owner.has_reader()


def test_no_other_thread_reads_until_the_loop_hands_over(owner):
    assert not owner.reader.let_callers_read()
    owner.reader.read_on_loop_if_free()
    assert owner.transport.loop_reads
    owner.far.close()
    owner.reader.read_arrived()
    assert owner.down is None
    assert owner.reader.let_callers_read()
    assert not owner.transport.loop_reads
    assert not owner.reader.let_callers_read()
    owner.reader.read_arrived()
    assert owner.down is CLOSED


@pytest.mark.parametrize("reader", ["none", "loop", "loop, soon"])
def test_the_descriptor_is_closed_only_after_the_socket_is_shut(owner, reader):
    if reader != "none":
        owner.start(1)
    if reader == "loop":
        owner.loop.advance()
    owner.end()
    assert not owner.reader.let_callers_read()
    owner.loop.advance()
    assert not owner.transport.released
    owner.reader.on_shut()
    assert owner.transport.released
    assert not owner.reader.loop_reads


@pytest.mark.parametrize("loop_closed", [False, True])
def test_the_descriptor_stays_open_while_a_caller_polls_it(world, owner, after, loop_closed):
    after(0, owner.run, 1, 0.25)
    world.settle()
    owner.reader.read_on_loop_if_free()
    owner.end()
    owner.reader.on_shut()
    assert not owner.transport.released
    owner.loop.closed = loop_closed
    world.advance(0.3)
    assert owner.transport.released == loop_closed
    owner.loop.advance()
    assert owner.transport.released


def test_an_asyncio_loop_watches_once_from_the_connect_to_the_end(dialling):
    watcher = FakeWatcher()
    call = dialling.start(1, watcher)
    assert watcher.steps == ["prepare"]
    dialling.connect()
    assert watcher.steps == ["prepare", "watch"]
    dialling.start(2, watcher)
    dialling.far.send(b"\1")
    dialling.reader.on_readable(watcher)
    assert call.reply
    assert list(dialling.pending.awaited) == [2]
    assert not dialling.has_reader()
    dialling.reader.on_shut()
    dialling.start(3, watcher)
    assert watcher.steps == ["prepare", "watch", "unwatch"]


@pytest.mark.parametrize("answered", [False, True])
def test_an_asyncio_loop_pauses_for_a_reader_and_resumes_if_needed(world, owner, after, answered):
    watcher = FakeWatcher()
    owner.start(1, watcher)
    after(0, owner.run, 2)
    world.settle()
    owner.reader.on_readable(watcher)
    owner.reader.on_readable(watcher)
    assert (watcher.steps, owner.transport.reads) == (["watch", "unwatch"], 0)
    owner.far.send(b"\1\2" if answered else b"\2")
    world.settle()
    owner.start(3, FakeWatcher())
    owner.run(4, frame=lambda: False)  # another hand-over
    assert watcher.steps[2:] == ([] if answered else ["watch"])


def test_a_waiter_that_is_interrupted_just_before_it_reads_hands_over(dialling, after, monkeypatch):
    monkeypatch.setattr(shared_reader.SharedReader, "read_until_done", interrupt)
    after(0.1, dialling.connect)
    with pytest.raises(KeyboardInterrupt):
        dialling.run(1)
    assert "interrupted" in dialling.down.text
    dialling.reader.on_shut()
    assert dialling.transport.released
