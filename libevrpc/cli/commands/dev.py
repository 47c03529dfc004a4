"""`libevrpc dev`: run a temporary cluster on this machine, and restart services after edits."""

import argparse
import contextlib
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from importlib.util import cache_from_source
from pathlib import Path
from typing import TYPE_CHECKING

from libevrpc.cli.commands import serve
from libevrpc.cli.loading import split_target
from libevrpc.cli.output import ExitStatus
from libevrpc.config.base import rules_of
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.derived import tls_mode
from libevrpc.config.loading import (
    CONFIG_VARIABLE,
    PREFIX,
    TARGET_VARIABLE,
    config_in,
    load_settings,
)
from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import UsageError
from libevrpc.net.addresses import format_address, is_host_name, parse_endpoint
from libevrpc.net.listener import is_loopback

if TYPE_CHECKING:
    from libevrpc.cli.dev.service import Service

_LOOPBACK = "127.0.0.1"
_DATABASE = "libevrpc-dev.db"
"""The file in the current folder that a service with stored values makes, without `--database`."""
_DRAIN_S = 0.2
"""Instead of `drain_s`, unless a flag sets that: an open stream would hold up each restart."""
_RESTART_EXIT_S = 0.8
"""How long a service may take beyond its drain to stop for a restart, until it is killed."""
_LAST_EXIT_S = 10.0
"""How long a service may take beyond its drain when the command ends, until it is killed."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments, which are those of `serve`."""
    serve.add_arguments(parser, is_dev=True)


def run(given: argparse.Namespace) -> ExitStatus:
    """Run a center and the services until SIGTERM or SIGINT.

    Raises:
        UsageError: a target or a setting is wrong.
    """
    from libevrpc.cli.dev.center import TemporaryCenter
    from libevrpc.cli.dev.log import OWN_LABEL, LabelledLog
    from libevrpc.cli.dev.service import Launch, Service, stop_all
    from libevrpc.cli.dev.supervisor import Supervisor
    from libevrpc.server.processes.signals import StopSignals

    arguments = {"drain_s": _DRAIN_S} | serve.settings_in(given)
    settings = load_settings(ServerSettings, config=given.config, arguments=arguments)
    of_clients = load_settings(ClientSettings)
    host = _host_of(settings.listen if given.listen else (), len(given.targets))
    labels = _labels_of(given.targets)
    log = LabelledLog(labels)
    services: list[Service] = []
    with contextlib.ExitStack() as stack:
        signals = stack.enter_context(StopSignals(partial(_kill, services)))
        stack.callback(log.close)
        stack.callback(log.release)
        temporary = tempfile.TemporaryDirectory(prefix="libevrpc-dev-", ignore_cleanup_errors=True)
        folder = Path(stack.enter_context(temporary))
        center = TemporaryCenter(host, folder, log)
        stack.callback(center.stop)
        target = f"center://{center.address}"
        has_tls = tls_mode(settings) != "off"
        for text in _notes_on_tls(tls_mode(settings), tls_mode(of_clients)):
            log.write(OWN_LABEL, text)
        has_docs = settings.monitor_pages
        environment = _environment(target, folder, settings.token_file) | _for_debuggers(settings)
        # Only the flag counts: the services would take a real database's keys from their owners.
        database = settings.database if given.database else os.path.abspath(_DATABASE)
        environment[f"{PREFIX}SERVER_DATABASE"] = f'"{database}"'
        launch = Launch(
            _flags_of(given, host, target),
            environment,
            host,
            keeps_port=settings.processes == 1,  # Several would need the next ports as well.
            docs_url=f"{'https' if has_tls else 'http'}://{{}}/docs" if has_docs else "",
        )
        for number, (each, label) in enumerate(zip(given.targets, labels, strict=True)):
            services.append(Service(each, label, launch, log, folder / f"imports-{number}"))
        stack.callback(stop_all, services, settings.drain_s + _LAST_EXIT_S)
        Supervisor(
            center,
            services,
            log,
            servers=len(services) * settings.processes,
            restart_s=settings.drain_s + _RESTART_EXIT_S,
            announce=partial(_announce, center.address),
        ).run(signals)
    return ExitStatus.OK


def _kill(services: Sequence[Service]) -> None:
    for each in services:
        each.kill()


