"""Requests to etcd's gateway: members that fail, and answers of other programs."""

import json
import socket
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from libevrpc.clock import monotonic_s
from libevrpc.errors import ConfigError
from libevrpc.protocols.http.messages import HttpLimits
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.backends.etcd import adapter as etcd_module
from libevrpc.registry.backends.etcd import gateway as etcd_gateway
from libevrpc.registry.backends.etcd.adapter import (
    EtcdAnnounceSession,
    EtcdWatchSession,
    options_of,
)
from libevrpc.registry.backends.etcd.gateway import EtcdGateway, RefusedError, credentials_of
from libevrpc.registry.session import RegistryError, SessionLost
from unit_test.registry.etcd.relay import target_for
from unit_test.support.peers import Peers, reset
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live

CLUSTER = {"cluster_id": "7", "member_id": "1", "revision": "5"}
GOOD = {"header": CLUSTER, "ID": "12", "TTL": "2"}
CREATED = {"result": {"header": CLUSTER, "created": True}}
PATH = "/v3/lease/grant"

Script = Callable[[socket.socket], object]


def receive(sock: socket.socket) -> bytes:
    """Read one request; b"" if the client has closed the connection."""
    data = b""
    while b"\r\n\r\n" not in data:
        part = sock.recv(65536)
        if not part:
            return b""
        data += part
    head, _, body = data.partition(b"\r\n\r\n")
    length = int(head.lower().partition(b"content-length: ")[2].split(b"\r\n")[0])
    while len(body) < length:
        body += sock.recv(65536)
    return head + b"\r\n\r\n" + body


def answer(body: bytes, status: str = "200 OK", length: int | None = None) -> bytes:
    size = len(body) if length is None else length
    return f"HTTP/1.1 {status}\r\nContent-Length: {size}\r\n\r\n".encode() + body


def json_answer(sent: Any, status: str = "200 OK") -> bytes:
    return answer(json.dumps(sent).encode(), status)


def saying(*answers: bytes) -> Script:
    """Answer the requests of each connection one after the other, then close it."""

    def script(sock: socket.socket) -> None:
        for each in answers:
            if not receive(sock):
                return
            sock.sendall(each)

    return script


def hang(sock: socket.socket) -> None:
    """Never answer."""
    while sock.recv(65536):
        pass


def gateway_of(*addresses: str, answer_s: float = 5.0) -> EtcdGateway:
    return EtcdGateway(options_of(target_for(*addresses)), answer_s)


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        (
            b"",
            "what answers there seems to be no etcd gateway"
            " (closes the connection without an answer)",
        ),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "seems to be no etcd gateway (answers 'SSH-2.0"),
        (answer(b"<html>hello</html>"), "answers '<html>hello</html>' instead of a JSON"),
        (answer(b"[1]"), "instead of a JSON object"),
        (answer(b"{}"), "without its cluster's id; is this etcd?"),
        (answer(b'{"head', length=500), "answer is incomplete"),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n{\"hea",
            "answer is incomplete",
        ),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", "answer is incomplete"),
        (answer(b"Not Found\n", "404 Not Found"), "no JSON gateway at /v3"),
        (
            answer(b"Client sent an HTTP request to an HTTPS server.\n", "400 Bad Request"),
            "requires TLS; add tls_ca_file=",
        ),
        (json_answer({"header": {"cluster_id": "x"}}), "header.cluster_id"),
        (json_answer({"result": []}), "got `array` - at `$.result`"),
        (
            json_answer({"error": "no leader", "code": 14}, "503 Service Unavailable"),
            "no leader",
        ),
        (json_answer({"error": {"grpc_code": 14, "message": "no leader"}}), "no leader"),
    ],
)  # fmt: skip
def test_the_error_for_an_invalid_answer_names_the_member(sent: bytes, error: str) -> None:
    with Peers(saying(sent)) as peers, closing(gateway_of(peers.address)) as gateway:
        with pytest.raises(RegistryError, match=f"^etcd {peers.address}: .*") as failed:
            gateway.ask(PATH, {})
        assert error in str(failed.value)
        assert not isinstance(failed.value, RefusedError)


