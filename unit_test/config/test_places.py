"""Errors in an ini file that show only when a value is used: they name file and section as well."""

from collections.abc import Callable
from pathlib import Path

import pytest

from center.startup import load_center
from libevrpc import ConfigError, RpcClient, RpcServer
from unit_test.support.net import free_port

pytestmark = pytest.mark.live


def server(config: Path) -> None:
    made = RpcServer(config=config)
    made.announce(weight=2.0)  # other values keep their places
    made.start()


def client(config: Path) -> None:
    RpcClient("127.0.0.1:1", config=config)


def center(config: Path) -> None:
    centers = config.with_name("centers_list")
    centers.write_text(f"1 127.0.0.1 {free_port()} {free_port()}\n")
    load_center(1, centers, config=config).runner()


@pytest.mark.parametrize(
    ("use", "line", "text"),
    [
        (server, "listen = 127.0.0.1", "address '127.0.0.1' has no port; "),
        (server, "listen = 0.0.0.0:1", "listen = 0.0.0.0:1: reachable from other machines "),
        (server, "listen = unix:///proc/no/x", "cannot listen on unix:///proc/no/x: "),
        (server, "token_file = /nope", "token_file = /nope: cannot read it: "),
        (server, "wires = htp", "wires = htp: no such wire; did you mean 'http'?"),
        (server, "registry = center://127.0.0.1", "target 'center://127.0.0.1': "),
        (server, "registry = file:///x", "registry = file:///x: servers cannot be announced "),
        (client, "token_file = /nope", "token_file = /nope: cannot read it: "),
        (center, "data_dir = /dev/null/x", "data folder /dev/null/x: "),
        (center, "token_file = /nope", "token_file = /nope: cannot read it: "),
        (center, "key_file = /nope", "key_file = /nope: cannot read it: "),
        (center, "peer_bind = 0.0.0.0", "peer_bind = 0.0.0.0: reachable from other machines"),
    ],
)
def test_an_error_at_the_start_has_the_place_of_the_setting(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    use: Callable[[Path], None],
    line: str,
    text: str,
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    if "listen" not in line:
        monkeypatch.setenv("LIBEVRPC_SERVER_LISTEN", "127.0.0.1:0")
    path = tmp_path / "my.ini"
    path.write_text(f"# mine\n[{use.__name__}]\n{line}\n")
    with pytest.raises(ConfigError) as caught:
        use(path)
    assert str(caught.value).startswith(f"{path} [{use.__name__}]: {text}")


def test_an_error_in_an_argument_has_no_file(tmp_path: Path) -> None:
    path = tmp_path / "my.ini"
    path.write_text("[server]\nlisten = 127.0.0.1:0\ntoken_file = /nope\n")
    with pytest.raises(ConfigError, match="^token_file = /neither: cannot read it"):
        RpcServer(config=path, token_file="/neither")
