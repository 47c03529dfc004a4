"""A center's page /server, which shows a server's /rpcz or /status as text or JSON.

A certificate from `libevrpc keygen` does not name its server's address, so a browser refuses a
direct link. The center reads the page instead, and tells the server for whom. It passes on no HTML,
because a server's scripts must not run as those of the center.
"""

import socket
import ssl
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from urllib.parse import parse_qsl, quote, urlencode

from center.serving.served_snapshot import ServedSnapshot
from libevrpc.clock import monotonic_s
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.client_settings import ClientSettings
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import SERVER_NAME, identity_in, parse_endpoint
from libevrpc.net.tls import client_context
from libevrpc.observe.oneline import one_line
from libevrpc.protocols.http.frame import PAGE_HEADERS
from libevrpc.protocols.http.messages import HttpLimits, HttpReply, HttpRequest
from libevrpc.protocols.http.pages import READER_HEADER
from libevrpc.protocols.http.report import filter_of
from libevrpc.registry.http_client import HttpClient, HttpError, Interrupter, Request

TIMEOUT_S = 3.0
"""For the whole exchange. A server waits up to a second for its other processes."""
LIMITS = HttpLimits(body_bytes_max=4 << 20)
_PAGES = "rpcz", "status"
_JSON, _TEXT = "application/json", "text/plain; charset=utf-8"
_WRONG_NAME = 62
"""X509_V_ERR_HOSTNAME_MISMATCH in OpenSSL's x509_vfy.h."""


def relayed_link(link: str) -> str:
    """Return the link to show for `//ADDRESS/PAGE`; empty if that page cannot be relayed.

    A link to a page of the center stays as it is.
    """
    if not link.startswith("//"):
        return link
    address, _, page = link[2:].partition("/")
    query = urlencode({"address": address, "page": page}, safe=":#")
    return f"server?{query}" * (page.partition("#")[0] in _PAGES)


@dataclass(frozen=True, slots=True)
class _ServerTls:
    """The TLS of an `HttpClient` whose server must have `name` in its certificate."""

    files: ClientSettings
    name: str

    def wrap(self, sock: socket.socket, host: str) -> ssl.SSLSocket:
        """Secure a connection. The files are read anew, as they may be renewed."""
        with sock:  # `wrap_socket` detaches it, so this closes it only after a failure.
            return client_context(self.files).wrap_socket(
                sock, server_hostname=self.name, do_handshake_on_connect=False
            )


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
        snapshot = self._snapshot()
        if page not in _PAGES or "/" in address or not snapshot.has_server(address):
            usage = "/server?address=HOST:PORT&page=rpcz, or page=status"
            return HttpReply.text(404, f"no such server or page; /cluster lists them: {usage}\n")
        wanted = filter_of(request)
        path = f"/{page}" + f"?filter={quote(wanted)}" * bool(wanted)
        direct = HttpReply(307, b"", (("Location", f"//{address}{path}"),))
        # The center's certificate must not admit a reader whom the server would turn away.
        if not request._certified_names_:
            return direct
        kind = _JSON if _JSON in request.head.headers.get("accept", "").lower() else _TEXT
        identity = identity_in(snapshot.tags_of(address))
        tls = _ServerTls(self._files, identity or SERVER_NAME)
        try:
            body = _fetch(address, tls, path, kind, request._certified_names_)
        except (HttpError, ConfigError) as error:
            if not identity and getattr(error.__context__, "verify_code", 0) == _WRONG_NAME:
                return direct  # A certificate from another authority names the server's host.
            text = f"this center cannot read https://{address}/{page}: {one_line(str(error))}\n"
            return HttpReply.text(502, text)
        return HttpReply(200, body, (("Content-Type", kind), *PAGE_HEADERS))


def _fetch(address: str, tls: _ServerTls, path: str, kind: str, names: tuple[str, ...]) -> bytes:
    """Return a page. It sends no token, which would count for the reader."""
    headers = {"Accept": kind, READER_HEADER: " ".join(map(quote, names))}
    by_s = monotonic_s() + TIMEOUT_S
    with closing(HttpClient(parse_endpoint(address), LIMITS, TIMEOUT_S, tls)) as client:
        answer = client.ask(Request("GET", path, headers), by_s, Interrupter())
    if answer.status != 200:
        hints = {401: "; it needs a token, so open it directly", 404: "; see monitor_pages"}
        raise HttpError(f"answers with status {answer.status}{hints.get(answer.status, '')}")
    return answer.body