def test_an_answer_over_the_limit_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_gateway, "LIMITS", HttpLimits(body_bytes_max=1000))
    with (
        Peers(saying(answer(b"x" * 5000))) as peers,
        closing(gateway_of(peers.address)) as gateway,
        pytest.raises(RegistryError, match="answers more than 1000 bytes"),
    ):
        gateway.ask(PATH, {})


def test_a_refusal_is_not_repeated_at_another_member() -> None:
    refusal = json_answer({"error": "etcdserver: permission denied", "code": 7}, "403 Forbidden")
    with (
        Peers(saying(refusal)) as one,
        Peers(saying(refusal)) as two,
        closing(gateway_of(one.address, two.address)) as gateway,
    ):
        with pytest.raises(RefusedError, match=r"refuses: etcdserver: permission denied") as failed:
            gateway.ask(PATH, {})
        assert failed.value.code == 7
        assert one.accepted + two.accepted == 1


@pytest.mark.parametrize(
    "failure",
    [
        json_answer({"error": "etcdserver: corrupt cluster", "code": 15}, "500 Server Error"),
        json_answer({"error": "context canceled", "code": 1}, "408 Request Timeout"),
        json_answer({"message": "etcdserver: rpc not supported for learner", "code": 9}, "400 Bad"),
        json_answer({"header": CLUSTER, "responses": [5]}),
        b"",
    ],
    ids=["only the status", "only the code", "learner of 3.6", "invalid answer", "no answer"],
)
def test_the_failure_of_a_member_leads_to_another_one(failure: bytes) -> None:
    answers = [failure, json_answer({"header": CLUSTER, "succeeded": True})]

    def script(sock: socket.socket) -> None:
        saying(answers.pop(0))(sock)

    with (
        Peers(script) as one,
        Peers(script) as two,
        closing(gateway_of(one.address, two.address)) as gateway,
    ):
        assert gateway.ask("/v3/kv/txn", {}).succeeded
        assert (one.accepted, two.accepted) == (1, 1)
        assert gateway.write_unanswered, "the first member may still carry the transaction out"


@pytest.mark.slow
def test_members_are_tried_in_turn_and_the_working_one_is_kept() -> None:
    with (
        Peers(hang) as frozen,
        Peers(reset) as resetting,
        Peers(saying(*[json_answer(GOOD)] * 9)) as good,
    ):
        addresses = (frozen.address, resetting.address, good.address)
        with closing(gateway_of(*addresses, answer_s=2.0)) as gateway:  # also for the good one
            for _ in range(5):
                assert gateway.ask(PATH, {}).lease == 12
            assert gateway.member.address == good.address
        assert good.accepted == 1
        assert frozen.accepted + resetting.accepted <= 2


def test_all_members_share_one_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_gateway, "ASK_S", 0.2)
    with (
        Peers(hang) as one,
        Peers(hang) as two,
        closing(gateway_of(one.address, two.address)) as it,
    ):
        with pytest.raises(RegistryError, match="no answer in time"):
            it.ask(PATH, {})
        wait_until(lambda: one.accepted + two.accepted)
        assert one.accepted + two.accepted == 1  # the first one took all the time


def test_an_answer_that_trickles_in_ends_with_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_gateway, "ASK_S", 0.3)
    given_up = threading.Event()

    def trickle(sock: socket.socket) -> None:
        receive(sock)
        sock.sendall(answer(b"", length=1_000_000))
        while not given_up.wait(0.01):
            sock.sendall(b"x")

    with Peers(trickle) as peers, closing(gateway_of(peers.address)) as gateway:
        with pytest.raises(RegistryError, match="no answer in time"):
            gateway.ask(PATH, {})
        given_up.set()


def test_a_closed_connection_is_replaced() -> None:
    with (
        Peers(saying(json_answer(GOOD))) as peers,
        closing(gateway_of(peers.address)) as gateway,
    ):
        gateway.ask(PATH, {})
        gateway.ask(PATH, {})
        assert peers.accepted == 2


