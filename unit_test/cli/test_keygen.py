"""The folders that `keygen cluster` and `keygen identity` write, and their answers to mistakes.

The guide to a secured cluster starts centers and servers from such folders.
"""

import codecs
import errno
import json
import os
import shutil
import stat
import sys
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import pkcs12

from center.centers_list import CENTERS_MAX
from center.peers.keys import open_key_ring
from center.startup import load_center
from libevrpc.cli.keys import certificates, curve
from libevrpc.cli.keys.cluster import BUNDLE, BUNDLE_PASSWORD, open_cluster
from libevrpc.cli.main import main
from libevrpc.clock import unix_s
from libevrpc.config.kinds import KINDS
from libevrpc.config.loading import load_settings
from libevrpc.errors import ConfigError
from libevrpc.system import system

DAY_S = 86400


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("sync_file", "sync_folder"):  # Waits for the disk would take most of the time.
        monkeypatch.setattr(system, name, lambda _: None)


@pytest.fixture
def keygen(run):
    def succeed(line, *words):
        outcome = run("keygen", *line.split(), *words, "--json")
        assert outcome.status == 0, outcome.out
        return outcome.json

    return succeed


@pytest.fixture
def refuse(run):
    def fail(line, cause, *words):
        before = contents()
        outcome = run("keygen", *line.split(), *words)
        assert (outcome.status, outcome.out) == (2, ""), line
        assert cause in outcome.err, line
        assert contents() == before, line

    return fail


@pytest.fixture
def cluster(keygen):
    keygen("cluster keys --centers 127.7.0.1,gate")
    keygen("identity keys/stock --serves shop.Stock,Cart --hosts node,127.7.0.9")
    keygen("identity keys/ops --admin")


def contents():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def certificate(name, file="tls.pem"):
    return x509.load_pem_x509_certificate(Path("keys", name, file).read_bytes())


def names_in(name):
    found = certificate(name).extensions.get_extension_for_class(x509.SubjectAlternativeName)
    return [str(each.value) for each in found.value]


def settings(section, name):
    return load_settings(KINDS[section], config=f"keys/{name}/libevrpc.ini")


def edit(path, old, new):
    text = Path(path).read_text()
    assert old in text
    Path(path).write_text(text.replace(old, new))


def start_config(number):
    """Load a center as its start does, and check its key against its list."""
    folder = Path(f"keys/center-{number}")
    config = load_center(number, folder / "centers_list", config=folder / "libevrpc.ini")
    ring = open_key_ring(
        config.centers,
        number,
        config.settings.key_file,
        lambda secret: bytes.fromhex(curve.public_key_of(secret.hex())),
    )
    assert ring is not None
    return config


def travel(monkeypatch, days):
    monkeypatch.setattr(certificates, "unix_s", lambda: unix_s() + days * DAY_S)


@pytest.mark.slow
@pytest.mark.parametrize("umask", [0, 0o277])
def test_each_secret_is_private_and_in_one_folder(keygen, umask):
    previous = os.umask(umask)
    try:
        keygen("cluster keys --centers 127.7.0.1,127.7.0.2")
        keygen("identity keys/stock --serves Stock")
        keygen("identity keys/ops --admin --browser")
    finally:
        os.umask(previous)
    files = {path: content for path, content in contents().items() if content}
    secrets = [path for path in files if path.suffix in (".key", ".p12", ".password")]
    assert len(secrets) == 9
    for path in secrets:
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
        telling = max(files[path].splitlines(), key=len)
        assert [each for each in files if telling in files[each]] == [path]
    assert {path for path in files if b"PRIVATE" in files[path]} <= set(secrets)


def test_the_rules_do_not_depend_on_the_order_of_the_commands(cluster, keygen):
    added = keygen("identity keys/orders --serves Orders --callers shop,ops --callers ops")
    assert added["folders"] == {"keys/orders": os.path.abspath("keys/orders")}
    assert added["changed"] == ["keys/center-1/libevrpc.ini", "keys/center-2/libevrpc.ini"]
    assert "no identity yet: shop" in added["notes"][1]
    assert "copy the changed files" in added["notes"][2]
    assert keygen("identity keys/shop")["changed"] == []
    assert len(keygen("identity keys/night --admin")["changed"]) == 2
    for name, allow in (("stock", "*=*"), ("orders", "*=shop ops")):
        server = settings("server", name)
        assert (server.admins, server.allow) == (("ops", "night"), (allow,))
        assert server.registry == settings("client", name).target
    assert settings("client", "shop").target == "center://127.7.0.1:8899,gate:8899"
    rules = "*=", "shop.Stock=stock", "Cart=stock", "Orders=orders"
    assert start_config(1).settings.register == start_config(2).settings.register == rules


