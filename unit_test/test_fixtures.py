"""The leak fixture sees what it must, and the pipes behave as connections do."""

import errno
import os
import socket
import threading

import pytest
from launch import process as node
from launch.process import PORTS, shuffled_share

from unit_test.support import loopback as guard
from unit_test.support.leak import files_left_open, leaked_files, leaked_threads, open_files
from unit_test.support.net import dead_address, free_ports
from unit_test.support.threads import once_inside


def test_a_thread_left_behind_is_named() -> None:
    before, done = set(threading.enumerate()), threading.Event()
    thread = threading.Thread(target=done.wait, name="forgotten")
    thread.start()
    try:
        assert leaked_threads(before, within_s=0.01) == ["thread forgotten"]
    finally:
        done.set()
        thread.join()


def test_a_thread_that_ends_in_time_is_no_leak() -> None:
    before = set(threading.enumerate())
    threading.Thread(target=lambda: None).start()
    assert leaked_threads(before, within_s=5.0) == []


def test_a_descriptor_left_behind_is_named() -> None:
    before = open_files()
    reading, writing = os.pipe()
    try:
        assert [leak.split(":")[0] for leak in files_left_open(before, within_s=0.01)] == [
            f"descriptor {reading} -> pipe",
            f"descriptor {writing} -> pipe",
        ]
    finally:
        os.close(reading)
        os.close(writing)
    assert leaked_files(before) == []


def test_a_descriptor_that_another_thread_closes_in_time_is_no_leak() -> None:
    before = open_files()
    with once_inside("Event.wait", socket.socket().close):  # after the first look
        assert files_left_open(before, within_s=20.0) == []


def test_free_ports_differ() -> None:
    assert len(set(free_ports(20))) == 20


def test_a_dead_address_refuses_and_no_program_can_listen_there() -> None:
    addresses = {dead_address() for _ in range(3)}
    assert len(addresses) == 3
    for address in addresses:
        host, _, port = address.rpartition(":")
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((host, int(port)))
        with pytest.raises(OSError, match="in use"):
            socket.create_server((host, int(port)))


def test_a_connection_to_another_host_is_refused_and_fails_the_test(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    outside: list[str] = []
    monkeypatch.setattr(guard, "_outside", outside)
    host, port = dead_address().split(":")
    with socket.socket() as sock:
        assert sock.connect_ex((host, int(port))) == errno.ECONNREFUSED
        assert outside == []
        with pytest.raises(OSError, match="loopback only"):
            sock.connect(("192.0.2.1", 9))
    assert outside == ["192.0.2.1:9"]


def test_no_name_server_is_asked() -> None:
    for host in (None, "localhost", b"127.0.0.1", "10.0.0.1"):
        assert socket.getaddrinfo(host, 1)
    with pytest.raises(socket.gaierror, match="no name server"):
        socket.getaddrinfo("some-host.example", 1)


def test_a_socket_pair_does_not_block(socket_pair: tuple[socket.socket, socket.socket]) -> None:
    left, right = socket_pair
    with pytest.raises(BlockingIOError):
        right.recv(1)
    left.sendall(b"x")
    assert right.recv(1) == b"x"


def test_ports_are_not_given_twice_nor_by_two_processes_of_a_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(node, "_not_given", [])
    given = [port for _ in range(40) for port in free_ports(5)]
    assert len(set(given)) == 200
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", "3")
    shares = []
    for number in range(3):
        monkeypatch.setenv("PYTEST_XDIST_WORKER", f"gw{number}")
        shares.append(set(shuffled_share()))
    assert sum(map(len, shares)) == len(set.union(*shares)) == len(PORTS)
