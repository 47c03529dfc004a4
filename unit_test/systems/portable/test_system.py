"""Each implementation of `System` keeps the promises of its interface."""

import contextlib
import errno
import os
import selectors
import signal
import socket
import struct
import subprocess
import sys
import threading
from functools import partial
from unittest.mock import Mock, patch

import pytest

from libevrpc import ConfigError
from libevrpc.net import listener as listener_module
from libevrpc.net.addresses import parse_endpoint
from libevrpc.net.listener import bind_endpoints
from libevrpc.system import system as own
from libevrpc.system.base import Keepalive
from libevrpc.system.polling import READ, WRITE, SelectorSet, SelectPoll, duplicate_epoll, new_epoll
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

SYSTEMS = [own]
if own.is_linux:
    from libevrpc.system.unix import Unix

    SYSTEMS.append(Unix())


@pytest.fixture(params=SYSTEMS, ids=lambda each: type(each).__name__)
def system(request):
    return request.param


@pytest.fixture
def pair():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(listener.getsockname(), WAIT_S)
        far, _ = listener.accept()
    with near, far:
        yield near, far


def listening(host, family, **options):
    try:
        return socket.create_server((host, 0), family=family, **options)
    except OSError:
        pytest.skip(f"this machine lacks {host}")


@pytest.fixture
def pipe(system):
    ends = list(system.open_pipe())
    yield ends
    for fd in ends:
        system.close_pipe(fd)


def test_a_poll_set_reports_what_is_wanted_for_as_long_as_it_holds(system, pair):
    near, far = pair
    fd = near.fileno()
    with contextlib.closing(system.new_poll_set()) as watched:
        watched.register(fd, READ)
        assert watched.poll(0.0, 8) == []
        far.send(b"!")
        assert watched.poll(WAIT_S, 8) == watched.poll(0.0, 8) == [(fd, READ)]
        watched.modify(fd, READ | WRITE)
        assert watched.poll(0.0, 8) == [(fd, READ | WRITE)]
        watched.modify(fd, WRITE)
        assert watched.poll(0.0, 8) == [(fd, WRITE)]
        watched.unregister(fd)
        watched.register(far.fileno(), READ)
        assert watched.poll(0.0, 8) == []


def test_a_full_set_refuses_a_socket_and_serves_the_others(pair):
    near, far = pair
    with contextlib.closing(SelectorSet(selectors.SelectSelector(), 1)) as watched:
        watched.register(near.fileno(), WRITE)
        with pytest.raises(OSError, match="at most 1 sockets"):
            watched.register(far.fileno(), WRITE)
        assert watched.poll(WAIT_S, 8) == [(near.fileno(), WRITE)]


@pytest.mark.parametrize("make", [new_epoll, partial(duplicate_epoll, None)])
def test_epoll_is_refused_on_another_system(monkeypatch, make):
    monkeypatch.setattr("libevrpc.system.polling.sys", Mock(platform="darwin"))
    with pytest.raises(OSError, match="only Linux"):
        make()


def test_a_pipe_can_be_polled_beside_a_socket_and_never_blocks(system, pipe, pair):
    read_fd, write_fd = pipe
    polls = [each(pair[0].fileno(), read_fd) for each in (system.poll_readable, SelectPoll)]
    assert [each.poll(0) for each in polls] == [[], []]
    with pytest.raises(BlockingIOError):
        system.read_pipe(read_fd, 8)
    for write in (system.write_pipe, system.pipe_writer_with_gil()):
        write(write_fd, b"ab")
        assert [each.poll(WAIT_S * 1000)[0][0] for each in polls] == [read_fd, read_fd]
        assert system.read_pipe(read_fd, 8) == b"ab"


def test_a_flag_becomes_readable(system):
    read_fd, write_fd = system.open_flag()
    poll = system.poll_readable(read_fd)
    before = poll.poll(0)
    system.write_pipe(write_fd, (1).to_bytes(8, sys.byteorder))
    after = poll.poll(WAIT_S * 1000)
    for fd in {read_fd, write_fd}:
        system.close_pipe(fd)
    assert (before, len(after)) == ([], 1)


