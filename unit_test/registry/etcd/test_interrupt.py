"""A wake ends requests to frozen members when a server or client starts or stops."""

import re
import socket
from collections.abc import Iterator

import pytest

from libevrpc.registry.backends.etcd import adapter as etcd
from libevrpc.registry.backends.etcd import gateway as etcd_gateway
from libevrpc.registry.backends.etcd.adapter import (
    OLD_LEASES_MAX,
    EtcdAnnounceSession,
    EtcdWatchSession,
)
from libevrpc.registry.session import RegistryError, SessionLost
from unit_test.registry.etcd.relay import target_for
from unit_test.registry.interrupted import fails_when_woken
from unit_test.support.clock import FakeClock
from unit_test.support.peers import Peers

pytestmark = pytest.mark.live

HEADER = '"header":{"cluster_id":"7","revision":"1"}'


class Frozen:
    """Two members that answer the paths in `answers`, and no others."""

    def __init__(self) -> None:
        self.answers: dict[bytes, str] = {}
        self.asked: list[bytes] = []

    def __call__(self, sock: socket.socket) -> None:
        while data := sock.recv(65536):
            for path in re.findall(rb"POST (\S+) HTTP/", data):
                self.asked.append(path)
                if (body := self.answers.get(path)) is not None:
                    head = f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n"
                    sock.sendall((head + body).encode())


@pytest.fixture
def frozen(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Frozen, tuple[str, str]]]:
    """Give members whose requests would time out after a minute."""
    monkeypatch.setattr(etcd_gateway, "ASK_S", 60.0)
    monkeypatch.setattr(etcd_gateway, "MEMBER_MAX_S", 60.0)
    script = Frozen()
    with Peers(script) as one, Peers(script) as other:
        yield script, (one.address, other.address)


def test_a_server_that_stops_waits_for_no_answer(frozen: tuple[Frozen, tuple[str, str]]) -> None:
    script, members = frozen
    session = EtcdAnnounceSession(target_for(*members, expiry=600))
    fails_when_woken(session.open, lambda: script.asked, session.wake)
    script.answers[b"/v3/lease/grant"] = f'{{{HEADER},"ID":"5","TTL":"600"}}'
    session.open()
    fails_when_woken(session.remove, lambda: b"/v3/lease/revoke" in script.asked, session.wake)
    script.answers[b"/v3/lease/revoke"] = f"{{{HEADER}}}"
    session.remove()
    session.close()


def test_a_client_that_is_closed_waits_for_no_answer(
    frozen: tuple[Frozen, tuple[str, str]],
) -> None:
    script, members = frozen
    session = EtcdWatchSession(target_for(*members, expiry=600), "a.Foo")
    fails_when_woken(session.open, lambda: script.asked, session.wake)
    script.answers[b"/v3/kv/range"] = f"{{{HEADER}}}"
    fails_when_woken(session.open, lambda: b"/v3/watch" in script.asked, session.wake)
    session.close()


def test_a_lease_counts_from_when_it_was_asked_for(
    clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd, "monotonic_s", clock)
    script = Frozen()
    script.answers[b"/v3/lease/grant"] = f'{{{HEADER},"ID":"5","TTL":"6"}}'

    def answer_late(sock: socket.socket) -> None:
        clock.advance(4.0)
        script(sock)

    with Peers(answer_late) as member:
        session = EtcdAnnounceSession(target_for(member.address, expiry=6))
        session.open()
    with pytest.raises(RegistryError) as soon:
        session.heartbeat(0.0)
    clock.advance(2.5)
    with pytest.raises(SessionLost, match="the lease has ended meanwhile"):
        session.heartbeat(0.0)
    session.close()
    assert not isinstance(soon.value, SessionLost)


def test_earlier_leases_are_kept_in_bounds(
    frozen: tuple[Frozen, tuple[str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each unanswered transaction adds one, and none can be revoked meanwhile."""
    script, members = frozen
    session = EtcdAnnounceSession(target_for(*members, expiry=600))
    leases = iter(range(1, 100))
    monkeypatch.setattr(session, "_grant", lambda: next(leases))
    monkeypatch.setattr(session, "_revoke_old_leases", lambda: None)
    for _ in range(30):
        session._gateway.write_unanswered = True  # noqa: SLF001
        session._change_lease()  # noqa: SLF001
    assert session._old_leases == list(range(30 - OLD_LEASES_MAX, 30))  # noqa: SLF001
    assert session._lease == 30  # noqa: SLF001
    script.answers[b"/v3/lease/revoke"] = f"{{{HEADER}}}"
    session.close()
