"""Forked processes share no connection, database file or offset, and ordinary programs start."""

import contextlib
import fcntl
import io
import json
import logging.handlers
import mmap
import os
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading

import pytest

from libevrpc import RpcServer, UsageError
from libevrpc.server.processes import descriptors, fork_safety
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live


@pytest.fixture
def keep():
    with contextlib.ExitStack() as stack:
        yield stack.enter_context


@pytest.fixture
def found():
    """Give a function that returns what is unsafe, without that of earlier tests."""
    before = set(descriptors.unsafe_to_share())
    return lambda: [each for each in descriptors.unsafe_to_share() if each not in before]


@pytest.fixture
def database(keep):
    return keep(socket.create_server(("127.0.0.1", 0)))


def test_the_start_is_refused_with_the_connection_and_the_remedy(keep, database, monkeypatch):
    monkeypatch.setattr(fork_safety, "_other_threads", str)
    monkeypatch.setattr(fork_safety, "was_asked_before_fork", bool)
    keep(socket.create_connection(address := database.getsockname()))
    with pytest.raises(UsageError, match=rf"127.0.0.1 port {address[1]}.*start hook.*serve"):
        RpcServer("127.0.0.1:0", processes=2).start()


def test_a_unix_connection_is_unsafe_unless_it_cannot_be_read(keep, found):
    listener, client = keep(socket.socket(socket.AF_UNIX)), keep(socket.socket(socket.AF_UNIX))
    listener.bind("")
    listener.listen()
    client.connect(listener.getsockname())
    client.set_inheritable(True)  # as a library in C may leave it
    assert found() == [f"a connection to {listener.getsockname()}"]
    client.shutdown(socket.SHUT_RD)  # as sd_journal_stream_fd(3) does
    assert not found()


def test_an_accepted_connection_is_not_named(keep, found, database):
    keep(socket.create_connection(database.getsockname()))
    keep(database.accept()[0])
    assert found() == [f"a connection to 127.0.0.1 port {database.getsockname()[1]}"]


@pytest.mark.parametrize("pragma", ["journal_mode = wal", "mmap_size = 1000000"])
def test_an_sqlite_file_is_unsafe(keep, found, tmp_path, pragma):
    connection = keep(contextlib.closing(sqlite3.connect(path := tmp_path / "shop.db")))
    assert found() == [f"the file {path}"]
    connection.executescript(f"PRAGMA {pragma}; CREATE TABLE t (a); SELECT * FROM t")
    assert f"the file {path}" in found()


def test_a_file_that_cannot_be_opened_again_is_unsafe(keep, found, monkeypatch):
    keep(open(__file__))  # noqa: SIM115
    assert not found()
    monkeypatch.setattr(os, "access", lambda *_, **__: False)  # as after a change of the user
    assert f"the file {os.path.realpath(__file__)}" in found()


def test_only_a_child_process_that_is_both_written_to_and_read_is_unsafe(keep, found):
    keep(subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=subprocess.DEVNULL))
    assert not found()
    keep(subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert found() == ["pipes to and from cat"]


def test_logs_locks_and_shared_memory_are_safe(keep, found, database, tmp_path, capfd):
    syslog = logging.handlers.SysLogHandler(database.getsockname(), socktype=socket.SOCK_STREAM)
    keep(contextlib.closing(syslog))
    keep(contextlib.closing(logging.FileHandler(tmp_path / "log", "w+")))
    keep(contextlib.closing(logging.StreamHandler(io.TextIOWrapper(io.BytesIO()))))
    keep(socket.socket(type=socket.SOCK_DGRAM)).connect(database.getsockname())
    for each in socket.socketpair():
        keep(each)
    for mode in ("w", "a", "a+"):
        keep((tmp_path / mode).open(mode))
    fcntl.flock(keep((tmp_path / "lock").open("w+")), fcntl.LOCK_EX)
    (tmp_path / "model").write_bytes(b"weights")
    keep(mmap.mmap(keep((tmp_path / "model").open("r+b")).fileno(), 0))
    assert not found()


def test_only_the_connection_of_a_debuggers_thread_is_safe(keep, found, database):
    other = keep(socket.create_server(("127.0.0.1", 0)))
    keep(socket.create_connection(other.getsockname()))
    sock = keep(socket.create_connection(database.getsockname()))
    (reader := threading.Thread(target=sock.recv, args=[1])).start()
    try:
        assert len(found()) == 2
        sys.monitoring.use_tool_id(sys.monitoring.DEBUGGER_ID, "debugger")
        wait_until(lambda: found() == [f"a connection to 127.0.0.1 port {other.getsockname()[1]}"])
    finally:
        sys.monitoring.free_tool_id(sys.monitoring.DEBUGGER_ID)
        sock.shutdown(socket.SHUT_RDWR)
        reader.join()


PROGRAM = """
import json, os, socket, sys, tempfile
import numpy.random
from libevrpc import RpcServer
dropped = [socket.create_connection(("127.0.0.1", int(sys.argv[1])))]
dropped.append(dropped)
del dropped
pair = socket.socketpair()
socket.setdefaulttimeout(30)  # The search for connections must not apply it to their descriptors.
table, scratch = open("table", "rb", 0), tempfile.TemporaryFile(buffering=0)
table.read(1)
scratch.write(b"a")
log = open("log", "wb", 0)
def work():
    scratch.write(b"b")
    scratch.seek(0)
    row = [table.read(2).decode(), scratch.read().decode(), numpy.random.random()]
    log.write(json.dumps(row).encode() + b"\\n")
with RpcServer("127.0.0.1:0", processes=2, on_start=work):
    print(table.tell(), os.fstat(scratch.fileno()).st_size, os.get_blocking(pair[0].fileno()))
"""


def test_each_child_has_its_own_offsets_and_numbers_beside_inherited_files(
    keep, database, tmp_path
):
    (tmp_path / "table").write_text("0123456")
    given = (
        keep(socket.create_connection(database.getsockname())),
        keep((tmp_path / "given").open("w+")),
    )
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM, str(database.getsockname()[1])],
        cwd=tmp_path,
        pass_fds=[each.fileno() for each in given],
    )
    first, second = map(json.loads, (tmp_path / "log").read_text().splitlines())
    assert first[:2] == second[:2] == ["12", "ab"]
    assert first[2] != second[2]
    assert output.split() == [b"1", b"1", b"True"]


def test_a_separated_file_has_its_own_offset_and_temporary_content(keep, tmp_path, monkeypatch):
    (tmp_path / "table").write_bytes(b"0123")
    table = keep((tmp_path / "table").open("rb", buffering=0))
    scratch = keep(tempfile.TemporaryFile(buffering=0))  # noqa: SIM115 - `keep` closes it
    database = keep((tmp_path / "database").open("w+b", buffering=0))
    files = table, scratch, database
    table.read(1), scratch.write(b"a")
    of_parent = [keep(os.fdopen(os.dup(each.fileno()), "rb", buffering=0)) for each in files]
    own = [(each.fileno(), os.fstat(each.fileno())) for each in files]
    monkeypatch.setattr(descriptors, "_own_descriptors", lambda: own)
    descriptors.separate_files()
    assert (table.read(2), scratch.write(b"b"), database.write(b"c")) == (b"12", 1, 1)
    assert [each.tell() for each in of_parent] == [1, 1, 1]
    assert [os.pread(each.fileno(), 9, 0) for each in (scratch, of_parent[1])] == [b"ab", b"a"]