def test_keepalive_is_turned_on(system, pair):
    system.keep_alive(pair[0], Keepalive(idle_s=60, interval_s=10, probes=3))
    system.wait_for_closed_window(pair[0])
    assert pair[0].getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_a_close_resets_the_connection_if_that_is_wanted(system, pair):
    near, far = pair
    system.reset_at_close(far, True)
    far.close()
    with pytest.raises(ConnectionResetError):
        near.recv(1)


def test_parts_arrive_in_order_and_are_acknowledged(system, pair):
    near, far = pair
    assert system.send_parts(near, (b"one", memoryview(b"two"))) == 6
    assert far.recv(16) == b"onetwo"
    wait_until(lambda: system.unacknowledged_bytes(near) == 0)


def test_a_port_that_is_in_use_cannot_be_taken(system):
    with socket.socket() as first, socket.socket() as second:
        system.allow_rebind(first)
        system.allow_rebind(second)
        first.bind(("127.0.0.1", 0))
        first.listen()
        with pytest.raises(OSError) as caught:  # noqa: PT011
            second.bind(first.getsockname())
    assert caught.value.errno == errno.EADDRINUSE


@pytest.mark.parametrize(
    ("first", "second"), [("0.0.0.0", "127.0.0.1"), ("127.0.0.1", "0.0.0.0"), ("::1", "[::]")]
)
def test_a_server_does_not_take_the_connections_of_another_listener(
    system, monkeypatch, first, second
):
    """With SO_REUSEPORT, the kernel of Linux allows the overlap as those of other systems do."""
    family = socket.AF_INET6 if ":" in first else socket.AF_INET
    imitates = not system.is_linux and sys.platform == "linux"
    if imitates:
        monkeypatch.setattr(system, "allow_rebind", system.share_port)
    monkeypatch.setattr(listener_module, "system", system)
    with listening(first, family, reuse_port=imitates) as other:
        endpoint = parse_endpoint(f"{second}:{other.getsockname()[1]}")
        with pytest.raises(ConfigError, match="another process listens there"):
            bind_endpoints([endpoint], Mock())
    ((sock, _),) = bind_endpoints([endpoint], Mock())
    sock.close()


def test_a_free_port_is_chosen_before_its_reuse_is_allowed(monkeypatch):
    ports = []
    monkeypatch.setattr(own, "allow_rebind", lambda sock: ports.append(sock.getsockname()[1]))
    ((sock, _),) = bind_endpoints([parse_endpoint("127.0.0.1:0", listening=True)], Mock())
    with sock:
        assert ports == [sock.getsockname()[1]]


def test_only_a_listener_that_would_lose_connections_overlaps():
    portable = SYSTEMS[-1]
    with listening("127.0.0.1", socket.AF_INET) as other:
        port = other.getsockname()[1]
        listening("::1", socket.AF_INET6).close()
        for alone, overlaps in ((0, True), (1, False)):
            with socket.socket(socket.AF_INET6) as sock:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, alone)
                assert portable.overlaps_listener(sock, ("::", port, 0, 0)) is overlaps
        with socket.socket() as sock:
            assert not portable.overlaps_listener(sock, ("127.50.0.2", port))


def test_one_descriptor_at_a_time_locks_a_file(system, tmp_path):
    first, second = (os.open(tmp_path / "lock", os.O_RDWR | os.O_CREAT) for _ in range(2))
    system.lock_file(first, wait=False)
    with pytest.raises(BlockingIOError):
        system.lock_file(second, wait=False)
    waiter = threading.Thread(target=system.lock_file, args=(second,), kwargs={"wait": True})
    waiter.start()
    waiter.join(0.05)
    has_waited = waiter.is_alive()
    os.close(first)
    waiter.join(WAIT_S)
    os.close(second)
    assert (has_waited, waiter.is_alive()) == (True, False)


def test_a_file_is_written_unchanged_and_replaces_one_that_was_being_read(system, tmp_path):
    old, new, content = tmp_path / "old", tmp_path / "new", b"\n\x1a\r\n"
    old.write_bytes(b"old")
    fd = os.open(new, os.O_WRONLY | os.O_CREAT | system.binary_flag)
    os.write(fd, content)
    system.sync_file(fd)
    os.close(fd)
    reader = old.open()
    (closing := threading.Timer(0.05, reader.close)).start()
    system.replace_file(new, old)
    closing.join()
    system.sync_folder(tmp_path)
    assert (old.read_bytes(), new.exists()) == (content, False)


