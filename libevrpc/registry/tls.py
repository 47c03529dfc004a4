"""TLS to ZooKeeper, etcd, Consul and HTTP registries: its options, its sockets and its errors.

A connection to a registry belongs to one thread, so it is an `ssl.SSLSocket`, which `http.client`
and kazoo can read. Connections to centers are those of calls; see `libevrpc/net/tls.py`.
"""

import contextlib
import os
import socket
import ssl
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from libevrpc.clock import monotonic_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.credentials import Reloading, read_secrets
from libevrpc.config.derived import tls_mode
from libevrpc.errors import ConfigError, Errno
from libevrpc.net.tls import client_context
from libevrpc.observe.oneline import one_line
from libevrpc.registry.targets import TLS_OPTIONS, Target

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

ADD_TLS = "add tls_ca_file=/path or tls=required to the target's options"
MAY_NEED_TLS = f"if this port requires TLS, {ADD_TLS}"
"""The advice after a port has closed a plaintext connection."""
REFUSAL_WITHIN_S = 2.0
"""A connection that closes this soon after its handshake may have had its certificate refused.
With TLS 1.3, a client's handshake is over before the server has checked that certificate."""

_CONSUL_VARIABLES = {
    "tls_ca_file": "CONSUL_CACERT",
    "tls_cert_file": "CONSUL_CLIENT_CERT",
    "tls_key_file": "CONSUL_CLIENT_KEY",
    "tls_server_name": "CONSUL_TLS_SERVER_NAME",
}
"""Option -> the variable that Consul's own client reads for it (api/api.go)."""
_FILES = ("tls_ca_file", "tls_cert_file", "tls_key_file")
_CLOSED = (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError)

# These are the numbers X509_V_ERR_* of OpenSSL's x509_vfy.h.
_OUT_OF_DATE = (9, 10)
_WRONG_PURPOSE = 26
_WRONG_NAME = (62, 64)


def tls_of(target: Target, settings: ServerSettings | ClientSettings) -> RegistryTls | None:
    """Return the TLS that a target or `registry_tls` asks for; None: use plaintext.

    With that setting, the program's own files stand in for those that nothing else names.

    Raises:
        ConfigError: a file is missing or invalid, others may read the key, or a secret would
            travel in plaintext unasked.
    """
    given = {name: value for name, value in target.query.items() if name in TLS_OPTIONS}
    if given.get("tls") == "off":
        if len(given) > 1 or settings.registry_tls == "required":
            raise ConfigError(f"target {target.text!r}: tls=off contradicts its other TLS settings")
        return None
    if not given and settings.registry_tls != "required":
        _refuse_plaintext_secret(target, settings)
        return None
    variables = _consul_variables(given) if target.scheme == "consul" else {}
    options = given | variables
    options.pop("tls", None)
    own = _own_files(settings, options) if settings.registry_tls == "required" else {}
    try:
        return RegistryTls(**options, **own)
    except ConfigError as exc:
        sources = [_CONSUL_VARIABLES[name] for name in variables]
        sources += ["the program's TLS files"] if own else []
        source = f" (with {', '.join(sources)})" if sources else ""
        raise ConfigError(f"target {target.text!r}{source}: {exc}") from None


def _refuse_plaintext_secret(target: Target, settings: ServerSettings | ClientSettings) -> None:
    """Raise ConfigError if the target has a secret, and its program seems to expect TLS."""
    has_secret = "auth_file" in target.query or (target.scheme == "http" and settings.token_file)
    # Consul's client reads this variable with Go's strconv.ParseBool (api/api.go).
    by_consul = os.environ.get("CONSUL_HTTP_SSL", "").lower() in ("1", "t", "true")
    expects_tls = tls_mode(settings) != "off" or (by_consul and target.scheme == "consul")
    if has_secret and expects_tls and settings.registry_tls == "auto":
        raise ConfigError(
            f"target {target.text!r}: this program uses TLS, but would send this registry a secret"
            f" in plaintext; {ADD_TLS}, or tls=off if plaintext is acceptable"
        )


