"""`libevrpc keygen`: make the folders of a secured cluster, or a single key or token."""

import argparse
import os
import re
import secrets
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.config.credentials import NOTES, read_secrets, write_secret
from libevrpc.errors import ConfigError

if TYPE_CHECKING:
    from libevrpc.cli.keys.cluster import Cluster

TOKEN_BYTES = 32
_FOLDER_OPTIONS = (
    "centers",
    "install_dir",
    "serves",
    "callers",
    "hosts",
    "admin",
    "browser",
    "renew",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = (
        "examples:\n"
        "  libevrpc keygen cluster keys --centers 10.0.0.1,10.0.0.2,10.0.0.3\n"
        "  libevrpc keygen identity keys/stock --serves Stock\n"
        "  libevrpc keygen identity keys/ops --admin --browser\n"
        "  libevrpc keygen cluster keys --renew\n"
        "  libevrpc keygen upgrade keys"
    )
    parser.add_argument(
        "kind",
        choices=("cluster", "identity", "upgrade", "center", "token", "public"),
        help="cluster: make a certificate authority and a folder for each center. identity: add"
        " the folder of a service, an operator or a client. upgrade: bring the ini files of an"
        " older release up to date, in the folder of a cluster or a member, or in one file."
        " center: make a center's secret key and print its public key. token: make the token"
        " that servers and clients of a cluster send. public: print the public key of an existing"
        " secret key",
    )
    parser.add_argument(
        "file",
        metavar="path",
        help="FOLDER of a cluster, FOLDER/NAME of an identity, or the file of a secret. A new"
        " secret is readable for its owner only; an existing one is never overwritten",
    )
    parser.add_argument("--name", help="of a token: the identity of the callers that send it")
    parser.add_argument(
        "--bare",
        metavar="FILE",
        help="of a token: a second file, with nothing but the token, as Prometheus's"
        " credentials_file needs it",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the result, or the error, as JSON"
    )
    _add_folder_options(parser)


def _add_folder_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("options of cluster and identity (lists have commas)")

    def add_list(flag: str, metavar: str, about: str) -> None:
        group.add_argument(flag, metavar=metavar, type=_words, action="extend", help=about)

    add_list(
        "--centers",
        "ADDRESSES",
        "each center's HOST or HOST:PORT (default: 8899); its peer port is the one below. With"
        " identity FOLDER/center-ID, the address of one further center",
    )
    group.add_argument(
        "--install-dir",
        metavar="DIR",
        help="the ini files expect each folder at DIR/NAME (default: as given for the cluster,"
        " or else where it is written)",
    )
    add_list("--serves", "SERVICES", "the services that this identity alone may register")
    add_list("--callers", "NAMES", "the identities that may call these services (default: all)")
    add_list("--hosts", "HOSTS", "names or addresses at which browsers open its servers' pages")
    group.add_argument("--admin", action="store_true", help="it may drain and steer all servers")
    group.add_argument("--browser", action="store_true", help="also write a PKCS #12 file")
    group.add_argument(
        "--renew",
        action="store_true",
        help="renew the identity's certificate, or all of the cluster; the keys stay",
    )


def _words(text: str) -> list[str]:
    # An empty list, as from an unset variable of the shell, must not let everyone call.
    if words := text.replace(",", " ").split():
        return words
    raise argparse.ArgumentTypeError("the list is empty")


def run(given: argparse.Namespace) -> ExitStatus:
    """Make or read secrets; print only what may be public.

    Raises:
        ConfigError: a name is wrong, or a file exists, is damaged or cannot be written.
    """
    if given.kind in ("cluster", "identity"):
        if find_spec("cryptography") is None:
            raise ConfigError(f"keygen {given.kind} needs an extra: pip install 'libevrpc[keygen]'")
        if given.name or given.bare:
            raise ConfigError("--name and --bare are for a token; an identity is FOLDER/NAME")
        cluster = _write_cluster(given) if given.kind == "cluster" else _write_identity(given)
        _print_changes(cluster, given.json)
        return ExitStatus.OK
    _allow_only(given, f"keygen {given.kind}")
    if given.kind == "token":
        _write_token(given)
    elif given.kind == "upgrade":
        _upgrade(given)
    else:
        _print_center_key(given)
    return ExitStatus.OK


def _allow_only(given: argparse.Namespace, form: str, *allowed: str) -> None:
    for option in _FOLDER_OPTIONS:
        if getattr(given, option) and option not in allowed:
            raise ConfigError(f"--{option.replace('_', '-')} does not go with {form}")


def _write_cluster(given: argparse.Namespace) -> Cluster:
    from libevrpc.cli.keys.cluster import new_cluster, open_cluster

    if given.renew:
        _allow_only(given, "keygen cluster --renew", "renew")
        with open_cluster(Path(given.file), "") as cluster:
            cluster.renew_all()
        return cluster
    _allow_only(given, "keygen cluster", "centers", "install_dir")
    if not given.centers:
        raise ConfigError("name the centers, as in --centers 10.0.0.1,10.0.0.2,10.0.0.3")
    with new_cluster(Path(given.file), given.install_dir or "") as cluster:
        cluster.add_first_centers(given.centers)
    return cluster


def _write_identity(given: argparse.Namespace) -> Cluster:
    from libevrpc.cli.keys.cluster import open_cluster

    path, hosts = Path(given.file), _distinct(given.hosts)
    with open_cluster(path.parent, given.install_dir or "") as cluster:
        if given.renew:
            form = (
                "--renew; to change rights, edit `register`, `allow` or `admins` in the ini files"
            )
            _allow_only(given, form, "renew", "hosts", "browser")
            cluster.renew(path.name, hosts, for_browser=given.browser)
        elif given.serves:
            _allow_only(given, "--serves", "serves", "callers", "hosts", "install_dir")
            cluster.add_service(path.name, _distinct(given.serves), _distinct(given.callers), hosts)
        elif given.centers:
            _allow_only(given, "--centers", "centers", "install_dir")
            if len(given.centers) > 1:
                raise ConfigError("--centers: an identity is one center; name one address")
            cluster.add_center(path.name, given.centers[0])
        else:
            _allow_only(given, "an identity without --serves", "admin", "browser", "install_dir")
            cluster.add_client(path.name, is_admin=given.admin, for_browser=given.browser)
    return cluster


def _distinct(words: list[str] | None) -> list[str]:
    return list(dict.fromkeys(words or ()))


def _print_changes(cluster: Cluster, as_json: bool) -> None:
    if as_json:
        print_json(
            {
                "folders": {str(path): place for path, place in cluster.new_folders.items()},
                "changed": list(map(str, cluster.changed_files)),
                "expires": cluster.end.isoformat(),
                "notes": cluster.notes,
            }
        )
        return
    for path, place in cluster.new_folders.items():
        print_line(f"wrote {path}, to be installed as {place}")
    for path in cluster.changed_files:
        print_line(f"changed {path}")
    for note in (*cluster.notes, f"renew before {cluster.end:%Y-%m-%d}"):
        print_line(note)


def _upgrade(given: argparse.Namespace) -> None:
    from libevrpc.cli.keys.upgrade import upgrade

    if given.name or given.bare:
        raise ConfigError("--name and --bare are for a token")
    changes = upgrade(Path(given.file))
    if given.json:
        print_json({"changed": list(map(str, changes.files)), "notes": changes.notes})
        return
    changed = (f"changed {path}" for path in changes.files)
    for line in (*changed, *changes.notes, f"{given.file} is up to date now"):
        print_line(line)


def _write_token(given: argparse.Namespace) -> None:
    if given.name and not re.fullmatch(r"[\w.:/@-]+", given.name, re.ASCII):
        raise ConfigError(f"--name {given.name!r}: write one word, such as billing")
    named = f"\n# name: {given.name}" if given.name else ""
    if given.bare == given.file:
        raise ConfigError("--bare takes the name of a second file")
    token = secrets.token_urlsafe(TOKEN_BYTES)
    write_secret(given.file, NOTES["token_file"] + named, token)
    try:
        if given.bare:
            write_secret(given.bare, "", token)
    except ConfigError:
        os.unlink(given.file)  # so that the corrected command can make both
        raise
    if given.json:
        print_json({"token_file": given.file} | ({"bare_file": given.bare} if given.bare else {}))
    else:
        also = " for that caller, and append it to the token files of the others" * bool(named)
        also += f"; {given.bare} has the token alone" if given.bare else ""
        print(f"wrote {given.file}: set token_file to it{also}", file=sys.stderr)


def _print_center_key(given: argparse.Namespace) -> None:
    """Print the public key of a new or an existing secret key."""
    if given.bare:
        raise ConfigError("--bare is for a token")

    from libevrpc.cli.keys import curve

    if given.kind == "center":
        public_key, secret = curve.new_key_pair()
        write_secret(given.file, NOTES["key_file"], secret)
    else:
        lines = read_secrets(given.file, "key_file")
        try:
            (line,) = lines
            public_key = curve.public_key_of(line)
        except ValueError:
            text = f"{given.file}: not a secret key; `libevrpc keygen center` makes one"
            raise ConfigError(text) from None
    if given.json:
        print_json({"key_file": given.file, "public_key": public_key})
    else:
        note = "append the public key to the center's line in every centers_list:"
        print(note, file=sys.stderr)
        print(public_key)
