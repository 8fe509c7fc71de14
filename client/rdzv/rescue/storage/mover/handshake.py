"""Two movers prove the round's key to each other, before either parses anything.

    server → MAGIC, a nonce
    client → a nonce, its proof
    server → the fingerprint of its certificate, and its proof, which covers the fingerprint
    TLS begins, if the job has it
    client → a second proof, so that no relay of the first one can take the connection over

All of these have fixed sizes. A proof is an HMAC of both nonces, of its turn, and of whether TLS follows. A mover makes
its own certificate, because those of nodes are for clients only.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import socket
import ssl
from contextlib import ExitStack

from rdzv.rescue.storage.mover.wire import SILENCE_S, Connection, read
from rendezvousd.common import certificates
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.partners import Peer

MAGIC = b"rdzvmov1"
PART_BYTES = 32  # of a nonce, a proof and a fingerprint
ANSWER_BYTES = 2 * PART_BYTES
CONNECT_S = 3.0


class WrongKey(ConnectionError):
    """The peer is in another round, or is no mover of this job."""


class Handshakes:
    """Opens and accepts the connections of one mover."""

    def __init__(self, *, uses_tls: bool) -> None:
        self._server: ssl.SSLContext | None = None
        self._fingerprint = bytes(PART_BYTES)
        if uses_tls:
            self._server, self._fingerprint = _server_context()

    def connect(self, peer: Peer, key: bytes) -> Connection:
        """Raises OSError."""
        with ExitStack() as on_error:
            sock = on_error.enter_context(socket.create_connection((peer.address, peer.port), CONNECT_S))
            _prepare(sock)
            greeting = read(sock, len(MAGIC) + PART_BYTES)
            if not greeting.startswith(MAGIC):
                raise ConnectionError("another program replies at its port")
            nonce = secrets.token_bytes(PART_BYTES)
            nonces = greeting + nonce
            sock.sendall(nonce + self._proof(key, 1, nonces))
            try:
                fingerprint = read(sock, PART_BYTES)
            except ConnectionError:
                raise WrongKey("it does not accept the key of this round") from None
            _expect(sock, self._proof(key, 2, nonces + fingerprint))
            if self._server is not None:
                sock = on_error.enter_context(_client_context().wrap_socket(sock))
                if hashlib.sha256(sock.getpeercert(binary_form=True) or b"").digest() != fingerprint:
                    raise WrongKey("it has another certificate than it has proved")
            sock.sendall(self._proof(key, 3, nonces))
            on_error.pop_all()
        return Connection(sock, key)

    def greeting(self) -> bytes:
        return MAGIC + secrets.token_bytes(PART_BYTES)

    def is_proof(self, key: bytes, greeting: bytes, answer: bytes) -> bool:
        """Return whether a client has proved the key with this answer. A mover without a key accepts none."""
        expected = self._proof(key, 1, greeting + answer[:PART_BYTES])
        return bool(key) and hmac.compare_digest(answer[PART_BYTES:], expected)

    def accept(self, sock: socket.socket, key: bytes, greeting: bytes, answer: bytes) -> Connection:
        """Finish the handshake after `is_proof`. Raises OSError, and then closes the socket."""
        nonces = greeting + answer[:PART_BYTES]
        with ExitStack() as on_error:
            _prepare(on_error.enter_context(sock))
            sock.sendall(self._fingerprint + self._proof(key, 2, nonces + self._fingerprint))
            if self._server is not None:
                sock = on_error.enter_context(self._server.wrap_socket(sock, server_side=True))
            _expect(sock, self._proof(key, 3, nonces))
            on_error.pop_all()
        return Connection(sock, key)

    def _proof(self, key: bytes, turn: int, covered: bytes) -> bytes:
        return hmac.digest(key, bytes([turn, self._server is not None]) + covered, "sha256")


def _prepare(sock: socket.socket) -> None:
    sock.settimeout(SILENCE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _expect(sock: socket.socket, proof: bytes) -> None:
    if not hmac.compare_digest(read(sock, PART_BYTES), proof):
        raise WrongKey("it does not have the key of this round")


def _client_context() -> ssl.SSLContext:
    """The proved fingerprint takes the place of an authority."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _server_context() -> tuple[ssl.SSLContext, bytes]:
    """Return a context with a new certificate, and its fingerprint. The private key is never on a disk."""
    pem = certificates.make_certificate()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    with open(memory_file("rdzv-certificate"), "wb", buffering=0) as file:
        file.write(pem.encode())
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context, bytes.fromhex(certificates.digest(pem))
