"""The client of a command, with the options that its command line gives."""

import argparse
from typing import Any

from libevrpc import RpcClient
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.loading import load_settings


def open_client(target: str, given: argparse.Namespace, **settings: Any) -> RpcClient:
    """Return a client with the options that `add_client_arguments` has added, and `settings`."""
    return RpcClient(target, config=given.config, **_options(given) | settings)


def client_settings(given: argparse.Namespace) -> ClientSettings:
    """Return the settings of such a client."""
    return load_settings(ClientSettings, config=given.config, arguments=_options(given))


def _options(given: argparse.Namespace) -> dict[str, Any]:
    return {"timeout_s": given.timeout, "token_file": given.token_file}
