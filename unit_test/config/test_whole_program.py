"""The variables of a whole program, and the names that are no settings."""

import pytest
from launch.process import free_ports

from center.embed import CenterNode
from libevrpc import ConfigError, RpcClient, RpcServer, testing
from libevrpc.cli.main import main
from libevrpc.settings import CenterSettings, ClientSettings, ServerSettings, load_settings
from unit_test.support.pages import report
from unit_test.support.rpc import WAIT_S

KINDS = [ServerSettings, ClientSettings]


class Plain:
    def one(self):
        return 1


def load(kind, environ=(), config=None, **arguments):
    return load_settings(kind, config=config, arguments=arguments, environ=dict(environ))


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["edition", "even_keys"])
def test_a_removed_setting_is_unknown_and_resembles_no_other(kind, name, tmp_path):
    with pytest.raises(ConfigError, match=f"^argument '{name}': no such setting; known: "):
        load(kind, **{name: "0.4"})
    (path := tmp_path / "my.ini").write_text(f"[{kind.SECTION}]\n{name} = 0.4\n")
    with pytest.raises(ConfigError, match=rf"my.ini \[\w+\]: unknown key '{name}'; known: "):
        load(kind, config=path)


@pytest.mark.parametrize(
    "name", ["EDITION", "SERVER_EDITION", "COMPAT", "SERVER_RELOAD_RULES", "CENTER_ASSIGNMENT"]
)
def test_a_removed_variable_is_refused_and_resembles_no_other(name):
    with pytest.raises(ConfigError, match=f"LIBEVRPC_{name} is no setting; remove it"):
        load(ServerSettings, {f"LIBEVRPC_{name}": "0.4"})


def test_the_variables_of_a_whole_program_are_known_and_suggested():
    names = "LIBEVRPC_TARGET", "LIBEVRPC_CONFIG", "LIBEVRPC_CONFG"
    with pytest.raises(ConfigError, match="CONFG is no setting; did you mean LIBEVRPC_CONFIG"):
        load(ServerSettings, dict.fromkeys(names, ""))


# -- LIBEVRPC_CONFIG --------------------------------------------------------------------------


@pytest.fixture
def named(tmp_path, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_CONFIG", str(path := tmp_path / "whole program.ini"))
    return path


def test_the_variable_names_the_file_of_all_that_are_given_none(named, tmp_path, caplog):
    named.write_text("[server]\nworkers = 3\n[client]\ntimeout_s = 7\n")
    assert load_settings(CenterSettings) == CenterSettings()
    assert RpcServer().settings.workers == 3
    assert RpcClient("127.0.0.1:1").settings.timeout_s == 7
    assert not caplog.records
    (own := tmp_path / "own.ini").write_text("[server]\nthreads = 1\n")
    assert RpcServer(config=own).settings.workers == ServerSettings().workers


@pytest.mark.parametrize("form", ['"{}"', " {}\r", "'{}'", "~/my.ini"])
def test_the_path_may_have_quotes_spaces_and_a_tilde(tmp_path, monkeypatch, form):
    monkeypatch.setenv("HOME", str(tmp_path))
    (path := tmp_path / "my.ini").write_text("[server]\nworkers = 3\n")
    assert load(ServerSettings, {"LIBEVRPC_CONFIG": form.format(path)}).workers == 3
    assert load(ServerSettings, {"LIBEVRPC_CONFIG": ""}) == ServerSettings()


def test_a_wrong_file_is_an_error_that_names_the_variable(named):
    with pytest.raises(ConfigError, match=r"LIBEVRPC_CONFIG: .*program\.ini: cannot read"):
        RpcServer()
    named.write_text("[server]\nworkers = many\n")
    with pytest.raises(ConfigError, match=r"LIBEVRPC_CONFIG: .*program\.ini \[server\]: workers"):
        RpcClient("127.0.0.1:1")


@pytest.mark.live
def test_a_command_reads_the_file_and_a_server_under_test_does_not(named, tmp_path, capsys):
    (token := tmp_path / "token").touch(0o600)
    token.write_text("0123456789abcdef" * 2)
    with testing.serve(Plain(), token_file=token) as served:  # The file does not exist yet.
        assert served.client.call("Plain.one") == 1
        named.write_text(f"[client]\ntoken_file = {token}\n")
        assert main(["call", served.address, "Plain.one"]) == 0
    assert capsys.readouterr().out == "1\n"


@pytest.mark.live
def test_a_center_reads_only_its_own_section(named, tmp_path):
    sections = "[server]\nmonitor_pages = false\n[client]\nwire = mprpc\n[center]\nthreads = 1\n"
    named.write_text(sections)
    (centers := tmp_path / "list").write_text("1 127.0.0.1 {} {}\n".format(*free_ports(2)))
    with CenterNode(1, centers, data_dir=str(tmp_path / "data"), in_process=True) as node:
        assert node.status(WAIT_S).id == 1
        assert report(node.address, "/status")
