"""The types in C do what their Python classes do, and neither leak nor fail for lack of memory."""

import _thread
import gc
import importlib.util
import itertools
import random
import re
import select
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import cache
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import trustme
from google.protobuf.internal.encoder import _VarintBytes
from hypothesis import given
from hypothesis import strategies as st

from libevrpc import ClientController, UsageError, native
from libevrpc.channel.pending import CallStage
from libevrpc.channel.shared_reader import SharedReader
from libevrpc.client.attempts import Attempts
from libevrpc.encoding.objects import encode_arguments
from libevrpc.gen.rpc_meta_pb2 import RpcMeta
from libevrpc.net.tls import TlsSocket
from libevrpc.protocols.events import Head, MessageLimits, Reply, Request
from libevrpc.protocols.prpc import codec
from libevrpc.server.calls.table import CallTable
from libevrpc.server.connection.session import Session
from unit_test.support.data_plane import IS_ALL_C
from unit_test.support.rpc import ECHO, WAIT_S, Raw, body, echo_pb2, request, wait_until

pytestmark = pytest.mark.live
needs_c = pytest.mark.skipif(not native.IN_USE, reason=f"data plane: {native.DESCRIPTION}")
needs_all_c = pytest.mark.skipif(not IS_ALL_C, reason=f"data plane: {native.DESCRIPTION}")
CODECS = {"FrameCutter", "EncoderCore", "DecoderCore"}

PACKAGE = Path(native.__file__).parent.parent
REPLACEABLE = [
    (path, name)
    for path in sorted(PACKAGE.rglob("*.py"))
    for name in re.findall(r"^@replaceable\nclass (\w+)", path.read_text(), re.MULTILINE)
]


@cache
def in_python(path):
    """Return a second copy of a module, with its classes in Python."""
    spec = importlib.util.spec_from_file_location(f"reference_{Path(path).stem}", path)
    module = importlib.util.module_from_spec(spec)
    with mock.patch.object(native, "_module", None), mock.patch.dict(sys.modules):
        sys.modules[spec.name] = module
        spec.loader.exec_module(module)
    return module


# -- the interfaces -------------------------------------------------------------------------


def public(names):
    return {name for name in names if not name.startswith("_")}


@needs_c
@pytest.mark.parametrize(("path", "name"), REPLACEABLE, ids=[name for _, name in REPLACEABLE])
def test_a_type_has_the_attributes_and_methods_of_its_class(path, name):
    reference = getattr(in_python(path), name)
    names = set(vars(reference))
    if "__slots__" not in names:
        names |= set(vars(reference(None, None)))
    in_c = native.replaceable(reference)
    assert (in_c is not reference) == (IS_ALL_C or name in CODECS)
    assert in_c is reference or public(vars(in_c)) == public(names)


def test_the_lock_excludes_other_threads_and_loses_no_waiter():
    lock, inside, most = native.Lock(), [], []

    def work():
        for _ in range(300):
            with lock:
                inside.append(None)
                # This gives up the GIL. `os.sched_yield` would also give a busy process its turn.
                select.select([], [], [], 1e-6)
                most.append(len(inside))
                inside.pop()

    with ThreadPoolExecutor(8) as pool:
        assert not any(pool.map(lambda _: work(), range(8), timeout=WAIT_S))
    assert (len(most), max(most)) == (2400, 1)
    assert [lock.acquire(False), lock.acquire(False), lock.locked()] == [True, False, True]
    lock.release()
    with pytest.raises(RuntimeError):
        lock.release()


def test_a_thread_that_gives_up_the_gil_only_under_the_lock_lets_a_waiter_in():
    lock, pause, entered = native.Lock(), threading.Event().wait, []

    def enter():
        with lock:
            entered.append(None)

    waiter, turns = threading.Thread(target=enter), 0
    with lock:
        waiter.start()
    while not entered and turns < 1000:
        with lock:
            pause(0.001)
        turns += 1
    waiter.join()
    assert turns < 1000


def test_ctrl_c_ends_the_wait_for_a_lock():
    def interrupt_once(*ignored):
        if armed:
            armed.clear()
            raised.append(True)
            raise KeyboardInterrupt

    def interrupt():  # a signal that comes just before the system call does not end it
        wait_until(lambda: raised or signal.pthread_kill(main, signal.SIGUSR1))

    (lock := native.Lock()).acquire()
    main, armed, raised, timer = threading.get_ident(), [], [], threading.Timer(0.05, interrupt)
    before = signal.signal(signal.SIGUSR1, interrupt_once)
    try:
        timer.start()
        with pytest.raises(KeyboardInterrupt):
            (armed.append(True), lock.acquire())
    finally:
        timer.join()
        signal.signal(signal.SIGUSR1, before)