def _own_files(settings: ServerSettings | ClientSettings, named: Container[str]) -> dict[str, str]:
    """Return the program's files that a registry uses beside the `named` options.

    The CA stays unless another is named: the system's CAs would widen the trust unnoticed. A
    registry with files of its own may refuse the program's certificate, and does not get it.
    """
    has_files = any(name in named for name in _FILES)
    names = ("tls_ca_file",) if has_files else _FILES
    return {name: path for name in names if name not in named and (path := getattr(settings, name))}


def _consul_variables(given: Mapping[str, str]) -> dict[str, str]:
    """Return the options that Consul's variables add to those of a target."""
    taken = {*given, "tls_key_file"} if "tls_cert_file" in given else given  # they are one pair
    values = {name: os.environ.get(variable, "") for name, variable in _CONSUL_VARIABLES.items()}
    return {name: value for name, value in values.items() if value and name not in taken}


@dataclass(frozen=True)
class RegistryTls:
    """How to secure the connections to one registry. Thread-safe, and equal for equal options.

    Attributes:
        tls_ca_file: the issuers of the registry's certificates; empty: those of the system.
        tls_cert_file: the client certificate; empty: none.
        tls_key_file: its key; empty: the key is in `tls_cert_file`.
        tls_server_name: the name in the registry's certificates; empty: the host that is dialled.
        context: returns the context for the files as they are now.

    Raises:
        ConfigError: see `tls_of`.
    """

    tls_ca_file: str = ""
    tls_cert_file: str = ""
    tls_key_file: str = ""
    tls_server_name: str = ""
    context: Reloading[ssl.SSLContext] = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        """Check what may have come from a variable or a setting, and read the files."""
        name = self.tls_server_name
        if name and (error := TLS_OPTIONS["tls_server_name"](name)):
            raise ConfigError(f"tls_server_name = {name}: {error}")
        if self.tls_key_file and not self.tls_cert_file:
            raise ConfigError(f"tls_key_file = {self.tls_key_file}: it needs tls_cert_file")
        paths = self.tls_ca_file, self.tls_cert_file, self.tls_key_file
        object.__setattr__(self, "context", Reloading("registry certificate", paths, self._load))

    def _load(self) -> ssl.SSLContext:
        context = client_context(
            ClientSettings(
                tls_ca_file=self.tls_ca_file,
                tls_cert_file=self.tls_cert_file,
                tls_key_file=self.tls_key_file,
            )
        )
        if self.tls_cert_file:
            option = "tls_key_file" if self.tls_key_file else "tls_cert_file"
            read_secrets(getattr(self, option), option)
        context.sslsocket_class = RegistrySocket
        return context

    def wrap(self, sock: socket.socket, host: str) -> RegistrySocket:
        """Take over a socket that is connected to `host`; the caller calls `do_handshake` next.

        Raises:
            OSError: the socket is closed, and cannot be used.
        """
        name = (self.tls_server_name or host or "localhost").removesuffix(".")
        with sock:  # `wrap_socket` detaches it, so this closes it only after a failure
            secured = self.context().wrap_socket(
                sock, server_hostname=name, do_handshake_on_connect=False
            )
        assert isinstance(secured, RegistrySocket)
        secured.options = self
        return secured


