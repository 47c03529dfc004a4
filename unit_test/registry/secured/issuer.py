"""Certificates for the tests of secured registries, as files and as the options of a target."""

import itertools
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID
from launch.certificates import ServerFiles
from launch.process import HOST

NAME = "registry.test"
"""A name in the certificate of every registry, beside its addresses."""
EXPIRED = {
    "not_before": datetime(2001, 1, 1, tzinfo=UTC),
    "not_after": datetime(2002, 1, 1, tzinfo=UTC),
}


class Issuer:
    """A CA that writes its files into a folder."""

    _numbers = itertools.count(1)

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ca = trustme.CA()
        self.path = self._write("ca", self._ca.cert_pem.bytes())

    def issue(self, *names: str, only_server: bool = False, **more: Any) -> ServerFiles:
        """Write a certificate and its key; `more` goes to trustme."""
        made = self._ca.issue_cert(*(names or ["client.test"]), **more)
        cert = made.cert_chain_pems[0].bytes()
        key = serialization.load_pem_private_key(made.private_key_pem.bytes(), None)
        pkcs8 = key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        cert = self._for_servers_only(cert) if only_server else cert
        return ServerFiles(self.path, self._write("cert", cert), self._write("key", pkcs8))

    def server(self, **more: Any) -> ServerFiles:
        """Write the files of a registry."""
        return self.issue(NAME, "127.0.0.1", HOST, **more)

    def client(self, **more: Any) -> dict[str, Path]:
        """Write the files of a client; return the options of a target that name them."""
        files = self.issue(**more)
        return {"tls_ca_file": files.ca, "tls_cert_file": files.cert, "tls_key_file": files.key}

    def _for_servers_only(self, pem: bytes) -> bytes:
        """Sign a certificate again without the usage clientAuth, which trustme always adds."""
        old = x509.load_pem_x509_certificate(pem)
        builder = x509.CertificateBuilder(
            old.issuer,
            old.subject,
            old.public_key(),
            old.serial_number,
            datetime(2001, 1, 1, tzinfo=UTC),
            datetime(2999, 1, 1, tzinfo=UTC),
        ).add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=True)
        names = old.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        issuer_key = old.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
        for kept in (names, issuer_key):
            builder = builder.add_extension(kept.value, kept.critical)
        key: Any = serialization.load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def _write(self, kind: str, data: bytes) -> Path:
        path = self._folder / f"{kind}-{next(self._numbers)}.pem"
        path.touch(0o600)
        path.write_bytes(data)
        return path


def server_context(files: ServerFiles, *, asks: bool = False) -> ssl.SSLContext:
    """Return the context of a mock, which requires a client certificate if it `asks`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    if asks:
        context.load_verify_locations(files.ca)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def with_options(target: str, **options: object) -> str:
    """Return a target with further options."""
    listed = "&".join(f"{name}={value}" for name, value in options.items())
    return f"{target}{'&' if '?' in target else '?'}{listed}" if listed else target
