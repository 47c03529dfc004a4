"""`libevrpc routes`: serve, show and change the routes of Lars."""

import argparse
import getpass
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from libevrpc.cli.arguments import positive_count
from libevrpc.cli.commands.lars import ROUTES
from libevrpc.cli.output import ExitStatus, print_json, print_line, print_table
from libevrpc.config.base import rules_of
from libevrpc.config.lars_settings import RoutesSettings
from libevrpc.config.loading import load_settings
from libevrpc.errors import UsageError
from libevrpc.protocols.lars import codec
from libevrpc.registry.backends.lars.client import LarsClient
from libevrpc.system import system

if TYPE_CHECKING:
    from libevrpc.lars.database import Database, Row

ACTIONS = {
    "serve": "run a route service",
    "list": "list the hosts in the database",
    "add": "add hosts to a module",
    "edit": "replace a host of a module (OLD NEW), or name the module",
    "delete": "delete hosts of a module",
    "status": "show the reported calls of each host and caller",
    "history": "show the changes of routes, or the calls over time",
}
CHANGES = ("add", "edit", "delete")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's actions and their arguments."""
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    made = {
        name: actions.add_parser(name, help=text, description=text)
        for name, text in ACTIONS.items()
    }
    ROUTES.add_arguments(made.pop("serve"))
    for name, each in made.items():
        if name in CHANGES:
            each.add_argument("module", type=_module, metavar="MODID.CMDID")
            each.add_argument(
                "hosts", type=_host, metavar="IP:PORT", nargs="+" if name == "add" else "*"
            )
            each.add_argument("--author", help="for the audit trail (default: the user's name)")
            each.set_defaults(mod_name=None, cmd_name=None)
        else:
            each.add_argument("module", type=_module, metavar="MODID.CMDID", nargs="?", default=())
        each.add_argument("--database", help=rules_of(RoutesSettings)["database"].about)
        each.add_argument("--config", metavar="FILE", help="ini file with `database` in [routes]")
        each.add_argument("--json", action="store_true", help="print result or error as JSON")
    for name in ("add", "edit"):
        made[name].add_argument("--mod-name", metavar="TEXT", help="name of the modid")
        made[name].add_argument("--cmd-name", metavar="TEXT", help="name of the cmdid")
    made["list"].add_argument(
        "--agent",
        metavar="HOST:PORT",
        help="ask this agent instead, which also has the hosts from registries",
    )
    made["delete"].add_argument("--all", action="store_true", help="every row of the module")
    made["history"].add_argument("--calls", action="store_true", help="show calls, not changes")
    made["history"].add_argument(
        "--limit", type=positive_count, default=100, metavar="N", help="newest rows (default: 100)"
    )


def run(given: argparse.Namespace) -> ExitStatus:
    """Run one action.

    Raises:
        UsageError: an argument or a setting is wrong.
        RpcError: the database cannot be reached, or the change is not possible.
    """
    if given.action == "serve":
        return ROUTES.run(given)
    if given.action == "list" and given.agent:
        _print_rows("routes", _ask_agent(given), given.json, f"agent {given.agent}")
        return ExitStatus.OK
    from libevrpc.lars.database import Database  # other commands do not need SQLAlchemy

    arguments = {"database": given.database}
    settings = load_settings(RoutesSettings, config=given.config, arguments=arguments)
    with settings.located():
        database = Database(settings.database, create=given.action == "add")
    with closing(database):
        if given.action not in CHANGES:
            _print_rows(*_read(database, given), given.json, database.name)
        elif given.json:
            print_json({"version": _change(database, given)})
        else:
            print_line(f"version {_change(database, given)} of {database.name}")
    return ExitStatus.OK


def _ask_agent(given: argparse.Namespace) -> list[Row]:
    if not given.module:
        raise UsageError("--agent needs a module: libevrpc routes list 1.1 --agent HOST:PORT")
    with LarsClient(given.agent) as client:
        name = "{}.{}".format(*given.module)
        return [
            {"module": name, "host": f"{ip}:{port}"} for ip, port in client.get_route(*given.module)
        ]


def _change(database: Database, given: argparse.Namespace) -> int:
    hosts, names = given.hosts, (given.mod_name, given.cmd_name)
    delete, add = [], hosts
    if given.action == "edit":
        if len(hosts) != 2 and (hosts or names == (None, None)):
            raise UsageError("edit takes the old and the new IP:PORT, or --mod-name or --cmd-name")
        delete, add = hosts[:1], hosts[1:]
    elif given.action == "delete":
        if bool(hosts) == given.all:
            raise UsageError("delete takes either hosts or --all")
        return database.change(given.module, given.author or _user(), delete=hosts or None)
    return database.change(
        given.module, given.author or _user(), delete=delete, add=add, names=names
    )


def _read(database: Database, given: argparse.Namespace) -> tuple[str, list[Row]]:
    """Return title and rows of an action that changes nothing."""
    if given.action == "list":
        return "routes", [_route_row(row) for row in database.routes(given.module)]
    if given.action == "status":
        return "calls", [_calls_row(row) for row in database.status(given.module)]
    limit = min(given.limit, codec.ID_MAX)
    if given.calls:
        return "calls", [_calls_row(row) for row in database.call_history(given.module, limit)]
    return "changes", [
        _row(row, "version", "author", "action", time=_time(row["ts"]))
        for row in database.audit_trail(given.module, limit)
    ]


def _row(row: Row, *columns: str, **values: object) -> Row:
    return {"module": f"{row['modid']}.{row['cmdid']}", **values} | {
        each: row[each] for each in columns
    }


def _route_row(row: Row) -> Row:
    host = f"{_ip(row['serverip'])}:{row['serverport']}"
    if row["host"] is None:
        host = f"invalid, not served: {host} (id {row['id']})"
    return _row(row, "mod_name", "cmd_name", host=host)


def _calls_row(row: Row) -> Row:
    return _row(
        row,
        host=f"{_ip(row['ip'])}:{row['port']}",
        caller=_ip(row["caller"]),
        successes=row["succ_cnt"],
        errors=row["err_cnt"],
        state="overloaded" if str(row["overload"]) == "1" else "idle",
        time=_time(row["ts"]),
    )


def _print_rows(title: str, rows: Sequence[Row], as_json: bool, place: str) -> None:
    if as_json:
        print_json({title: rows})
    elif rows:
        print_table(f"{title} in {place}", list(rows[0]), [list(row.values()) for row in rows])
    else:
        print_line(f"no {title} in {place}")


def _ip(value: object) -> str:
    """Return the dotted address; a column that was edited by hand may hold anything."""
    return (
        codec.split_host(value << 16)[0]
        if isinstance(value, int) and 0 <= value < 2**32
        else repr(value)
    )


def _time(value: object) -> str:
    if isinstance(value, int) and 0 <= value < 2**32:
        return f"{datetime.fromtimestamp(value, UTC):%Y-%m-%dT%H:%M:%SZ}"
    return repr(value)


def _user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        return f"uid {system.user_id()}"


def _module(text: str) -> codec.Module:
    module = codec.parse_module(text)
    if module is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not two numbers up to {codec.ID_MAX}, such as 1.1"
        )
    return module


def _host(text: str) -> int:
    ip, _, port = text.partition(":")
    host = codec.parse_host(ip, int(port)) if port.isdecimal() else None
    if host is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a server's IPv4 address and port, such as 192.0.2.1:7777"
        )
    return host