def test_a_member_that_has_answered_before_is_not_taken_for_another_program() -> None:
    answers = [json_answer(GOOD), b"", b""]
    with (
        Peers(lambda sock: saying(answers.pop(0))(sock)) as peers,
        closing(gateway_of(peers.address)) as gateway,
    ):
        gateway.ask(PATH, {})
        with pytest.raises(RegistryError, match=f"^etcd {peers.address}: closes the connection"):
            gateway.ask(PATH, {})


def test_another_cluster_is_followed_only_after_the_known_one_has_failed_for_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = [monotonic_s()]
    monkeypatch.setattr(etcd_gateway, "OTHER_CLUSTER_AFTER_S", 1000.0)
    monkeypatch.setattr(etcd_gateway, "monotonic_s", lambda: max(now_s[0], monotonic_s()))
    other = {**GOOD, "header": {**CLUSTER, "cluster_id": "255"}}
    answers = [GOOD, other, GOOD, other, other]
    with (
        Peers(lambda sock: saying(json_answer(answers.pop(0)))(sock)) as peers,
        closing(gateway_of(peers.address)) as gateway,
    ):
        for _ in range(2):  # An answer of the known cluster starts the time again.
            gateway.ask(PATH, {})
            with pytest.raises(RegistryError, match="cluster ff.* 7") as failed:
                gateway.ask(PATH, {})
            assert not isinstance(failed.value, SessionLost)
            now_s[0] += 2000.0
        with pytest.raises(SessionLost, match="cluster ff.* 7"):
            gateway.ask(PATH, {})


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        ({"header": CLUSTER}, "granted no lease"),
        ({"header": CLUSTER, "ID": "12", "TTL": "0"}, "granted no lease"),
        ({"header": CLUSTER, "ID": "twelve", "TTL": "2"}, "invalid field.*ID"),
    ],
)
def test_an_invalid_lease_is_refused(sent: object, error: str) -> None:
    with Peers(saying(json_answer(sent))) as peers:
        session = EtcdAnnounceSession(target_for(peers.address))
        with closing(session), pytest.raises(RegistryError, match=error):
            session.open()


def fake(range_said: Any, *stream: bytes) -> Script:
    """Give each range request the same answer; send a watch these pieces, then close it."""

    def script(sock: socket.socket) -> None:
        while request := receive(sock):
            if request.startswith(b"POST /v3/watch"):
                for each in stream:
                    sock.sendall(each)
                return
            sock.sendall(json_answer(range_said))

    return script


RANGE = {"header": CLUSTER}
STREAM_HEAD = b"HTTP/1.0 200 OK\r\n\r\n"
CREATED_LINE = json.dumps(CREATED).encode() + b"\n"


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        ({"header": {"cluster_id": "7"}}, "without the store's revision"),
        ({"header": CLUSTER, "kvs": [{"key": "?"}]}, "base64"),
        ({"header": CLUSTER, "kvs": [5]}, "Expected `object`"),
    ],
)
def test_an_invalid_list_is_refused(sent: object, error: str) -> None:
    with Peers(fake(sent)) as peers:
        session = EtcdWatchSession(target_for(peers.address), "a.Foo")
        with closing(session), pytest.raises(RegistryError, match=f"{peers.address}: .*{error}"):
            session.open()


