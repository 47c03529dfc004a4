"""TLS: contexts that follow their files, and sockets that encrypt through memory buffers.

`ssl.SSLSocket` does not fit: one thread reads a connection while others send on it, which OpenSSL
forbids (openssl-threads(7)), and it keeps decrypted bytes that epoll does not report.
"""

import contextlib
import logging
import os
import socket
import ssl
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from libevrpc.clock import monotonic_s, unix_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.credentials import Reloading
from libevrpc.config.textfile import cannot_read
from libevrpc.errors import ConfigError, Errno
from libevrpc.native import Lock, accelerated
from libevrpc.net.addresses import SERVER_NAME, Endpoint, host_of, identity_in
from libevrpc.net.certificates import Chain, chain_of_context, chain_of_file, handshake_in_memory
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.expiry import ExpiryWatch, expiry_metrics, warn_of_expiry
from libevrpc.net.pieces import slice_of
from libevrpc.net.switch_interval import Batch, run_batch
from libevrpc.observe.failure_counts import Cause, Failure, FailureCounts
from libevrpc.observe.metrics import Metric
from libevrpc.observe.oneline import one_line
from libevrpc.observe.throttle import Throttle
from libevrpc.system import system

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

log = logging.getLogger(__name__)

CHUNK_BYTES = 256 * 1024
"""Encrypted at a time, which bounds what a connection holds beyond its transport's limits."""
RECORD_BYTES = 16 * 1024
BATCH_BYTES_MIN = 2 * RECORD_BYTES
"""Fewer received bytes have too few records to gain from a `Batch`."""
HELLO = b"\x16\x03"
"""How a handshake record begins (RFC 8446, 5.1)."""
_NO_TLS = (
    "the server does not answer with TLS; is its tls_cert_file set? For a center, use the client"
    " port and not the peer port, or write registry_tls = off if the centers have no TLS"
)
_CAUSES = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the server requires a certificate; set tls_cert_file",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the client has sent no certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "the peer does not trust the issuer of our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the peer finds our certificate expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the peer refuses our certificate, as for a wrong name",
    "WRONG_VERSION_NUMBER": _NO_TLS,
}
_HINTS = {
    **dict.fromkeys((18, 19, 20, 21), "; its issuer is unknown: see tls_ca_file"),
    **dict.fromkeys((62, 64), "; see tls_server_name, and for dns:// tls_dns_identity"),
}
"""By X509_V_ERR_* of OpenSSL's x509_vfy.h."""


def _error(exc: OSError) -> OSError:
    """Return the failure of a handshake or a record with one clear line."""
    if isinstance(exc, ssl.SSLCertVerificationError):
        cause = exc.verify_message.rstrip(".") + _HINTS.get(exc.verify_code, "")
        text = f"the peer's certificate is refused: {cause}"
    elif isinstance(exc, ssl.SSLError):
        reason = getattr(exc, "reason", None) or str(exc)
        text = _CAUSES.get(reason) or reason.lower().replace("_", " ")
    else:
        text = "no handshake within connect_timeout_s" if isinstance(exc, TimeoutError) else _NO_TLS
    return OSError(Errno.TLS, f"TLS: {one_line(text)}")