def test_centers_may_have_any_address(keygen):
    Path("keys").mkdir()
    keygen("cluster keys --centers center://[::1]:7001,0::1,[::2] --centers Gate.Example.ORG.")
    centers = start_config(4).centers.centers
    assert [(each.peer_address, each.client_port) for each in centers] == [
        ("[::1]:7000", 7001),
        ("[::1]:8898", 8899),
        ("[::2]:8898", 8899),
        ("gate.example.org:8898", 8899),
    ]
    assert [names_in(f"center-{each.id}") for each in centers] == [[x.host] for x in centers]
    assert start_config(1).settings.register == ("*=",)


@pytest.mark.slow
@pytest.mark.parametrize(
    "folder", ["/etc/my keys/100%", "/etc/a #b", '/etc/"a" ;b', "C:\\Clés", "~/.config/"]
)
def test_the_settings_name_the_installed_files(keygen, folder):
    keygen("cluster keys --centers gate --install-dir", folder)
    keygen("identity keys/ops --install-dir /opt")
    keygen("identity keys/stock --serves Stock")
    place = os.path.expanduser(folder).rstrip("/")
    assert settings("center", "center-1").key_file == f"{place}/center-1/center.key"
    assert settings("server", "stock").tls_key_file == f"{place}/stock/tls.key"
    assert settings("client", "ops").tls_ca_file == "/opt/ops/ca.pem"


@pytest.mark.slow
def test_a_wrong_command_gets_one_line_and_changes_nothing(cluster, refuse):
    too_many = ",".join(f"host{n}" for n in range(CENTERS_MAX + 1))
    for line, cause in {
        "cluster keys --centers gate": "keys exists already",
        "cluster new": "name the centers",
        "cluster no/new --centers gate": "no/new: cannot write it",
        "cluster new --centers gate,GATE:8900": "would share a port",
        "cluster new --centers gate:1": "peer port",
        "cluster new --centers gate:x": "not a number",
        "cluster new --centers 0.0.0.0": "other machines",
        "cluster new --centers fe80::1%eth0": "other machines",
        "cluster new --centers *.example.org": "neither a host name",
        f"cluster new --centers {too_many}": f"at most {CENTERS_MAX}",
        "cluster new --centers gate --install-dir etc": "absolute path",
        "cluster new --centers gate --admin": "--admin does not go with",
        "cluster keys --renew --centers gate": "--centers does not go with",
        "token new --renew": "--renew does not go with keygen token",
        "identity keys/new --name new": "for a token",
        "identity new": "FOLDER/NAME",
        "identity keys/Ops": "lower-case",
        "identity keys/a.b": "cannot be an identity",
        "identity keys/ops --serves New": "exists already, with the role admin",
        "identity keys/authority": "reserved",
        "identity keys/localhost --serves New": "reserved",
        "identity keys/center-9 --serves New": "reserved",
        "identity keys/gate --serves New": "a host of center-2",
        "identity keys/node --admin": "a host of stock",
        "identity keys/new --serves New --hosts OPS": "both an identity and a host",
        "identity keys/new --serves New --hosts 127.7.0.1": "pose as that center",
        "identity keys/new --serves New --hosts server.libevrpc.internal": "all servers",
        "identity keys/new --serves New --admin": "--admin does not go with --serves",
        "identity keys/new --serves New --callers ,": "the list is empty",
        "identity keys/new --serves New --callers a=b": "cannot be an identity",
        "identity keys/new --callers ops": "without --serves",
        "identity keys/new --serves Stock.count": "a whole service",
        "identity keys/new --serves *": "a whole service",
        "identity keys/new --serves Stock": "shop.Stock=stock covers Stock",
        "identity keys/new --serves shop.Cart": "Cart=stock covers shop.Cart",
        "identity keys/new --centers new": "named after its id",
        "identity keys/center-3 --centers a,b": "one address",
        "identity keys/center-3 --centers node": "pose as that center",
        "identity keys/center-3 --centers ops": "both an identity and a host",
        "identity keys/stok --renew": "did you mean 'stock'",
        "identity keys/stock --renew --hosts gate": "pose as that center",
        "identity keys/stock --renew --browser": "for a person",
        "identity keys/ops --renew --hosts laptop": "for a service",
    }.items():
        refuse(line, cause)
    for folder in ("/a\nb", "/a #\"'"):
        refuse("identity keys/new --install-dir", "cannot hold the path", folder)
    Path("keys/notes").mkdir()
    refuse("identity keys/notes", "never overwritten")


