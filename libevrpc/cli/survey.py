"""Ask many servers the same question at once."""

import argparse
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack

from libevrpc import RpcClient
from libevrpc.cli.clients import client_settings, open_client
from libevrpc.cli.progress import progress
from libevrpc.client.broadcast import AT_ONCE_MAX
from libevrpc.clock import monotonic_s
from libevrpc.config.derived import tls_mode
from libevrpc.errors import RpcError
from libevrpc.registry.targets import identity_of, parse_target


def ask_all[Answer](
    addresses: Sequence[str], given: argparse.Namespace, ask: Callable[[RpcClient], Answer]
) -> list[tuple[str, Answer | RpcError, float]]:
    """Return for each server its address, its answer or error, and the seconds it took."""

    def timed(address: str, client: RpcClient) -> tuple[str, Answer | RpcError, float]:
        with client:
            began_s = monotonic_s()
            try:
                return address, ask(client), monotonic_s() - began_s
            except RpcError as exc:
                return address, exc, monotonic_s() - began_s

    settings, loaded = {}, client_settings(given)
    if tls_mode(loaded) != "off" and not loaded.tls_server_name:
        settings["tls_server_name"] = identity_of(parse_target(given.target), loaded)
    futures: list[Future[tuple[str, Answer | RpcError, float]]] = []
    bar = progress("servers", lambda: sum(each.done() for each in futures) / len(addresses))
    # The clients close first: after Ctrl-C that ends the calls for which the pool waits.
    with bar, ThreadPoolExecutor(AT_ONCE_MAX) as pool, ExitStack() as clients:
        for address in addresses:
            client = open_client(address, given, wire="prpc", retries_max=0, **settings)
            futures.append(pool.submit(timed, address, clients.enter_context(client)))
        return [each.result() for each in futures]
