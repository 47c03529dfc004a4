"""Issue the X.509 certificates of a cluster, with the library `cryptography`."""

import ipaddress
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from libevrpc.clock import unix_s
from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError

Key = ec.EllipticCurvePrivateKey
Certificate = x509.Certificate

AUTHORITY_LIFE = timedelta(days=3650)
CERTIFICATE_LIFE = timedelta(days=365)
BACKDATING = timedelta(days=1)
"""A host whose clock is slow, even by a wrong time zone, accepts a new certificate at once."""


@dataclass(frozen=True, slots=True)
class Authority:
    """A cluster's certificate authority."""

    key: Key
    certificate: Certificate

    @property
    def end(self) -> datetime:
        """The instant at which it expires."""
        return self.certificate.not_valid_after_utc

    @property
    def has_expired(self) -> bool:
        """Whether it can issue no more certificates."""
        return self.end <= _now()

    @property
    def ends_soon(self) -> bool:
        """Whether a new certificate would be cut short by its end."""
        return self.end < _now() + CERTIFICATE_LIFE

    def extended(self) -> Authority:
        """Return it with a new period. Its name and key stay, so its certificates remain valid."""
        return _self_signed(self.certificate.subject, self.key)

    def updated_trust(self, path: Path) -> bytes:
        """Return the content that a member's file of trusted authorities needs; empty if it has it.

        An earlier certificate of this authority is replaced. Other authorities stay.

        Raises:
            ConfigError: the file is missing or damaged.
        """
        try:
            trusted = x509.load_pem_x509_certificates(_read_pem(path))
            others = [each for each in trusted if each.subject != self.certificate.subject]
        except ValueError, KeyError, x509.InvalidVersion:  # Version 42 raises KeyError too.
            raise ConfigError(f"{path}: not a certificate; copy the authority's over it") from None
        if self.certificate in trusted:
            return b""
        return b"".join(map(pem_of_certificate, [self.certificate, *others]))

    def issue(self, key: Key, name: str, hosts: Sequence[str], *, serves: bool) -> Certificate:
        """Return a certificate for a client, which with `serves` is also valid for a server.

        Args:
            key: the holder's key.
            name: the common name.
            hosts: the alternative names, each a host name or an IP address.
            serves: whether the holder may be a server.
        """
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if serves:
            purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        end = min(_now() + CERTIFICATE_LIFE, self.end)
        return (
            _builder(_subject(name), key, end, is_authority=False)
            .issuer_name(self.certificate.subject)
            .add_extension(issuer, critical=False)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.SubjectAlternativeName(map(_general_name, hosts)), critical=False)
            .sign(self.key, hashes.SHA256())
        )


def new_key() -> Key:
    """Return a new key on P-256, which every TLS 1.3 peer must support (RFC 8446, 9.1)."""
    return ec.generate_private_key(ec.SECP256R1())


def new_authority() -> Authority:
    """Return a new authority. Its name is unique, so that a browser can tell clusters apart."""
    return _self_signed(_subject(f"libevrpc cluster {secrets.token_hex(4)}"), new_key())


def read_authority(key_file: Path, certificate_file: Path) -> Authority:
    """Read an authority.

    Raises:
        ConfigError: a file is missing or damaged, or the two do not belong together.
    """
    key = read_key(key_file)
    try:
        certificate = x509.load_pem_x509_certificate(_read_pem(certificate_file))
        certificate.verify_directly_issued_by(certificate)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion:
        raise ConfigError(
            f"{certificate_file}: not the certificate of an authority; restore it from any other"
            " folder of the cluster"
        ) from None
    if certificate.public_key() != key.public_key():
        raise ConfigError(f"{key_file} is not the key of {certificate_file}; restore both")
    return Authority(key, certificate)


def read_key(path: Path) -> Key:
    """Read a key.

    Raises:
        ConfigError: the file is missing or damaged.
    """
    try:
        key = serialization.load_pem_private_key(_read_pem(path), password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:  # TypeError: it has a password.
        key = None
    if not isinstance(key, Key):
        raise ConfigError(f"{path}: not a key as `libevrpc keygen` wrote it; restore it")
    return key


def pem_of_key(key: Key) -> bytes:
    """Return a key as PEM text, without a password."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def pem_of_certificate(certificate: Certificate) -> bytes:
    """Return a certificate as PEM text."""
    return certificate.public_bytes(serialization.Encoding.PEM)


def browser_bundle(name: str, key: Key, certificate: Certificate, password: str) -> bytes:
    """Return a key and its certificate as PKCS #12 (RFC 7292).

    The keychain of macOS 14 and earlier reads only 3DES with SHA-1, and needs a password.
    """
    encryption = (
        serialization.PrivateFormat.PKCS12.encryption_builder()
        .key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC)
        .hmac_hash(hashes.SHA1())
        .build(password.encode())
    )
    return pkcs12.serialize_key_and_certificates(name.encode(), key, certificate, None, encryption)


def _self_signed(subject: x509.Name, key: Key) -> Authority:
    builder = _builder(subject, key, _now() + AUTHORITY_LIFE, is_authority=True)
    return Authority(key, builder.issuer_name(subject).sign(key, hashes.SHA256()))


def _builder(
    subject: x509.Name, key: Key, end: datetime, *, is_authority: bool
) -> x509.CertificateBuilder:
    """Begin a certificate with the extensions that strict checks demand (RFC 5280, 4.2.1)."""
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    constraints = x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_now() - BACKDATING)
        .not_valid_after(end)
        .add_extension(constraints, critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _read_pem(path: Path) -> bytes:
    """Read PEM text, which a mail or an editor may have indented or padded."""
    lines = filter(None, map(str.strip, read_text(path).splitlines()))
    return "".join(f"{line}\n" for line in lines).encode()


def _now() -> datetime:
    return datetime.fromtimestamp(unix_s(), UTC)
