"""The setting `edition`, its table of rules, and the variables of a whole program."""

import copy
import re
from pathlib import Path

import pytest
from launch.process import free_ports

from center.embed import CenterNode
from libevrpc import ConfigError, RpcClient, RpcServer, testing
from libevrpc.cli.main import main
from libevrpc.compat import DEFAULT_EDITION, EDITIONS, Rule
from libevrpc.config.loading import warn_of_unknown_variables
from libevrpc.settings import CenterSettings, ClientSettings, ServerSettings, load_settings
from unit_test.support.pages import report
from unit_test.support.rpc import WAIT_S

ROOT = Path(__file__).resolve().parents[2]
KINDS = [ServerSettings, ClientSettings]


class Plain:
    def one(self):
        return 1


def load(kind, environ=(), config=None, **arguments):
    return load_settings(kind, config=config, arguments=arguments, environ=dict(environ))


# -- the table --------------------------------------------------------------------------------


def rules_in(edition):
    return {each for each in Rule if each.holds(edition)}


def test_the_default_edition_has_no_rule_and_the_others_share_none(monkeypatch):
    monkeypatch.delenv("LIBEVRPC_COMPAT", raising=False)
    assert not rules_in(DEFAULT_EDITION)
    assert rules_in("0.2").isdisjoint(rules_in("0.4"))
    assert {each.value.edition for each in Rule} == {"", *EDITIONS} - {DEFAULT_EDITION}


def test_edition_0_2_is_the_variable_and_two_further_rules(monkeypatch):
    monkeypatch.setenv("LIBEVRPC_COMPAT", "0.2")
    of_variable = rules_in(DEFAULT_EDITION)
    monkeypatch.setenv("LIBEVRPC_COMPAT", "0.1")
    assert of_variable < rules_in(DEFAULT_EDITION)
    monkeypatch.delenv("LIBEVRPC_COMPAT")
    assert len(of_variable) == 3
    assert rules_in("0.2") == of_variable | {Rule.SENDS_OWN_JSON_OF_MODELS, Rule.SERVE_FORKS}


def test_code_asks_for_each_rule_and_never_for_a_version():
    code = "".join(each.read_text() for each in (ROOT / "libevrpc").rglob("*.py"))
    assert [each.name for each in Rule if f"Rule.{each.name}" not in code] == []
    for folder in ("center", "tools"):
        code += "".join(each.read_text() for each in (ROOT / folder).rglob("*.py"))
    comparisons = r'edition (?:[=!<>]=?|in|not in) [({\[]?"0.*|[<>]=? [\w.]*_EDITION.*|holds\(".*'
    assert not re.findall(comparisons, code), "ask a Rule of libevrpc/compat.py whether it holds"


@pytest.mark.parametrize(("made_up", "like"), [("0.1", "0.2"), ("0.5", "0.4"), ("0.10", "0.4")])
def test_an_edition_has_the_rules_between_itself_and_the_default(made_up, like, monkeypatch):
    monkeypatch.delenv("LIBEVRPC_COMPAT", raising=False)
    source = (ROOT / "libevrpc/compat.py").read_text()
    more = 'Edition = Literal["0.1", "0.2", "0.3", "0.4", "0.5", "0.10"]'
    source = re.sub(r"(?m)^Edition = .*", more, source)
    source = source.replace('edition="0.4"', 'edition="0.10"', 1)
    exec(source, names := {"__name__": "compat"})
    expected = {each.name for each in rules_in(like)}
    if made_up == "0.5":
        expected.remove(next(iter(Rule)).name)  # This row now belongs to a later edition.
    assert {each.name for each in names["Rule"] if each.holds(made_up)} == expected


# -- the setting ------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", KINDS)
def test_the_nearest_source_names_the_edition(kind, tmp_path):
    (ini := tmp_path / "my.ini").write_text(f"[{kind.SECTION}]\nedition = 0.2\n")
    whole = {"LIBEVRPC_EDITION": "0.4"}
    own = whole | {f"LIBEVRPC_{kind.SECTION.upper()}_EDITION": "0.3"}
    assert load(kind).edition == "0.3"
    assert load(kind, config=ini).edition == "0.2"
    assert load(kind, whole, ini).edition == "0.4"
    assert load(kind, own, ini).edition == "0.3"
    assert load(kind, own, ini, edition="0.2").edition == "0.2"


