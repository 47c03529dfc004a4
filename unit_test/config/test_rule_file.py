"""Running servers and centers take changed access rules from their files."""

import contextlib
import logging
import os
import subprocess
import sys
import urllib.request

import pytest

from center.embed import CenterNode
from center.serving.access import Access, check_rules
from libevrpc import ConfigError, RpcClient, RpcError, RpcServer, StatusCode
from libevrpc.cli.main import main
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.credentials import write_secret
from libevrpc.config.loading import load_settings
from libevrpc.config.rule_file import RuleFile
from libevrpc.config.server_settings import ServerSettings
from libevrpc.server.server import parts_of
from unit_test.interop.clusters import wait_until
from unit_test.support.net import free_ports

NAMES = "ada", "bob"


@pytest.fixture(autouse=True)
def _tokens(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(RuleFile, "POLL_EVERY_S", 0.01)
    for name in NAMES:
        write_secret(name, f"name: {name}", name * 8)
    write_secret("all", "", "\n".join(f"# name: {name}\n{name * 8}" for name in NAMES))


def write(*lines, section="server"):
    """Replace the file in one step."""
    with open("new.ini", "w") as file:
        print(f"[{section}]", "token_file = all", *lines, sep="\n", file=file)
    os.replace("new.ini", "own.ini")


class Watched:
    def __init__(self, config="own.ini", **arguments):
        self.taken = []
        settings = load_settings(ServerSettings, config=config, arguments=arguments)
        self.file = RuleFile(settings, ("allow", "admins"), bool, self.taken.append)
        self.file.start()

    def poll(self, times=2):
        for _ in range(times):
            self.file.poll()
        return [(each.allow, each.admins) for each in self.taken]


def test_only_a_file_that_has_stayed_the_same_is_taken():
    write("allow = *=ada")
    watched = Watched()
    assert watched.poll() == []
    write("allow = *=*")  # An editor has written only so much.
    assert watched.poll(1) == []
    write("allow = *=*, Vault=ada", "admins = bob")
    assert watched.poll(3) == [(("*=*", "Vault=ada"), ("bob",))]


def test_the_last_line_needs_no_line_break(tmp_path):
    write("allow = *=ada bob")
    watched = Watched()
    (tmp_path / "own.ini").write_text("[server]\nallow = *=ada")
    assert watched.poll() == [(("*=ada",), ())]


def test_the_first_part_of_a_damaged_file_is_not_taken():
    write("allow = *=ada")
    watched = Watched()
    write("allow = *=*")
    watched.poll(1)
    write("allow = *=*", "Vault=ada")
    assert watched.poll() == []


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "own.ini [server]: the section is missing or empty"),
        (b"[server]\nadmins = bob\n", "write allow = *=*"),
        (b"[server]\ntls_ca_file = ca\nallow = *=bob\n", "tls_ca_file has changed too"),
        (b"[server]\nallow =\n", "allow is empty"),
        (b"[server]\nalow = *=bob\n", "own.ini [server]: unknown key 'alow'"),
        (b"[server]\nallow = *='bob'\n", "without quotes"),
        (b"[server]\nallow = *=b\xf6b\n", "not UTF-8"),
    ],
)
def test_a_damaged_file_is_logged_once_and_a_repaired_one_is_taken(
    content, cause, tmp_path, caplog
):
    write("allow = *=ada")
    watched = Watched()
    (tmp_path / "own.ini").write_bytes(content)
    assert watched.poll(1) == []
    assert watched.poll(3) == [(("*=",), ())]
    [message] = caplog.messages
    assert cause in message
    write("allow = *=bob")
    assert watched.poll()[1:] == [(("*=bob",), ())]


@pytest.mark.parametrize(
    "fault", ["wrokers = 3", "no key", "tls_ca_file = ca", "[client]\nallow=*=*"]
)
@pytest.mark.parametrize(
    ("old", "new", "left"),
    [
        ("*=ada bob", '"*=ada eve"  # bob', ("*=ada",)),
        ("*=ada bob", "*=ada,bob", ("*=ada",)),
        ("Vault=ada bob, *=bob", "Vault=ada, *=bob", ("Vault=ada", "*=bob")),
        ("Vault=ada, *=*", "*=*", ("Vault=ada", "*=*")),
        ("*=*", "Vault=ada, *=*", ("*=*", "Vault=ada")),
        ("a.Vault.open=ada bob", "Vault=bob eve", ("a.Vault.open=bob", "Vault=")),
        ("a.Vault=ada bob", "Vault=bob eve", ("a.Vault=bob", "Vault=")),
    ],
)
def test_an_unusable_file_shuts_out_whom_it_lacks_and_admits_nobody_new(old, new, left, fault):
    write(f"allow = {old}", "admins = ada bob")
    watched = Watched()
    write(f"allow = {new}", "admins = bob, eve", fault)
    assert watched.poll()[-1] == (left, ("bob",))


