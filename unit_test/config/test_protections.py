"""No empty value, contradiction or unusable token file removes a protection."""

import json
import os
import ssl
import sys
from dataclasses import asdict
from pathlib import Path

import pytest

from libevrpc import ConfigError, RpcClient, RpcServer, testing
from libevrpc.config import credentials
from libevrpc.config.protections import PROTECTIONS
from libevrpc.mprpc import MprpcConfig
from libevrpc.server.parts import _make_authenticator
from libevrpc.settings import CenterSettings, ClientSettings, ServerSettings, load_settings

KINDS = ServerSettings, CenterSettings, ClientSettings
PAIRS = [(e, name) for e in KINDS for name in PROTECTIONS[e.SECTION] if hasattr(e(), name)]


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["variables", "file"])
def load(request):
    """Give a function that loads settings, with the `outside` ones in variables or in a file."""

    def load(kind, outside, has_context=False, **arguments):
        if request.param == "file":
            lines = (f"{name} = {value}\n" for name, value in outside.items())
            Path("own.ini").write_text(f"[{kind.SECTION}]\n{''.join(lines)}")
            environ = {"LIBEVRPC_CONFIG": "own.ini"}
        else:
            environ = {f"LIBEVRPC_{kind.SECTION}_{e}".upper(): outside[e] for e in outside}
        return load_settings(kind, arguments=arguments, environ=environ, has_context=has_context)

    return load


@pytest.mark.parametrize(("kind", "name"), PAIRS)
def test_an_empty_protection_is_refused(kind, name, load):
    for text in ("", ' ""  # missing'):
        with pytest.raises(ConfigError, match=f"{name} is empty"):
            load(kind, {name: text})
    if kind is not ClientSettings:
        with pytest.raises(ConfigError, match=f"argument {name} is empty"):
            load(kind, {name: "A=b"}, **{name: ""})


@pytest.mark.parametrize("empty", [[], (), "", " , "])
def test_an_empty_list_of_rules_is_refused(empty):
    for make in (RpcServer, testing.serve):
        with pytest.raises(ConfigError, match=r"allow is empty.*\*=\* to admit everyone"):
            make(allow=empty)
    with pytest.raises(ConfigError, match="register is empty"):
        load_settings(CenterSettings, arguments={"register": empty})


def test_an_empty_value_that_opens_nothing_is_valid(load):
    assert load(ServerSettings, {"admins": ""}, token_file="") == ServerSettings()
    assert (
        load(ClientSettings, {"token_file": "", "tls_ca_file": "ca"}, tls_ca_file="")
        == ClientSettings()
    )
    assert RpcServer(**asdict(ServerSettings())).settings == ServerSettings()


@pytest.mark.skipif(sys.platform != "linux", reason="several processes need Linux")
def test_a_restarted_parent_does_without_the_files_that_are_gone(load, monkeypatch):
    from libevrpc.server.processes import parent_restart

    monkeypatch.setenv("_LIBEVRPC_PARENT", json.dumps([asdict(ServerSettings()), ".", []]))
    kept = parent_restart.take_handover().settings
    assert load(ServerSettings, {"token_file": "gone"}, **kept) == ServerSettings()


def test_a_server_under_test_ignores_the_protections_of_the_environment(monkeypatch):
    for name in ("ALLOW", "TOKEN_FILE", "TLS_CERT_FILE"):
        monkeypatch.setenv(f"LIBEVRPC_SERVER_{name}", "A=b")
    own = testing.serve().server.settings
    assert (own.allow, own.token_file, own.tls_cert_file) == ((), "", "")


@pytest.mark.parametrize(
    ("kind", "outside", "arguments"),
    [
        *((each, {"tls": "off"}, {"tls_cert_file": "c"}) for each in KINDS),
        (ServerSettings, {"tls": "off", "registry_tls": "required"}, {"tls_cert_file": "c"}),
        (ServerSettings, {"tls": "optional"}, {"tls_cert_file": "c"}),
        (ServerSettings, {"tls": "optional"}, {"has_context": True}),
        (ServerSettings, {"tls_client_cert": "off"}, {"tls_ca_file": "ca"}),
        (CenterSettings, {"tls_client_cert": "optional"}, {"tls_ca_file": "ca"}),
    ],
)
def test_no_variable_or_file_weakens_the_tls_of_an_argument(kind, outside, arguments, load):
    with pytest.raises(ConfigError, match="cannot weaken the argument"):
        load(kind, outside, **arguments)


