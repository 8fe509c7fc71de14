"""Find out whether the endpoint of torchrun's etcd backends names an etcd or a daemon. Nothing here imports gRPC."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net import credentials
from rdzv.net.arbiters import Etcd
from rdzv.net.endpoints import Endpoint
from rdzv.net.listener import Listener, listener

CONNECT_S, REPLY_S = 1.0, 3.0
_NO_HTTP = (ConnectionResetError, ConnectionAbortedError, BrokenPipeError, HTTPException)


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
        with suppress(*_NO_HTTP):
            if _has_version(HTTPConnection(member.host, member.port, timeout=CONNECT_S)):
                return True
        return _replies_with_tls(etcd, member)
    except OSError:  # TimeoutError is one
        log_swallowed()
        return None


def _replies_with_tls(etcd: Etcd, member: Endpoint) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # later connections check it
    if etcd.cert:
        with suppress(OSError):  # later connections report a file that cannot be used
            context.load_cert_chain(etcd.cert, etcd.key or None, password="")
    try:
        return _has_version(HTTPSConnection(member.host, member.port, timeout=REPLY_S, context=context))
    except ssl.SSLError as error:
        # The server refuses the certificate. A node without settings for a daemon's TLS expects no daemon here.
        return "ALERT" in str(error.reason) and not credentials.uses_tls()
    except _NO_HTTP:
        log_swallowed()
        return False


def _has_version(connection: HTTPConnection) -> bool:
    with closing(connection):
        connection.connect()
        connection.sock.settimeout(REPLY_S)
        with suppress(ConnectionError, ssl.SSLEOFError):  # the reply has the reason, such as an alert of TLS
            connection.request("GET", "/version")
        with connection.getresponse() as reply:
            return b"etcdserver" in reply.read(1024)