@pytest.mark.parametrize(
    ("lines", "taken"),
    [
        (["allow = *=ada", "wrokers = 3"], [(("*=ada",), ())]),
        (["allow = *=ada", "tls_ca_file = ca"], []),
        (["wrokers = 3"], []),
    ],
)
def test_the_first_rules_of_an_unusable_file_wait_only_for_new_identities(lines, taken):
    write()
    watched = Watched()
    write(*lines)
    assert watched.poll() == taken


def test_a_center_closes_if_it_refuses_a_rule_of_an_unusable_file():
    write("register = *=ada", section="center")
    taken = []
    settings = load_settings(CenterSettings, config="own.ini")
    file = RuleFile(
        settings, ("register",), check_rules, lambda new: taken.append(Access(new.register))
    )
    write("register = *=ada, Stock.count=ada", section="center")
    file.poll()
    file.poll()
    assert [each.writers for each in taken] == [frozenset()]


@pytest.mark.parametrize("arguments", [{"token_file": "ada"}, {"tls": "off"}])
def test_an_overridden_identity_setting_holds_back_no_change(arguments):
    write("allow = *=ada", "tls_ca_file = ca")
    watched = Watched(**arguments)
    for name in ("bob", "eve"):
        write(f"allow = *={name}", "tls_ca_file = ca")
        assert watched.poll()[-1] == ((f"*={name}",), ())


def test_no_part_of_a_file_is_taken_while_it_grows(tmp_path):
    write("allow = *=ada")
    watched = Watched()
    text = "[server]\r\ntoken_file = all\r\n  Allow = *=*, Vault=ada\r\n"
    for length in range(len(text)):
        (tmp_path / "own.ini").write_text(text[:length], newline="")
        assert watched.poll(1) == []
    assert watched.poll() == [(("*=*", "Vault=ada"), ())]


def test_a_deleted_file_changes_nothing_until_it_is_back(caplog):
    write("allow = *=ada")
    watched = Watched()
    os.remove("own.ini")
    watched.file.start()
    assert (watched.poll(4), caplog.messages) == ([], [])
    write("allow = *=bob")
    assert watched.poll() == [(("*=bob",), ())]


def test_a_file_without_the_section_may_change_and_gain_it(monkeypatch, caplog):
    write(section="client")
    monkeypatch.setenv("LIBEVRPC_CONFIG", "own.ini")
    watched = Watched(config=None, token_file="all")
    write("timeout_s = 3", section="client")
    assert (watched.poll(4), caplog.messages) == ([], [])
    write("allow = *=bob")
    assert watched.poll() == [(("*=bob",), ())]


def test_a_file_is_read_as_people_save_it_and_after_a_change_of_folder(tmp_path, monkeypatch):
    write("allow = *=ada")
    watched = Watched()
    monkeypatch.chdir(tmp_path.parent)
    text = '[Server]\r\n\r\nALLOW = "*=bob"  # since May\r\n'
    (tmp_path / "own.ini").write_bytes(text.encode("utf-8-sig"))
    assert watched.poll() == [(("*=bob",), ())]


def test_a_process_that_starts_later_never_begins_with_its_parents_rules():
    write("allow = *=ada")
    watched = Watched()
    write("allow = *=bob")
    watched.file.start()
    assert watched.poll(0) == [(("*=bob",), ())]
    write("alow = *=bob")
    with pytest.raises(ConfigError, match="unknown key"):
        watched.file.start()


def test_a_wrong_rule_at_the_start_has_its_place():
    write("listen = 127.0.0.1:0", "allow = *=ada,bob")
    with pytest.raises(ConfigError, match=r"own\.ini \[server\]: allow: 'bob' is not one rule"):
        RpcServer(config="own.ini")


def test_an_argument_still_wins_over_the_file(caplog):
    write("allow = *=ada")
    watched = Watched(allow="*=ops")
    write("allow = *=bob", "admins = bob")
    assert watched.poll() == [(("*=ops",), ("bob",))]
    assert not caplog.messages


