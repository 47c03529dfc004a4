"""Decide who may change the map, by the rules of the setting `register`."""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from center.core.messages import Report
from center.core.record import Stamp, dotted, exceeds
from center.serving.dials import same_host
from libevrpc import RpcError, ServerController, StatusCode
from libevrpc.balancing.tags import withheld_services
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.credentials import read_tokens
from libevrpc.config.derived import tls_mode
from libevrpc.config.patterns import ANY, SIMILARITY_MIN, patterns_of_service, read_rules
from libevrpc.config.spelling import closest, nearest
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import host_of
from libevrpc.observe.failures import get_logger
from libevrpc.observe.throttle import Throttle

log = get_logger(__name__)

STANDARD_SERVICES = frozenset(
    {
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "grpc.reflection.v1alpha.ServerReflection",
        "grpc.channelz.v1.Channelz",
    }
)
"""Servers of any kind add these. Opening them by a rule with `*` would leave no one read-only."""
RECOVERY_S = 3600.0
"""How long after its start a center believes read-only callers that hold newer maps."""
LAG_VERSIONS_MAX = 100
"""A client that is ahead by no more versions may just have come from a faster center."""
HINTS_MAX = 4096
"""Most services whose similar rule is cached: when a center fails, thousands register again."""
REFUSALS_LOGGED_MAX = 50
"""Most refusals that are logged in 10 s. A repeated one is logged once in that time."""
_EXAMPLE = "Stock=stock ops"


class Access:
    """Checks the requests that change the map. Without rules, all of them pass. Thread-safe.

    The map does not record who registered a server. A server belongs to those who may register all
    its services, which every center can decide alone, also after an election.

    Attributes:
        writers: the identities that rules name. All others are read-only.

    Raises:
        ConfigError: a rule has a wrong form.
    """

    def __init__(self, rules: Sequence[str] = (), started_s: float = 0.0) -> None:
        read = read_rules("register", rules, _EXAMPLE)
        for rule in rules:
            if mistake := _mistake_in(rule):
                raise ConfigError(f"register: {rule}: {mistake}")
        self._rules = {pattern: frozenset(names.split()) for pattern, names in read.items()}
        self.writers = frozenset[str]().union(*self._rules.values())
        self._recovery_ends_s = started_s + RECOVERY_S
        self._similar_rule = lru_cache(HINTS_MAX)(self._find_similar_rule)
        self._refusals, self._misspellings, self._claims = Throttle(), Throttle(), Throttle()
        self._logged_refusals: set[tuple[str, str]] = set()

    def check_report(self, caller: ServerController, report: Report) -> None:
        """Raise PERMISSION_DENIED unless the caller may register the services of `report`."""
        if not self._rules:
            return
        self._check_writer(caller, report.address, f"register {report.address}")
        services = services_of(report)
        if (service := self._first_denied(caller, services)) is not None:
            rule = self._rule_for(service)
            reason = f"the rule for {rule} does not name it" if rule else "no rule covers it"
            if similar := self._similar_rule(service):
                reason += f"; is the rule for {similar} misspelt?"
            raise self._refusal(caller, report.address, f"register the service {service}", reason)
        for service in services:
            if (similar := self._similar_rule(service)) and self._misspellings.due(monotonic_s()):
                text = "register: %s is left to the rule for *; is the rule for %s misspelt?"
                log.warning(text, service, similar)

    def check_replacement(self, caller: ServerController, row: ServerEntry) -> None:
        """Raise PERMISSION_DENIED unless the caller may report at the address of `row`."""
        if not self._rules:
            return
        # The last servers of a map stay as suspects without a limit, and would block a successor.
        is_silent = row.state is ServerState.SUSPECT
        if not (is_silent and same_host(host_of(caller.peer), host_of(row.address))):
            self._check_owner(caller, "replace", row)

    def check_goodbye(
        self, caller: ServerController, row: ServerEntry | None, session: str
    ) -> None:
        """Raise PERMISSION_DENIED unless the caller may withdraw the server, which has `row`."""
        if not self._rules:
            return
        address = "unknown" if row is None else row.address
        self._check_writer(caller, address, "withdraw a server")
        if row is not None:
            self._check_owner(caller, "withdraw", row)
        elif not session:  # the leader may have the server already, and only it knows its session
            reason = "the map lacks it, and the request has no session"
            raise self._refusal(caller, address, "withdraw this server", reason)

    def believes(self, caller: ServerController, held: Stamp, own: Stamp, now_s: float) -> bool:
        """Return whether the caller's claim to hold a newer map may raise the epoch.

        After centers were restored from old disks, clients may be the only ones with the newer
        map. A restored center has just started, so read-only callers are believed only then.
        """
        if not self._rules or _is_among(caller, self.writers) or now_s < self._recovery_ends_s:
            return True
        if exceeds(held, (own[0], own[1] + LAG_VERSIONS_MAX)) and self._claims.due(now_s):
            log.warning(
                "ignored the newer map %s of a read-only caller identity=%r peer=%s; if the centers"
                " were restored from old disks, restart this center",
                dotted(held),
                caller.identity,
                caller.peer,
            )
        return False

    def _check_writer(self, caller: ServerController, address: str, action: str) -> None:
        if not _is_among(caller, self.writers):
            raise self._refusal(caller, address, action, "no rule names it, so it is read-only")

    def _check_owner(self, caller: ServerController, verb: str, row: ServerEntry) -> None:
        if (service := self._first_denied(caller, services_of(row))) is not None:
            reason = f"it may not register that server's service {service}"
            raise self._refusal(caller, row.address, f"{verb} the server at {row.address}", reason)

    def _first_denied(self, caller: ServerController, services: Iterable[str]) -> str | None:
        for service in services:
            rule = self._rule_for(service)
            if service in STANDARD_SERVICES and rule != service:
                continue
            if not rule or not _is_among(caller, self._rules[rule]):
                return service
        return None

    def _rule_for(self, service: str) -> str:
        return next(filter(self._rules.__contains__, patterns_of_service(service)), "")

    def _find_similar_rule(self, service: str) -> str:
        """Return a rule that seems to be meant for a service without one of its own, or ""."""
        if self._rule_for(service) not in ("", ANY) or service in STANDARD_SERVICES:
            return ""
        full, short, _ = patterns_of_service(service)
        for rule in self._rules:
            if rule.rpartition(".")[0] in (full, short):  # it names a method
                return rule
        spelled = {rule.rpartition(".")[2].lower(): rule for rule in self._rules}
        close = closest(short.lower(), spelled, similarity_min=SIMILARITY_MIN)
        return spelled[close[0]] if close else ""

    def _refusal(
        self, caller: ServerController, address: str, action: str, reason: str
    ) -> RpcError:
        name = " alias ".join(dict.fromkeys(caller.identities)) or "a caller without an identity"
        text = f"{name} may not {action}: {reason} (the centers' setting register)"
        logged = self._logged_refusals
        if self._refusals.due(monotonic_s()):
            logged.clear()
        if (address, text) not in logged and len(logged) < REFUSALS_LOGGED_MAX:
            logged.add((address, text))
            log.warning("refused peer=%s address=%s: %.500s", caller.peer, address, text)
        return RpcError(StatusCode.PERMISSION_DENIED, text)