@needs_c
def test_a_second_copy_of_the_package_does_not_get_the_classes_of_the_first():
    with mock.patch.dict(sys.modules), mock.patch.dict(vars(native)):
        del sys.modules["libevrpc.native._native"]
        assert not importlib.reload(native).IN_USE


def test_c_names_no_private_attribute():
    sources = sorted((PACKAGE / "native").glob("*.[ch]"))
    assert sources
    for path in sources:
        code = re.sub(r"/\*.*?\*/", "", path.read_text(), flags=re.DOTALL)
        # Reserved names of C begin with two underscores, or with one and a capital.
        # A member `_name_` is internal to the package, and not private to its module.
        assert set(re.findall(r"(?<!##)\b_[a-z]\w*\b(?<!_)", code)) <= {"_native"}, path.name


# -- frames ---------------------------------------------------------------------------------

NUMBERS = st.integers(0, 300) | st.integers(-(2**63), 2**63 - 1)
SMALL = st.sampled_from([0, 1, 1001]) | st.integers(0, 2**31 - 1)
NAMES = st.sampled_from(["S", "a.B", "\u00e4" * 70]) | st.text(min_size=1, max_size=5)
BYTES = st.binary(max_size=9)
METADATA = st.dictionaries(st.text(max_size=4), st.text(max_size=200), max_size=3)
TRACES = dict.fromkeys(("log_id", "trace_id", "span_id", "parent_span_id"), NUMBERS)
IDS = st.integers(1, 300) | st.integers(1, 2**63 - 1)
OPTIONAL_FIELDS = st.fixed_dictionaries(
    {}, optional={"compress_type": st.just(0), "checksum_type": st.just(0), "content_type": SMALL}
)
REQUEST_FIELDS = st.fixed_dictionaries(
    dict.fromkeys(("service_name", "method_name"), NAMES.map(str.encode)),
    optional={**TRACES, "timeout_ms": SMALL, "request_id": BYTES},
)
RESPONSE_FIELDS = st.sampled_from([{}, {"error_code": 0}])


def field(number, value):
    """Encode a field of protobuf: bytes, or an integer."""
    if isinstance(value, bytes):
        return bytes([number << 3 | 2]) + _VarintBytes(len(value)) + value
    return bytes([number << 3]) + _VarintBytes(value % 2**64)


def request_meta(**values):
    """Encode the first field of a request's meta as brpc does; our .proto lacks some of it."""
    names = "service_name", "method_name", *TRACES, "request_id", "timeout_ms"
    return field(1, b"".join(field(n, values[x]) for n, x in enumerate(names, 1) if x in values))


def frame_of(meta, rest):
    sizes = (len(meta) + len(rest)).to_bytes(4), len(meta).to_bytes(4)
    return b"".join((b"PRPC", *sizes, meta, rest))


@st.composite
def plain_frames(draw, side):
    """Draw a frame that C has to take; brpc also writes the fields that are zero."""
    meta = RpcMeta(**draw(OPTIONAL_FIELDS))
    meta.correlation_id = draw(IDS)
    if side == "server":
        first = request_meta(**draw(REQUEST_FIELDS))
    else:
        first = RpcMeta(response=draw(RESPONSE_FIELDS)).SerializeToString()
    for key, value in draw(METADATA).items():
        meta.user_fields.add(key=key.encode(), value=value.encode())
    if attachment := draw(BYTES):
        meta.attachment_size = len(attachment)
    return frame_of(first + meta.SerializeToString(), draw(BYTES) + attachment)


request_fields = attrgetter(*sorted(set(Request.__slots__) - {"head", "allows_shortcuts"}))
reply_fields = attrgetter(*Reply.__slots__)


def encoded(value):
    """Return a message of the meta as bytes: the small classes of `meta.py` compare by identity."""
    if hasattr(value, "SerializePartialToString"):  # A damaged message may lack a required field.
        return value.SerializePartialToString()
    return value.SerializeToString() if hasattr(value, "SerializeToString") else value


def value_of(event):
    """Return an event in a form that can be compared; C takes more requests as plain."""
    if isinstance(event, Request):
        return event.head.name, event.content_type, *map(encoded, request_fields(event))
    if isinstance(event, Reply):
        return reply_fields(event)
    fields = [encoded(getattr(event, name)) for name in event.__slots__]
    return type(event).__name__, [value_of(x) if type(x) is Request else str(x) for x in fields]


def decoded(module, side, *parts):
    decoder = module.PrpcDecoder(side, MessageLimits(2000, 700))
    return [value_of(event) for part in parts for event in decoder.receive_data(part)]