class RegistrySocket(ssl.SSLSocket):
    """A TLS socket whose errors name the cause and the remedy, up to the registry's first answer.

    One thread, except `shutdown`. Such an error is an `OSError` with the number 1016.
    """

    options: RegistryTls
    _explains = True
    _shaken_s: float | None = None

    def do_handshake(self, block: bool = False) -> None:
        """See `ssl.SSLSocket`."""
        self._explained(super().do_handshake, block)
        self._shaken_s = monotonic_s()

    def send(self, data: Any, flags: int = 0) -> int:
        """See `ssl.SSLSocket`; `sendall` uses this too."""
        return self._explained(super().send, data, flags)

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        """See `ssl.SSLSocket`; `recv` and `recv_into` use this too."""
        received = self._explained(super().read, len, buffer)
        if not received and (cause := self._cause(ConnectionResetError())):
            raise _tls_error(cause)
        self._explains = False
        return received

    def shutdown(self, how: int) -> None:
        """End the reads and writes of the socket's thread.

        `SSLSocket.shutdown` drops TLS first, so that thread could send its request in plaintext.
        """
        self._explains = False
        socket.socket.shutdown(self, how)

    def _explained[Result](self, step: Callable[..., Result], *arguments: object) -> Result:
        try:
            return step(*arguments)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise
        except OSError as exc:
            if not (cause := self._cause(exc)):
                raise
            # A registry may also close a new connection because it has too many.
            is_dropped = isinstance(exc, _CLOSED) and self.cipher() is None
            raise _tls_error(cause, ConnectionResetError if is_dropped else OSError) from None

    def _cause(self, exc: OSError) -> str:
        """Return why TLS has failed, and what would be right; empty: TLS is not the cause."""
        if not self._explains:
            return ""
        if isinstance(exc, ssl.SSLCertVerificationError):
            return _refusal_of_registry(exc, self.options)
        reason = (getattr(exc, "reason", None) or "").lower().replace("_", " ")
        alert = reason.partition(" alert ")[2]
        if "certificate" in alert or alert in ("unknown ca", "decrypt error"):
            return f"the registry refuses this client ({alert}): {_client_advice(self.options)}"
        if isinstance(exc, TimeoutError):
            return (
                "" if self._shaken_s else "no handshake in time; is this the registry's TLS port?"
            )
        has_hello = self.cipher() is not None  # the registry's hello chooses the cipher
        if alert and not has_hello:
            return f"no common version or cipher ({alert}); the registry needs TLS 1.2 or later"
        if not has_hello:
            return (
                "the registry does not answer with TLS; use its TLS port or, if it has none and"
                " plaintext is acceptable, replace the target's tls options and registry_tls by"
                " the option tls=off"
            )
        # TLS 1.2 has no better alert than this one for a missing certificate.
        if not isinstance(exc, _CLOSED) and alert != "handshake failure":
            return reason or str(exc)
        if self._shaken_s and monotonic_s() - self._shaken_s > REFUSAL_WITHIN_S:
            return ""
        return (
            f"the registry ends the connection ({alert or 'without an answer'}), as it does to"
            f" refuse a client: {_client_advice(self.options)}"
        )


def _tls_error(cause: str, kind: type[OSError] = OSError) -> OSError:
    return kind(Errno.TLS, f"TLS: {one_line(cause)}")


def _refusal_of_registry(exc: ssl.SSLCertVerificationError, options: RegistryTls) -> str:
    """Return why the registry's certificate is refused, and what would be right."""
    if exc.verify_code in _WRONG_NAME:
        advice = "set the target's tls_server_name to a name in that certificate"
    elif exc.verify_code in _OUT_OF_DATE:
        advice = "renew it, or correct this host's clock"
    elif exc.verify_code == _WRONG_PURPOSE:
        advice = "it needs the extended key usage serverAuth"
    else:
        trusted = options.tls_ca_file or "the system's CAs"
        advice = f"set the target's tls_ca_file to the CA that has issued it, instead of {trusted}"
    return f"the registry's certificate is refused: {exc.verify_message.rstrip('.')}; {advice}"


def _client_advice(options: RegistryTls) -> str:
    """Return what is wrong with our certificate. Servers in Go and Java often do not send that."""
    path = options.tls_cert_file
    if not path:
        return "it has no certificate; set the target's tls_cert_file and tls_key_file"
    code, text = _verify_own_certificate(options)
    if code in _OUT_OF_DATE:
        return f"{path}: {text}; renew it, or correct this host's clock"
    if code == _WRONG_PURPOSE:
        return f"{path} is no client certificate; it needs the extended key usage clientAuth"
    return f"check that the registry trusts the CA that has issued {path}"


def _verify_own_certificate(options: RegistryTls) -> tuple[int, str]:
    """Return OpenSSL's number and text for what is wrong with our certificate; 0: nothing known.

    This shows it to a server in memory that trusts it, because `ssl` has no other public way to
    read the dates and the purpose of a certificate.
    """
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.verify_mode = ssl.CERT_REQUIRED
    server.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    requests, replies = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        server.load_verify_locations(options.tls_cert_file)
        for context in (client, server):
            context.load_cert_chain(options.tls_cert_file, options.tls_key_file or None, "")
        ends = client.wrap_bio(replies, requests), server.wrap_bio(requests, replies, True)
        for end in ends * 2:  # the client's second flight has its certificate
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except OSError as exc:  # the files may also have become unreadable
        return getattr(exc, "verify_code", 0), getattr(exc, "verify_message", "")
    return 0, ""
