"""TLS for the gRPC server and the page. The files are read again when they change, for the next connections."""

from __future__ import annotations

import contextlib
import logging
import os
import ssl
from typing import Any, TypeAlias

import grpc

from rendezvousd.common.text_files import read_text
from rendezvousd.common.tls_files import ca_warning, find_problem

log = logging.getLogger(__name__)

Stamps: TypeAlias = tuple[tuple[int, int], ...]  # of each file: when it was written, and its inode


def server_credentials(cert: str, key: str, client_ca: str) -> grpc.ServerCredentials | None:
    """Return the server's credentials; None without a certificate. With `client_ca`, clients need a certificate too.
    The files must have been checked. Raises OSError."""
    if not cert:
        return None
    files = _Files(cert, key, client_ca)
    return grpc.dynamic_ssl_server_credentials(
        files.read(), files.renewed, require_client_authentication=bool(client_ca)
    )


def page_context(cert: str, key: str) -> ssl.SSLContext:
    """Return the TLS settings of the page. Raises OSError."""

    def load() -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(cert, key)
        return context

    first = used = load()
    stamps = _stamps(cert, key)

    def choose(connection: Any, _name: str | None, _context: ssl.SSLContext) -> None:
        """Let a new connection use the present files, or the last ones that belonged together."""
        nonlocal used, stamps
        with contextlib.suppress(OSError):  # the files are being replaced
            if (now := _stamps(cert, key)) != stamps:
                used, stamps = load(), now
        connection.context = used

    first.sni_callback = choose  # called for each connection, also without a server name
    return first


class _Files:
    """The files of the server's certificate."""

    def __init__(self, cert: str, key: str, client_ca: str) -> None:
        self._cert, self._key, self._client_ca = cert, key, client_ca
        self._used = self._stamps()
        self._unusable: Stamps | None = None  # what the last connection found, if it could not be used
        self._warned_of: Stamps | None = None

    def read(self) -> grpc.ServerCertificateConfiguration:
        if warning := ca_warning(self._cert):
            log.warning("%s", warning)
        pair = (_bytes(self._key), _bytes(self._cert))
        return grpc.ssl_server_certificate_configuration([pair], _bytes(self._client_ca) if self._client_ca else None)

    def renewed(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the configuration for a new connection, if the files have changed. They are replaced one after the
        other, so the old ones stay in use until the new ones belong together."""
        stamps: Stamps = ()
        try:
            if (stamps := self._stamps()) == self._used:
                return None
            problem = find_problem(
                ("--tls-client-ca", self._client_ca), ("--tls-cert", self._cert), ("--tls-key", self._key)
            )
            configuration = None if problem else self.read()
            if configuration is not None and stamps == self._stamps():
                self._used = stamps
                log.info("new connections use the new certificate in %s", self._cert)
                return configuration
        except OSError as error:
            problem = f"{error.filename}: {error.strerror}"
        if problem and stamps == self._unusable and stamps != self._warned_of:
            self._warned_of = stamps
            log.warning("the old certificate stays in use: %s", problem)
        self._unusable = stamps
        return None

    def _stamps(self) -> Stamps:
        """Raises OSError."""
        return _stamps(*filter(None, (self._cert, self._key, self._client_ca)))


def _stamps(*paths: str) -> Stamps:
    return tuple((found.st_mtime_ns, found.st_ino) for found in map(os.stat, paths))


def _bytes(path: str) -> bytes:
    return read_text(path).encode()
