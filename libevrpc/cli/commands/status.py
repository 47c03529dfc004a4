"""`libevrpc status`: the state of a cluster, as its centers report it, and what is wrong in it."""

import argparse
import sys
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from libevrpc import ClientController
from libevrpc.balancing.tags import own_tags, share_of, withheld_services
from libevrpc.cli.arguments import add_client_arguments, seconds
from libevrpc.cli.centers import ask_map, ask_others, ask_status, ask_trouble, services_of
from libevrpc.cli.descriptions import named
from libevrpc.cli.output import (
    ExitStatus,
    can_redraw,
    print_error,
    print_json,
    print_line,
    print_table,
)
from libevrpc.cluster.ownership import KeyOwner, owners_of
from libevrpc.errors import ConfigError, RpcError, StatusCode
from libevrpc.gen import center_pb2
from libevrpc.observe.oneline import counted
from libevrpc.registry.targets import Target, parse_target

INTERVAL_S = 2.0
SILENT_S = 10.0
"""A center without a message for this long is a problem: without a leader, centers send to each
other every 1.6 s or more often."""
NAMED_MAX = 5
"""Most suspected servers whose addresses are printed."""
_OTHER_LIST = "centers list"
"""Part of the problem that a center reports about one with another centers list."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "center",
        help="host:port of one or more centers, separated by commas; the first that answers is"
        " shown",
    )
    parser.add_argument(
        "--check",
        action="store_true",
        help="print one line only; exit status 0: the cluster has no problem, 1: it has one,"
        " 3: no center was reached",
    )
    parser.add_argument(
        "--trouble", action="store_true", help="each row of the trouble list is a problem too"
    )
    parser.add_argument(
        "--service",
        action="append",
        default=[],
        metavar="NAME",
        help="it is a problem if this service has no server that is up; may be repeated",
    )
    parser.add_argument(
        "--key",
        metavar="KEY",
        help="print only the owner of this key, in each service that declares one or in those of"
        " --service",
    )
    parser.add_argument("--watch", action="store_true", help="ask again and again, until Ctrl-C")
    parser.add_argument(
        "--interval",
        type=seconds,
        metavar="S",
        help=f"watch with pauses of this many seconds (default: {INTERVAL_S:g})",
    )
    add_client_arguments(parser)


def run(given: argparse.Namespace) -> ExitStatus:
    """Print the cluster as one of its centers reports it.

    Raises:
        EvrpcError: no center answered.
    """
    text = given.center if "://" in given.center else f"center://{given.center}"
    target = parse_target(text)
    if target.scheme != "center":
        raise ConfigError(f"status of {given.center!r}: write host:port,host:port of centers")
    if given.key is not None:
        return _show_owners(target, given)
    if given.watch or given.interval:
        with suppress(KeyboardInterrupt):  # the usual end of a watch, so no error
            _watch(target, given)
        return ExitStatus.OK
    asked = ClientController()
    status = ask_status(target, given, asked)
    return _report(status, asked.peer, ask_others(status, given), given)


def _show_owners(target: Target, given: argparse.Namespace) -> ExitStatus:
    """Print the owners of a key. The key itself is not sent anywhere."""
    if given.check or given.watch or given.interval:
        raise ConfigError("--key prints the owners once; leave out --check, --watch and --interval")
    cluster = ask_map(target, given)
    known = services_of(cluster)
    wanted = {each: named(each, known) for each in _services_in(given)}
    if missing := [name for name, found in wanted.items() if not found]:
        raise RpcError(StatusCode.NOT_FOUND, _no_server(missing[0], known))
    names = {name for found in wanted.values() for name in found}
    if not (rows := owners_of(cluster, given.key, names)):
        text = "no service declares a key; for the keys that clients pass, name one with --service"
        raise RpcError(StatusCode.NOT_FOUND, text)
    if given.json:
        print_json({"key_owners": [row._asdict() for row in rows]})
    else:
        cells = [["-" if each in (None, "") else each for each in row] for row in rows]
        print_table("owners of the key", KeyOwner._fields, cells)
    return ExitStatus.OK


def _services_in(given: argparse.Namespace) -> list[str]:
    return " ".join(given.service).replace(",", " ").split()


def _no_server(service: str, known: Sequence[str]) -> str:
    listed = ", ".join(known[:NAMED_MAX]) + ", ..." * (len(known) > NAMED_MAX)
    return f"service {service} has no server; services: {listed or 'none'}"


def _watch(target: Target, given: argparse.Namespace) -> None:
    """Print the status for ever. The screen is cleared after asking, so it is never left blank."""

    def begin() -> None:
        if not given.json:
            clear = "\x1b[H\x1b[J" * can_redraw(sys.stdout)
            print(clear + time.strftime("%Y-%m-%d %H:%M:%S"), end=" " if given.check else "\n")

    asked = ClientController()
    while True:
        try:
            status = ask_status(target, given, asked)
            others = ask_others(status, given)
        except RpcError as exc:
            begin()
            if given.json:
                print_error(exc, as_json=True)
            else:
                print_line(f"no status: {exc.text}")
        else:
            begin()
            _report(status, asked.peer, others, given)
        sys.stdout.flush()
        threading.Event().wait(given.interval or INTERVAL_S)


def _report(
    status: center_pb2.StatusResponse,
    address: str,
    others: Sequence[center_pb2.StatusResponse],
    given: argparse.Namespace,
) -> ExitStatus:
    _add_figures(status, others)
    estimated = _take_from_leader(status, others)
    for server in status.servers:
        _complete(server)
    problems = problems_of(status, others)
    problems += filter(None, (_service_problem(status, each) for each in _services_in(given)))
    trouble = None
    if given.json or given.trouble or not given.check:
        answered = {each.id for each in others}
        addresses = [address, *(each.address for each in status.centers if each.id in answered)]
        trouble = ask_trouble(filter(None, addresses), given)
    if given.trouble:
        problems += _trouble_problems(trouble)
    if given.json:
        known = {} if trouble is None else _trouble_json(trouble)
        print_json({**_to_json(status), "problems": problems, **known})
    elif given.check:
        counts = (
            f"{counted(len(status.centers), 'center')}, {counted(len(status.servers), 'server')}"
        )
        print_line("; ".join(problems) or f"ok: leader {status.leader}, {counts}")
    else:
        _show(status, problems, estimated, trouble or center_pb2.TroubleResponse())
    return ExitStatus.FAILED if given.check and problems else ExitStatus.OK


def _trouble_problems(trouble: center_pb2.TroubleResponse | None) -> list[str]:
    if trouble is None:  # A check must not pass for want of an answer.
        return ["no center has sent the trouble list"]
    named = [f"trouble in {_heading(row)}" for row in trouble.rows[:NAMED_MAX]]
    more = (trouble.count or len(trouble.rows)) - NAMED_MAX
    return named + [f"{more} more in the trouble list"] * (more > 0)


def _heading(row: center_pb2.TroubleView) -> str:
    where = " at ".join(filter(None, (row.service, row.server)))
    return where and f"{where}: {row.kind}"


def _trouble_json(trouble: center_pb2.TroubleResponse) -> dict[str, Any]:
    names = "service", "server", "kind", "text", "page"
    return {
        "trouble": [
            {name: getattr(row, name) for name in names} | {"facts": row.facts[:]}
            for row in trouble.rows
        ],
        "stuck": list(trouble.stuck),
        "lost": [
            {"address": each.address, "service": each.service, "age_s": round(each.age_s, 3)}
            for each in trouble.lost
        ],
    }


def _complete(server: center_pb2.ServerView) -> None:
    """Give a server its newest load and, if it is not ready, that state and its services."""
    if server.figures.HasField("load"):
        server.load = server.figures.load
    if withheld := withheld_services(server.tags):
        server.services[:] = withheld
        server.state = server.state if server.state == "SUSPECT" else "NOT_READY"


def _service_problem(status: center_pb2.StatusResponse, service: str) -> str:
    """Return why a service, by its full or short name, cannot be called; empty if it can."""
    known = sorted({name for each in status.servers for name in each.services})
    if not (names := named(service, known)):
        return _no_server(service, known)
    if len(names) > 1:
        return f"service {service} is ambiguous: {', '.join(names)}"
    states = Counter(each.state for each in status.servers if names[0] in each.services)
    if states["UP"]:
        return ""
    others = ", ".join(f"{count} {state}" for state, count in sorted(states.items()))
    return f"service {service} has no server that is up: {others}"


def _add_figures(
    status: center_pb2.StatusResponse, others: Sequence[center_pb2.StatusResponse]
) -> None:
    """Add the figures of servers that report to another center, if this one lacks them."""
    lacking = {each.address: each for each in status.servers if not each.HasField("figures")}
    for server in (each for other in others for each in other.servers):
        if server.HasField("figures") and server.address in lacking:
            lacking[server.address].figures.CopyFrom(server.figures)


def _take_from_leader(
    status: center_pb2.StatusResponse, others: Sequence[center_pb2.StatusResponse]
) -> set[str]:
    """Replace a follower's loads and ages by the leader's; return the servers without those.

    A follower has the loads of the last map, and for most ages only an upper bound.
    """
    if status.leader in (0, status.id):
        return set()
    estimated = {each.address: each for each in status.servers}
    for exact in (each for other in others if other.leads for each in other.servers):
        server = estimated.pop(exact.address, None)
        if server is not None:
            server.load, server.age_s = exact.load, exact.age_s
    return set(estimated)


def problems_of(
    asked: center_pb2.StatusResponse, others: Sequence[center_pb2.StatusResponse]
) -> list[str]:
    """Return the problems of a cluster, the worst first; empty if it has none.

    The leader's status decides if there is one: followers exchange few messages with each other.

    Args:
        asked: the status of one center.
        others: the statuses of the other centers that answered.
    """
    statuses = {each.id: each for each in (*others, asked)}
    best = next((each for each in statuses.values() if each.leads), asked)
    problems = [
        f"center {each.id} ({each.address}): {problem}"
        for each in best.centers
        if (problem := _problem(each, best, statuses.get(each.id)))
    ]
    if not best.leader:
        reason = "; ".join(problems) or asked.waiting or "the centers are electing one"
        problems = [f"no leader: {reason}"]
    suspected = [each.address for each in best.servers if each.state in ("SUSPECT", "SILENT")]
    if suspected:
        more = len(suspected) - NAMED_MAX
        first = ", ".join(suspected[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
        problems.append(f"servers suspected: {first}")
    return problems


def _problem(
    center: center_pb2.CenterView,
    best: center_pb2.StatusResponse,
    own: center_pb2.StatusResponse | None,
) -> str:
    """Return the problem of one center; empty if it has none.

    Args:
        center: the center's row in `best`.
        best: the status that decides.
        own: the center's own status; None if it did not answer.
    """
    of_itself = "" if own is None else next((c.trouble for c in own.centers if c.id == own.id), "")
    if problem := center.trouble or of_itself:
        return problem
    if best.leader and own is not None and not own.leader:
        return own.waiting or "follows no leader"
    if best.leader and any(each.heard_by_leader for each in best.centers):
        return "" if center.heard_by_leader else "not heard by the leader"
    # Without a leader, or before its first map, which is the source of `heard_by_leader`.
    heard = center.id == best.id or 0.0 <= center.last_heard_s < SILENT_S
    return "" if heard and center.state != "UNKNOWN" else "not heard"


def _to_json(status: center_pb2.StatusResponse) -> dict[str, Any]:
    """Return a status as `--json` prints it."""
    centers = [
        {
            "id": each.id,
            "state": each.state,
            "leader": each.leader or None,
            "address": each.address,
            "last_heard_s": round(each.last_heard_s, 3) if each.last_heard_s >= 0.0 else None,
            "heard_by_leader": each.heard_by_leader,
            "trouble": each.trouble or None,
        }
        for each in status.centers
    ]
    servers = [
        {
            "address": each.address,
            "services": list(each.services),
            "weight": each.weight,
            "state": each.state,
            "age_s": round(each.age_s, 3),
            "load": round(each.load, 3),
            "tags": list(own_tags(each.tags)),
            **_figures(each),
            "share_percent": round(100.0 * share_of(each.tags), 3) or None,
        }
        for each in status.servers
    ]
    return {
        "id": status.id,
        "state": status.state,
        "leader": status.leader or None,
        "epoch": status.epoch,
        "version": status.version,
        "uptime_s": round(status.uptime_s, 3),
        "waiting": status.waiting or None,
        "centers": centers,
        "servers": servers,
    }


def _figures(server: center_pb2.ServerView) -> dict[str, float | None]:
    """Return the figures of a server's last report; None for each that is unknown."""
    known = server.HasField("figures")
    figures = server.figures
    return {
        "cpu": round(figures.cpu, 3) if known else None,
        "host_load": round(figures.host_load, 3) if figures.HasField("host_load") else None,
        "memory_bytes": figures.memory_bytes if known else None,
        "in_flight": figures.in_flight if known else None,
        "qps": round(figures.qps, 1) if known else None,
        "connections": figures.connections if known else None,
    } | ({"unfinished": figures.unfinished} if figures.HasField("unfinished") else {})


