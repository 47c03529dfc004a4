"""Read the periods and names of our own certificates. `ssl` shows only those of a peer's."""

import binascii
import contextlib
import os
import re
import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from libevrpc.net.addresses import SERVER_NAME, is_host_name

# RFC 7468, 2 and 5.1. OpenSSL also takes a byte order mark and its own label TRUSTED CERTIFICATE.
_PEM_BLOCK = re.compile(
    rb"^(?:\xef\xbb\xbf)?-----BEGIN (X509 |TRUSTED |)CERTIFICATE-----([^-]*)-----END ", re.MULTILINE
)
_TIME = re.compile(rb"(\d{4})(\d\d)(\d\d)(\d\d)(\d\d)(\d\d)Z")
_VERSION_TAG = 0xA0
_EXTENSIONS_TAG = 0xA3
_DNS_NAME_TAG = 0x82
_ALTERNATIVE_NAMES_ID = b"\x55\x1d\x11"
"""The object identifier 2.5.29.17."""
_UTC_TIME_TAG = 0x17
_LONG_FORM = 0x80


class Validity(NamedTuple):
    """The period of one certificate, in seconds since 1970."""

    start_s: int
    end_s: int


class Authority(Validity):
    """The period of a certificate in the CA file `path`."""

    path: str


Chain = tuple[Validity, ...]
"""The periods of the certificates that are sent together, and perhaps that of their `Authority`."""


class _Certificate(NamedTuple):
    issuer: bytes
    validity: Validity
    subject: bytes
    later_fields: bytes


def chain_of_pem(text: bytes) -> Chain:
    """Return the periods of the certificates that OpenSSL sends from this text. Never raises.

    A certificate whose dates cannot be read is left out.
    """
    return tuple(each.validity for each in _certificates(text))


def chain_of_file(path: str, ca_path: str = "") -> Chain:
    """Return `chain_of_pem` of a file, and the period of the authority that counts in a CA file.

    That is the chain's issuer, or else the one that ends last. Bundles keep expired roots, and
    the old authority stays for a while after a rotation.
    """
    sent, trusted = _certificates(_read(path)), _certificates(_read(ca_path), is_sent=False)
    chain = tuple(each.validity for each in sent)
    if not trusted:
        return chain
    # OpenSSL stops at the first trusted issuer (X509_V_FLAG_TRUSTED_FIRST), so later ones may end.
    issuers = ([ca for ca in trusted if ca.subject == each.issuer] for each in sent)
    last = max(next(filter(None, issuers), trusted), key=lambda each: each.validity.end_s)
    authority = Authority(*last.validity)
    authority.path = ca_path
    return (*chain, authority)


def identity_of_file(path: str) -> str:
    """Return the first other host name of a certificate with SERVER_NAME, or "". Never raises."""
    names: list[str] = []
    with contextlib.suppress(ValueError, LookupError):
        names += _host_names(_certificates(_read(path))[0])
    others = (each for each in names if each != SERVER_NAME and is_host_name(each))
    return next(others, "") if SERVER_NAME in names else ""


def _host_names(certificate: _Certificate) -> Iterator[str]:
    """Yield the host names among the alternative names (RFC 5280, 4.1 and 4.2.1.6)."""
    _, extensions, _ = _split(dict(_values(certificate.later_fields))[_EXTENSIONS_TAG])
    for _, extension in _values(extensions):
        (_, kind), *_, (_, value) = _values(extension)
        if kind == _ALTERNATIVE_NAMES_ID:
            names = _values(_split(value)[1])
            yield from (name.decode("ascii") for tag, name in names if tag == _DNS_NAME_TAG)


def _read(path: str) -> bytes:
    with contextlib.suppress(OSError):
        if os.path.isfile(path):  # OpenSSL has emptied a pipe, and a second read could block
            return Path(path).read_bytes()
    return b""


def _certificates(text: bytes, *, is_sent: bool = True) -> list[_Certificate]:
    found = []
    for number, (label, encoded) in enumerate(_PEM_BLOCK.findall(text)):
        # In a chain, OpenSSL skips that label after the first block.
        if not (is_sent and number and label == b"TRUSTED "):
            with contextlib.suppress(ValueError):
                found.append(_parsed(binascii.a2b_base64(encoded)))
    return found


def chain_of_context(context: ssl.SSLContext) -> Chain:
    """Return the period of a server's own certificate, as a handshake in memory shows it.

    The result is empty if the context has an `sni_callback`, or if it requires client certificates
    and allows only TLS 1.2.
    """
    if context.sni_callback is not None:  # the program chooses a certificate for each client
        return ()
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    trusting.verify_mode = ssl.CERT_NONE
    client = handshake_in_memory(trusting, context)
    with contextlib.suppress(ValueError):
        return (_parsed((client and client.getpeercert(binary_form=True)) or b"").validity,)
    return ()


def handshake_in_memory(
    trusting: ssl.SSLContext, context: ssl.SSLContext, host: str | None = None, mutual: bool = False
) -> ssl.SSLObject | None:
    """Return a client's end after a handshake with a server's `context`; None if that fails.

    If it is `mutual`, the server has to accept the client's certificate too.
    """
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    with contextlib.suppress(OSError, ValueError):  # as when TLS 1.2 needs a client's certificate
        client = trusting.wrap_bio(to_client, to_server, server_hostname=host)
        server = context.wrap_bio(to_server, to_client, server_side=True)
        for side in (client, server, client, server):  # at most two round trips (RFC 8446, 2.1)
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
                if side is client:
                    break
        client.do_handshake()
        if mutual:
            server.do_handshake()
        return client
    return None


def _parsed(certificate: bytes) -> _Certificate:
    """Return the names and period of a certificate in DER (RFC 5280, 4.1), or raise ValueError."""
    _, signed, _ = _split(certificate)
    _, fields, _ = _split(signed)
    has_version = fields.startswith(bytes([_VERSION_TAG]))
    for _ in range(has_version + 3):  # then the serial number, the algorithm and the issuer
        _, issuer, fields = _split(fields)
    _, times, fields = _split(fields)
    _, subject, fields = _split(fields)
    start_tag, start, times = _split(times)
    end_tag, end, _ = _split(times)
    validity = Validity(_seconds(start_tag, start), _seconds(end_tag, end))
    return _Certificate(issuer, validity, subject, fields)


def _values(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and contents of each value."""
    while data:
        tag, contents, data = _split(data)
        yield tag, contents


def _split(data: bytes) -> tuple[int, bytes, bytes]:
    """Return the tag and contents of the first value, and the bytes after it (X.690, 8.1)."""
    tag, length = data[:2]
    start = 2
    if length >= _LONG_FORM:
        start += length - _LONG_FORM
        length = int.from_bytes(data[2:start], "big")
    return tag, data[start : start + length], data[start + length :]


def _seconds(tag: int, text: bytes) -> int:
    """Return a UTCTime or GeneralizedTime (RFC 5280, 4.1.2.5) as seconds since 1970."""
    if tag == _UTC_TIME_TAG:
        text = (b"19" if text >= b"50" else b"20") + text
    if (found := _TIME.fullmatch(text)) is None:
        raise ValueError("not a time of RFC 5280")
    year, month, day, hour, minute, second = map(int, found.groups())
    return int(datetime(year, month, day, hour, minute, second, tzinfo=UTC).timestamp())