def _notes_on_tls(of_servers: str, of_clients: str) -> Iterator[str]:
    """Yield warnings about the TLS modes of the servers and the clients."""
    if of_servers != "off":
        yield f"the center has no TLS: give your clients {PREFIX}CLIENT_REGISTRY_TLS=off"
    if {of_servers, of_clients} == {"required", "off"}:
        side = "servers" if of_clients == "off" else "clients"
        yield f"only the {side} have TLS, so calls between services fail; check {CONFIG_VARIABLE}"


def _announce(address: str) -> None:
    print(f"cluster at center://{address}\ncluster page at http://{address}/", flush=True)


def _host_of(listen: Sequence[str], services: int) -> str:
    """Return the loopback address of the cluster: that of the flag `--listen`, if it is one.

    Raises:
        UsageError: the flag has an address that only one of the services could get.
    """
    endpoints = [parse_endpoint(each, listening=True) for each in listen]
    for each in endpoints:
        if services > 1 and (each.port or each.path):
            raise UsageError(
                f"--listen {each.address}: {services} services cannot share this address; give"
                " port 0, or leave the flag out"
            )
    hosts = (each.host for each in endpoints if each.host and not is_host_name(each.host))
    return next(filter(is_loopback, hosts), _LOOPBACK)


def _labels_of(targets: Sequence[str]) -> list[str]:
    """Return a short and distinct name for each target."""
    names = [split_target(each)[1] for each in targets]
    counts = Counter(names)
    seen = Counter[str]()
    labels = []
    for target, name in zip(targets, names, strict=True):
        label = name if counts[name] == 1 and name not in ("dev", "center") else target
        seen[label] += 1
        labels.append(label if seen[label] == 1 else f"{label} ({seen[label]})")
    return labels


def _flags_of(given: argparse.Namespace, host: str, target: str) -> list[str]:
    """Return the flags for each `libevrpc serve`. A registry among them is a further one."""
    names = (*rules_of(ServerSettings), "config", "log_level", "start_method")
    values = {name: getattr(given, name) for name in names}
    if given.registry:
        values["registry"] = [*given.registry, target]
    if given.listen == [format_address(host, 0)]:  # The environment has this host, and a port.
        del values["listen"]
    flags = []
    for name, value in values.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            flags.append(f"--{flag}" if value else f"--no-{flag}")
        elif value is not None:
            flags += [f"--{flag}={each}" for each in (value if type(value) is list else [value])]
    return flags


def _for_debuggers(settings: ServerSettings) -> dict[str, str]:
    """Return the variables with which a paused process is neither given up nor replaced."""
    from libevrpc.cli.dev.center import PAUSE_MAX_S

    values = {"client_timeout_s": PAUSE_MAX_S, "process_timeout_s": 0}
    unset = values.keys() - settings._given_names_()
    return {f"{PREFIX}SERVER_{name.upper()}": str(values[name]) for name in unset}


def _environment(target: str, folder: Path, token_file: str) -> dict[str, str]:
    """Return the variables of the services.

    Unlike flags, they also reach an `RpcServer` that the program makes. They win over the ini file,
    so that a file for production does not lead a service to the real cluster.
    """
    both = {"STATE_DIR": str(folder / "state"), "REGISTRY_TLS": "off"}
    server = {"REGISTRY": target, "ADVERTISE": "", "PROBE_LISTEN": "", "DRAIN_S": str(_DRAIN_S)}
    server |= {"DEBUG_ERRORS": "true", "ADMINS": "*"}  # The callers are the developer.
    own = {f"{PREFIX}SERVER_{name}": value for name, value in (both | server).items()}
    own |= {f"{PREFIX}CLIENT_{name}": value for name, value in both.items()}
    own |= {TARGET_VARIABLE: target, "PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"}
    if token_file and not config_in(os.environ):
        # The services need the token to call each other. A variable for the token would win over
        # the ini file that a program gives a client, and so replace another cluster's token.
        ini = folder / "clients.ini"
        ini.write_text(f'[client]\ntoken_file = "{os.path.abspath(token_file)}"\n', "utf-8")
        own[CONFIG_VARIABLE] = str(ini)
    inherited = dict(os.environ)
    inherited.pop(f"{PREFIX}CLIENT_TARGET", None)
    if sys.dont_write_bytecode and not os.path.exists(cache_from_source(serve.__file__)):
        # Each restart would compile libevrpc anew, which takes four times as long as the rest.
        inherited.pop("PYTHONDONTWRITEBYTECODE", None)
        own["PYTHONPYCACHEPREFIX"] = str(folder / "bytecode")
    return inherited | own
