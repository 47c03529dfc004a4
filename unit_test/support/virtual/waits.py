"""The clocks and blocking calls of the standard library, replaced by those of a `Scheduler`.

Each replacement behaves like its original on a thread in real time, such as one of pytest.
"""

import math
import queue
import select
import selectors
import socket
import sys
import threading
import time

from libevrpc import native
from unit_test.support.virtual.scheduler import current, never

_monotonic = time.monotonic
_new_lock = threading.Lock
_new_poll = select.poll
_new_epoll = select.epoll


def monotonic_s():
    scheduler = current()
    return _monotonic() if scheduler is None else scheduler.now_s


def _span_s(timeout_s):
    """Return a time-out in which None or a negative number stands for no limit."""
    return math.inf if timeout_s is None or timeout_s < 0 else timeout_s


def wait_for_descriptor(fd, timeout_s, events=select.POLLIN):
    """Return whether the descriptor is ready within `timeout_s`."""
    poll = Poll()
    poll.register(fd, events)
    return bool(poll.poll(None if timeout_s is None else timeout_s * 1000))


class _Wrapper:
    """Passes all that a subclass lacks to `real`, whose type in C allows no subclass."""

    def __getattr__(self, name):
        return getattr(self.real, name)


class Lock(_Wrapper):
    def __init__(self):
        self.real = _new_lock()

    def acquire(self, blocking=True, timeout=-1):
        scheduler = current()
        if scheduler is None or not blocking or not self.real.locked():
            return self.real.acquire(blocking, timeout)
        scheduler.wait(lambda: not self.real.locked(), _span_s(timeout))
        return self.real.acquire(blocking=timeout < 0)

    __enter__ = acquire

    def __exit__(self, *exception):
        self.real.release()


class Poll(_Wrapper):
    def __init__(self):
        self.real = _new_poll()

    def poll(self, timeout_ms=None):
        scheduler = current()
        if scheduler is None:
            return self.real.poll(timeout_ms)
        # Also without a time-out the other threads get a turn, or a busy loop would starve them.
        timeout_s = None if timeout_ms is None else math.ceil(timeout_ms) / 1000
        scheduler.wait(lambda: self.real.poll(0), _span_s(timeout_s))
        return self.real.poll(0)


class Epoll(_Wrapper):
    def __init__(self):
        self.real = _new_epoll()

    def poll(self, timeout=None, maxevents=-1):
        wait_for_descriptor(self.real, timeout)  # readable while it has events, see epoll(7)
        return self.real.poll(0, maxevents)


def replace(patch, owner, name, virtual):
    """Make threads in virtual time call `virtual(original, ...)` in place of a function."""
    original = getattr(owner, name)

    def either(*args, **kwargs):
        if current() is None:
            return original(*args, **kwargs)
        return virtual(original, *args, **kwargs)

    patch.setattr(owner, name, either)


def _join(join, thread, timeout=None):
    scheduler = current()
    if thread in scheduler.threads and thread is not threading.current_thread():
        timeout_s = math.inf if timeout is None else timeout
        scheduler.wait(lambda: thread not in scheduler.threads, timeout_s)
    else:
        join(thread, timeout)


def _select(select_now, selector, timeout=None):
    wait_for_descriptor(selector, None if timeout is None else max(0, timeout))
    return select_now(selector, 0)


def _wait_for_socket(sock, events):
    timeout_s = sock.gettimeout()
    blocks = timeout_s != 0 and sock.fileno() >= 0
    if blocks and not wait_for_descriptor(sock, timeout_s, events):
        raise TimeoutError("timed out")


def _read(read, sock, *args):
    _wait_for_socket(sock, select.POLLIN)
    return read(sock, *args)


def _receive(receive, sock, size, flags=0):
    if not flags & socket.MSG_WAITALL:
        return _read(receive, sock, size, flags)
    data = b""
    while len(data) < size and (more := _read(receive, sock, size - len(data))):
        data += more
    return data


def _send(send, sock, data, flags=0):
    _wait_for_socket(sock, select.POLLOUT)
    return send(sock, data, flags | socket.MSG_DONTWAIT)


def _send_all(_, sock, data):
    rest = memoryview(data)
    while rest:
        rest = rest[socket.socket.send(sock, rest) :]


_searched, _found = {}, []


def _modules_with_a_clock():
    """Return our modules that have `monotonic_s`. A search takes longer than most tests."""
    if sys.modules != _searched:
        _searched.clear()
        _searched.update(sys.modules)
        _found[:] = [
            module
            for name, module in _searched.items()
            if name.startswith(("libevrpc.", "center.", "unit_test."))
            and "monotonic_s" in vars(module)
        ]
    return _found


def install(patch, stack):
    """Replace the clocks and the blocking calls, until `patch` is undone and `stack` closes."""
    for module in _modules_with_a_clock():
        patch.setattr(module, "monotonic_s", monotonic_s)
    patch.setattr(time, "monotonic", monotonic_s)
    replace(patch, time, "sleep", lambda _, span_s: current().wait(never, span_s))
    replace(patch, time, "thread_time", lambda _: 0.0)

    # Conditions, and so events, semaphores, queues and futures, use these names (Lib/threading.py,
    # Lib/queue.py). `patch` fails if a version of Python lacks one.
    patch.setattr(threading, "Lock", Lock)
    patch.setattr(threading, "_allocate_lock", Lock)
    patch.setattr(threading, "_time", monotonic_s)
    patch.setattr(queue, "time", monotonic_s)
    patch.setattr(queue, "SimpleQueue", queue.Queue)
    replace(patch, threading.Thread, "start", lambda _, thread: current().start(thread))
    replace(patch, threading.Thread, "join", _join)

    patch.setattr(select, "poll", Poll)
    patch.setattr(select, "epoll", Epoll)
    replace(patch, selectors.EpollSelector, "select", _select)
    patch.setitem(sys.modules, "uvloop", None)  # it waits in C, so servers take asyncio's own loop
    for name in ("accept", "recv_into"):
        replace(patch, socket.socket, name, _read)
    replace(patch, socket.socket, "recv", _receive)
    replace(patch, socket.socket, "send", _send)
    replace(patch, socket.socket, "sendall", _send_all)

    native.replace_time(monotonic_s, wait_for_descriptor)
    stack.callback(native.replace_time, None, None)
