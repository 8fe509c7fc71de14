"""Tokens: who may do what with which jobs (Token). common/token_lines.py has the format of their file.

Workers get a token that their launcher derives from its own one. It opens the store of their job, and nothing else.
"""

from __future__ import annotations

import hmac
import logging
import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from rendezvousd.common.rereading import LOOK_S, Rereader
from rendezvousd.common.text_files import read_text
from rendezvousd.common.token_lines import (
    COMMON_NAME,
    ROLES,
    WORKER,
    Token,
    has_header,
    key_id,
    parse,
    useless_lines,
    with_digest,
    worker_proof,
)

log = logging.getLogger("rendezvousd.tokens")

KNOWN_MAX = 4096  # tokens whose result is remembered


@dataclass(frozen=True, slots=True)
class Grant:
    """What the holder of a token may do."""

    token: Token
    roles: frozenset[str]
    proof: str = ""  # of a worker's token: it is valid for one run id

    def covers(self, run_id: str) -> bool:
        """Return whether the token is for this job. An empty run id means all jobs.

        Rule "Token": If the daemon has tokens, each call needs one, or a certificate that the token file names, with a
        role for this call and a pattern that covers its job. An open call ends when this is no longer so. A worker's
        token opens the store of its job only.
        Why: Many people share a daemon, and a training script should not be able to stop the jobs of others.
        Checked in tests/daemon/wire/test_tokens.py.
        """
        if not run_id:
            return self.token.jobs == "*" and not self.proof
        if not fnmatchcase(run_id, self.token.jobs):
            return False
        return not self.proof or hmac.compare_digest(self.proof, worker_proof(self.token.secret, run_id))


def owner(name: str, secret: str) -> Token:
    """Return a token for everything that the daemon has."""
    return Token(name, frozenset(ROLES), "*", secret)


class Tokens:
    """All valid tokens, in memory. `update` and `follow` read the file again, in a thread."""

    def __init__(
        self,
        path: str,
        more: Iterable[Token] = (),
        *,
        one_job: bool = False,
        check: Callable[[Iterable[Token]], str] = lambda _: "",
    ) -> None:
        """`path`: the file; empty: only the other tokens. `one_job`: see `parse`. `check` returns a warning about the
        tokens of the file. Raises OSError and ValueError."""
        self._path, self._more, self._one_job, self._check = path, tuple(more), one_job, check
        self._stamp: tuple[int, int, int] | None = None
        self._problem = ""  # why the file cannot be used now
        self._rereader = Rereader(self.refresh)
        self._empty_at: float | None = None  # since when the file has no content
        self._known: dict[str, Grant | None] = {}
        self._tokens: tuple[Token, ...] = self._more
        self.version = 0  # changes when the file was read again
        if path:
            self._read()

    @property
    def names_certificates(self) -> bool:
        """Return whether a line names client certificates."""
        return any(token.certificate for token in self._tokens)

    @property
    def needs_client_ca(self) -> bool:
        """Return whether the file is wrong without one. Release 0.13 took `cn=` after a blank for a secret."""
        return any(token.certificate and not token.blanks for token in self._tokens)

    def __bool__(self) -> bool:
        """Tokens are required, also when all are revoked."""
        return True

    def __len__(self) -> int:
        return len(self._tokens)

    def find(self, given: str) -> Grant | None:
        """Return what the holder of this token may do. None: the token is not valid."""
        known = self._known  # a thread may replace it meanwhile, and a revoked token must not get into the new one
        if given not in known:
            if len(known) >= KNOWN_MAX:
                known.clear()
            known[given] = self._search(given)
        return known[given]

    def find_certificate(self, uris: Iterable[str], common_name: str) -> Grant | None:
        """Return what the holder of a client certificate may do, by the first line that names it."""
        for token in self._tokens:
            names = [f"{COMMON_NAME}{common_name}"] if token.certificate.startswith(COMMON_NAME) else uris
            if token.certificate and any(fnmatchcase(name, token.certificate) for name in names):
                return Grant(token, token.roles)
        return None

    async def update(self) -> None:
        """Read the file again if it has changed, so that a new token is valid at once. Waits only for a sound disk."""
        if self._path:
            await self._rereader.update()

    async def follow(self, then: Callable[[], None]) -> None:
        """Update the tokens until cancelled, and call `then` each time."""
        if self._path:
            await self._rereader.follow(self._path, then)

    def reread(self) -> None:
        """Let the next look read the file, even if it seems unchanged."""
        self._stamp = None

    def _search(self, given: str) -> Grant | None:
        found = None
        role, _, rest = with_digest(given, "").partition(".")
        named, _, proof = rest.partition(".")
        # A client of 0.13 that has a copy of the file takes the blanks for a part of the secret.
        padded = (replace(token, secret=token.blanks + token.secret) for token in self._tokens if token.blanks)
        for token in (*self._tokens, *padded):  # all of them, so that the time does not depend on the token
            if token.certificate:
                continue
            if hmac.compare_digest(token.secret.encode(), given.encode()):
                found = Grant(token, token.roles)
            elif (
                role == WORKER and proof and hmac.compare_digest(key_id(token.secret), named) and "node" in token.roles
            ):
                found = Grant(token, frozenset({WORKER}), proof)
        return found

    def refresh(self) -> None:
        """Read the file again if it has changed. Blocks."""
        try:
            if self._stamp != _stamp(self._path):
                self._read()
        except (OSError, ValueError) as error:
            self._stamp = None
            if str(error) != self._problem:
                log.warning("the old tokens stay valid: %s: %s", self._path, error)
            self._problem = str(error)

    def _read(self) -> None:
        stamp = _stamp(self._path)
        text = read_text(self._path)
        tokens = parse(text, one_job=self._one_job)
        if not self.version and not tokens and not has_header(text):  # probably the wrong file
            raise ValueError("it has no token")
        self._empty_at = None if text else self._empty_at or time.monotonic()
        if self._empty_at is not None and time.monotonic() < self._empty_at + LOOK_S:
            return  # an editor empties the file before it writes it
        if not tokens and not self._more:
            log.warning("%s has no token: all clients are refused", self._path)
        elif self.version:
            log.info("read %d tokens from %s", len(tokens), self._path)
        for line in useless_lines(text):
            log.warning("%s: %s", self._path, line)
        if warning := self._check(tokens):
            log.warning("%s", warning)
        self._tokens, self._stamp, self._known, self._problem = (*tokens, *self._more), stamp, {}, ""
        self.version += 1


def _stamp(path: str) -> tuple[int, int, int]:
    found = os.stat(path)
    return found.st_mtime_ns, found.st_size, found.st_ino