@pytest.mark.slow
@needs_c
@pytest.mark.parametrize("side", ["server", "client"])
@given(data=st.data())
def test_c_cuts_plain_frames_as_python_decodes_them(side, data):
    stream = b"".join(data.draw(st.lists(plain_frames(side), min_size=1, max_size=3)))
    events, limits = [], MessageLimits()
    assert codec.PrpcDecoder(side, limits).cut(stream, 0, events) == len(stream)
    expected = in_python(codec.__file__).PrpcDecoder(side, limits).receive_data(stream)
    assert list(map(value_of, events)) == list(map(value_of, expected))


def damaged(rng, frame):
    data = bytearray(frame)
    for _ in range(rng.randrange(3)):
        data[rng.randrange(len(data))] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
    return bytes(data[: rng.choice((len(data), rng.randrange(len(data))))])


@pytest.mark.slow
@needs_c
@pytest.mark.untraced
@pytest.mark.parametrize("side", ["server", "client"])
@given(data=st.data(), seed=st.integers())
def test_damaged_frames_give_the_same_events(side, data, seed):
    frame, rng, reference = data.draw(plain_frames(side)), random.Random(seed), codec.__file__
    for _ in range(100):
        stream = frame + damaged(rng, frame) + frame
        parts = stream[: (cut := rng.randrange(len(stream)))], stream[cut:]
        assert decoded(codec, side, *parts) == decoded(in_python(reference), side, *parts)


@pytest.mark.slow
@needs_c
@given(
    head=st.tuples(NAMES | st.just("x" * 9000), NAMES, SMALL),
    number=NUMBERS,
    payload=BYTES | st.just(bytes(70_000)),
    timeout_ms=SMALL | st.just(2**40),
    fields=st.none() | METADATA | st.sampled_from([{"a": "\ud800"}, {"a": "b" * 9000}]),
)
def test_c_and_python_encode_the_same_bytes(head, number, payload, timeout_ms, fields):
    def frames(module):
        sent = module.PrpcEncoder(*head).encode(number, payload, timeout_ms, fields, None)
        cutter = module.PrpcDecoder("server", MessageLimits())
        return bytes(sent), cutter.reply_frame(Request(None, Head(*head), number), payload[:9])

    assert frames(codec) == frames(in_python(codec.__file__))


# -- calls ----------------------------------------------------------------------------------


class Service:
    def echo(self, message):
        text = message.request
        return None if text == "none" else echo_pb2.EchoResponse(response=text * 3)

    def divide(self, number):
        return 6 // number


def random_request(rng, number, checksum):
    more = {"timeout_ms": rng.randrange(10**5, 10**7), "checksum": checksum}
    if rng.random() < 0.3:
        kind = more["content_type"] = rng.choice((1, 1001))
        payload = encode_arguments((rng.randrange(9),), {}, kind)
        return codec.encode_request("Service", "divide", number, payload, **more)
    texts = ["none", "x" * 5400, "x" * 6000, "x" * 9500, *"abcdefghij"]
    payload = damaged(rng, body("abc")) if rng.random() < 0.1 else body(rng.choice(texts))
    name = "Echo" if rng.random() < 0.95 else "Missing"
    return codec.encode_request(ECHO.full_name, name, number, payload, **more)


@pytest.mark.slow
@pytest.mark.parametrize("inline", [True, False])
def test_the_fast_path_answers_as_the_general_one_at_any_cut(serve, inline):
    def answers(checksum):
        rng, found, serving = random.Random(2), {}, serve(body_bytes_max=28_000)
        serving.server.remove_service(ECHO.full_name)
        serving.server.add_service(Service(), ECHO, inline=inline)
        serving.server.add_object(Service(), inline=inline)
        raw, cuts = serving.raw(), random.Random(3)
        raw.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while len(found) < 1000:
            numbers = range(len(found), len(found) + rng.choice((1, 1, 3, 40)))
            data = b"".join(random_request(rng, each, checksum) for each in numbers)
            cut = cuts.choice((0, cuts.randrange(len(data))))
            raw.send(data[:cut])
            raw.send(data[cut:])
            for reply in (raw.reply() for _ in numbers):
                found[reply.correlation_id] = value_of(reply)
        counts = serving.server.statistics()
        return found, counts.calls, counts.failed, counts.refused

    with mock.patch.object(CallTable, "admit", CallTable.screen):
        general = answers(checksum=True)
    assert answers(checksum=False) == general


