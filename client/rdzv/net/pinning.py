"""The certificate of a daemon that has made its own. A secret has its digest, so the client needs no file."""

from __future__ import annotations

import queue
import socket
import ssl
import threading
from collections.abc import Sequence

from rdzv.net.address import literal_endpoints
from rdzv.net.channels import CONNECT_S
from rdzv.net.endpoints import Endpoint
from rendezvousd.common import certificates

LOOK_S = 0.5  # to connect once more, after a failed connection
REPLY_S = 1.0  # a daemon replies at once
NOT_TLS = "WRONG_VERSION_NUMBER"  # OpenSSL's reason if the peer replies in another protocol

_checked: dict[str, str] = {}  # certificates by their digest


class WrongDaemon(OSError):
    """A server lacks the certificate that the token names. The text is for users."""


def pinned(digest: str, endpoints: Sequence[Endpoint]) -> str:
    """Return the certificate with this digest, from the first address that has it. Blocks at the first call. Raises
    WrongDaemon, or another OSError if no server replies.

    Rule "Pinned": A secret with a digest is sent only over TLS, to a server that proves the key of that certificate.
    Why: Any program may listen at an endpoint, and others may read the network.
    Checked in tests/daemon/wire/test_pinning.py.
    """
    if digest in _checked:
        return _checked[digest]
    replies: queue.SimpleQueue[str | OSError] = queue.SimpleQueue()

    def ask(address: Endpoint) -> None:
        try:
            replies.put(check(digest, address, CONNECT_S))
        except OSError as error:
            replies.put(error)

    addresses = [address for endpoint in endpoints for address in literal_endpoints(endpoint)]
    for address in addresses:  # all at once, because some may be those of dead hosts
        threading.Thread(target=ask, args=(address,), name="certificate", daemon=True).start()
    errors = []
    for _ in addresses:
        if isinstance(reply := replies.get(), str):
            return _checked.setdefault(digest, reply)
        errors.append(reply)
    raise max(errors, key=lambda error: isinstance(error, WrongDaemon))


def check(digest: str, endpoint: Endpoint, timeout_s: float = LOOK_S) -> str:
    """Return the server's certificate, which has this digest. Blocks. Raises like `pinned`."""
    found = fetch(endpoint, timeout_s)
    if found and certificates.digest(found) == digest:
        return found
    why = "has another certificate" if found else "does not use TLS"
    raise WrongDaemon(
        f"the token is not for the server at {endpoint}, which {why}, and was not sent: "
        "check the endpoint, or get the token of that daemon"
    )


def fetch(endpoint: Endpoint, timeout_s: float = LOOK_S) -> str:
    """Return the certificate of a server, unchecked. Empty: it does not use TLS. Blocks. Raises OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # without the system's CAs, which take 60 ms to load
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    try:
        with socket.create_connection((endpoint.host, endpoint.port), timeout_s) as plain:
            plain.settimeout(max(timeout_s, REPLY_S))
            with context.wrap_socket(plain) as connection:
                return ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True) or b"")
    except TimeoutError:
        raise TimeoutError(f"no connection within {timeout_s:.1f} s") from None
    except ssl.SSLError as error:
        if error.reason == NOT_TLS:
            return ""
        raise