def _show(
    status: center_pb2.StatusResponse,
    problems: list[str],
    estimated: set[str],
    trouble: center_pb2.TroubleResponse,
) -> None:
    """Print a status as tables for people, without load and age of the servers in `estimated`."""
    leader = f"leader {status.leader}" if status.leader else "no leader"
    title = (
        f"center {status.id} {status.state}, {leader}, epoch {status.epoch}"
        f" version {status.version}, up {status.uptime_s:.0f} s"
    )
    if status.waiting:
        title += f"\n{status.waiting}"
    elif not status.leader and problems:
        title += f"\n{problems[0]}"
    differing = ", ".join(str(each.id) for each in status.centers if _OTHER_LIST in each.trouble)
    if differing:
        title += (
            f"\ncenter {differing} and this one ignore each other until both have the same"
            " centers_list and list_generation: correct the wrong one and restart its center"
        )
    if trouble.rows:  # They follow the first line, which scripts may read.
        _show_trouble(title, trouble.rows)
        title = counted(len(status.centers), "center")
    values = _to_json(status)
    heads = ("id", "state", "follows", "address", "heard")
    rows = [
        (
            each["id"],
            each["state"],
            each["leader"] or "-",
            each["address"],
            _heard(center, status),
        )
        for each, center in zip(values["centers"], status.centers, strict=True)
    ]
    print_table(title, heads, rows)
    stuck = set(trouble.stuck)
    server_heads = ("address", "state", "load", "weight", "reported", "services", "tags")
    servers = [
        (
            each["address"],
            "STUCK" if each["address"] in stuck else each["state"],
            "-" if each["address"] in estimated else f"{each['load']:.0%}",
            f"{each['weight']:g}" + _shown(each["share_percent"], " (share {:g} %)").strip("-"),
            "-" if each["address"] in estimated else f"{each['age_s']:.1f} s ago",
            " ".join(each["services"]),
            ", ".join(each["tags"]),
        )
        for each in values["servers"]
    ]
    print_table(counted(len(servers), "server"), server_heads, servers)
    if servers:
        _show_figures(values["servers"])
    if lost := [(e.address, "LOST", f"{e.age_s:.0f} s ago", e.service) for e in trouble.lost]:
        print_table("lost servers", ("address", "state", "when", "service"), lost)