class TlsSocket(socket.socket):
    """Takes over a connected socket. One thread may receive while another one sends.

    Without a time-out, `recv` returns all that it can decrypt, even if that is more than it was
    asked for.

    Attributes:
        tls, incoming, outgoing: OpenSSL's connection and its buffers, under `tls_lock`.
        cipher: `tls`, or the object in C to which its `read` and `write` only pass their arguments.
        order_lock: keeps the records in order, and covers the next two.
        records: that the kernel had no room for.
        owed: 1 while their last byte counts as unsent; see `send`.
        at_record: the handshake is over, and the next bytes begin a record.
        plaintext: the peer uses no TLS, and all bytes pass unchanged; see `AcceptedSocket`.
    """

    __slots__ = (
        "__dict__", "at_record", "cipher", "incoming", "order_lock", "outgoing", "owed",
        "plaintext", "records", "tls", "tls_lock",
    )  # fmt: skip

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, name: str | None) -> None:
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, name is None, name)
        kind = type(self.tls)  # a subclass may have replaced the two methods
        is_usual = kind.read is ssl.SSLObject.read and kind.write is ssl.SSLObject.write
        self.cipher = getattr(self.tls, "_sslobj", self.tls) if is_usual else self.tls
        super().__init__(fileno=sock.detach())
        self.setblocking(False)
        self.tls_lock = Lock()
        self.order_lock = Lock()
        self.records: bytes | memoryview = b""
        self.owed = 0
        self._shaken = False
        self._peer_closed = False
        self._was_contended = False
        self.at_record = False
        self.plaintext = False

    def shake_hands(self, until_s: float) -> None:
        """Do a client's handshake. Blocks."""
        data = b""
        while True:
            self.settimeout(max(0.001, until_s - monotonic_s()))
            self._decrypt(data)
            if self._shaken:
                self.setblocking(False)
                return
            if not (data := super().recv(RECORD_BYTES)):
                raise ConnectionResetError

    def peer_names(self) -> tuple[str, ...]:
        """Return the URIs and host names of the peer's certificate; else its common name."""
        with self.tls_lock:
            found: Any = (self.tls.getpeercert() if self._shaken else None) or {}
        return _names_in(found)

    @accelerated
    def recv(self, size: int, flags: int = 0, /) -> bytes:
        """See the class."""
        if self._was_contended:
            return run_batch(self._recv_contended, size)
        while not self._peer_closed and (data := super().recv(max(size, RECORD_BYTES))):
            if plain := self.decrypt(data):
                return plain
            if not self.gettimeout() and not self._peer_closed:
                raise BlockingIOError
        return b""

    def _recv_contended(self, size: int, batch: Batch) -> bytes:
        """Do `recv` with a short interval from its start, which saves two waits for each read."""
        self._was_contended = False
        if not self.gettimeout():  # else it would stay short while the socket blocks
            batch.shorten()
        return self.recv(size)

    def decrypt(self, data: bytes) -> bytes:
        """Take what has arrived, and return the plaintext that is complete now."""
        try:
            return self._decrypt(data) if self._shaken else self._begin(data)
        except ssl.SSLError as exc:
            return self.fail(exc)

    def fail(self, error: ssl.SSLError) -> bytes:
        """Raise the error of a record or of the handshake with its cause."""
        raise _error(error) from None

    def _begin(self, data: bytes) -> bytes:
        """Take bytes that arrive before the handshake is over."""
        return self._decrypt(data)

    def _decrypt(self, data: bytes, batch: Batch | None = None) -> bytes:
        if len(data) >= BATCH_BYTES_MIN and batch is None:
            return run_batch(self._decrypt, data)
        parts = []
        try:
            with self.tls_lock:
                self.at_record = False
                self.incoming.write(data)
                if not self._shaken:
                    self.tls.do_handshake()
                    self._shaken = True
                while self.incoming.pending and not self._peer_closed:
                    if batch is not None:
                        batch.step()
                    parts.append(self.tls.read(RECORD_BYTES))
                    self._peer_closed = not parts[-1]
                self.at_record = not self._peer_closed
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self._peer_closed = True
        finally:
            if batch is not None:
                self._was_contended = batch.is_contended()
            if self.outgoing.pending:  # the handshake, an alert or a new key
                with self.order_lock, contextlib.suppress(OSError):
                    self._flush(b"")
        return b"".join(parts)

    @accelerated
    def send(self, data: Any, flags: int = 0, /) -> int:
        """Encrypt and send as much as the kernel takes; the next call must go on from there.

        While a part of the records waits, their last byte counts as unsent. So the caller comes
        back when the socket is writable, and needs no knowledge of this buffer.
        """
        if self.plaintext:
            return super().send(data)
        with self.order_lock:
            if self.records and not self._flush(b""):
                raise BlockingIOError
            if len(data) > CHUNK_BYTES:  # `ssl` encrypts a whole chunk in one step
                return run_batch(self._send_chunks, data)
            return self._send_chunks(data, None)

    def _send_chunks(self, data: Any, batch: Batch | None) -> int:
        """Do `send` once no records wait. Under `order_lock`."""
        taken = self.owed
        self.owed = 0
        while taken < len(data):
            if batch is not None:
                batch.step()
            chunk = slice_of(data, taken, taken + CHUNK_BYTES)
            taken += len(chunk)
            if not self._flush(chunk):
                self.owed = 1
                return taken - 1
        return taken

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        """Send a greeting on a socket with a time-out."""
        while data:
            data = data[self.send(data) :]

    def sendmsg(self, buffers: Iterable[Any], *ignored: Any) -> int:
        """See `send`."""
        return self.send(b"".join(buffers))

    def shutdown(self, how: int, /) -> None:
        """Send close_notify, which shows that nothing is cut off (RFC 8446, 6.1), and shut down."""
        if self._shaken and not self.records:
            with self.tls_lock, contextlib.suppress(ssl.SSLError):
                self.tls.unwrap()
            with self.order_lock, contextlib.suppress(OSError):
                self._flush(b"")
        super().shutdown(how)

    def _flush(self, plain: bytes | memoryview) -> bool:
        """Encrypt `plain` and send all records; return False if some wait. Under `order_lock`."""
        with self.tls_lock:
            while plain and (written := self.tls.write(plain)) < len(plain):
                plain = slice_of(plain, written)
            records: bytes | memoryview = self.outgoing.read()
        if self.records:
            records = b"".join((self.records, records)) if records else self.records
        try:
            while records and (sent := super().send(records)) < len(records):
                records = slice_of(records, sent)
        except BlockingIOError:
            self.records = records
            return False
        self.records = b""
        return True


