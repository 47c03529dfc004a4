"""An expired token is replaced, for every request and every version of the gateway."""

import json
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from libevrpc.registry.announcement import Announcement
from libevrpc.registry.backends.etcd.adapter import (
    EtcdAnnounceSession,
    EtcdWatchSession,
    options_of,
)
from libevrpc.registry.backends.etcd.gateway import EtcdGateway, RefusedError
from libevrpc.registry.session import RegistryError, SessionLost
from libevrpc.registry.targets import Target
from unit_test.registry.etcd.relay import target_for
from unit_test.registry.etcd.test_gateway import (
    CLUSTER,
    CREATED_LINE,
    GOOD,
    STREAM_HEAD,
    json_answer,
    receive,
    saying,
    secret,
)
from unit_test.support.peers import Peers

pytestmark = pytest.mark.live

INVALID = "etcdserver: invalid auth token"
STREAMS = ("/v3/lease/keepalive", "/v3/watch")
CANCELLED = {
    "result": {
        "header": CLUSTER,
        "created": True,
        "canceled": True,
        "cancel_reason": f"rpc error: code = Unauthenticated desc = {INVALID}",
    }
}


def refusal(version: str, path: str, code: int = 16, text: str = INVALID) -> tuple[str, Any]:
    """Return status and body of an error in that version of the gateway."""
    status = "401 Unauthorized"
    if version == "v1":  # etcd 3.4 and 3.5
        if path in STREAMS:
            return status, {"error": {"grpc_code": code, "http_code": 401, "message": text}}
        return status, {"error": text, "message": text, "code": code}
    plain = {"code": code, "message": text, "details": []}
    if path not in STREAMS:
        return status, plain
    return "200 OK" if version == "v2, behind the head" else status, {"error": plain}


class Guarded:
    """A member that accepts the tokens that it gave since the last `forget`.

    Attributes:
        logins: how many tokens it gave.
        refused: paths that were refused.
        forgetful: it accepts none of its tokens.
    """

    def __init__(self, version: str) -> None:
        self.version = version
        self.logins = 0
        self.refused: list[str] = []
        self.forgetful = False
        self._known: set[str] = set()
        self.peers = Peers(self._serve)

    def forget(self) -> None:
        self._known.clear()

    def _serve(self, sock: socket.socket) -> None:
        while received := receive(sock):
            path = received.split(b" ", 2)[1].decode()
            if path == "/v3/auth/authenticate":
                self.logins += 1
                if not self.forgetful:
                    self._known.add(f"token.{self.logins}")
                sock.sendall(json_answer({"header": CLUSTER, "token": f"token.{self.logins}"}))
                continue
            head = received.partition(b"\r\n\r\n")[0].decode()
            known = head.partition("Authorization: ")[2].split("\r\n")[0] in self._known
            if not known:
                self.refused.append(path)
            if path == "/v3/watch":
                if known:
                    sock.sendall(STREAM_HEAD + CREATED_LINE)
                    continue
                status, sent = refusal(self.version, path)
                if self.version == "v1, a watch cancelled":
                    status, sent = "200 OK", CANCELLED
                sock.sendall(f"HTTP/1.0 {status}\r\n\r\n{json.dumps(sent)}\n".encode())
                return
            status, sent = ("200 OK", GOOD) if known else refusal(self.version, path)
            sock.sendall(json_answer(sent, status))


@pytest.fixture(params=["v1", "v1, a watch cancelled", "v2", "v2, behind the head"])
def guarded(request: pytest.FixtureRequest) -> Iterator[Guarded]:
    member = Guarded(request.param)
    with member.peers:
        yield member


@pytest.fixture
def target(guarded: Guarded, tmp_path: Path) -> Target:
    return target_for(guarded.peers.address, auth_file=secret(tmp_path, "bob:pw"))


@pytest.mark.slow
def test_every_request_logs_in_again_once(guarded: Guarded, target: Target) -> None:
    session, view = EtcdAnnounceSession(target), EtcdWatchSession(target, "a.Foo")
    with closing(session), closing(view):
        for step in (
            session.open,
            lambda: session.put(Announcement("127.0.0.1:1", ("a.Foo",))),
            lambda: session.heartbeat(20.0),  # until the lease has to be kept alive
            session.remove,
        ):
            guarded.forget()
            step()
        assert guarded.logins == 4
        view.open()
        view._close_watch()  # noqa: SLF001 - as when the watch breaks
        guarded.forget()
        view._watch()  # noqa: SLF001
    assert guarded.refused == [
        "/v3/kv/txn",
        "/v3/lease/keepalive",
        "/v3/lease/revoke",
        "/v3/watch",
    ]
    assert guarded.logins == 6


def test_a_refusal_with_a_new_token_is_reported(guarded: Guarded, target: Target) -> None:
    guarded.forgetful = True
    with closing(EtcdGateway(options_of(target))) as gateway:
        for ask in (
            lambda: gateway.ask("/v3/lease/keepalive", {"ID": "12"}),
            lambda: gateway.watch("", "", 1),
        ):
            guarded.logins = 0
            with pytest.raises(RefusedError, match=INVALID):
                ask()
            assert guarded.logins <= 2


def test_authentication_may_be_turned_on_between_two_requests(tmp_path: Path) -> None:
    off = refusal("v2", "", 9, "etcdserver: authentication is not enabled")[1]
    no_user = refusal("v2", "", 3, "etcdserver: user name is empty")[1]
    answers = [json_answer(each, "400 Bad Request") for each in (off, no_user)]
    answers += [json_answer({"header": CLUSTER, "token": "token.1"}), json_answer(GOOD)]
    with Peers(saying(*answers)) as peers:
        target = target_for(peers.address, expiry=30, auth_file=secret(tmp_path, "bob:pw"))
        with closing(EtcdGateway(options_of(target))) as gateway:
            assert gateway.ask("/v3/lease/grant", {}).lease == 12


@pytest.mark.slow
@pytest.mark.parametrize("version", ["v1", "v2"])
@pytest.mark.parametrize(
    ("code", "kind"),
    [(5, SessionLost), (7, RefusedError), (14, RegistryError)],
    ids=["not found", "permission denied", "unavailable"],
)
def test_a_failed_heartbeat_has_the_reason(version: str, code: int, kind: type[Exception]) -> None:
    def script(sock: socket.socket) -> None:
        while received := receive(sock):
            path = received.split(b" ", 2)[1].decode()
            if path == "/v3/lease/keepalive":
                sock.sendall(json_answer(refusal(version, path, code, "as asked")[1]))
            else:
                sock.sendall(json_answer(GOOD))

    with Peers(script) as peers, closing(EtcdAnnounceSession(target_for(peers.address))) as session:
        session.open()
        with pytest.raises(RegistryError, match="as asked") as failed:
            session.heartbeat(20.0)
        assert type(failed.value) is kind or (code == 14 and not hasattr(failed.value, "code"))
