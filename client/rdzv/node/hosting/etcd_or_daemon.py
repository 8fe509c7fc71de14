"""Find out whether the endpoint of torchrun's etcd backends names an etcd or a daemon. Nothing here imports gRPC."""

from __future__ import annotations

import http.client
import socket
import ssl
from collections.abc import Sequence

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net import credentials
from rdzv.net.arbiters import Etcd
from rdzv.net.endpoints import Endpoint
from rdzv.net.listener import Listener, listener
from rendezvousd.common.text_files import plain_pem

CONNECT_S, REPLY_S = 1.0, 3.0


def is_etcd(etcd: Etcd, endpoints: Sequence[Endpoint]) -> bool | None:
    """Return whether an etcd answers. None: nothing answers. `endpoints`: where a daemon would listen. Blocks."""
    # Without a port in the endpoint, a daemon and the etcd that it uses may both answer.
    if any(listener(it) in (Listener.GRPC, Listener.OTHER) for it in endpoints if it not in etcd.members):
        return False
    replies = {_replies_as_etcd(etcd, member) for member in etcd.members}
    return None if replies == {None} else True in replies


def _replies_as_etcd(etcd: Etcd, member: Endpoint) -> bool | None:
    """Return None if nothing replies. An etcd also counts if the keys for TLS are wrong, so that the error names it."""
    try:
        with _connect(member) as plain, suppress(ConnectionError, http.client.HTTPException):
            if _has_version(plain, member):
                return True
        with _connect(member) as plain:
            return _replies_with_tls(etcd, plain, member)
    except OSError:  # TimeoutError is one
        log_swallowed()
        return None


def _replies_with_tls(etcd: Etcd, plain: socket.socket, member: Endpoint) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # later connections check it
    if etcd.cert:
        # later connections report a file that cannot be used
        with suppress(OSError), plain_pem(etcd.cert) as cert, plain_pem(etcd.key) as key:
            context.load_cert_chain(cert, key, password="")
    try:
        with context.wrap_socket(plain, server_hostname=member.host) as connection:
            return _has_version(connection, member)
    except ssl.SSLError as error:
        # The server refuses the certificate. A node without settings for a daemon's TLS expects no daemon here.
        return "ALERT" in str(error.reason) and not credentials.uses_tls()
    except (ConnectionError, http.client.HTTPException):
        log_swallowed()
        return False


def _connect(member: Endpoint) -> socket.socket:
    connection = socket.create_connection((member.host, member.port), timeout=CONNECT_S)
    connection.settimeout(REPLY_S)
    return connection


def _has_version(connection: socket.socket, member: Endpoint) -> bool:
    with suppress(ConnectionError, ssl.SSLEOFError):  # the reply has the reason
        connection.sendall(f"GET /version HTTP/1.1\r\nHost: {member}\r\nConnection: close\r\n\r\n".encode())
    with http.client.HTTPResponse(connection) as reply:
        reply.begin()
        return b"etcdserver" in reply.read(1024)