def services_of(server: Report | ServerEntry) -> list[str]:
    """Return the services of a server, with those that it withholds until it is ready."""
    return [*server.services, *withheld_services(server.tags)]


def _is_among(caller: ServerController, names: frozenset[str]) -> bool:
    return ANY in names or not names.isdisjoint(caller.identities)


def _mistake_in(rule: str) -> str:
    """Return why a rule cannot mean what it seems to; a center knows no services at its start."""
    service, _, names = map(str.strip, rule.partition("="))
    if re.search(r"(^|\.)[a-z]\w*[./]\*$", service):
        return "a rule names one service or *; it cannot name a package"
    if re.search(r"(^|\.)[A-Z]\w*(\.[a-z]\w*|/\w+)$", service):
        return "a rule names a whole service, not a method"
    if re.search(r"[\s#;,\"']", service) or re.search("[,\"'\u201c\u2018]", names):
        return f"write one service and its identities without quotes, such as {_EXAMPLE}"
    # A certificate may have a name such as *.example.org.
    if any(name != ANY and ANY in name.removeprefix("*.") for name in names.split()):
        return "identities are compared exactly, so they cannot be patterns"
    return ""


def asks_for_certificates(settings: CenterSettings) -> bool:
    """Return whether callers can identify themselves to the center by a certificate."""
    has_tls = tls_mode(settings) != "off"
    return has_tls and bool(settings.tls_ca_file) and settings.tls_client_cert != "off"


def check_rules(settings: CenterSettings) -> list[str]:
    """Check the setting `register`, and return warnings about it.

    One unknown name is no error, since a center must still start after a token was revoked.

    Raises:
        ConfigError: a rule has a wrong form, or callers have no identities.
    """
    named = Access(settings.register).writers - {ANY}
    if not settings.register or asks_for_certificates(settings):
        return []
    tokens = read_tokens(settings.token_file)
    if tokens is None or (named and not tokens.names):
        raise ConfigError(
            "register: rules need identities; set token_file to tokens with names (`libevrpc keygen"
            " token FILE --name NAME`), or ask for client certificates with tls_ca_file"
        )
    return [
        f"register: no token in {settings.token_file} is named {name}{nearest(name, tokens.names)}"
        for name in sorted(named - tokens.names)
    ]