class AcceptedSocket(TlsSocket):
    """A server's end, which finds out from the first bytes whether the client uses TLS.

    Attributes:
        handshake_s: when the client last sent a part of its handshake.
        has_failed: that handshake has failed.
    """

    def __init__(
        self, sock: socket.socket, context: ssl.SSLContext, server: ServerTls, peer: str
    ) -> None:
        super().__init__(sock, context, None)
        self._server = server
        self._peer = peer
        self._first: bytes | None = b""
        self.has_failed = False
        self.handshake_s = -inf

    def _begin(self, data: bytes) -> bytes:
        if self._first is not None:
            self._first += data
            data = self._first
            if len(data) < len(HELLO):
                return b""
            self._first = None
            self.plaintext = not data.startswith(HELLO)
        if self.plaintext:
            return data
        if self.has_failed:
            return b""
        self.handshake_s = monotonic_s()
        return self._decrypt(data)

    def fail(self, error: ssl.SSLError) -> bytes:
        """See `TlsSocket.fail`; a failed handshake is only logged."""
        self._server.warn(self._peer, str(_error(error).strerror), is_refusal=not self._shaken)
        if self._shaken:
            return super().fail(error)
        # Read on until the client closes: a reset would destroy the alert on its way there.
        self.has_failed = True
        self.shutdown(socket.SHUT_WR)
        return b""


class _Loaded(NamedTuple):
    """A context and the periods of its certificates; None if only the program knows them."""

    context: ssl.SSLContext
    chain: Chain | None


