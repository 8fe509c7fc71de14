"""TLS for the gRPC server and the page. When the files change, the next connections get the new ones."""

from __future__ import annotations

import logging
import os
import ssl
from typing import Any, TypeAlias

import grpc

from rendezvousd.common.rereading import SLOW_AT_CONNECT_S, Rereader
from rendezvousd.common.text_files import read_text
from rendezvousd.common.tls_files import ca_warning, find_problem

log = logging.getLogger(__name__)

Stamps: TypeAlias = tuple[tuple[int, int], ...]  # of each file: when it was written, and its inode


class ServerCertificate:
    """The files are read again in a thread. While they hang, connections get what was read last."""

    def __init__(self, cert: str, key: str, client_ca: str) -> None:
        """With `client_ca`, clients of gRPC need a certificate too. The files must have been checked. Raises
        OSError."""
        self._cert, self._key, self._client_ca = cert, key, client_ca
        self._used = self._stamps()
        self._for_grpc, self._for_page = self._read()
        self._unusable: Stamps | None = None  # what the last look found, if it could not be used
        self._warned_of: Stamps | None = None
        self._rereader = Rereader(self._renew, SLOW_AT_CONNECT_S)
        self._rereader.value()

    def credentials(self) -> grpc.ServerCredentials:
        given = self._for_grpc

        def renewed() -> grpc.ServerCertificateConfiguration | None:
            nonlocal given
            self._rereader.value()  # this is a thread of gRPC, which may wait for a sound disk
            before, given = given, self._for_grpc
            return None if given is before else given

        return grpc.dynamic_ssl_server_credentials(given, renewed, require_client_authentication=bool(self._client_ca))

    def page_context(self) -> ssl.SSLContext:
        def choose(connection: Any, _name: str | None, _context: ssl.SSLContext) -> None:
            connection.context = self._for_page

        self._for_page.sni_callback = choose  # called for each connection, also without a server name
        return self._for_page

    async def follow(self) -> None:
        """Take over changed files, until cancelled."""
        await self._rereader.follow(self._cert)

    def _read(self) -> tuple[grpc.ServerCertificateConfiguration, ssl.SSLContext]:
        if warning := ca_warning(self._cert):
            log.warning("%s", warning)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(self._cert, self._key)
        pair, ca = (_bytes(self._key), _bytes(self._cert)), _bytes(self._client_ca) if self._client_ca else None
        return grpc.ssl_server_certificate_configuration([pair], ca), context

    def _renew(self) -> None:
        """The files are replaced one after the other, so the old ones stay in use until the new ones belong together.
        Blocks."""
        stamps: Stamps = ()
        try:
            if (stamps := self._stamps()) == self._used:
                return
            problem = find_problem(
                ("--tls-client-ca", self._client_ca), ("--tls-cert", self._cert), ("--tls-key", self._key)
            )
            found = None if problem else self._read()
            if found is not None and stamps == self._stamps():
                self._used, (self._for_grpc, self._for_page) = stamps, found
                log.info("new connections use the new certificate in %s", self._cert)
                return
        except OSError as error:
            problem = f"{error.filename or self._cert}: {error.strerror}"
        if problem and stamps == self._unusable and stamps != self._warned_of:
            self._warned_of = stamps
            log.warning("the old certificate stays in use: %s", problem)
        self._unusable = stamps

    def _stamps(self) -> Stamps:
        """Raises OSError."""
        paths = filter(None, (self._cert, self._key, self._client_ca))
        return tuple((found.st_mtime_ns, found.st_ino) for found in map(os.stat, paths))


def _bytes(path: str) -> bytes:
    return read_text(path).encode()
