"""What a launcher does in the bucket of its job: it finds, drops and removes trainings, through its mover."""

from __future__ import annotations

import errno
import secrets
import shlex
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.launcher.rescue.mover_process import MoverProcess
from rdzv.rescue.catalogue import mover_calls as calls
from rdzv.state.errors import Hopeless, Refused

if TYPE_CHECKING:
    from rdzv.node.cli.options import Options

PROBE_S = 20.0


class JobBucket:
    """All calls belong to the event loop of the launcher. They do nothing in a job without a bucket."""

    def __init__(self, options: Options, process: MoverProcess, warn: Callable[[str], None]) -> None:
        self.place = options.rescue_bucket  # a URL, or a mount without rename; empty: there is none
        self.stored = ""  # the last training of which it has a snapshot
        self._options = options
        self._process = process
        self._warn = warn

    async def probe(self) -> None:
        """Take the folder of `--rescue-dir` for a bucket if it cannot rename files."""
        folder = self._options.rescue_dir
        if folder and not self.place and not self._options.rehearse:
            with suppress(OSError, TimeoutError):
                if await run_blocking(partial(_lacks_rename, folder), within_s=PROBE_S):
                    self.place = folder

    async def of_earlier_jobs(self) -> list[calls.StoredTraining]:
        """Return the trainings in the bucket that this job continues.

        With `--rescue-from`, raises Refused if the bucket cannot be read, and Hopeless if it has no such rescue.
        """
        named = self._options.rescue_from_bucket
        if not self.place or not (named or self._options.continues):
            return []
        await self._process.started()
        try:
            found = await self._process.call(calls.Recall(), stall_s=calls.LISTING_S)
        except Refused as why:
            line = f"cannot look for the rescues of earlier jobs in {self.place}: {why}"
            if named:
                raise Refused(line) from None
            self._warn(line)
            return []
        if named and not found:
            raise Hopeless(f"{self.place} has no rescue {named}; a job removes it when it succeeds")
        return found

    async def drop(self, training: str) -> None:
        await self._call_for_each(calls.Drop, [training], "set aside")

    async def take_back(self, trainings: Iterable[str]) -> None:
        await self._call_for_each(calls.TakeBack, trainings, "take back")

    async def remove(self, trainings: Iterable[str]) -> None:
        """Remove the trainings of a job that has succeeded."""
        await self._call_for_each(calls.Remove, trainings, "remove")
        self.stored = ""

    def leftovers(self) -> list[str]:
        """Return the line about what stays in the bucket, if anything."""
        if not self.place or not self.stored:
            return []
        place = shlex.quote(f"{self.place}/{calls.key_of(self.stored)}")
        return [f"snapshots stay in the bucket; to go on from there, run the command again with --rescue-from={place}"]

    async def _call_for_each(
        self, request: Callable[[str], calls.Request[None]], trainings: Iterable[str], verb: str
    ) -> None:
        """A bucket that has never taken a snapshot has had its line."""
        try:
            for training in trainings if self.place else ():
                await self._process.call(request(calls.key_of(training)), stall_s=calls.LISTING_S)
        except Refused as why:
            if self.stored:
                self._warn(f"cannot {verb} the job's snapshots in {self.place}: {why}")


def _lacks_rename(folder: str) -> bool:
    """Return whether files in this folder can be written, but not renamed. Raises OSError."""
    existing = next(path for path in (Path(folder), *Path(folder).parents) if path.exists())
    probe = existing / f".rdzv-{secrets.token_hex(8)}"
    try:
        probe.write_bytes(b"")
        try:
            probe = probe.rename(f"{probe}.renamed")
        except OSError as error:
            return error.errno in (errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EXDEV)
        return False
    finally:
        with suppress(OSError):
            probe.unlink()
