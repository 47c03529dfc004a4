"""A center's page /server, which shows a server's /rpcz or /status.

A certificate from `libevrpc keygen` does not name its server's address, so a browser refuses a
direct link. The center reads the page instead, and tells the server for whom.
"""

from __future__ import annotations

import json
import re
import socket
import ssl
from collections.abc import Callable
from contextlib import closing
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

from center.serving.served_snapshot import ServedSnapshot
from libevrpc.clock import monotonic_s
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.client_settings import ClientSettings
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import SERVER_NAME, parse_endpoint
from libevrpc.net.tls import client_context
from libevrpc.observe.oneline import one_line
from libevrpc.protocols.http.messages import HttpLimits, HttpReply, HttpRequest
from libevrpc.protocols.http.pages import READER_HEADER
from libevrpc.protocols.http.report import Lines, Link, Report, Table, filter_of, render
from libevrpc.registry.http_client import HttpClient, HttpError, Interrupter, Request

TIMEOUT_S = 3.0
"""For the whole exchange. A server waits up to a second for its other processes."""
LIMITS = HttpLimits(body_bytes_max=4 << 20)
_TITLES = {"rpcz": "Recent calls of", "status": "Server"}
_NOTES = {
    "running_calls": "With access rules, only the server's admins see stacks and error texts.",
    **dict.fromkeys(("failed_calls", "slow_calls"), "These are only the latest calls."),
}
_WRONG_NAME = 62
"""X509_V_ERR_HOSTNAME_MISMATCH in OpenSSL's x509_vfy.h."""


def relayed_link(link: str) -> str:
    """Return the link to show for `//ADDRESS/PAGE`; empty if that page cannot be relayed.

    A link to a page of the center stays as it is.
    """
    if not link.startswith("//"):
        return link
    address, _, page = link[2:].partition("/")
    return f"server?{urlencode({'address': address, 'page': page}, safe=':')}" * (page in _TITLES)


class Relay:
    """See the module. Thread-safe."""

    def __init__(self, settings: CenterSettings, snapshot: Callable[[], ServedSnapshot]) -> None:
        names = "tls_ca_file", "tls_cert_file", "tls_key_file"
        self._files = ClientSettings(**{name: getattr(settings, name) for name in names})
        self._snapshot = snapshot

    def page(self, request: HttpRequest) -> HttpReply:
        """Return the server's page that the query names. Blocks."""
        query = dict(parse_qsl(request.head.query))
        address, page = query.get("address", ""), query.get("page", "")
        if page not in _TITLES or "/" in address or not self._snapshot().has_server(address):
            usage = "/server?address=HOST:PORT&page=rpcz, or page=status"
            return HttpReply.text(404, f"no such server or page; /cluster lists them: {usage}\n")
        wanted = filter_of(request)
        path = f"/{page}" + f"?filter={quote(wanted)}" * bool(wanted)
        direct = HttpReply(307, b"", (("Location", f"//{address}{path}"),))
        # The center's certificate must not admit a reader whom the server would turn away.
        if not request._certified_names_:
            return direct
        try:
            report = _report_of(
                self._fetch(address, path, request._certified_names_), address, page
            )
        except (HttpError, ConfigError, ValueError, RecursionError) as error:
            if getattr(error.__context__, "verify_code", 0) == _WRONG_NAME:
                return direct  # A certificate from another authority names the server's host.
            text = f"this center cannot read https://{address}/{page}: {one_line(str(error))}\n"
            return HttpReply.text(502, text)
        return render(request, report, ["cluster"])

    def wrap(self, sock: socket.socket, host: str) -> ssl.SSLSocket:
        """Secure a connection of `HttpClient`. The files are read anew, as they may be renewed."""
        with sock:  # `wrap_socket` detaches it, so this closes it only after a failure.
            return client_context(self._files).wrap_socket(
                sock, server_hostname=SERVER_NAME, do_handshake_on_connect=False
            )

    def _fetch(self, address: str, path: str, names: tuple[str, ...]) -> Any:
        """Return the JSON of a page. It sends no token, which would count for the reader."""
        headers = {"Accept": "application/json", READER_HEADER: " ".join(map(quote, names))}
        by_s = monotonic_s() + TIMEOUT_S
        with closing(HttpClient(parse_endpoint(address), LIMITS, TIMEOUT_S, self)) as client:
            answer = client.ask(Request("GET", path, headers), by_s, Interrupter())
        if answer.status != 200:
            hints = {401: "; it needs a token, so open it directly", 404: "; see monitor_pages"}
            raise HttpError(f"answers with status {answer.status}{hints.get(answer.status, '')}")
        return json.loads(answer.body)


def _report_of(page_json: Any, address: str, page: str) -> Report:
    """Return the report that a server has sent as JSON; raise ValueError if it is none."""
    facts, tables = {}, []
    for name, value in _fields_of(page_json).items():
        if isinstance(value, list):
            rows = [_fields_of(each) for each in value]
            columns = list(rows[0]) if rows else []
            cells = [[_cell_of(column, row.get(column)) for column in columns] for row in rows]
            note = _NOTES.get(name, "")
            tables.append(Table(name, " ".join(columns), cells, note, alarms=["STUCK"]))
        else:
            facts[name] = value
    other = "status" if page == "rpcz" else "rpcz"
    facts["see_also"] = Link(other, relayed_link(f"//{address}/{other}"))
    return Report(f"{_TITLES[page]} {address}", facts, tables, {"address": address, "page": page})


def _fields_of(value: Any) -> dict[str, Any]:
    """Return a JSON object. Its keys are checked, because `render` trusts them in attributes."""
    if not (isinstance(value, dict) and value and all(re.fullmatch(r"\w+", key) for key in value)):
        raise ValueError("the answer is not the JSON of a page")
    return value


def _cell_of(column: str, value: Any) -> Any:
    if not isinstance(value, list):
        return value
    return (Lines if column == "stack" else tuple)(map(str, value))
