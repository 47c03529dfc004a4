"""`libevrpc register`: keep another program's server in a registry while its check passes."""

import argparse
import hashlib
import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import cache, partial
from typing import Any
from urllib.parse import quote, urlsplit

from libevrpc import RpcClient
from libevrpc.cli.arguments import add_log_level, seconds, start_logging
from libevrpc.cli.output import ExitStatus
from libevrpc.config.loading import load_settings
from libevrpc.config.server_settings import ServerSettings
from libevrpc.encoding.protobufs import message_class
from libevrpc.errors import ConfigError, RpcError, StatusCode, UsageError
from libevrpc.gen.health_pb2 import HealthCheckResponse
from libevrpc.net.addresses import Endpoint, parse_endpoint
from libevrpc.net.dialer import DialOptions, dial
from libevrpc.registry.targets import parse_targets
from libevrpc.server.membership.readiness import CheckFailedError, Readiness
from libevrpc.server.membership.registration import Registration, Standing, advertised_address
from libevrpc.server.processes.signals import StopSignals
from libevrpc.system import system

log = logging.getLogger(__name__)

_LATE_S = 0.25
"""A check that is this much beyond its time-out counts as failed, as when a resolver hangs."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("address", help="of the server, as its clients dial it: HOST:PORT")
    parser.add_argument(
        "--service",
        metavar="NAME",
        action="append",
        required=True,
        help="full name of a service; repeat it for each one that the server offers",
    )
    parser.add_argument(
        "--registry",
        metavar="TARGET",
        action="append",
        help="center://host:port, zk://, etcd://, consul:// or http://; may be given several times",
    )
    parser.add_argument(
        "--check",
        metavar="CHECK",
        required=True,
        help="grpc: its grpc.health.v1 says SERVING. tcp: its port accepts a connection."
        " http://HOST:PORT/PATH: a GET of that is answered with a status from 200 to 399",
    )
    parser.add_argument(
        "--weight", type=float, help="beside other servers, 0.01 to 65 (default: 1)"
    )
    parser.add_argument("--tags", action="append", help="such as zone=a, with commas")
    parser.add_argument(
        "--share-percent", type=float, metavar="N", help="fixed share of the calls, for a canary"
    )
    for flag, about in ("--every", "pause between two checks"), ("--timeout", "of one check"):
        about += ", in seconds (default: 1)"
        parser.add_argument(flag, type=seconds, metavar="S", default=1.0, help=about)
    parser.add_argument("--token-file", metavar="FILE", help="file with the registry's token")
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="ini file: [server] for the registration, [client] for the TLS of --check grpc",
    )
    add_log_level(parser)
    parser.add_argument("--json", action="store_true", help="print an error as JSON")


def run(given: argparse.Namespace) -> ExitStatus:
    """Check and announce the server until SIGTERM or SIGINT, then withdraw it.

    Raises:
        UsageError: an argument or a setting is wrong.
    """
    endpoint, services = parse_endpoint(given.address), _services(given.service)
    settings = _settings(given, endpoint)
    check = _check_for(given, endpoint, services)
    registration = Registration(settings, endpoint.address, None)
    offers, lock = dict.fromkeys(services), threading.Lock()
    form = "%(asctime)s %(levelname)s %(name)s: %(message)s"
    start_logging(given, form)

    def announce() -> None:
        with lock:  # so that the last change is sent last, and none after the withdrawal
            if not signals.received:
                registration.update(offers, Standing(settings, ready=readiness.ready))

    readiness = Readiness(check, announce, f"the check of {endpoint.address}")
    with _claimed(endpoint), StopSignals(lambda: os._exit(ExitStatus.INTERRUPTED)) as signals:
        registration.start(offers, Standing(settings, ready=False))
        try:
            readiness.start(given.every, bool, given.timeout + _LATE_S)
            print(f"checking {endpoint.address}", flush=True)
            signals.wait()
        finally:
            readiness.stop()
            with lock:
                registration.withdraw()
    log.info("withdrawn address=%s", endpoint.address)
    return ExitStatus.OK


@contextmanager
def _claimed(endpoint: Endpoint) -> Iterator[None]:
    """Hold a name that no second command for this address can get.

    A registry has one entry for an address, which two commands would overwrite in turn.

    Raises:
        UsageError: another command on this host has it.
    """
    name = f"libevrpc-register-{hashlib.sha256(endpoint.address.encode()).hexdigest()}"
    with ExitStack() as stack:
        try:
            stack.enter_context(system.claiming(name))
        except BlockingIOError:
            raise UsageError(
                f"another libevrpc register runs for {endpoint.address}: end it, and give one"
                " command all services and registries by repeating --service and --registry"
            ) from None
        except OSError as error:
            # A sandbox may forbid that, as systemd's RestrictAddressFamilies= does.
            log.warning("a second command for %s will not be noticed: %s", endpoint.address, error)
        yield


def _services(words: Sequence[str]) -> list[str]:
    names = [name.strip() for word in words for name in word.split(",")]
    for name in names:
        if not name or not name.isprintable() or " " in name or "/" in name:
            raise UsageError(f"--service {name!r}: write a full name, such as shop.Orders")
    return sorted(set(names))


def _settings(given: argparse.Namespace, endpoint: Endpoint) -> ServerSettings:
    """Return the settings of the registration.

    Raises:
        UsageError: one is wrong, or there is no registry that can list the server.
    """
    arguments = {
        "advertise": endpoint.address,
        "registry": given.registry and " ".join(given.registry),
        "weight": given.weight,
        "tags": given.tags and ",".join(given.tags),
        "share_percent": given.share_percent,
        "token_file": given.token_file,
        "adapt_weight": False,  # centers would take it for idle, and give it ever more calls
        "processes": 1,
    }
    settings = load_settings(ServerSettings, config=given.config, arguments=arguments)
    if not settings.registry:
        raise UsageError("no registry is given: add --registry center://HOST:PORT")
    for target in parse_targets(settings.registry):
        advertised_address(endpoint.address, target, fix="give as the address")
        if target.query.get("layout") == "mprpc":
            raise UsageError(f"{target.text}: that layout lists methods, which are not known here")
    return settings


def _check_for(
    given: argparse.Namespace, endpoint: Endpoint, services: Sequence[str]
) -> Callable[[], bool]:
    """Return the check, which raises `CheckFailedError` if it fails.

    Each run has a new connection, as a new client would.

    Raises:
        UsageError: `--check` is wrong, or the settings of its client are.
    """
    kind = given.check.strip()
    if kind.lower() == "tcp":
        return partial(_check_tcp, endpoint, given.timeout)
    if kind.lower() == "grpc":
        # The cluster's token is not for a server of another framework, and health needs none.
        client = partial(
            RpcClient,
            endpoint.address,
            config=given.config,
            wire="grpc",
            token_file="",
            timeout_s=given.timeout,
            retries_max=0,
        )
        client().close()
        return partial(_check_grpc, client, services)
    try:
        url = urlsplit(kind)
        if url.scheme == "http" and url.hostname and url.username is None:
            host = url.netloc if url.port is not None else f"{url.netloc}:80"
            path = quote((url.path or "/") + "?" * bool(url.query) + url.query, "%/?&=+:;,@")
            return partial(_check_http, parse_endpoint(host), path, given.timeout)
    except (ValueError, ConfigError) as exc:
        raise UsageError(f"--check {kind}: {exc}") from None
    raise UsageError(f"--check {kind}: write grpc, tcp or http://HOST:PORT/PATH")


def _check_tcp(endpoint: Endpoint, timeout_s: float) -> bool:
    try:
        dial(endpoint, DialOptions(timeout_s, timeout_s, timeout_s)).close()
    except OSError as exc:
        raise CheckFailedError(exc.strerror or str(exc)) from None
    return True


def _check_grpc(open_client: Callable[[], RpcClient], services: Sequence[str]) -> bool:
    """Ask for the health of the whole server and of each service ("health-checking" of grpc/grpc).

    Many servers know only the former, and some only the latter. One SERVING is needed, and any
    other answer but NOT_FOUND fails the check.
    """
    from libevrpc.protocols.grpc.builtin import health_service

    request_class: Any = message_class(health_service().methods_by_name["Check"].input_type)
    known = False
    with open_client() as client:
        for name in ("", *services):
            try:
                status = client.stub(health_service()).Check(request_class(service=name)).status
            except RpcError as exc:
                if exc.code is StatusCode.NOT_FOUND:
                    _note_unknown(name)
                    continue
                lacks = exc.code is StatusCode.UNIMPLEMENTED
                hint = "it has no service grpc.health.v1.Health: add that, or use --check tcp"
                raise CheckFailedError(hint if lacks else exc.text) from None
            if status != HealthCheckResponse.SERVING:
                raise CheckFailedError(f"{name or 'the server'} is not SERVING")
            known = True
    if not known:
        raise CheckFailedError(f"its health service knows neither '' nor {', '.join(services)}")
    return True


@cache  # once for each name
def _note_unknown(service: str) -> None:
    if service:
        log.info("the health service does not know %s: the server's health counts for it", service)


def _check_http(endpoint: Endpoint, path: str, timeout_s: float) -> bool:
    """Pass for the statuses that Kubernetes' probes accept; a redirect is not followed."""
    import http.client

    try:
        with closing(http.client.HTTPConnection(endpoint.address, timeout=timeout_s)) as link:
            link.request("GET", path, headers={"User-Agent": "libevrpc", "Connection": "close"})
            with link.getresponse() as response:
                status = response.status
    except (OSError, http.client.HTTPException) as exc:
        reason = getattr(exc, "strerror", "") or f"{type(exc).__name__}: {exc}"
        if type(exc) is http.client.BadStatusLine:
            reason = "the answer is not HTTP/1; for a port of gRPC, write --check grpc"
        raise CheckFailedError(f"GET {endpoint.address}{path}: {reason}") from None
    if not 200 <= status < 400:
        raise CheckFailedError(f"GET {endpoint.address}{path} is answered with {status}")
    return True
