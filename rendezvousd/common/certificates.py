"""The certificates that we make ourselves. Their digest takes the place of an authority."""

from __future__ import annotations

import hashlib
import ssl
from datetime import datetime, timezone

NAME = "rendezvousd"  # in each of them, whatever the host's name is
NEVER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=timezone.utc)  # RFC 5280: no end


def make_certificate() -> str:
    """Return a new private key and its certificate, which does not expire, in PEM format."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, NAME)])
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(x509.random_serial_number())
    builder = builder.not_valid_before(datetime(2000, 1, 1, tzinfo=timezone.utc))
    builder = builder.not_valid_after(NEVER)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(NAME)]), critical=False)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    return (key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate).decode()


def looks_ours(pem: str) -> bool:
    """Return whether a certificate has the name and the end of those that we make. This proves nothing."""
    der = ssl.PEM_cert_to_DER_cert(first_certificate(pem))
    return NAME.encode() in der and f"{NEVER:%Y%m%d%H%M%SZ}".encode() in der


def first_certificate(pem: str) -> str:
    """Return the first certificate of a text in PEM format, and nothing else of it."""
    return f"{ssl.PEM_HEADER}{pem.partition(ssl.PEM_HEADER)[2].partition(ssl.PEM_FOOTER)[0]}{ssl.PEM_FOOTER}\n"


def digest(pem: str) -> str:
    """Return the SHA-256 of the first certificate, in hex. Raises ValueError."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(first_certificate(pem))).hexdigest()