@pytest.mark.slow
def test_a_damaged_file_gets_one_line_and_changes_nothing(cluster, refuse):
    add, renew = "identity keys/new --serves New", "cluster keys --renew"
    roster = Path("keys/authority/roster.json").read_text()
    for line, name, text, cause in (
        (add, "authority/ca.key", "junk", "ca.key: not a key"),
        (add, "authority/ca.key", Path("keys/ops/tls.key").read_text(), "is not the key of"),
        (add, "authority/ca.pem", Path("keys/ops/tls.pem").read_text(), "of an authority"),
        (add, "authority/roster.json", roster[:-9], "roster.json is damaged"),
        (add, "authority/roster.json", roster.replace('"ops"', '"../x"'), "cannot be an identity"),
        (add, "authority/roster.json", roster.replace("8899", "0"), "is damaged"),
        (add, "authority/roster.json", roster.replace('"center"', '"retired"'), "needs centers"),
        (add, "center-2/libevrpc.ini", "", "has no section [center]"),
        (add, "center-2/libevrpc.ini", "junk", "center-2/libevrpc.ini:1:"),
        (add, "center-2/libevrpc.ini", "[center]\nregister = a", "ini [center]: register"),
        (add, "center-2/libevrpc.ini", "[center]\nregister = 'a=b", "ini [center]: register"),
        (renew, "ops/tls.key", "", "ops/tls.key: not a key"),
        (renew, "ops/ca.pem", "", "ops/ca.pem: not a certificate"),
    ):
        path = Path("keys", name)
        intact = path.read_bytes()
        path.write_text(text)
        refuse(line, cause)
        path.write_bytes(intact)


@pytest.mark.slow
def test_a_failure_at_any_file_undoes_all_others(cluster, refuse, monkeypatch):
    left = 0

    def sync(descriptor):
        nonlocal left
        left -= 1
        if left < 0:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(system, "sync_file", sync)
    for successes in range(10):  # four new files, and three with their copies
        for line in ("identity keys/new --serves New", "cluster new --centers a,b"):
            left = successes
            refuse(line, "No space left")


def test_edits_stay_as_they_were_saved(cluster, keygen):
    first, second = Path("keys/center-1/libevrpc.ini"), Path("keys/center-2/libevrpc.ini")
    text = '# für uns\r\n[Center]\r\n  Register: "A=a b, *=ops"  ; why\r\nthreads = 4'
    first.write_bytes(codecs.BOM_UTF8 + text.encode())
    first.chmod(0o640)
    second.unlink()
    second.symlink_to(Path("linked.ini").absolute())
    second.write_text("[center]\nregister = New=new\n")  # as after a command that was killed
    key = Path("keys/authority/ca.key")
    key.write_text(key.read_text().replace("\n", " \r\n\r\n  "), encoding="utf-8-sig")
    edit("keys/stock/libevrpc.ini", "admins = ops", "admins = # nobody")
    keygen("identity keys/new --serves New,Newer")
    keygen("identity keys/night --admin")
    rules = "register = A=a b, *=ops, New=new, Newer=new"
    assert first.read_bytes().decode() == text.replace('Register: "A=a b, *=ops"', rules)
    assert stat.S_IMODE(first.stat().st_mode) == 0o640
    assert Path("linked.ini").read_text() == "[center]\nregister = New=new, Newer=new\n"
    assert "admins = night # nobody\n" in Path("keys/stock/libevrpc.ini").read_text()


