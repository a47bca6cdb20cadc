"""Certificates for `https://`. They are read for each connection, so a renewed one needs no restart."""

import re
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import psutil
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from exo_cli.api import Hint, UsageError, ensure_dir, open_atomic, quote

_VALIDITY = timedelta(days=825)
"""The longest that Apple's systems accept."""


@dataclass(frozen=True, slots=True)
class UserCertificate:
    """A PEM certificate chain, and its key if that is in another file."""

    chain_file: Path
    key_file: Path | None = None

    def create_context(self, _local_address: str = "") -> ssl.SSLContext:
        """Raises UsageError if the files are unusable."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            context.load_cert_chain(self.chain_file, self.key_file, password="")  # OpenSSL would prompt for one.
        except OSError as error:
            files = [str(file) for file in (self.chain_file, self.key_file) if file]
            is_invalid = isinstance(error, ssl.SSLError)
            reason = "expected a PEM certificate and its unencrypted key" if is_invalid else error.strerror
            message = f"cannot load the TLS certificate from {' and '.join(files)}: {reason}"
            raise UsageError(message, f"ls -l {' '.join(map(quote, files))}") from None
        return context


class GeneratedCertificates:
    """One self-signed certificate for each name and address of this machine. `bundle` has them all, without keys.

    There is no authority, so a leaked key stands for no other site. A new address adds a certificate, and leaves those
    that clients already trust as they are.
    """

    def __init__(self, directory: Path, listen_host: str) -> None:
        """Generate the certificates that are missing or expired. Raises ExoError."""
        self._directory = ensure_dir(directory / "tls")
        self._listen_host = listen_host
        self.bundle = directory / "certificates.pem"
        family = socket.AF_INET6 if ":" in listen_host else socket.AF_INET
        addresses = [
            each.address for group in psutil.net_if_addrs().values() for each in group if each.family == family
        ]
        for name in (*self._list_names(), *addresses):
            self._find_or_generate(name)
        self._write_bundle()

    def build_hints(self) -> list[str]:
        """Return how clients trust the bundle. Only Node's variable is exported: the others replace all authorities."""
        file = quote(self.bundle)
        return [
            Hint(
                f"CURL_CA_BUNDLE={file} COMMAND",
                "trusts only this server, in curl and Requests; copy the file to clients",
            ),
            Hint(f"SSL_CERT_FILE={file} COMMAND", "in other Python clients"),
            Hint(f"export NODE_EXTRA_CA_CERTS={file}", "in Node.js"),
        ]

    def create_context(self, local_address: str) -> ssl.SSLContext:
        """Return a context that presents the name that a client asks for, or else the address that it dialed."""

        def select_name(connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _context: object) -> None:
            if name and name.lower() in self._list_names():
                connection.context = self._find_or_generate(name.lower()).create_context()

        context = self._find_or_generate(local_address).create_context()
        context.sni_callback = select_name
        return context

    def _list_names(self) -> set[str]:
        hostname = socket.gethostname()
        short_name = hostname.partition(".")[0]
        names = map(str.lower, ("localhost", hostname, short_name, f"{short_name}.local", self._listen_host))
        return {name for name in names if re.fullmatch(r"[a-z0-9_.-]+", name) and name != "0.0.0.0"}

    def _find_or_generate(self, name: str) -> UserCertificate:
        name = name.partition("%")[0]  # Drop an IPv6 scope.
        path = self._directory / f"{name}.pem"
        now = datetime.now(UTC)  # noqa: TID251 - certificates expire by the wall clock
        certificate = _read_certificate(path)
        if certificate is None or not certificate.not_valid_before_utc < now < certificate.not_valid_after_utc:
            with open_atomic(path, replace=True) as file:
                file.write(_generate(name, now - timedelta(days=1)))  # A client's clock may be behind.
            self._write_bundle()
        return UserCertificate(path)

    def _write_bundle(self) -> None:
        certificates = filter(None, map(_read_certificate, sorted(self._directory.glob("*.pem"))))
        with open_atomic(self.bundle, replace=True) as file:
            file.writelines(certificate.public_bytes(Encoding.PEM) for certificate in certificates)


def load_certificates(
    directory: Path, listen_host: str, chain_file: Path | None, key_file: Path | None
) -> tuple[Callable[[str], ssl.SSLContext], list[str]]:
    """Return `create_context` of the user's certificate or else of generated ones, and hints for clients."""
    if chain_file is None:
        generated = GeneratedCertificates(directory, listen_host)
        return generated.create_context, generated.build_hints()
    certificate = UserCertificate(chain_file, key_file)
    certificate.create_context()  # Report unusable files now.
    return certificate.create_context, []


def _read_certificate(path: Path) -> x509.Certificate | None:
    with suppress(OSError, ValueError):
        return x509.load_pem_x509_certificate(path.read_bytes())
    return None


def _generate(name: str, valid_from: datetime) -> bytes:
    """Return a certificate for one host name or IP address, and its key, as PEM."""
    alternative_name: x509.GeneralName = x509.DNSName(name)
    with suppress(ValueError):
        alternative_name = x509.IPAddress(ip_address(name))
    key = ec.generate_private_key(ec.SECP256R1())
    serial_number = x509.random_serial_number()
    subject = x509.Name.from_rfc4514_string(f"CN=exo {serial_number:x}")  # Clients look up what they trust by subject.
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), serial_number, valid_from, valid_from + _VALIDITY)
        .add_extension(x509.SubjectAlternativeName([alternative_name]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, SHA256())
    )
    return certificate.public_bytes(Encoding.PEM) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
