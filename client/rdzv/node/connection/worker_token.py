"""The file from which the workers of a node read their token. It follows the launcher's own token, which may be
replaced while they run."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.run_blocking import run_blocking
from rendezvousd.common.whole_files import write_whole

RENEW_S = 2.0  # interval at which the launcher's token is read again
NAME = "token"


class WorkerTokenFile:
    """The file in `directory`, which only this user can read."""

    def __init__(self, directory: str, run_id: str, environ: Mapping[str, str]) -> None:
        self.path = os.path.join(directory, NAME)
        self._run_id = run_id
        self._environ = environ
        self._written = ""

    def write(self) -> None:
        """Write the file if the token has changed. Blocks. Raises OSError."""
        token = credentials.worker_token(self._run_id, self._environ)
        if token == self._written:
            return
        write_whole(Path(self.path), token.encode(), mode=0o600)
        self._written = token

    async def follow(self) -> None:
        """Keep the file up to date until cancelled. It stays as it is while the launcher's token cannot be read."""
        while True:
            await asyncio.sleep(RENEW_S)
            with suppress(OSError):
                await run_blocking(self.write, within_s=None)