@pytest.mark.parametrize("kind", KINDS)
def test_tls_off_is_refused_beside_files(kind, load):
    both = {"tls": "off", "tls_ca_file": "ca"}
    for outside, arguments in ((both, {}), ({}, both)):
        with pytest.raises(ConfigError, match="tls = off contradicts tls_ca_file"):
            load(kind, outside, **arguments)
    assert load(kind, {"tls_ca_file": "ca"}, tls="off") == kind(tls="off")


def test_what_one_source_chooses_stays(load):
    for chosen in ({"tls": "off", "registry_tls": "required"}, {"tls": "optional"}):
        values = chosen | {"tls_cert_file": "c"}
        assert load(ServerSettings, values) == load(ServerSettings, {}, **values)


def test_tls_off_is_refused_beside_a_context(monkeypatch):
    monkeypatch.setenv("LIBEVRPC_SERVER_TLS", "off")
    with pytest.raises(ConfigError, match="cannot weaken the argument ssl_context"):
        RpcServer(ssl_context=ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    with pytest.raises(ConfigError, match="remove tls = off"):
        RpcClient("127.0.0.1:1", tls="off", ssl_context=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))


@pytest.mark.parametrize("key", ["tokenfile", "Token_File", "alow", "tls_cafile"])
def test_a_misspelt_protection_in_a_file_of_mprpc_is_refused(key):
    config = MprpcConfig()
    Path("test.conf").write_text("db_token_file=a\nallowed=b\ntls_key_file=k\n")
    config.LoadConfigFile("test.conf")
    assert config.settings(ServerSettings) == {"tls_key_file": "k"}
    Path("test.conf").write_text(f"{key}=a\n")
    config.LoadConfigFile("test.conf")
    with pytest.raises(ConfigError, match=f"{key}: write "):
        config.settings(ServerSettings)


def lines_of(*names):
    return "".join(f"# name: {each}\n{each * 8}\n" for each in names).encode()


@pytest.fixture
def accepted(monkeypatch):
    """Give a function that returns whom a server accepts at a time. It starts with ada and bob."""
    Path("tokens").touch(0o600)
    Path("tokens").write_bytes(lines_of("ada", "bob"))
    authenticator = _make_authenticator("tokens")

    def accepted(now_s):
        monkeypatch.setattr(credentials, "monotonic_s", lambda: now_s)
        return [e for e in ("ada", "bob", "eve") if authenticator.accepts(e.encode() * 8)]

    return accepted


@pytest.mark.skipif(os.name != "posix", reason="needs modes")
@pytest.mark.parametrize(
    ("content", "mode", "left"),
    [
        (lines_of("ada", "eve"), 0o644, ["ada"]),
        (lines_of("ada", "bob"), 0o644, ["ada", "bob"]),
        (lines_of("ada", "eve") + b"short\n", 0o600, ["ada"]),
        (lines_of("ada") + b"# f\xfcr " + b"bob" * 8, 0o600, ["ada"]),
        (lines_of("ada") + b"# name: eve\n" + b"bob" * 8, 0o644, ["ada"]),
        (b"", 0o600, []),
        (None, 0, []),
    ],
)
def test_an_unusable_token_file_revokes_what_it_lacks(content, mode, left, accepted):
    (path := Path("tokens")).unlink()
    if content is not None:
        path.write_bytes(content)
        path.chmod(mode)
    assert (accepted(0.0), accepted(1.0), accepted(2.0)) == (["ada", "bob"], left, left)
    path.write_bytes(lines_of("bob", "eve"))
    path.chmod(0o600)
    assert accepted(2.0) == ["bob", "eve"]


def test_neither_rewrites_nor_a_change_of_folder_revoke_a_token(accepted, monkeypatch):
    path = Path("tokens").absolute()
    monkeypatch.chdir("..")
    for now_s in (0.0, 5.0):
        path.write_bytes(b"")
        assert accepted(now_s) == accepted(now_s + 0.9) == ["ada", "bob"]
        path.write_bytes(lines_of("ada", "bob"))
        assert accepted(now_s + 1.0) == ["ada", "bob"]


@pytest.mark.skipif(os.name != "posix", reason="needs /dev/fd")
def test_tokens_from_a_pipe_are_read_once(monkeypatch):
    monkeypatch.setattr(credentials, "REWRITE_S", 0.0)
    reader, writer = os.pipe()
    os.fchmod(reader, 0o600)
    os.write(writer, lines_of("ada"))
    os.close(writer)
    with open(reader, "rb"):
        authenticator = _make_authenticator(f"/dev/fd/{reader}")
    assert authenticator.accepts(b"ada" * 8)