@pytest.mark.parametrize(
    ("stream", "error"),
    [
        ([], "closes the connection"),
        ([b"HTTP/1.0 200 OK\r\n"], "the answer is incomplete"),
        ([b"SSH-2.0-OpenSSH_9.2\r\n"], "not HTTP"),
        ([b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"], "proxy in between"),
        ([b"HTTP/1.0 200 OK\r\n" + b"x" * 70_000], "a head of more than 65536 bytes"),
        ([b"HTTP/1.0 500 x\r\n\r\n" + b"x" * 70_000], "answers more than 65536 bytes"),
        ([b"HTTP/1.0 404 Not Found\r\n\r\nNot Found\n"], "status 404 Not Found"),
        ([STREAM_HEAD, b'{"result":'], "in the middle of a message"),
        ([STREAM_HEAD, b"garbage\n"], "'garbage' instead of a JSON"),
        ([b'HTTP/1.0 401 x\r\n\r\n{"error":"as asked"}'], "status 401 as asked"),
        (
            [STREAM_HEAD, b'{"result":{"header":{"cluster_id":"8"},"created":true}}\n'],
            "belongs to cluster 8",
        ),
        (
            [
                STREAM_HEAD,
                b'{"result":{"header":{"cluster_id":"7"},"canceled":true,"cancel_reason":"no"}}\n',
            ],
            "no watch: no",
        ),
    ],
)
def test_an_invalid_watch_is_refused(stream: list[bytes], error: str) -> None:
    with Peers(fake(RANGE, *stream)) as peers:
        session = EtcdWatchSession(target_for(peers.address), "a.Foo")
        with closing(session), pytest.raises(RegistryError, match=f"{peers.address}: .*{error}"):
            session.open()


def test_an_unconfirmed_watch_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_gateway, "ASK_S", 0.2)

    def script(sock: socket.socket) -> None:
        receive(sock)
        hang(sock)

    with (
        Peers(script) as peers,
        closing(gateway_of(peers.address)) as gateway,
        pytest.raises(RegistryError, match="no watch was confirmed in time"),
    ):
        gateway.watch("", "", 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending",
    [
        b'{"result":{"header"',
        b"garbage\n",
        b'{"error":{"grpc_code":14,"message":"etcdserver: no leader"}}\n',
        b'{"result":{"header":{"cluster_id":"7"},"canceled":true}}\n',
    ],
)
def test_a_broken_watch_is_reopened_after_a_delay(
    ending: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_module, "REOPEN_S", 0.3)
    stands, watches = threading.Event(), []

    def script(sock: socket.socket) -> None:
        while request := receive(sock):
            if not request.startswith(b"POST /v3/watch"):
                sock.sendall(json_answer(RANGE))
                continue
            watches.append(sock)
            sock.sendall(STREAM_HEAD + CREATED_LINE)
            if len(watches) == 1:
                stands.wait(20.0)
                sock.sendall(ending)
                return

    with Peers(script) as peers:
        session = EtcdWatchSession(target_for(peers.address), "a.Foo")
        with closing(session):
            began_s = monotonic_s()
            session.open()
            stands.set()
            assert session.wait(20.0)  # taken up again: there may be something new
            assert monotonic_s() - began_s > 0.1
            assert session.fetch() == ()
            assert len(watches) == 2


@pytest.mark.slow
def test_a_member_that_does_not_answer_the_check_loses_the_watch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    frozen = threading.Event()

    def script(sock: socket.socket) -> None:
        while request := receive(sock):
            if request.startswith(b"POST /v3/watch"):
                sock.sendall(STREAM_HEAD + CREATED_LINE)
            elif not frozen.is_set():
                sock.sendall(json_answer(RANGE))

    with Peers(script) as peers:
        session = EtcdWatchSession(target_for(peers.address), "a.Foo", quiet_s=0.1)
        with closing(session):
            session.open()
            assert not session.wait(0.3)  # checked, and found well
            frozen.set()
            with monkeypatch.context() as patch:
                patch.setattr(etcd_gateway, "ASK_S", 0.3)
                with pytest.raises(RegistryError, match="no answer in time"):
                    session.wait(20.0)
            frozen.clear()
            assert session.fetch() == ()
            assert not session.wait(0.3)


def test_a_restored_store_is_read_again() -> None:
    answers = [{"header": {**CLUSTER, "revision": each}} for each in ("9", "3")]

    def script(sock: socket.socket) -> None:
        while request := receive(sock):
            if request.startswith(b"POST /v3/watch"):
                sock.sendall(STREAM_HEAD + CREATED_LINE)
            else:
                sock.sendall(json_answer(answers.pop(0) if len(answers) > 1 else answers[0]))

    with Peers(script) as peers:
        session = EtcdWatchSession(target_for(peers.address), "a.Foo", quiet_s=0.1)
        with closing(session):
            session.open()
            assert session.wait(20.0)
            assert not session.wait(0.05)
            assert peers.accepted == 3  # one for questions, a watch, and the next


def secret(folder: Path, text: str) -> str:
    path = folder / "secret"
    path.write_text(text)
    path.chmod(0o600)
    return str(path)


def test_the_file_of_user_and_password_is_checked(tmp_path: Path) -> None:
    options = options_of(target_for("h:1", auth_file=secret(tmp_path, "# x\nbob:pass:word\n")))
    assert credentials_of(options) == ("bob", "pass:word")
    secret(tmp_path, "bob\n")
    with pytest.raises(ConfigError, match="write one line, user:password"):
        credentials_of(options)
    with closing(EtcdGateway(options)) as gateway:
        with pytest.raises(RegistryError, match="write one line, user:password"):
            gateway.ask(PATH, {})
        with pytest.raises(RegistryError, match="write one line, user:password"):
            gateway.watch("", "", 1)


def test_an_invalid_token_is_refused(tmp_path: Path) -> None:
    sent = json_answer({"header": CLUSTER, "token": "a\r\nb"})
    with Peers(saying(sent)) as peers:
        target = target_for(peers.address, auth_file=secret(tmp_path, "bob:x"))
        options = options_of(target)
        error = "gave no token for user bob"
        with closing(EtcdGateway(options)) as gateway, pytest.raises(RegistryError, match=error):
            gateway.ask(PATH, {})


def routes(table: dict[bytes, bytes]) -> Script:
    """Answer by path; close the connection for an unknown path."""

    def script(sock: socket.socket) -> None:
        while request := receive(sock):
            path = request.split(b" ", 2)[1]
            if path not in table:
                return
            sock.sendall(table[path])

    return script


@pytest.mark.slow
def test_a_server_survives_invalid_answers() -> None:
    refusal = json_answer({"error": "etcdserver: permission denied", "code": 7}, "403 Forbidden")
    table = {
        b"/v3/lease/grant": json_answer(GOOD),
        b"/v3/lease/revoke": json_answer(GOOD),
        b"/v3/kv/txn": json_answer({"header": CLUSTER, "responses": [5]}),
        b"/v3/lease/keepalive": json_answer({"result": GOOD}),
        b"/v3/lease/timetolive": json_answer({"header": CLUSTER, "keys": "many"}),
    }
    server = Announcement("127.0.0.1:1", ("a.Foo",))
    with Peers(routes(table)) as peers:
        session = EtcdAnnounceSession(target_for(peers.address))
        with closing(session):
            session.open()
            with pytest.raises(RegistryError, match="Expected `object`"):
                session.put(server)
            table[b"/v3/kv/txn"] = json_answer({"header": CLUSTER, "succeeded": True})
            session.put(server)
            session.heartbeat(0.0)
            table[b"/v3/lease/keepalive"] = json_answer({"result": {**GOOD, "TTL": "long"}})
            with pytest.raises(RegistryError, match="invalid field.*TTL"):
                session.heartbeat(5.0)
            del table[b"/v3/lease/keepalive"]
            with pytest.raises(SessionLost, match="the lease has ended meanwhile"):
                beat_through_trouble(session)
            table[b"/v3/lease/keepalive"] = json_answer({"result": GOOD})
            session.heartbeat(0.0)  # The transaction with the invalid answer causes a new lease.
            session._check_due_s = session._heartbeat_due_s = 0.0  # noqa: SLF001
            with pytest.raises(RegistryError, match="invalid field.*keys"):
                session.heartbeat(0.0)
            session._check_due_s = 0.0  # noqa: SLF001 - its time has come
            table[b"/v3/lease/timetolive"] = refusal
            session._heartbeat_due_s = 0.0  # noqa: SLF001
            session.heartbeat(0.0)
            table[b"/v3/lease/revoke"] = refusal
            with pytest.raises(RefusedError, match="permission denied"):
                session.remove()


def beat_through_trouble(session: EtcdAnnounceSession) -> None:
    pause = threading.Event()
    for _ in range(400):
        try:
            session.heartbeat(0.0)
        except SessionLost:
            raise
        except RegistryError:
            pause.wait(0.02)
