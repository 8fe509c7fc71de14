"""Find out why a connection with or without TLS fails. gRPC reports most causes as "Socket closed" or "OK"."""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Mapping
from typing import Any

from rdzv.compat.swallowed import log_swallowed
from rdzv.net import credentials
from rdzv.net.credentials import CA, CERT, KEY, CredentialsError, ssl_context
from rdzv.net.endpoints import Endpoint
from rdzv.net.pinning import LOOK_S, NOT_TLS, REPLY_S, WrongDaemon, check, fetch
from rendezvousd.common.certificates import looks_ours
from rendezvousd.common.tls_files import WRONG_ADDRESS, WRONG_NAME
from rendezvousd.common.token_lines import digest_in

# OpenSSL's numbers for certificates that cannot be verified (X509_V_ERR_*)
NOT_YET_VALID, EXPIRED = 9, 10


def tls_problem(endpoint: Endpoint, environ: Mapping[str, str] | None = None) -> str:
    """Return why TLS prevents connections to a daemon, and what to do. Empty: it does not, or no program answers.
    Blocks for a few seconds at most."""
    try:
        if credentials.has_certificates(environ):
            return _problem_with_tls(endpoint)
        if digest := digest_in(credentials.token(environ)):
            check(digest, endpoint)
        elif (found := fetch(endpoint)) and not looks_ours(found):
            return f"the daemon at {endpoint} uses TLS: set {CA} (tls_ca)"
    except (CredentialsError, WrongDaemon) as error:
        return str(error)
    except OSError:  # the host cannot be reached
        log_swallowed()
    return ""


def _problem_with_tls(endpoint: Endpoint) -> str:
    context, ca, cert = ssl_context(), os.environ.get(CA, ""), os.environ.get(CERT, "")
    try:
        reply = _connect(endpoint, context)
    except ssl.SSLCertVerificationError as error:
        return _distrusted(endpoint, error, context, ca)
    except ssl.SSLError as error:
        if error.reason == NOT_TLS:
            return f"the daemon at {endpoint} does not use TLS: unset {CA} (tls_ca), or start it with --tls-cert"
        raise
    if reply:
        return ""
    if not cert:
        return f"the daemon at {endpoint} requires a certificate: set {CERT} and {KEY} (tls_cert and tls_key)"
    why = "it has expired, or is not from the CA in the daemon's --tls-client-ca"
    return f"the daemon at {endpoint} does not accept {CERT}={cert}: {why}"


def _distrusted(endpoint: Endpoint, error: ssl.SSLCertVerificationError, context: ssl.SSLContext, ca: str) -> str:
    """Return why the daemon's certificate cannot be verified."""
    its = f"the certificate of the daemon at {endpoint}"
    if error.verify_code == EXPIRED:
        return f"{its} has expired: replace its --tls-cert"
    if error.verify_code == NOT_YET_VALID:
        return f"{its} is not valid yet: check the clocks of both hosts"
    if looks_ours(fetch(endpoint)):
        return f"{its} is its own, which its tokens name: unset {CA} and {CERT} (tls_ca and tls_cert)"
    if error.verify_code in (WRONG_NAME, WRONG_ADDRESS):
        context.check_hostname = False
        with _tls(endpoint, context) as connection:
            found: Any = connection.getpeercert() or {}
        names = ", ".join(name for _, name in found.get("subjectAltName", ())) or "no host"
        return f"{its} is for {names}: use this name in the endpoint, or add {endpoint.host} to the certificate"
    return f"{its} is not from the CA in {CA}={ca}: set it to the CA of the daemon's --tls-cert"


def _connect(endpoint: Endpoint, context: ssl.SSLContext) -> bytes:
    """Return the first bytes that the daemon sends after the handshake. Empty: it closes the connection, because it
    does not accept the client's certificate. Raises OSError, and ssl.SSLError if the handshake fails."""
    with _tls(endpoint, context) as connection:
        try:
            return connection.recv(9)
        except (ConnectionError, ssl.SSLError):  # with TLS 1.2 and 1.3, it closes at different moments
            return b""


def _tls(endpoint: Endpoint, context: ssl.SSLContext) -> ssl.SSLSocket:
    context.set_alpn_protocols(["h2"])
    plain = socket.create_connection((endpoint.host, endpoint.port), timeout=LOOK_S)
    try:
        plain.settimeout(REPLY_S)
        return context.wrap_socket(plain, server_hostname=endpoint.host)
    except BaseException:
        plain.close()
        raise
