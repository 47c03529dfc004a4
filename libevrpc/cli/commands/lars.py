"""`libevrpc agent`, `reporter` and `routes serve`: run one server of Lars."""

import argparse
import json
import logging
import signal
import sys
import threading
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING

from libevrpc.cli.arguments import add_log_level, start_logging
from libevrpc.cli.output import ExitStatus, print_line
from libevrpc.config.base import rules_of
from libevrpc.config.kinds import KINDS

if TYPE_CHECKING:
    from libevrpc.lars.service import Service

log = logging.getLogger("libevrpc.lars")

SWITCH_INTERVAL_S = 0.0005
"""A loop waits at most this long for a thread that computes, such as one that loads routes."""


@dataclass(frozen=True)
class Serve:
    """The command of one server.

    Attributes:
        section: of its settings.
        class_name: in `libevrpc.lars`, which other commands do not import.
        options: each sets the setting of its name.
    """

    section: str
    class_name: str
    options: tuple[str, ...]

    def _settings(self) -> dict[str, str]:
        return {option: option[2:].replace("-", "_") for option in self.options}

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Add the command's arguments."""
        kind = KINDS[self.section]
        for option, name in self._settings().items():
            rule, usual = rules_of(kind)[name], getattr(kind(), name)
            shown = usual if isinstance(usual, str) else ",".join(usual)
            about = f"{rule.about} (default: {shown})" if shown else rule.about
            parser.add_argument(option, choices=rule.choices or None, help=about)
        about = f"ini file with further settings, section [{self.section}]"
        parser.add_argument("--config", metavar="FILE", help=about)
        add_log_level(parser)
        parser.add_argument("--json", action="store_true", help="print an error as JSON")

    def run(self, given: argparse.Namespace) -> ExitStatus:
        """Serve until SIGTERM or SIGINT; log the counters then, and at SIGUSR1.

        Raises:
            ConfigError: a setting is wrong, or the port is in use.
        """
        form = "%(asctime)s %(levelname)s %(message)s"
        start_logging(given, form)
        kind = getattr(import_module("libevrpc.lars"), self.class_name)
        settings = {name: getattr(given, name) for name in self._settings().values()}
        service: Service = kind(config=given.config, **settings)

        def log_counters(level: int) -> None:
            log.log(level, "counters: %s", json.dumps(service.statistics(), sort_keys=True))

        def on_signal(*_: object) -> None:
            # On another thread: this one may hold the lock of the counters.
            threading.Thread(
                target=log_counters, args=(max(logging.INFO, log.getEffectiveLevel()),)
            ).start()

        sys.setswitchinterval(SWITCH_INTERVAL_S)
        if hasattr(signal, "SIGUSR1"):  # Windows lacks it.
            signal.signal(signal.SIGUSR1, on_signal)
        service.run(
            lambda: print_line(f"{self.section} listening on {service.address}", flush=True)
        )
        log_counters(logging.INFO)
        return ExitStatus.OK


AGENT = Serve("agent", "Agent", ("--listen", "--routes", "--reporter", "--ip-order", "--security"))
REPORTER = Serve("reporter", "Reporter", ("--listen", "--database", "--security"))
ROUTES = Serve(
    "routes", "RouteService", ("--listen", "--database", "--registry", "--token-file", "--security")
)