def test_a_removed_rule_is_reported_and_not_restored(cluster, keygen):
    edit("keys/center-1/libevrpc.ini", "\nregister", "\n# register")
    edit("keys/stock/libevrpc.ini", "\nadmins", "\n# admins")
    added = keygen("identity keys/new --serves New")
    assert added["changed"] == ["keys/center-2/libevrpc.ini"]
    assert "center-1/libevrpc.ini has no register rules" in added["notes"][1]
    edit("keys/new/libevrpc.ini", "admins = ops", "admins = night")
    added = keygen("identity keys/night --admin")
    assert added["changed"] == []
    assert added["notes"] == [
        "keys/stock/libevrpc.ini has no setting admins, so night cannot steer there"
    ]


def test_a_member_stays_known_after_its_folder_has_left(cluster, keygen, refuse):
    for name in ("ops", "center-1", "center-2"):
        shutil.rmtree(f"keys/{name}")
    refuse("identity keys/ops --serves New", "exists already")
    refuse("identity keys/center-3 --centers new", "no center's folder")
    renewed = keygen("cluster keys --renew")
    assert renewed["changed"] == ["keys/stock/tls.pem"]
    assert "ops was not renewed" in renewed["notes"][2]
    assert "center-1 is not here" in keygen("identity keys/new --serves New")["notes"][1]
    assert settings("server", "new").admins == ("ops",)
    for name in ("stock", "new"):
        shutil.rmtree(f"keys/{name}")
    refuse("cluster keys --renew", "no folder to renew")


def test_a_center_is_replaced_and_an_operator_retires(cluster, keygen, refuse):
    assert keygen("identity keys/center-7 --centers 127.7.0.7")["changed"] == []
    keygen("identity keys/center-8 --centers eighth")
    config = start_config(8)
    assert [each.id for each in config.centers.centers] == [1, 2, 7, 8]
    assert config.settings.register == start_config(1).settings.register
    path = Path("keys/authority/roster.json")
    roster = json.loads(path.read_text())
    for member in roster["members"]:
        if member["name"] in ("center-2", "ops"):
            member["role"] = "retired"
    path.write_text(json.dumps(roster))
    keygen("identity keys/new --serves New")
    server = settings("server", "new")
    assert server.admins == ()
    assert server.registry == "center://127.7.0.1:8899,127.7.0.7:8899,eighth:8899"
    assert "keys/ops/tls.pem" not in keygen("cluster keys --renew")["changed"]
    refuse("identity keys/ops", "with the role retired")
    refuse("identity keys/gate", "a host of center-2")


def test_a_roster_of_the_first_format_stays_readable(cluster, keygen):
    Path("keys/authority/roster.json").write_text(
        '{"format": 1, "install_dir": "/etc", "members": ['
        '{"name": "center-1", "role": "center", "hosts": ["gate"], "port": 7001},'
        '{"name": "boss", "role": "admin", "hosts": [], "port": 0}]}'
    )
    assert keygen("identity keys/new --serves New")["folders"] == {"keys/new": "/etc/new"}
    server = settings("server", "new")
    assert (server.admins, server.registry) == (("boss",), "center://gate:7001")


def test_renewal_changes_only_the_certificate(cluster, keygen, monkeypatch):
    before, old = contents(), certificate("stock")
    assert old.not_valid_before_utc < datetime.fromtimestamp(unix_s(), UTC) - timedelta(hours=14)
    travel(monkeypatch, 300)
    renewed = keygen("identity keys/stock --renew --hosts node,other")
    changed = {path.name for path, content in contents().items() if content != before[path]}
    assert changed == {"tls.pem", "roster.json"}
    new = certificate("stock")
    assert new.public_key() == old.public_key()
    assert (new.not_valid_after_utc - old.not_valid_after_utc).days == 300
    assert renewed["expires"] == new.not_valid_after_utc.isoformat()
    keygen("cluster keys --renew")
    assert names_in("stock") == ["stock", "server.libevrpc.internal", "node", "127.7.0.9", "other"]


def test_no_certificate_outlives_the_authority(cluster, keygen, refuse, monkeypatch):
    first, old = certificate("authority", "ca.pem"), certificate("stock")
    travel(monkeypatch, 3600)
    assert "the authority ends on" in keygen("identity keys/late")["notes"][0]
    assert certificate("late").not_valid_after_utc == first.not_valid_after_utc
    travel(monkeypatch, 3651)
    refuse("identity keys/later", "keygen cluster keys --renew")
    foreign = certificates.new_authority().certificate
    with Path("keys/ops/ca.pem").open("ab") as file:
        file.write(certificates.pem_of_certificate(foreign))
    assert "keys/stock/ca.pem" in keygen("cluster keys --renew")["changed"]
    extended = certificate("authority", "ca.pem")
    assert first.not_valid_after_utc < certificate("stock").not_valid_after_utc
    assert certificate("stock").not_valid_after_utc < extended.not_valid_after_utc
    old.verify_directly_issued_by(extended)
    trusted = x509.load_pem_x509_certificates(Path("keys/ops/ca.pem").read_bytes())
    assert trusted == [extended, foreign]


