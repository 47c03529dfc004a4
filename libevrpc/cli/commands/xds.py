"""`libevrpc xds bootstrap`: the file that leads gRPC's own clients to the centers (gRFC A27)."""

import argparse
import json
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from libevrpc.cli.arguments import add_client_arguments
from libevrpc.cli.centers import OTHERS_S, ask_centers
from libevrpc.cli.clients import client_settings
from libevrpc.cli.output import ExitStatus, print_line, status_of_error
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.derived import registry_tls_mode
from libevrpc.errors import ConfigError, Errno, RpcError, UsageError
from libevrpc.net.addresses import Endpoint, format_address, parse_endpoint
from libevrpc.net.resolver import resolve
from libevrpc.registry.targets import Target, parse_target

_RESOLVE_S = 5.0
_ONE_NAME = "give as the target one DNS name of all centers, or a proxy"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("action", choices=("bootstrap",), help="print the bootstrap JSON")
    parser.add_argument(
        "target",
        help="the centers: center://HOST:PORT,HOST:PORT; they are asked for the others. Or"
        " HOST:PORT of a proxy in front of them, which is written as it is",
    )
    add_client_arguments(parser)


def run(given: argparse.Namespace) -> ExitStatus:
    """Print the JSON; what may keep it from working goes to standard error.

    Raises:
        UsageError: the target is not one of centers, or its names cannot be resolved.
        RpcError: see `_centers_of`.
    """
    credentials = _credentials(client_settings(given))
    if given.target.strip().lower().startswith("center:"):
        target = parse_target(given.target)
        listed = _centers_of(target, given, "certificate_file" in credentials.get("config", ()))
        uris = _uris(target.endpoints, listed, credentials["type"] == "tls")
    else:
        uris = [_uri_of_proxy(given.target)]
    servers = [
        {"server_uri": each, "channel_creds": [credentials], "server_features": ["xds_v3"]}
        for each in uris
    ]
    # Node refuses a file whose node has no locality (validateNode in xds-bootstrap.ts).
    node = {"id": socket.gethostname(), "locality": {}}
    print(json.dumps({"xds_servers": servers, "node": node}, indent=2))
    return ExitStatus.OK


def _warn(text: str) -> None:
    print_line(f"libevrpc: {text}", sys.stderr)


def _uri_of_proxy(address: str) -> str:
    try:
        proxy = parse_endpoint(address)
    except ConfigError:
        text = (
            "only centers answer xDS: write center://HOST:PORT,HOST:PORT, or HOST:PORT of a proxy"
        )
        raise UsageError(f"{address}: {text}") from None
    return proxy.address if proxy.path else f"dns:///{proxy.address}"


def _centers_of(target: Target, given: argparse.Namespace, has_certificate: bool) -> list[Endpoint]:
    """Return the centers of the list; none if they are down, or would tell only members.

    Raises:
        RpcError: what has answered would not take the file's clients either.
    """
    try:
        listed = [parse_endpoint(each) for each in ask_centers(target, given).centers]
    except RpcError as exc:
        is_down = status_of_error(exc) is ExitStatus.UNREACHABLE or exc.errno == Errno.TIMED_OUT
        if not (is_down or (has_certificate and exc.errno == Errno.UNAUTHENTICATED)):
            raise
        _warn(f"the file has only the centers of the target, since none has answered: {exc.text}")
        return []
    if client_settings(given).token_file and not has_certificate:
        _warn("centers with a token admit xDS clients by certificate, and tls_cert_file is not set")
    hurried = argparse.Namespace(**vars(given) | {"timeout": OTHERS_S})
    for center in listed:
        with suppress(RpcError):
            if not ask_centers(replace(target, endpoints=(center,)), hurried).xds:
                _warn(f"center {center.address} lacks xds = true in its section [center]")
    return listed


def _uris(named: Sequence[Endpoint], listed: Sequence[Endpoint], uses_tls: bool) -> list[str]:
    """Return one name for all centers if there is one, by "gRPC Name Resolution" in grpc/grpc.

    Several entries are a last resort. Node reads only the first, and other clients take the next
    one only while they lack a resource (gRFC A71).

    Args:
        named: the centers of the target, which come first.
        listed: those of the centers list.
        uses_tls: gRPC would then look for a whole list of addresses in a center's certificate.

    Raises:
        UsageError: a name has no address, or no family of addresses reaches all centers.
    """
    if len(named) == 1 and not listed:  # its name may have an address only where the clients run
        return [f"dns:///{named[0].address}"]
    centers: dict[str, dict[str, socket.AddressFamily]] = {}
    for center in (*named, *listed):
        found = _addresses(center)
        if all(found.keys().isdisjoint(each) for each in centers.values()):
            centers[center.address] = found
    if len(centers) == 1:
        return [f"dns:///{named[0].address}"]
    if uses_tls:
        _warn(
            "with TLS each center is an entry of its own, and a running client gets no changes"
            f" while its center is down; {_ONE_NAME}"
        )
        return [f"dns:///{each}" for each in centers]
    for family, scheme in (socket.AF_INET, "ipv4"), (socket.AF_INET6, "ipv6"):
        if all(family in each.values() for each in centers.values()):
            addresses = [one for each in centers.values() for one in each if each[one] == family]
            _warn(f"Go and Java cannot read {scheme}: lists; for them, {_ONE_NAME}")
            return [f"{scheme}:{','.join(addresses)}"]
    raise UsageError("gRPC has no list of IPv4 and IPv6 addresses: give all centers one DNS name")


def _addresses(center: Endpoint) -> dict[str, socket.AddressFamily]:
    """Return the numeric addresses of a center, each with its family."""
    if center.path:
        raise UsageError(f"{center.address}: centers listen on HOST:PORT")
    try:
        found = resolve(center, _RESOLVE_S)
    except OSError as exc:
        raise UsageError(f"cannot resolve {center.host}: {exc.strerror or exc}") from None
    return {format_address(str(address[0]), center.port): family for family, address in found}


def _credentials(settings: ClientSettings) -> dict[str, Any]:
    """Return the credentials of gRFC A65 with the client's files, if it uses TLS to centers."""
    if registry_tls_mode(settings) != "required":
        return {"type": "insecure"}
    files = {
        "ca_certificate_file": settings.tls_ca_file,
        "certificate_file": settings.tls_cert_file,
        "private_key_file": settings.tls_key_file or settings.tls_cert_file,
    }
    return {"type": "tls", "config": {k: os.path.abspath(v) for k, v in files.items() if v}}