class ServerTls:
    """The TLS of one server. Thread-safe.

    Args:
        alpn: the protocols to offer, the preferred one first; empty: as `alpn_names` has them.
        chain: the certificates of the given context, if the caller knows them.

    Raises:
        ConfigError: a file or the context is wrong.
    """

    def __init__(
        self,
        settings: ServerSettings,
        given: ssl.SSLContext | None,
        alpn: Sequence[str] = (),
        chain: Chain | None = None,
    ) -> None:
        if given is None and not settings.tls_cert_file:
            raise ConfigError(f"tls = {settings.tls}: needs tls_cert_file, or an ssl_context")
        self.required = settings.tls != "optional"
        self._loaded = _contexts(settings, given, ssl.PROTOCOL_TLS_SERVER, alpn, chain)
        self.expiry = ExpiryWatch(settings.tls_cert_file if given is None else "", self.chain)
        wish = settings.tls_client_cert
        asks = bool(settings.tls_ca_file) if wish == "auto" else wish != "off"
        least = ssl.CERT_OPTIONAL if wish == "optional" else ssl.CERT_REQUIRED
        if asks and self.context().verify_mode < least:
            needed = f"verify_mode in the ssl_context ({least.name})" if given else "tls_ca_file"
            raise ConfigError(f"tls_client_cert = {wish}: needs {needed}, or write off")
        if not self.required and self.context().verify_mode == ssl.CERT_REQUIRED:
            log.warning("tls = optional: clients that use plaintext need no certificate")
        self._warnings: defaultdict[str, Throttle] = defaultdict(Throttle)
        self.failures = FailureCounts()

    @property
    def authenticates(self) -> bool:
        """True if every client must have a certificate."""
        return self.required and self.context().verify_mode == ssl.CERT_REQUIRED

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection."""
        return self._loaded().context

    def chain(self) -> Chain:
        """Return the periods of the certificates on which a new connection depends."""
        context, chain = self._loaded()
        # The result is not kept, since a program may load another certificate into its context.
        return chain_of_context(context) if chain is None else chain

    def accept(self, sock: socket.socket, peer: str) -> AcceptedSocket | None:
        """Return the socket to use instead of an accepted one; None: its port has no TLS."""
        context, chain = self._loaded()
        if chain is not None:  # else the check would cost a second handshake
            self.expiry.check(chain)
        return AcceptedSocket(sock, context, self, peer)

    def metrics(self) -> Iterable[Metric]:
        """Return the metrics of the certificate."""
        chain = self.chain()
        self.expiry.check(chain)
        return expiry_metrics(chain)

    def watch(self, loop: EventLoop) -> None:
        """Warn from now on when the certificate is near its end. Called once, at the start."""
        self.expiry.start(loop)

    def warn(self, peer: str, cause: str, is_refusal: bool = False) -> None:
        """Log a failure, unless its cause was logged recently. OpenSSL has a fixed set of them.

        Args:
            is_refusal: it has turned a caller away, and so counts for the trouble list.
        """
        if is_refusal:
            detail = cause.removeprefix("TLS: ").partition(": use https")[0]
            self.failures.add(Failure("", "", Cause.REFUSED, "TLS", False, detail, host_of(peer)))
        if self._warnings[cause].due(monotonic_s()):
            log.warning("refused peer=%s: %s", peer, cause)


_NO_CHECK_TIME = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME in OpenSSL's x509_vfy.h. An expired certificate may yet be renewed."""