@pytest.mark.slow
def test_a_browser_gets_the_current_certificate(cluster, keygen, run):
    keygen("identity keys/ops --renew --browser")
    printed = run("keygen", "cluster", "keys", "--renew").out
    password = Path("keys/ops/browser.password").read_text().strip()
    assert "changed keys/ops/browser.p12\n" in printed
    assert password not in printed
    bundle = pkcs12.load_pkcs12(Path("keys/ops/browser.p12").read_bytes(), password.encode())
    assert bundle.cert.certificate == certificate("ops")
    assert bundle.key.public_key() == certificate("ops").public_key()


def test_simultaneous_commands_keep_both_rules(cluster, monkeypatch):
    words = ["keygen", "identity", "keys/b", "--serves", "B"]
    other, lock, waits = threading.Thread(target=main, args=[words]), system.lock_file, []
    arrived = threading.Event()

    def observed(descriptor, *, wait):
        try:
            lock(descriptor, wait=False)
        except BlockingIOError:
            waits.append(wait)
        arrived.set()
        lock(descriptor, wait=wait)

    with open_cluster(Path("keys"), "") as first:
        first.add_service("a", ["A"], [], [])
        monkeypatch.setattr(system, "lock_file", observed)
        other.start()
        assert arrived.wait(10)
    other.join()
    assert waits == [True]
    assert start_config(1).settings.register[-2:] == ("A=a", "B=b")


def test_only_the_new_forms_need_the_extra(refuse, keygen, monkeypatch):
    for name in list(sys.modules):
        if name.startswith(("cryptography", "libevrpc.cli.keys", "libevrpc.cli.commands.keygen")):
            monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "cryptography", None)
    refuse("cluster keys --centers gate", "pip install 'libevrpc[keygen]'")
    assert keygen("center secret") == keygen("public secret")
    assert keygen("--name ops token file") == {"token_file": "file"}


@pytest.mark.usefixtures("cluster")
def test_a_host_does_not_pass_for_a_caller_that_has_no_identity_yet(keygen, refuse):
    keygen("identity keys/pay --serves Pay --callers orders")
    refuse("identity keys/web --serves Web --hosts orders", "orders is a caller")
    refuse("identity keys/stock --renew --hosts orders", "orders is a caller")
    refuse("identity keys/web --serves Web --callers node", "as a host of stock")


@pytest.mark.usefixtures("cluster")
def test_a_caller_may_have_its_own_name_as_a_host(keygen):
    keygen("identity keys/orders --serves Orders --hosts orders")
    keygen("identity keys/pay --serves Pay --callers orders,web")
    keygen("identity keys/web --serves Web --hosts web")
    assert "allow = *=orders web" in Path("keys/pay/libevrpc.ini").read_text()


def owners(folder):
    return {each.name: (each.stat().st_uid, each.stat().st_gid) for each in Path(folder).iterdir()}


as_root = pytest.mark.skipif(not system.has_file_modes or system.user_id(), reason="needs root")


@pytest.mark.slow
@as_root
def test_replaced_files_keep_their_owners_and_new_ones_get_the_folders(cluster, keygen):
    Path("keys/ops/tls.pem").rename("linked.pem")
    Path("keys/ops/tls.pem").symlink_to(Path("linked.pem").absolute())
    for number, path in enumerate(sorted(Path("keys").glob("*/*"))):
        os.chown(path, 1000 + number, 2000 + number)
    os.chown("keys/ops", 998, 999)
    before = {each: owners(each) for each in Path("keys").glob("*/")}
    before[Path("keys/ops")] |= dict.fromkeys([BUNDLE, BUNDLE_PASSWORD], (998, 999))
    keygen("identity keys/ops --renew --browser")
    keygen("identity keys/orders --serves Orders")
    keygen("identity keys/other --admin")
    assert "chown" not in str(keygen("cluster keys --renew"))
    assert {each: owners(each) for each in before} == before
    assert Path("keys/ops/tls.pem").is_symlink()


