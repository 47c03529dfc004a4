"""Requests to the centers of a target: their status and their map of services."""

import argparse
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from urllib.parse import urljoin

from libevrpc import ClientController, RpcClient, Stub
from libevrpc.cli.clients import client_settings, open_client
from libevrpc.cli.output import ExitStatus, status_of_error
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.config.derived import registry_tls_mode
from libevrpc.errors import Errno, ProtocolError, RpcError, StatusCode
from libevrpc.gen import center_pb2
from libevrpc.registry.backends.center.link import hint_of
from libevrpc.registry.targets import Target

OTHERS_S = 1.0
"""Wait for the other centers without `--timeout`: they only complete the answer of the first."""
_CENTER = center_pb2.DESCRIPTOR.services_by_name["Center"]
_TROUBLE = center_pb2.DESCRIPTOR.services_by_name["CenterTrouble"]


def ask_status(
    target: Target, given: argparse.Namespace, controller: ClientController | None = None
) -> center_pb2.StatusResponse:
    """Return the status of the first center that answers; the controller gets its address.

    Raises:
        RpcError: none answered; the text has the error of each.
    """

    def ask(center: Stub) -> center_pb2.StatusResponse:
        request = center_pb2.StatusRequest()
        status: center_pb2.StatusResponse = center.Status(
            request, idempotent=True, controller=controller
        )
        return status

    return _ask_first(target, given, ask)


def ask_centers(target: Target, given: argparse.Namespace) -> center_pb2.CentersResponse:
    """Return the list of the first center that answers. Raises as `ask_status`."""

    def ask(center: Stub) -> center_pb2.CentersResponse:
        answer: center_pb2.CentersResponse = center.Centers(
            center_pb2.CentersRequest(), idempotent=True
        )
        return answer

    return _ask_first(target, given, ask)


def ask_others(
    status: center_pb2.StatusResponse, given: argparse.Namespace
) -> list[center_pb2.StatusResponse]:
    """Return the status of each other center that `status` lists and that answers in time."""
    others = [
        each.address
        for each in status.centers
        if each.id != status.id and each.state != "UNKNOWN" and not each.trouble
    ]
    wait_s = given.timeout or OTHERS_S
    answers = []
    with ExitStack() as clients:
        futures = [
            clients.enter_context(_open_center(address, given, wait_s))
            .stub(_CENTER)
            .Status.future(center_pb2.StatusRequest())
            for address in others
        ]
        for future in futures:
            with suppress(RpcError):
                answers.append(future.result())
    return answers


def ask_trouble(
    addresses: Iterable[str], given: argparse.Namespace
) -> center_pb2.TroubleResponse | None:
    """Return the trouble by the first of these centers that answers."""
    scheme = "http" if registry_tls_mode(client_settings(given)) == "off" else "https"
    for address in addresses:
        with suppress(RpcError), _open_center(address, given, given.timeout) as client:
            ask = client.stub(_TROUBLE).Trouble
            answer: center_pb2.TroubleResponse = ask(center_pb2.TroubleRequest())
            for row in answer.rows:
                row.page = urljoin(f"{scheme}://{address}/", row.page)
            return answer
    return None


def ask_map(target: Target, given: argparse.Namespace) -> ClusterMap:
    """Return the whole map of the first center that has one.

    Raises:
        RpcError: none has one; the text has the error of each.
    """

    def ask(center: Stub) -> ClusterMap:
        response: center_pb2.PullResponse
        response = center.Pull(center_pb2.PullRequest(), idempotent=True)
        if not response.map:
            why = "it has no leader" if response.stale else "it has no map yet"
            raise RpcError(StatusCode.UNAVAILABLE, why)
        try:
            return ClusterMap.decode(response.map)
        except ProtocolError as exc:
            raise RpcError.from_errno(Errno.BAD_RESPONSE, str(exc)) from None

    return _ask_first(target, given, ask)


def services_of(cluster: ClusterMap) -> list[str]:
    """Return the full names of all services in a map, sorted."""
    return sorted({name for table in cluster.tables for name in table.services})


def _open_center(address: str, given: argparse.Namespace, timeout_s: float | None) -> RpcClient:
    """Return a client of one center."""
    tls = registry_tls_mode(client_settings(given))
    # `tls_server_name` is the name of the servers; a center's certificate names its host.
    return open_client(address, given, timeout_s=timeout_s, tls=tls, tls_server_name="")


def _ask_first[Answer](
    target: Target, given: argparse.Namespace, ask: Callable[[Stub], Answer]
) -> Answer:
    """Ask one center after the other; return the first answer.

    Raises:
        RpcError: every center failed. The code is that of a center that was reached, if any.
    """
    failures: list[RpcError] = []
    texts: list[str] = []
    for endpoint in target.endpoints:
        address = endpoint.address
        try:
            with _open_center(address, given, given.timeout) as client:
                return ask(client.stub(_CENTER))
        except RpcError as exc:
            hint = hint_of(exc.errno, exc.text)
            text = f"{exc.text}; {hint}" if hint else exc.text
            failures.append(exc)
            texts.append(text if address in text else f"{address}: {text}")
    text = texts[0] if len(texts) == 1 else f"no center has an answer ({'; '.join(texts)})"
    best = min(failures, key=lambda each: status_of_error(each) is ExitStatus.UNREACHABLE)
    raise RpcError(best.code, text, errno=best.errno, details=best.details)
