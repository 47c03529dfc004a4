"""`libevrpc health`: states, exit statuses, registries."""

import json
import math
import queue
import re
import socket
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

import libevrpc
from libevrpc import testing
from libevrpc.cli import survey, versions
from unit_test.cli.foreign_peer import ForeignPeer, knows_nothing
from unit_test.registry.fake_center import FakeCenter, map_of
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live


def states(run: Any, *words: str) -> tuple[Any, ...]:
    done = run("health", *words, "--json")
    assert done.json["healthy"] == (done.status == 0)
    return done.status, *sorted(each["state"] for each in done.json["servers"])


def test_each_state_has_its_exit_status(run: Any, serving: Any) -> None:
    assert re.fullmatch(r"\S+  SERVING +[\d.]+ ms\n", run("health", serving.address).out)
    assert states(run, serving.address, "EchoService") == (0, "SERVING")
    assert states(run, serving.address, "Service") == (1, "NO_SERVICE")
    assert states(run, dead_address()) == (3, "UNREACHABLE")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        assert states(run, address, "--timeout", "0.3") == (1, "TIMEOUT")
    with ForeignPeer() as peer:
        assert states(run, peer.address, "Foo") == (1, "UNKNOWN")


def test_the_token_is_sent(run: Any, serve: Any, tmp_path: Path) -> None:
    token = str(tmp_path / "token")
    run("keygen", "token", token, "--json")
    address = serve(token_file=token).address
    assert states(run, address) == (1, "FAILED")
    assert states(run, address, "--token-file", token) == (0, "SERVING")


def test_servers_are_asked_at_once(run: Any) -> None:
    both = threading.Barrier(2)

    def answer(request: Any) -> bytes:
        both.wait(WAIT_S)
        return knows_nothing(request)

    with ForeignPeer(answer) as one, ForeignPeer(answer) as two:
        assert states(run, f"list://{one.address},{two.address}") == (0, "SERVING", "SERVING")


def test_servers_of_registries_are_asked(run: Any, serving: Any, tmp_path: Path) -> None:
    path, dead = tmp_path / "servers.json", dead_address()
    listed = {serving.address: "echo.EchoService", dead: "Other"}
    path.write_text(json.dumps([{"address": a, "services": [s]} for a, s in listed.items()]))
    center = FakeCenter(queue.SimpleQueue())
    center.map = map_of(1, 1, serving.address, dead, service="Foo")
    serving.server.add_service(center)
    for target in (f"file://{path}", f"center://{serving.address}"):
        assert states(run, target) == (1, "SERVING", "UNREACHABLE")
        assert "known services" in run("health", target, "Nope").err
    assert states(run, f"file://{path}", "EchoService") == (0, "SERVING")
    path.write_text("[]")
    assert run("health", f"file://{path}").status == 1
    assert run("health", f"http://{dead}/registry", "--timeout", "0.1").status == 3


@pytest.mark.parametrize("command", ["health", "describe"])
def test_the_other_programs_in_consul_get_no_request(run: Any, command: str) -> None:
    done = run(command, f"consul://{dead_address()}", "--timeout", "0.1")
    assert (done.status, "name a service" in done.err) == (2, True)


def test_the_bar_begins_before_the_first_client(run: Any, serving: Any, monkeypatch: Any) -> None:
    spy = MagicMock(**{"client.side_effect": survey.open_client})
    monkeypatch.setattr(survey, "open_client", spy.client)
    monkeypatch.setattr(survey, "progress", spy.bar)
    assert states(run, serving.address) == (0, "SERVING")
    assert [each[0] for each in spy.mock_calls[:3]] == ["bar", "bar().__enter__", "client"]


def test_equal_descriptions_are_kept_once(run: Any, serve: Any, monkeypatch: Any) -> None:
    rows: list[Any] = []
    monkeypatch.setattr(versions, "ask_all", lambda *a: rows.extend(survey.ask_all(*a)) or rows)
    assert run("describe", f"list://{serve().address},{serve().address}").status == 0
    assert rows[0][1] is rows[1][1]


@dataclass
class Options:
    dry_run: bool = True
    limit: float = math.inf


def test_an_example_has_the_declared_defaults(run: Any) -> None:
    @libevrpc.service
    class Jobs:
        def run(self, options: Options, every_s: float = 0.2, note: str | None = None) -> None: ...

    with testing.serve(Jobs()) as served:
        example = run("describe", served.address, "--json").json["examples"]["Jobs/run"]
    assert example == {"options": {"dry_run": True, "limit": 0.0}, "every_s": 0.2, "note": ""}