@pytest.mark.parametrize("text", ["0.4", " 0.4\r", '"0.4"', "'0.4' ", "", " ", '""'])
def test_the_variable_may_have_spaces_and_quotes_or_be_empty(text):
    expected = "0.4" if "0.4" in text else "0.3"
    assert load(ClientSettings, {"LIBEVRPC_EDITION": text}).edition == expected


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("text", ["0.1", "0.5", "4", "latest"])
def test_an_unknown_edition_is_refused_with_the_known_ones(kind, text):
    with pytest.raises(ConfigError, match=r"variable LIBEVRPC_EDITION: .* 0\.2, 0\.3, 0\.4"):
        load(kind, {"LIBEVRPC_EDITION": text})


def turned_on(kind, **arguments):
    new, usual = load(kind, edition="0.4", **arguments), load(kind, **arguments)
    return {name for name in kind.__slots__ if getattr(new, name) != getattr(usual, name)}


def test_edition_0_4_turns_on_the_safe_switches_where_they_apply():
    assert turned_on(ClientSettings) == {"edition", "eager_requests"}
    assert turned_on(ServerSettings) == {"edition", "asyncio_reads"}
    assert "ready_needs_registry" in turned_on(ServerSettings, registry="center://127.0.0.1:1")


def test_a_setting_that_is_given_wins_over_the_edition(tmp_path):
    (ini := tmp_path / "my.ini").write_text("[server]\nasyncio_reads = false\n")
    environ = {"LIBEVRPC_EDITION": "0.4", "LIBEVRPC_CLIENT_EAGER_REQUESTS": "no"}
    server = load(ServerSettings, environ, ini, registry="file:///a", ready_needs_registry=False)
    assert (server.asyncio_reads, server.ready_needs_registry) == (False, False)
    assert not load(ClientSettings, environ).eager_requests


def test_a_copy_of_a_client_keeps_its_edition():
    with RpcClient("127.0.0.1:1", edition="0.4") as client:
        assert copy.copy(client).settings == client.settings


@pytest.mark.live
@pytest.mark.parametrize("by_variable", [False, True])
def test_a_server_under_test_and_its_clients_have_the_edition(monkeypatch, by_variable):
    monkeypatch.setenv("LIBEVRPC_EDITION", "0.4" if by_variable else "0.2")
    with testing.serve(Plain(), **({} if by_variable else {"edition": "0.4"})) as served:
        assert report(served.address, "/status")["edition"] == "0.4"
        assert served.server.settings.asyncio_reads
        assert served.client.settings.eager_requests
        assert served.async_client.settings.edition == "0.4"


def test_the_variables_of_a_whole_program_are_known_and_suggested(caplog):
    names = "LIBEVRPC_EDITION", "LIBEVRPC_CONFIG", "LIBEVRPC_EDITON"
    warn_of_unknown_variables(dict.fromkeys(names, ""), {"server": ["edition"]})
    (message,) = caplog.messages
    assert "did you mean LIBEVRPC_EDITION" in message


# -- LIBEVRPC_CONFIG --------------------------------------------------------------------------


@pytest.fixture
def named(tmp_path, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_CONFIG", str(path := tmp_path / "whole program.ini"))
    return path


def test_the_variable_names_the_file_of_all_that_are_given_none(named, tmp_path, caplog):
    named.write_text("[server]\nworkers = 3\nedition = 0.4\n[client]\ntimeout_s = 7\n")
    assert load_settings(CenterSettings) == CenterSettings()
    assert (RpcServer().settings.workers, RpcServer().settings.asyncio_reads) == (3, True)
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
    with pytest.raises(ConfigError, match=r"LIBEVRPC_CONFIG: .*program\.ini:2: workers"):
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
def test_a_center_reads_only_its_own_section(named, tmp_path, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_EDITION", "0.4")
    sections = "[server]\nmonitor_pages = false\n[client]\nwire = mprpc\n[center]\nthreads = 1\n"
    named.write_text(sections)
    (centers := tmp_path / "list").write_text("1 127.0.0.1 {} {}\n".format(*free_ports(2)))
    with CenterNode(1, centers, data_dir=str(tmp_path / "data"), in_process=True) as node:
        assert node.status(WAIT_S).id == 1
        assert report(node.address, "/status")["edition"] == DEFAULT_EDITION
