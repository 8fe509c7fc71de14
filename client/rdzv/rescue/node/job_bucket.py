"""What a launcher does in the bucket of its job: it finds, drops and removes trainings, through its mover."""

from __future__ import annotations

import asyncio
import errno
import math
import os
import secrets
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.rescue.node.mover_process import MoverProcess
from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage import recalling
from rdzv.rescue.storage.core.entries import Answer
from rdzv.rescue.storage.core.owner import IDLE_RENEW_S, Listed
from rdzv.rescue.storage.core.retention import JobEnd
from rdzv.state.errors import Hopeless, Refused

if TYPE_CHECKING:
    from rdzv.node.cli.options import Options

PROBE_S = 20.0
SIGN_S = 5.0  # a slow bucket must not delay the next sign of life


class JobBucket:
    """All calls belong to the event loop of the launcher. They do nothing in a job without a bucket."""

    def __init__(self, options: Options, process: MoverProcess, warn: Callable[[str], None]) -> None:
        self.place = options.rescue_bucket  # a URL, or a mount without rename or seek; empty: there is none
        self.stored = ""  # the last training of which it has a snapshot
        self._options = options
        self._process = process
        self._warn = warn
        self._shown_at = -math.inf

    async def probe(self) -> None:
        """Take the folder of `--rescue-dir` for a bucket if it cannot rename files, or writes them only in order."""
        folder = self._options.rescue_dir
        if folder and not self.place and not self._options.rehearse:
            with suppress(OSError, TimeoutError):
                if await run_blocking(partial(is_mounted_bucket, folder), within_s=PROBE_S):
                    self.place = folder

    async def of_earlier_jobs(self) -> Answer[list[Listed]]:
        """Return the rows of the bucket's index that have the job's lineage, or its `--rescue-from`.

        With that option, raises Refused if the bucket cannot be read, and Hopeless if it has no such rescue.
        """
        named = self._options.rescue_from_bucket
        if not self.place or not (named or self._options.continues):
            return Answer()
        await self._process.started()
        answer = await self._recall(calls.Recall())
        if named and answer.doubt is not None:
            raise Refused(answer.doubt.line)
        if named and not answer.value:
            raise Hopeless(f"{self.place} has no rescue {named}; a job removes it when it succeeds")
        return answer

    async def of_lineage(self) -> Answer[list[Listed]]:
        """Return only the rows of the lineage. Those of a branch do not have the key of its source."""
        if not self.place or not self._options.continues:
            return Answer()
        return await self._recall(calls.Recall(self._options.lineage))

    async def _recall(self, request: calls.Recall) -> Answer[list[Listed]]:
        call = asyncio.ensure_future(self._process.call(request, stall_s=calls.LISTING_S))
        await asyncio.gather(call, return_exceptions=True)
        return recalling.in_bucket(self.place, call.result)

    async def unfinished(self, end: JobEnd) -> list[str]:
        """Return the keys of `retention.unfinished`. Raises Refused."""
        if not self.place or not (end.listed or end.seeker.takes_latest):
            return []
        return await self._process.call(calls.Unfinished(_with_keys(end)), stall_s=calls.LISTING_S)

    async def show_life(self) -> None:
        """A run of the same lineage with another id waits for this. `rdzvctl rescues remove` needs fewer signs."""
        is_awaited = self._options.lineage and self._options.rescue_run
        if self.place and self.stored and (is_awaited or time.monotonic() > self._shown_at + IDLE_RENEW_S):
            self._shown_at = time.monotonic()
            with suppress(Refused):  # the next upload reports the error
                await self._process.call(calls.ShowLife(calls.key_of(self.stored)), stall_s=SIGN_S)

    async def drop(self, training: str) -> None:
        await self._call_for_each(calls.Drop, [training], "set aside")

    async def take_back(self, trainings: Iterable[str]) -> None:
        await self._call_for_each(calls.TakeBack, trainings, "take back")

    async def sweep(self, end: JobEnd, *, is_over: bool, leaves_run_id: bool) -> list[str]:
        """See `Sweep`. `end` names the trainings by their stems."""
        if not self.place or not (self.stored or end.has_succeeded) or not end.used:
            return []
        end = _with_keys(end)
        request = calls.Sweep(end=end, is_over=is_over, leaves_run_id=leaves_run_id and end.has_succeeded)
        try:
            return await self._process.call(request, stall_s=calls.LISTING_S)
        except Refused as why:
            if self.stored and end.has_succeeded:
                self._warn(f"cannot remove the job's snapshots in {self.place}: {why}")
            return []

    def path_of(self, training: str) -> str:
        """Return the `--rescue-from` of a training."""
        return f"{self.place}/{calls.key_of(training)}" if self.place else training

    def leftovers(self, *, is_job_over: bool = True) -> list[str]:
        """Return the line about what stays in the bucket, if anything."""
        if not self.place or not self.stored:
            return []
        hint = messages.how_to_continue(self.path_of(self.stored), is_job_over=is_job_over)
        return [f"snapshots stay in the bucket; {hint}"]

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


def _with_keys(end: JobEnd) -> JobEnd:
    used, listed, kept = (tuple(map(calls.key_of, stems)) for stems in (end.used, end.listed, end.kept))
    return replace(end, used=used, listed=listed, kept=kept)


def is_mounted_bucket(folder: str) -> bool:
    """Return whether files in this folder can be written, but only in order or not renamed. Raises OSError."""
    existing = next(path for path in (Path(folder), *Path(folder).parents) if path.exists())
    probe = existing / f".rdzv-{secrets.token_hex(8)}"
    try:
        if not _can_seek(probe):
            # A mount with a survivor's rescue counts as a folder, because nothing reads such a file from a bucket.
            return not any(Path(folder).glob("*-????????/*.pt"))
        try:
            probe = probe.rename(f"{probe}.renamed")
        except OSError as error:
            return error.errno in (errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EXDEV)
        return False
    finally:
        with suppress(OSError):
            probe.unlink()


def _can_seek(new: Path) -> bool:
    """Write a file as a shard is written, with its head last. Raises OSError."""
    try:
        with new.open("wb", buffering=0) as file:
            file.write(b"..")
            os.pwrite(file.fileno(), b"!", 0)
    except OSError as error:
        if error.errno not in (errno.ESPIPE, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL):
            raise
        return False
    return True
