"""`libevrpc breaking`: compare two versions of typed services, and name what breaks."""

import argparse
import os
import re
from collections.abc import Sequence

from libevrpc.call.interface.changes import USE_BUF, compare
from libevrpc.call.interface.findings import Finding, Verdict
from libevrpc.call.interface.format import Service
from libevrpc.cli.arguments import add_client_arguments
from libevrpc.cli.declarations import SIDE, names_object
from libevrpc.cli.descriptions import named
from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.cli.versions import read_saved, shown_groups, survey, survey_source
from libevrpc.errors import UsageError
from libevrpc.registry.targets import parse_target

_REVISION = re.compile(r"git:(?!\d{1,5}$)(.*)")
"""A number of up to five digits is the port of a host named git."""
_CONCLUSIONS = {
    Verdict.BREAKS: "The change breaks old clients.",
    Verdict.CANNOT_TELL: "The descriptions cannot tell whether old clients keep working.",
    Verdict.SERVERS_FIRST: "Old clients keep working. Upgrade all servers before any client.",
    None: "Old clients keep working, and you can upgrade in any order.",
}
_LIMITS = (
    "Only descriptions were compared: they do not show what validators, factories and handlers do,"
    " or the values of secrets."
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("new", metavar="NEW", help=f"the new version: {SIDE}")
    parser.add_argument(
        "--against", metavar="OLD", required=True, help="any of these, or git:REV for NEW at REV"
    )
    parser.add_argument(
        "--service",
        metavar="NAME",
        action="append",
        help="compare only this service; may be given several times (default: all)",
    )
    add_client_arguments(parser)
    parser.epilog = (
        "The exit status is 1 if old clients break, or if the descriptions cannot tell. For"
        f" protobuf services, use `buf breaking`. {parser.epilog}"
    )


def run(given: argparse.Namespace) -> ExitStatus:
    """Print the findings and a conclusion.

    Raises:
        EvrpcError: a side cannot be described as a whole, or there is no typed service to compare.
    """
    wanted = given.service or list(filter(None, map(_service_in, (given.new, given.against))))
    new, new_notes = _side(given.new, given)
    old, old_notes = _side(given.against, given)
    names = _chosen(wanted, [*old, *new])
    new, old = ([each for each in side if each.name in names] for side in (new, old))
    if not any(each.kind in ("typed", "undescribed") or each.key for each in (*old, *new)):
        raise UsageError(f"there is no typed service to compare; for one of protobuf, {USE_BUF}")
    if not old and not wanted:
        raise UsageError(f"{given.against} has no service")
    findings = compare(old, new)
    findings += (each for each in (*old_notes, *new_notes) if each.service in names)
    verdict = next((each.verdict for each in findings if each.verdict is not Verdict.NOTE), None)
    if given.json:
        listed = [each._asdict() | {"verdict": each.verdict.value} for each in findings]
        gravest = verdict.value if verdict else "compatible"
        print_json({"verdict": gravest, "services": names, "findings": listed})
    else:
        for finding in findings:
            _print_finding(finding)
        print_line(_CONCLUSIONS[verdict])
        print_line(_LIMITS)
    return ExitStatus.FAILED if verdict in (Verdict.BREAKS, Verdict.CANNOT_TELL) else ExitStatus.OK


def _is_file(text: str) -> bool:
    """Return True for a saved description. Each target has a colon or names its transport."""
    return os.path.isfile(text) or (":" not in os.path.splitdrive(text)[1] and "unix@" not in text)


def _is_source(text: str) -> bool:
    """Return True for a module or FILE.py, with or without a name."""
    if not _is_file(text):
        return names_object(text) and _revision_in(text) is None
    is_module = all(each.isidentifier() for each in text.split("."))
    return text.endswith(".py") or (
        is_module and (os.path.isdir(text) or not os.path.lexists(text))
    )


def _revision_in(text: str) -> str | None:
    """Return the REV of git:REV, unless the text names a file or is a local MODULE:NAME."""
    found = _REVISION.fullmatch(text)
    is_local = names_object(text) and any(map(os.path.isfile, ("git.py", "git/__init__.py")))
    return found[1] if found and not (is_local or os.path.isfile(text)) else None


def _service_in(text: str) -> str:
    """Return the service that a side names, as in center://HOST:PORT/shop.Orders; else nothing."""
    return parse_target(text).service if "://" in text and not _is_file(text) else ""


def _side(text: str, given: argparse.Namespace) -> tuple[Sequence[Service], list[Finding]]:
    """Return all versions of the services of one side, and a note for each that has several."""
    if _is_file(text) and text.endswith(".proto"):
        raise UsageError(f"{text}: this command is for typed services; use `buf breaking`")
    if (revision := _revision_in(text)) is not None:
        if not _is_source(given.new):
            raise UsageError(f"{text} can only be OLD, and needs a module or FILE.py as NEW")
        try:
            found = survey_source(given.new, revision)
        except UsageError as exc:
            raise UsageError(f"{text}: {exc}") from None
    elif _is_source(text):
        found = survey_source(text)
    elif _is_file(text):
        if not os.path.lexists(text):
            raise UsageError(f"{text}: no such file; write {SIDE}")
        if os.path.isdir(text):
            raise UsageError(f"{text} is a folder; name a package as you would import it")
        return read_saved(text), []
    else:
        found = survey(text, given)
    if found.failure:  # The server that has not answered may have the version that breaks.
        raise found.failure
    notes = []
    for name, groups in found.disagreements().items():
        problem = f"its servers disagree, and each version was compared: {shown_groups(groups)}"
        notes.append(Finding(Verdict.NOTE, name, "", "", problem))
    return found.interfaces(found.versions), notes


def _chosen(wanted: list[str], services: list[Service]) -> list[str]:
    """Return the full names of the services to compare."""
    known = sorted({each.name for each in services})
    for name in wanted:
        if not named(name, known):
            raise UsageError(f"neither side has a service {name!r}; services: {', '.join(known)}")
    # A short name also covers the service in another package, so that a move is noticed.
    return sorted({full for name in wanted for full in named(name, known)}) or known


def _print_finding(finding: Finding) -> None:
    place = ".".join(filter(None, (finding.service, finding.method)))
    place = ", ".join(filter(None, (place, finding.field)))
    print_line(f"{finding.verdict.value}: {place}: {finding.problem}")
    if finding.remedy:
        print_line(f"  remedy: {finding.remedy}")