@pytest.mark.parametrize("has_memfd", [True, False])
def test_a_private_file_can_be_read_twice_and_is_gone_afterwards(system, monkeypatch, has_memfd):
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    with system.private_file(b"key") as path:
        for _ in range(2):
            with open(path, "rb") as file:
                assert file.read() == b"key"
    assert not os.path.exists(path)


def test_a_name_has_one_holder_at_a_time(system, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    name = f"libevrpc-test-{os.getpid()}"
    for _ in range(2):
        with system.claiming(name), pytest.raises(BlockingIOError), system.claiming(name):
            pytest.fail("it has two holders")


@pytest.mark.skipif(not own.is_linux, reason="for Linux")
def test_a_name_that_cannot_be_bound_does_not_count_as_held():
    with pytest.raises(OSError, match="too long"), own.claiming("x" * 200):
        pytest.fail("it is held")


WATCHER = """
import sys, threading
from {module} import {name}
system, closed = {name}(), threading.Event()
print(system.is_open(int(sys.argv[1])), system.is_open(123456), flush=True)
system.call_when_closed(int(sys.argv[1]), closed.set)
while not closed.wait(0.01):
    pass
"""


@pytest.mark.slow
def test_a_child_notices_that_its_inherited_pipe_is_closed(system, pipe):
    program = WATCHER.format(module=type(system).__module__, name=type(system).__name__)
    words = [sys.executable, "-c", program, str(pipe[0])]
    with subprocess.Popen(words, stdout=subprocess.PIPE, **system.inheriting(pipe[:1])) as child:
        line = child.stdout.readline()
        with pytest.raises(subprocess.TimeoutExpired):
            child.wait(0.1)
        system.close_pipe(pipe.pop())
        assert (line.split(), child.wait(WAIT_S)) == ([b"True", b"False"], 0)


def test_a_callback_runs_in_this_process_once_a_pipe_is_closed(request, pipe, system, monkeypatch):
    monkeypatch.setattr("libevrpc.system.base._WAIT_MAX_MS", 10)
    if system.is_linux:
        request.addfinalizer(partial(signal.signal, signal.SIGIO, signal.getsignal(signal.SIGIO)))
    system.call_when_closed(pipe[0], (closed := threading.Event()).set)
    assert not closed.wait(0.05)
    system.close_pipe(pipe.pop())
    wait_until(closed.is_set)


def test_the_clock_of_leases_goes_forward(system):
    before_s = system.boottime_s()
    threading.Event().wait(0.05)
    assert 0.02 < system.boottime_s() - before_s < WAIT_S


@pytest.mark.skipif(sys.platform != "win32", reason="for Windows")
class TestWhatOnlyWindowsDoes:
    def test_reuse_port_does_not_allow_an_overlap(self, monkeypatch):
        monkeypatch.setattr(own, "overlaps_listener", lambda *_: True)
        with pytest.raises(ConfigError, match="another process listens there"):
            bind_endpoints([parse_endpoint("127.50.0.2:9998")], Mock(), reuse_port=True)

    @pytest.mark.parametrize(
        ("in_flight", "window", "kept"), [(0, 9000, 0), (70, 9000, 70), (0, 0, 1460)]
    )
    def test_queued_bytes_are_asked_for_by_sio_tcp_info(self, monkeypatch, in_flight, window, kept):
        """Wine lacks the request, so a stand-in answers with Microsoft's TCP_INFO_v0."""

        def ioctl(fd, request, version, version_bytes, place, place_bytes, *_):
            assert (request, version, place_bytes) == (0xC0000000 | 0x18000000 | 39, bytes(4), 88)
            values = 4, 1460, 5, True, 6, 7, in_flight, 8, window, *range(9, 19)
            struct.pack_into("iIQ?7I2Q5IB", place, 0, *values)
            return 0

        monkeypatch.setattr("libevrpc.system.windows._ioctl", ioctl)
        assert own.unacknowledged_bytes(Mock()) == kept

    def test_a_rename_is_written_through_and_its_failure_names_the_files(self, tmp_path):
        from libevrpc.system.windows import _move_file

        with (
            patch("libevrpc.system.windows._move_file", wraps=_move_file) as move,
            pytest.raises(FileNotFoundError, match=r"missing' -> '.*record"),
        ):
            own.replace_file(tmp_path / "missing", tmp_path / "record")
        assert move.call_args.args[2] == 0x9

    def test_a_loop_takes_as_many_sockets_as_select_does(self):
        with contextlib.ExitStack() as stack:
            watched = stack.enter_context(contextlib.closing(own.new_poll_set()))
            *fitting, further = (
                stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).fileno()
                for _ in range(own.descriptors_max() + 1)
            )
            for fd in fitting:
                watched.register(fd, WRITE)
            with pytest.raises(OSError, match="at most 512"):
                watched.register(further, WRITE)
            assert len(watched.poll(WAIT_S, 8)) == 512

    @pytest.mark.parametrize(
        ("host", "dialled"),
        [("0.0.0.0", "127.0.0.1"), ("::", "::1"), ("127.0.0.1", "127.0.0.1"), ("192.0.2.1", None)],
    )
    def test_only_loopback_gets_a_single_syn(self, monkeypatch, host, dialled):
        monkeypatch.setattr("libevrpc.system.windows._ioctl", ioctl := Mock())
        assert own.prepare_connect(Mock(), (host, 1)) == (dialled or host, 1)
        assert ioctl.called == bool(dialled)


