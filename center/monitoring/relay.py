"""A center's page /server, which shows a server's /rpcz or /status as text or JSON.

A certificate from `libevrpc keygen` does not name its server's address, so a browser refuses a
direct link. The center reads the page instead, and tells the server for whom. It passes on no HTML,
because a server's scripts must not run as those of the center.
"""

import socket
import ssl
from collections.abc import Callable
from contextlib import closing
from urllib.parse import parse_qsl, quote, urlencode

from center.serving.served_snapshot import ServedSnapshot
from libevrpc.clock import monotonic_s
from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.client_settings import ClientSettings
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import SERVER_NAME, parse_endpoint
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
    return f"server?{urlencode({'address': address, 'page': page}, safe=':')}" * (page in _PAGES)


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
        if page not in _PAGES or "/" in address or not self._snapshot().has_server(address):
            usage = "/server?address=HOST:PORT&page=rpcz, or page=status"
            return HttpReply.text(404, f"no such server or page; /cluster lists them: {usage}\n")
        wanted = filter_of(request)
        path = f"/{page}" + f"?filter={quote(wanted)}" * bool(wanted)
        direct = HttpReply(307, b"", (("Location", f"//{address}{path}"),))
        # The center's certificate must not admit a reader whom the server would turn away.
        if not request._certified_names_:
            return direct
        kind = _JSON if _JSON in request.head.headers.get("accept", "").lower() else _TEXT
        try:
            body = self._fetch(address, path, kind, request._certified_names_)
        except (HttpError, ConfigError) as error:
            if getattr(error.__context__, "verify_code", 0) == _WRONG_NAME:
                return direct  # A certificate from another authority names the server's host.
            text = f"this center cannot read https://{address}/{page}: {one_line(str(error))}\n"
            return HttpReply.text(502, text)
        return HttpReply(200, body, (("Content-Type", kind), *PAGE_HEADERS))

    def wrap(self, sock: socket.socket, host: str) -> ssl.SSLSocket:
        """Secure a connection of `HttpClient`. The files are read anew, as they may be renewed."""
        with sock:  # `wrap_socket` detaches it, so this closes it only after a failure.
            return client_context(self._files).wrap_socket(
                sock, server_hostname=SERVER_NAME, do_handshake_on_connect=False
            )

    def _fetch(self, address: str, path: str, kind: str, names: tuple[str, ...]) -> bytes:
        """Return a page. It sends no token, which would count for the reader."""
        headers = {"Accept": kind, READER_HEADER: " ".join(map(quote, names))}
        by_s = monotonic_s() + TIMEOUT_S
        with closing(HttpClient(parse_endpoint(address), LIMITS, TIMEOUT_S, self)) as client:
            answer = client.ask(Request("GET", path, headers), by_s, Interrupter())
        if answer.status != 200:
            hints = {401: "; it needs a token, so open it directly", 404: "; see monitor_pages"}
            raise HttpError(f"answers with status {answer.status}{hints.get(answer.status, '')}")
        return answer.body