@pytest.fixture
def detours(monkeypatch):
    """Give a list that gets the name of each step in Python that a plain call does not need."""
    taken = []

    def watch(owner, name):
        step = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given: taken.append(name) or step(*given))

    watch(CallTable, "screen")
    watch(CallTable, "record")
    watch(Session, "respond_by_engine")
    watch(codec.PrpcDecoder, "receive_data")
    watch(codec.PrpcEncoder, "encode_in_full")
    watch(Attempts, "after")
    watch(TlsSocket, "_flush")
    watch(TlsSocket, "decrypt")
    return taken


def passing(call):
    yield


@pytest.mark.slow
@needs_all_c
@pytest.mark.parametrize("inline", [True, False])
@pytest.mark.parametrize("feature", ["controller", "metadata", "interceptor", "tls", "token"])
def test_a_feature_does_not_leave_the_fast_path(
    serve, detours, tmp_path, monkeypatch, inline, feature
):
    monkeypatch.setattr("libevrpc.server.services.methods.FAST_HANDLER_S", WAIT_S)
    monkeypatch.setattr("libevrpc.server.executors.executors.TAKEOVER_S", WAIT_S)
    of_server, of_client, path = {"slow_call_s": WAIT_S}, {}, tmp_path / "secret"
    if feature == "interceptor":
        of_server["interceptors"] = of_client["interceptors"] = [passing]
    elif feature == "tls":
        (issuer := trustme.CA()).cert_pem.write_to_path(tmp_path / "issuer")
        issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(path)
        of_server["tls_cert_file"], of_client["tls_ca_file"] = str(path), str(tmp_path / "issuer")
    elif feature == "token":
        path.write_text("t" * 32)
        path.chmod(0o600)
        of_server["token_file"] = of_client["token_file"] = str(path)
    echo = serve(inline=inline, **of_server).echo(**of_client)  # its handler takes a controller
    options = {"metadata": {"tenant": "blue"}} if feature == "metadata" else {}
    for number in range(205):
        if number == 5:
            detours.clear()
        assert echo(request("peer"), **options).response.startswith("127.0.0.1:")
    assert len(detours) < 10, detours  # a heartbeat may come between


def test_calls_without_options_follow_what_changes_between_them(serve):
    serving = serve()
    client = serving.client(timeout_s=500.0)
    echo, left = client.stub(ECHO).Echo, []
    serving.server.remove_service(ECHO.full_name)

    def answer(message, controller):
        left.append(round(controller.time_remaining_s(), -2))
        if message.request == "nested":
            echo(request("inner"))
        return echo_pb2.EchoResponse()

    serving.server.add_service({"Echo": answer}, ECHO)
    for client.timeout_s in (500.0, 500.0, 300.0, 300.0, 200):
        echo(request("a"))
    client.timeout_s = 900.0
    echo(request("nested"), timeout_s=100.0)
    assert left == [500, 500, 300, 300, 200, 100, 100]
    with pytest.raises(UsageError, match="takes an echo.EchoRequest"):
        echo(echo_pb2.EchoResponse())
    client.close()
    with pytest.raises(UsageError, match="closed"):
        echo(request("a"))


@needs_c
def test_the_trace_ids_of_brpc_do_not_leave_the_fast_path(serve, detours):
    raw = serve(inline=True, slow_call_s=WAIT_S).raw()
    names = {"service_name": ECHO.full_name.encode(), "method_name": b"Echo"}
    for number in range(1, 50):
        ids = dict.fromkeys(TRACES, number << 56) | {"request_id": b"id %d" % number}
        meta = request_meta(**names, **ids) + field(3, 0) + field(4, number << 32)
        raw.send(frame_of(meta, body("hi")))
        assert raw.sock.recv(99) == codec.encode_reply(number << 32, body("hi"))
        assert number == 1 or not detours
        detours.clear()


@pytest.mark.parametrize("inline", [True, False])
@pytest.mark.slow
def test_calls_leak_nothing(serve, inline):
    serving = serve(inline=inline, workers=1, inline_warn_s=WAIT_S)
    client = serving.client()
    echo = client.stub(ECHO).Echo

    def counts():
        for _ in range(900):
            echo(request("a"), metadata={"tenant": "blue"})
            echo(request("a"))
            client.call("Foo.add", 1, controller=ClientController())
        for _ in range(6):
            futures = [echo.future(request("a" * size)) for size in [1, 9000] * 50]
            for each in futures + [client.future("Foo.add", "no number") for _ in range(50)]:
                each.exception()
        futures.clear()
        serving.handler.calls.clear()
        gc.collect()
        return sys.getallocatedblocks(), *map(sys.getrefcount, (None, True, False, 0, b""))

    # A round has at least 300 calls of each kind. So with the GIL, a leak in any kind moves a count
    # far beyond the limit in every round. A reference too few is a fault as well. Without the GIL,
    # the blocks move by up to 1,500 in most rounds anyway, so only a larger leak is sure to show.
    changes = []
    with mock.patch("libevrpc.server.calls.call.log.disabled", True):
        for before, after in itertools.pairwise(counts() for _ in range(30)):
            changes.append([new - old for old, new in zip(before, after, strict=True)])
            if max(map(abs, changes[-1])) < 150:
                return
    pytest.fail(f"the counts of blocks and references changed in every round: {changes}")


