"""The comparison with h2 and hpack finds no fault, and finds planted ones."""

import json
import sys

import pytest
from fuzz import http2

from libevrpc.protocols.grpc import server as grpc_server
from libevrpc.protocols.http2.hpack import HeaderDecoder
from libevrpc.protocols.http2.sending import Http2Sender

pytestmark = [pytest.mark.untraced, pytest.mark.slow]


def run(monkeypatch, capsys, rounds):
    monkeypatch.setattr(sys, "argv", ["http2.py", "--seed", "1", "--rounds", str(rounds)])
    status = http2.main()
    return status, json.loads(capsys.readouterr().out)


@pytest.mark.each_python
def test_a_short_run_finds_no_fault(monkeypatch, capsys):
    status, counts = run(monkeypatch, capsys, 40)
    assert status == 0
    assert min(counts[name] for name in http2.TRIALS) > 100


@pytest.mark.parametrize(
    ("owner", "name", "value", "trial"),
    [
        (HeaderDecoder, "resize", lambda *_: 1, "header_blocks"),
        (Http2Sender, "unblock", lambda self, stream: None, "calls_to_our_server"),
        (grpc_server, "malformation", lambda *_: "", "faulty_frames"),
    ],
)
def test_a_planted_fault_is_found(monkeypatch, capsys, owner, name, value, trial):
    monkeypatch.setattr(http2, "TRIALS", {trial: http2.TRIALS[trial]})
    monkeypatch.setattr(owner, name, value)
    assert run(monkeypatch, capsys, 200)[0] == 1