def test_a_server_without_a_regular_file_watches_nothing():
    reader, writer = os.pipe()
    os.write(writer, b"[server]\nworkers = 3\n")
    os.close(writer)
    with open(reader, "rb"):
        piped = RpcServer(config=f"/dev/fd/{reader}")
    assert piped.settings.workers == 3
    assert [parts_of(each).threads.rule_file for each in (piped, RpcServer())] == [None, None]


class Vault:
    def open(self):
        return "gold"

    def fail(self):
        raise ValueError("a secret")


@contextlib.contextmanager
def serving(**settings):
    server = RpcServer("127.0.0.1:0", drain_s=0, **settings)
    server.add_object(Vault())
    with server:
        yield server


def may_open(client):
    try:
        return client.call("Vault.open") == "gold"
    except RpcError as error:
        if error.code is not StatusCode.PERMISSION_DENIED:
            raise
        return False


@pytest.mark.live
@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_a_server_changes_its_rules_for_open_connections(wire, caplog):
    write()
    with (
        serving(config="own.ini") as server,
        RpcClient(server.address, token_file="bob", wire=wire) as bob,
    ):
        assert may_open(bob)
        write("allow = Vault=ada, *=*")
        wait_until(lambda: not may_open(bob))
        write("allow = Valut=ada, *=*")  # As at a start, a misspelling must not open the service.
        wait_until(lambda: "Valut matches nothing here" in caplog.text)
        assert not may_open(bob)
        write("allow = Vault.open=bob")
        wait_until(lambda: may_open(bob))
        assert server.settings.allow == ("Vault.open=bob",)


@pytest.mark.slow
@pytest.mark.live
def test_only_new_admins_see_the_texts_of_errors_and_steer():
    def sees_text(name):
        headers = {"Authorization": f"Bearer {name * 8}"}
        request = urllib.request.Request(f"http://{server.address}/rpcz", headers=headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as reply:
            return b"a secret" in reply.read()

    def may_steer(name):
        return main(["resume", server.address, "--token-file", name]) == 0

    write()
    with serving(config="own.ini") as server, RpcClient(server.address, token_file="bob") as bob:
        with pytest.raises(RpcError):
            bob.call("Vault.fail")
        assert not sees_text("ada")
        assert not may_steer("ada")
        write("allow = *=*", "admins = ada")
        wait_until(lambda: server.settings.admins and may_steer("ada"))
        assert (sees_text("ada"), sees_text("bob"), may_steer("bob")) == (True, False, False)


@pytest.mark.live
@pytest.mark.skipif(sys.platform != "linux", reason="several processes need Linux")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_after_a_fork_has_taken_rules_no_other_starts_without_the_file():
    write("allow = *=ada")
    watched = Watched()
    write("allow = *=bob")
    if not (child := os.fork()):
        try:
            watched.poll()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    os.remove("own.ini")
    with pytest.raises(ConfigError, match="cannot read it"):
        watched.file.start()


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="several processes need Linux")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_every_process_takes_the_rules(method, tmp_path):
    (tmp_path / "vault.py").write_text("class Vault:\n    def open(self): return 'gold'\n")
    write("allow = *=ada")
    words = "serve vault:Vault --config own.ini --listen 127.0.0.1:0 --processes 2 --start-method"
    command = [sys.executable, "-m", "libevrpc", *words.split(), method]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            address = process.stdout.readline().split()[-1]
            with RpcClient(address, token_file="bob", spread_processes=True) as bob:
                assert not may_open(bob)
                write("allow = *=bob")
                wait_until(
                    lambda: list(bob.broadcast("Vault.open", mode="all").values()) == ["gold"] * 2
                )
        finally:
            process.terminate()


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("in_process", [True, False])
def test_a_center_admits_and_removes_a_service_without_a_restart(in_process, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    (tmp_path / "list").write_text("1 127.0.0.1 {} {}\n".format(*free_ports(2)))
    write("register = Other=ada", "expiry_s = 3", section="center")
    own = {"config": "own.ini", "data_dir": "data", "in_process": in_process}
    with (
        CenterNode(1, "list", new_cluster=True, **own) as node,
        serving(registry=node.target, token_file="bob"),
    ):

        def states():
            return [each.state for each in node.status(20).servers]

        wait_until(lambda: "bob may not register" in caplog.text)
        assert states() == []
        write("register = Other=ada, Vault=bob", section="center")
        wait_until(lambda: states() == ["UP"])
        write("register = Other=ada", section="center")
        wait_until(lambda: states() != ["UP"])