class ClientTls:
    """The TLS of outgoing connections; see `DialOptions.secure`. Thread-safe.

    Args:
        settings: name the files.
        given: a context to use instead.
        name: that certificates must have; empty: the endpoint's `dns_name`, else its host.

    Raises:
        ConfigError: a file or the context is wrong.
    """

    def __init__(
        self,
        settings: ClientSettings | ServerSettings,
        given: ssl.SSLContext | None = None,
        name: str = "",
    ) -> None:
        self._loaded = _contexts(settings, given, ssl.PROTOCOL_TLS_CLIENT)
        self._cert_file = settings.tls_cert_file
        self._name = name
        if given is not None and settings.tls_ca_file and given.verify_mode == ssl.CERT_NONE:
            raise ConfigError(
                f"tls_ca_file = {settings.tls_ca_file}: the ssl_context replaces it and checks no"
                " certificate; set its verify_mode, or leave one of the two out"
            )
        if given is not None and name and not given.check_hostname:  # it still serves for SNI
            log.warning("tls_server_name is not checked: the ssl_context has check_hostname off")

    def __call__(self, sock: socket.socket, endpoint: Endpoint, timeout_s: float) -> socket.socket:
        """Shake hands, and return the socket to use instead. Blocks.

        Raises:
            OSError: 1016, with the cause; the socket is closed.
        """
        name = (self._name or endpoint.dns_name or endpoint.host or "localhost").removesuffix(".")
        try:
            context, chain = self._loaded()
            warn_of_expiry(self._cert_file, chain or (), unix_s())
            secured = TlsSocket(sock, context, name)
            sock = secured
            secured.shake_hands(monotonic_s() + timeout_s)
        except (OSError, ValueError) as exc:
            sock.close()
            raise _error(exc if isinstance(exc, OSError) else ssl.SSLError(0, str(exc))) from None
        # All servers from `keygen` pass the check above. Other certificates, such as a proxy's, do
        # not follow that scheme.
        if identity := identity_in(endpoint.tags):
            names = secured.peer_names()
            if SERVER_NAME in names and identity not in names:
                secured.close()
                text = f"the server has the identity {names[0]}, but {identity} has registered here"
                raise OSError(Errno.TLS, f"TLS: {one_line(text)}")
        return secured


def _contexts(
    settings: ClientSettings | ServerSettings,
    given: Any,
    protocol: Any,
    alpn: Sequence[str] = (),
    given_chain: Chain | None = None,
) -> Reloading[_Loaded]:
    """Return what returns the context for each new connection."""

    def read() -> _Loaded:
        context = _load(settings, protocol, alpn)
        return _Loaded(context, chain_of_file(settings.tls_cert_file, settings.tls_ca_file))

    if given is None:
        paths = settings.tls_cert_file, settings.tls_key_file, settings.tls_ca_file
        return Reloading("certificate", paths, read)
    if not isinstance(given, ssl.SSLContext) or given.protocol not in (protocol, ssl.PROTOCOL_TLS):
        raise ConfigError(f"argument ssl_context: must be an ssl.SSLContext({protocol.name})")
    return Reloading("certificate", (), lambda: _Loaded(given, given_chain))


def _names_in(certificate: Any) -> tuple[str, ...]:
    other = certificate.get("subjectAltName", ())
    names = [name for wanted in ("URI", "DNS") for kind, name in other if kind == wanted]
    subject = (pair for part in certificate.get("subject", ()) for pair in part)
    return tuple(names or (name for kind, name in subject if kind == "commonName"))


def own_names(settings: ServerSettings, host: str) -> tuple[tuple[str, ...], str]:
    """Return the names in a server's certificate, and the one that its replicas' must have.

    The second is empty if the certificate covers the server's own `host`, so theirs do likewise.

    Raises:
        ConfigError: a file is wrong.
    """
    server = _load(settings, ssl.PROTOCOL_TLS_SERVER)
    server.verify_mode = ssl.CERT_NONE
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.load_verify_locations(settings.tls_cert_file)
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    if (shaken := handshake_in_memory(client, server, host or "localhost")) is not None:
        return _names_in(shaken.getpeercert()), ""
    client.check_hostname = False
    shaken = handshake_in_memory(client, server)
    names = () if shaken is None else _names_in(shaken.getpeercert())
    return names, next((name for name in names if ":" not in name and "*" not in name), "")


def accepts_itself(settings: ServerSettings, name: str) -> bool:
    """Return whether a server could dial a replica that has the same files, and this name."""
    client = _load(settings, ssl.PROTOCOL_TLS_CLIENT)
    server = _load(settings, ssl.PROTOCOL_TLS_SERVER)
    return handshake_in_memory(client, server, name, mutual=True) is not None