def test_a_program_that_cannot_be_executed_leaves_the_signals_as_they_were(system, monkeypatch):
    monkeypatch.setattr(os, "execvpe", Mock(side_effect=FileNotFoundError))  # Coverage wraps it.
    before = list(map(signal.getsignal, signal.valid_signals()))
    with pytest.raises(FileNotFoundError):
        system.execute(["no-such-program"], dict(os.environ))
    assert list(map(signal.getsignal, signal.valid_signals())) == before


@pytest.mark.skipif(sys.platform == "win32", reason="for macOS")
class TestWhatOnlyMacosDoes:
    """Its answers are imitated, by its manual and its source."""

    @pytest.fixture
    def macos(self):
        return SYSTEMS[-1]

    def test_options_after_a_reset_are_no_error(self, macos):
        sock = Mock(**{"setsockopt.side_effect": OSError(errno.EINVAL, "")})
        macos.keep_alive(sock, Keepalive(1, 2, 3))
        macos.reset_at_close(sock, False)
        assert sock.setsockopt.call_count == 5
        sock.setsockopt.side_effect = OSError(errno.EBADF, "closed")
        with pytest.raises(OSError, match="closed"):
            macos.reset_at_close(sock, False)

    def test_queued_bytes_are_asked_for_by_so_nwrite(self, macos):
        sock = Mock(**{"getsockopt.return_value": 7})
        assert macos.unacknowledged_bytes(sock) == 7
        sock.getsockopt.assert_called_once_with(socket.SOL_SOCKET, 0x1024)

    @pytest.mark.parametrize(("error", "falls_back"), [(None, 0), (errno.ENOTSUP, 1)])
    def test_a_sync_reaches_the_disk_if_it_can(self, macos, monkeypatch, error, falls_back):
        monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
        monkeypatch.setattr("fcntl.fcntl", full := Mock(side_effect=error and OSError(error, "")))
        monkeypatch.setattr("os.fsync", plain := Mock())
        macos.sync_file(3)
        assert (full.call_args.args, plain.call_count) == ((3, 51), falls_back)
        full.side_effect = OSError(errno.EIO, "lost")
        with pytest.raises(OSError, match="lost"):
            macos.sync_file(3)

    @pytest.mark.parametrize(
        ("soft", "hard", "reached"), [(256, 0, 10_240), (256, 512, 512), (20_000, 0, 20_000)]
    )
    def test_the_limit_of_descriptors_rises_as_far_as_it_may(
        self, macos, monkeypatch, soft, hard, reached
    ):
        import resource

        limits = [soft, hard or resource.RLIM_INFINITY]

        def set_limits(_, wanted):
            if wanted[0] > 24_576:  # kern.maxfilesperproc
                raise ValueError("current limit exceeds maximum limit")
            limits[:] = wanted

        monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
        monkeypatch.setattr(resource, "setrlimit", set_limits)
        macos.raise_descriptors(65_536)
        assert macos.descriptors_max() == reached
