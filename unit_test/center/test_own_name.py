"""A center waits for its own name to appear in DNS."""

import socket
import subprocess
import sys

import pytest

from center import lookup
from center.embed import CenterNode
from center.startup import load_center
from libevrpc.errors import ConfigError
from unit_test.support.net import free_ports
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live

WITHOUT_DNS = """
import os, socket, sys
from center.__main__ import main
def resolve(*given, **options):
    raise socket.gaierror(socket.EAI_NONAME, "unknown")
socket.getaddrinfo = resolve
os.environ["LIBEVRPC_CENTER_SECURITY"] = "none"
sys.exit(main())
"""


@pytest.fixture
def listed(tmp_path):
    (tmp_path / "list").write_text("1 pod.test {} {}\n".format(*free_ports(2)))
    return tmp_path / "list"


@pytest.fixture
def answers(monkeypatch):
    """The resolver's next answers; None: the name is unknown. The last one stays."""
    waiting, real = [None], socket.getaddrinfo

    def resolve(host, *given, **options):
        address = waiting.pop(0) if len(waiting) > 1 else waiting[0]
        if address is None:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return real(address, *given, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(lookup, "ASK_AGAIN_S", 0.001)
    return waiting


def node_of(center_id, listed):
    folder = listed.parent / "data"
    return CenterNode(center_id, listed, data_dir=folder, in_process=True, security="none")


@pytest.mark.parametrize(
    ("first", "why"),
    [(None, "cannot resolve pod.test"), ("203.0.113.1", "pod.test is 203.0.113.1")],
)
def test_it_starts_once_its_name_leads_here(listed, answers, caplog, first, why):
    answers[:] = first, first, "127.0.0.1"
    with node_of(1, listed) as node:
        assert node.status(WAIT_S).id == 1
    assert caplog.text.count(f"to appear in DNS: {why}") == 1


def test_only_the_program_waits_to_find_its_id(listed, answers):
    answers[:] = None, None, "127.0.0.1"
    with pytest.raises(ConfigError):
        node_of(None, listed)
    assert load_center(None, listed, settings={"security": "none"}, pause=lambda _: None).id == 1


def test_a_mistyped_name_is_refused_in_the_end(listed, answers, monkeypatch):
    monkeypatch.setattr(lookup, "APPEAR_S", 0.01)
    with pytest.raises(ConfigError, match=r"cannot resolve pod\.test: unknown"):
        node_of(1, listed).start()


@pytest.mark.slow
@pytest.mark.parametrize("own", [["--id", "1"], []])
def test_it_can_be_stopped_meanwhile(listed, own):
    words = [sys.executable, "-c", WITHOUT_DNS, "--centers-list", listed, *own]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as center:
        line = center.stderr.readline()
        center.terminate()
        assert "to appear in DNS" in line
        assert center.wait(WAIT_S) == 0