def client_context(settings: ClientSettings) -> ssl.SSLContext:
    """Return a client's context for the files that the settings name, as they are now.

    Raises:
        ConfigError: a file is wrong.
    """
    return _load(settings, ssl.PROTOCOL_TLS_CLIENT)


def alpn_names(wires: Collection[str]) -> list[str]:
    """Return what a server with these protocols offers by ALPN, the preferred name first.

    Proxies such as Traefik offer both versions of HTTP, and can pass gRPC on only over h2. The name
    baidu_std is brpc's for PRPC.
    """
    return ["h2"] * ("grpc" in wires or "all" in wires) + ["http/1.1", "baidu_std"]


def context_of_pem(texts: Mapping[str, bytes], protocol: Any, **settings: str) -> ssl.SSLContext:
    """Return the context that these settings make if `texts` are the contents of their files.

    Raises:
        TypeError: a text is not bytes.
        ValueError: a text is invalid.
    """
    kind: Any = ClientSettings
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        from libevrpc.config.server_settings import ServerSettings  # A client loads none of these.

        kind = ServerSettings
    with contextlib.ExitStack() as files:
        for name, text in texts.items():  # `ssl` reads keys only from files
            if not isinstance(text, bytes | bytearray):
                raise TypeError("keys and certificates are given as bytes: read their files")
            settings[name] = files.enter_context(system.private_file(bytes(text)))
        try:
            return _load(kind(**settings), protocol)
        except ConfigError as exc:
            place, _, cause = str(exc).partition(": ")
            part = "root_certificates" if "tls_ca_file" in place else "key and certificate chain"
            swapped = b"PRIVATE KEY" not in texts.get("tls_key_file", b"PRIVATE KEY")
            hint = "; the key comes first in its pair" * swapped
            raise ValueError(f"{part}: {cause}{hint}") from None


def _load(
    settings: ClientSettings | ServerSettings, protocol: Any, alpn: Sequence[str] = ()
) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)  # TLS 1.2 or later
    context.options |= ssl.OP_NO_RENEGOTIATION
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.set_alpn_protocols(alpn or alpn_names(getattr(settings, "wires", ())))
    elif getattr(settings, "wire", "") == "grpc":
        context.set_alpn_protocols(["h2"])
    cert = settings.tls_cert_file
    key = settings.tls_key_file
    issuers = settings.tls_ca_file
    place = f"tls_ca_file = {issuers}"
    try:
        if issuers:
            context.load_verify_locations(issuers)
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an anchor need not be a root
        place = f"tls_cert_file = {cert}" + (f", tls_key_file = {key}" if key else "")
        if cert:
            context.load_cert_chain(cert, key or None, password="")  # never ask at the terminal
    except ssl.SSLError as exc:
        right = "it needs its key, without a password, and " * place.startswith("tls_cert")
        right += "must be PEM text in ASCII with LF or CRLF"
        mismatch = exc.reason == "KEY_VALUES_MISMATCH"
        raise ConfigError(
            f"{place}: {'the key is of another certificate' if mismatch else right}"
        ) from None
    except OSError as exc:
        # OpenSSL does not say which of the files it could not read.
        for name in ("tls_ca_file", "tls_cert_file", "tls_key_file"):
            path = getattr(settings, name)
            if path and (os.path.isdir(path) or not os.access(path, os.R_OK)):
                raise ConfigError(f"{name} = {path}: {cannot_read(path, exc)}") from None
        raise ConfigError(f"{place}: cannot read it: {exc.strerror}") from None
    if protocol is ssl.PROTOCOL_TLS_CLIENT:
        if not issuers:
            context.load_default_certs()
    elif not isinstance(settings, ClientSettings) and issuers:
        modes = {"optional": ssl.CERT_OPTIONAL, "off": ssl.CERT_NONE}
        context.verify_mode = modes.get(settings.tls_client_cert, ssl.CERT_REQUIRED)
    return context