def _show_trouble(title: str, trouble: Sequence[center_pb2.TroubleView]) -> None:
    """Print the title and the trouble. A table would cut its sentences and links into pieces."""
    for line in title.splitlines():
        print_line(line)
    for row in trouble:
        print_line(f"TROUBLE {row.text}")
        for line in (*row.facts, row.page):
            print_line(f"  {line}")


def _heard(center: center_pb2.CenterView, status: center_pb2.StatusResponse) -> str:
    """Return the text of the column `heard`: when the last message of `center` arrived, and where.

    Followers exchange messages with the leader, not with each other. So a follower shows for
    another one whether the leader receives its messages.
    """
    if center.trouble:
        return center.trouble
    if center.id == status.id:
        return "this one"
    # A center takes `heard_by_leader` from its map, and may not have one yet.
    has_leaders_view = any(each.heard_by_leader for each in status.centers)
    if has_leaders_view and status.leader and status.leader not in (status.id, center.id):
        return "by the leader" if center.heard_by_leader else "not by the leader"
    return "never" if center.last_heard_s < 0.0 else f"{center.last_heard_s:.1f} s ago"


def _show_figures(servers: list[dict[str, Any]]) -> None:
    """Print the servers' figures in a second table: all columns in one would be too wide."""
    heads = ("address", "cpu", "host", "memory", "in flight", "calls/s", "connections")
    rows = [
        (
            each["address"],
            _shown(each["cpu"], "{:.0%}"),
            _shown(each["host_load"], "{:.0%}"),
            _shown(each["memory_bytes"], "{:.0f} MiB", 2**-20),
            _shown(each["in_flight"]),
            _shown(each["qps"], "{:.0f}"),
            _shown(each["connections"]),
        )
        for each in servers
    ]
    print_table("last report of each", heads, rows)


def _shown(figure: float | None, form: str = "{}", scale: float = 1) -> str:
    return "-" if figure is None else form.format(figure * scale)
