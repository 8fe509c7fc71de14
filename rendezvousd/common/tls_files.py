"""Checks files for TLS before the daemon starts."""

from __future__ import annotations

import contextlib
import ssl

from rendezvousd.common.certificates import first_certificate
from rendezvousd.common.manual import page_path
from rendezvousd.common.text_files import read_text

WRONG_NAME, WRONG_ADDRESS = 62, 64  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH


def find_problem(ca: tuple[str, str], cert: tuple[str, str], key: tuple[str, str]) -> str:
    """Return which option names an unusable file, and why. Empty: all can be used. Each is an option and its path;
    empty paths are ignored. Raises OSError."""
    for _, path in (ca, cert, key):
        if path:
            read_text(path)  # the errors of OpenSSL name neither the file nor its encoding
    for option, path in (ca, cert):
        if path and not _has_certificate(path):
            return f"{option}={path}: expected a certificate in PEM format"
    return _key_problem(cert, key) if cert[1] and key[1] else ""


def ca_warning(path: str) -> str:
    """Return a warning if the first certificate in the file can sign others. Empty: it cannot, or cannot be read."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=ssl.PEM_cert_to_DER_cert(first_certificate(read_text(path))))
    except (OSError, ValueError):
        return ""
    if not context.cert_store_stats()["x509_ca"]:
        return ""
    return (
        f"the certificate in {path} is a CA, so its key can sign certificates with any name: "
        f"make a new CA and new certificates as in {page_path('clusters/tokens-and-tls.md')}"
    )


def is_valid_for(host: str, cert: str, key: str) -> bool:
    """Return whether clients accept this name or address for a server with this certificate. Raises OSError if it has
    another fault."""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.load_cert_chain(cert, key or None, password="")
    client.load_verify_locations(cert)
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    # Python has no public function that reads the names, so the two shake hands in memory.
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    near, far = client.wrap_bio(down, up, server_hostname=host), server.wrap_bio(up, down, server_side=True)
    try:
        for end in (near, far, near):
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLCertVerificationError as error:
        if error.verify_code not in (WRONG_NAME, WRONG_ADDRESS):
            raise
        return False
    return True


def _has_certificate(path: str) -> bool:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
    except ssl.SSLError:
        return False
    return True


def _key_problem(cert: tuple[str, str], key: tuple[str, str]) -> str:
    option, path = key
    encrypted = False

    def ask() -> str:
        nonlocal encrypted
        encrypted = True
        return ""

    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(cert[1], path, ask)
    except ssl.SSLError as error:
        if encrypted:
            return f"{option}={path}: the key is encrypted; expected one without a passphrase"
        if error.reason == "KEY_VALUES_MISMATCH":
            return f"{option}={path} is not the key of the certificate in {cert[0]}={cert[1]}"
        return f"{option}={path}: expected a private key in PEM format"
    return ""