@as_root
def test_a_command_that_fails_restores_the_owners(cluster, refuse, monkeypatch):
    def fail(folder):
        raise OSError(errno.EIO, "the disk has failed")

    os.chown("keys/ops/tls.pem", 998, 999)
    monkeypatch.setattr(system, "sync_folder", fail)
    refuse("cluster keys --renew", "the disk has failed")
    assert owners("keys/ops")["tls.pem"] == (998, 999)


@pytest.mark.slow
@as_root
def test_a_user_who_may_not_set_the_owner_keeps_the_group_and_gets_a_note(
    cluster, keygen, monkeypatch
):
    def only_groups(fd, user, group, fchown=os.fchown):
        if user != -1:
            raise PermissionError
        fchown(fd, user, group)

    os.chown("keys/ops/tls.pem", 998, 999)
    monkeypatch.setattr(os, "fchown", only_groups)
    [note] = [each for each in keygen("cluster keys --renew")["notes"] if "chown 998:999" in each]
    assert note.startswith("keys/ops/tls.pem ")
    assert owners("keys/ops")["tls.pem"] == (0, 999)


def test_new_rules_need_no_restart(cluster, keygen):
    for line in ("identity keys/orders --serves Orders", "identity keys/night --admin"):
        assert "nothing needs a restart" in keygen(line)["notes"][-1]


def as_in_0_5_0(*names):
    for name in names:
        edit(f"keys/{name}/libevrpc.ini", "no restart.\n", "no restart.\nreload_rules = true\n")


def test_an_upgrade_gives_the_files_of_a_new_folder_and_may_be_repeated(cluster, keygen, run):
    new = contents()
    as_in_0_5_0("center-1", "center-2", "stock")
    with pytest.raises(ConfigError, match="'reload_rules'.*libevrpc keygen upgrade"):
        settings("server", "stock")
    assert keygen("upgrade keys/stock") == {"changed": ["keys/stock/libevrpc.ini"], "notes": []}
    assert len(keygen("upgrade keys/center-1/libevrpc.ini")["changed"]) == 1
    shown = "changed keys/center-2/libevrpc.ini\nkeys is up to date now\n"
    assert run("keygen", "upgrade", "keys").out == shown
    assert contents() == new
    assert keygen("upgrade keys") == {"changed": [], "notes": []}


def test_an_upgrade_keeps_all_that_a_user_has_written(keygen):
    text = (
        "\ufeff# für uns\r\n[Server]\r\nworkers: 4 ; why\r\n{1}allow = *=ada\r\n"
        "[client]\r\ntimeout_s = 1\r\n[center]\n{0}Reload_Rules = no"
    )
    Path("own.ini").write_text(text.format("", "reload_rules = true\r\n"), "utf-8", newline="")
    Path("own.ini").chmod(0o640)
    Path("libevrpc.ini").symlink_to("own.ini")
    notes = keygen("upgrade .")["notes"]
    assert Path("own.ini").read_bytes().decode() == text.format("# No longer a setting: ", "")
    assert stat.S_IMODE(os.stat("own.ini").st_mode) == 0o640
    assert len(notes) == 1
    assert notes[0].startswith("libevrpc.ini [center]: `Reload_Rules = no` is now a comment")


def test_an_upgrade_that_meets_a_mistake_changes_nothing(cluster, refuse):
    as_in_0_5_0("center-1", "stock")
    edit("keys/stock/libevrpc.ini", "allow =", "alow =")
    refuse("upgrade keys", "stock/libevrpc.ini [server]: unknown key 'alow'")
    refuse("upgrade keys/authority", "has no libevrpc.ini")
    refuse("upgrade nowhere", "nowhere: cannot read it")
    refuse("upgrade keys --renew", "does not go with")
    refuse("upgrade keys --name ops", "for a token")


def test_other_commands_work_on_an_older_folder(cluster, keygen):
    as_in_0_5_0("center-1")
    for line in ("identity keys/orders --serves Orders", "cluster keys --renew"):
        keygen(line)
    keygen("upgrade keys")
    assert "Orders=orders" in settings("center", "center-1").register