SHORT_OF_MEMORY = """
import _testcapi, gc, logging, sys, threading
from libevrpc import RpcServer

gc.disable()  # A collection would empty the free lists.
both_workers = threading.Barrier(2)

class Memory:
    def meet(self):
        both_workers.wait()

    def fail(self, after):
        # CPython needs a tuple of three for the `__exit__` of a `threading.Lock`, and without one
        # the lock stays held. These tuples fill its free list, so that needs no allocation.
        [(n, n, n) for n in range(1000)]
        _testcapi.set_nomemory(after, after + 1)

    def restore(self):
        _testcapi.remove_mem_hooks()

    def echo(self, text, controller):
        return text

logging.disable()
server = RpcServer("127.0.0.1:0", threads=1, workers=2, drain_s=0)
server.add_object(Memory(), inline=["fail", "restore"] + ["echo"] * (sys.argv[1] == "True"))
with server:
    print(server.address, flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("inline", [True, False])
def test_an_allocation_that_fails_costs_at_most_a_connection(inline):
    pytest.importorskip("_testcapi")
    command = [sys.executable, "-c", SHORT_OF_MEMORY, str(inline)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": PACKAGE.parent}
    with subprocess.Popen(command, text=True, **pipes) as child, ExitStack() as stack:
        stack.callback(child.kill)
        address, outcomes = child.stdout.readline().strip(), set()

        def call(raw, method, arguments, timeout_ms=0):
            """Return the error number, or None if the connection has ended."""
            try:
                raw.call(f"Memory.{method}", arguments, content_type=1, timeout_ms=timeout_ms)
                return raw.reply().error_code
            except AssertionError, ConnectionError:
                return None

        # All workers start now, because `Thread.start` waits for ever if the new thread lacks
        # memory (python/cpython#140746).
        with closing(Raw(address)) as raw, closing(Raw(address)) as other:
            other.call("Memory.meet", b"[]", content_type=1)
            assert call(raw, "meet", b"[]") == other.reply().error_code == 0
        for after in range(150):
            with closing(Raw(address)) as raw, closing(Raw(address)) as other:
                assert [call(each, "echo", b'["a"]') for each in (other, raw, raw)] == [0, 0, 0]
                outcomes.add(call(raw, "fail", b"[%d]" % after))
                outcomes.update(call(raw, "echo", b'["a"]', 300) for _ in range(2))
                call(other, "restore", b"[]")
        assert {0, None} <= outcomes


def test_a_warning_that_fails_does_not_end_the_loop(serve, monkeypatch):
    serving = serve(inline_warn_s=0.001)
    serving.server.add_object(SimpleNamespace(wait=threading.Event().wait), "Slow", inline=True)
    monkeypatch.setattr("libevrpc.server.calls.call.log.filters", [lambda _: 1 // 0])
    assert [serving.client().call("Slow.wait", each) for each in (0, 0.01)] == [False, False]


def test_ctrl_c_that_comes_with_a_reply_spares_the_other_calls(serving, monkeypatch):
    client, release, calls, others = serving.client(), threading.Event(), [], []
    run = SharedReader.run
    monkeypatch.setattr(SharedReader, "run", lambda *given: calls.append(given[1]) or run(*given))

    def hold():
        wait_until(lambda: calls[-1].stage is not CallStage.RUNNING)
        if calls[-1].stage is CallStage.READING:  # else the loop reads, and the test calls again
            others.append(client.future("Other.interrupt"))
            release.wait(WAIT_S)

    def call_until_interrupted():
        while not others:
            client.call("Foo.add", 1)
            client.call("Other.hold")

    # Like a signal that another thread receives, this does not end the reader's poll.
    other = SimpleNamespace(hold=hold, interrupt=lambda: _thread.interrupt_main(signal.SIGUSR1))
    serving.server.add_object(other, "Other")
    with ExitStack() as stack:
        before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGUSR1, before)
        stack.callback(release.set)
        with pytest.raises(KeyboardInterrupt):
            call_until_interrupted()
    wait_until(lambda: others and others[0].done())
    assert others[0].exception() is None
