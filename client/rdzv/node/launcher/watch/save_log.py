"""Act on the job's record of saves, on the first node of a round: raise its alerts, and keep it in a file."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rdzv.api.checkpoints import record
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts
from rdzv.node.agent.state import Agent
from rdzv.node.agent.work import resumes
from rdzv.node.cli.command import EntryPoint, digest_of, working_directory
from rdzv.node.cli.options import Options
from rendezvousd.common.alert_kinds import CANNOT_RESUME, RANKS_DIFFER
from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoint, Checkpoints
from rendezvousd.common.redaction import secret_values, without_secrets

REST_S = 1.0  # between two writes of the file, because a script may save in each step
WORDS_MAX = 200
_OPAQUE = re.compile(r"(?=[A-Za-z+]*\d)[A-Za-z0-9+]{16,}")  # it may be a secret that no name reveals


def this_job(options: Options, agent: Agent) -> record.Job:
    """Return the job as the file knows it, without saves."""
    entry = EntryPoint("module" if options.module else "script", options.training_script, options.training_script_args)
    line = without_secrets(shlex.join([entry.name, *entry.args]), secret_values(os.environ))
    words = _OPAQUE.sub(lambda found: f"#{digest_of(found[0])[:4]}", line).split()
    run_id = (agent.desired_state.run_id if agent.desired_state is not None else "") or options.run_id
    command = entry.lineage(working_directory(), working_directory())
    return record.Job(agent.watermark.job_uid, run_id, command, [word[:WORDS_MAX] for word in words[:WORDS_MAX]])


class SaveLog:
    """All calls belong to the event loop of the launcher."""

    def __init__(self, options: Options, agent: Callable[[], Agent], apply: Callable[[facts.Fact], None]) -> None:
        self._options, self._agent, self._apply = options, agent, apply
        self._known = NO_CHECKPOINTS
        self._written: tuple[Checkpoint, ...] = ()
        self._entries: dict[Checkpoint, record.Entry | None] = {}  # None: it is outside of the folder
        self._writing: asyncio.Task[None] | None = None
        self._is_ending = asyncio.Event()
        self._alerted: set[object] = set()

    def follow(self, known: Checkpoints) -> None:
        group = self._agent().worker_group
        if known == self._known or group is None or group.assignment.group_rank or group.assignment.service:
            return
        self._known = known
        for key, text in resumes.differences(known).items():
            self._alert(key, RANKS_DIFFER, text)
        if self._options.checkpoint_dir and self._writing is None and known.saved != self._written:
            self._writing = asyncio.create_task(self._write())

    def lacks_path(self, path: str) -> None:
        """Note a save that has several files, and no folder of its own."""
        if any(resumes.PLACE in word for word in self._options.resume_args):
            self._alert(CANNOT_RESUME, CANNOT_RESUME, resumes.without_own_folder(path))

    async def flush(self, within_s: float) -> None:
        """Wait until the file has all saves, before the launcher ends."""
        self._is_ending.set()
        if self._writing is not None:
            await asyncio.wait({self._writing}, timeout=within_s)

    def _alert(self, key: object, kind: str, text: str) -> None:
        if key not in self._alerted:
            self._alerted.add(key)
            self._apply(facts.Alerted(kind, text))

    async def _write(self) -> None:
        try:
            while (known := self._known).saved != self._written:
                self._written = known.saved
                write = partial(self._add, this_job(self._options, self._agent()), known.saved)
                await run_blocking(write, within_s=None)
                newest = known.newest
                if newest is not None and newest.is_trained and not any(self._entries.values()):
                    text = resumes.outside(newest.path, self._options.checkpoint_dir)
                    self._alert(CANNOT_RESUME, CANNOT_RESUME, text)
                ending = asyncio.ensure_future(self._is_ending.wait())
                await asyncio.wait({ending}, timeout=REST_S)
                ending.cancel()
        finally:
            self._writing = None

    def _add(self, job: record.Job, saves: tuple[Checkpoint, ...]) -> None:
        """Blocks. A job runs without the file if it cannot be written."""
        folder = Path(self._options.checkpoint_dir)
        self._entries = {it: self._entries[it] if it in self._entries else _entry(it, folder) for it in saves}
        entries = [entry for it, entry in self._entries.items() if entry and (it.is_trained or not it.lacks_optimizer)]
        with suppress(OSError, ValueError):
            if entries:
                record.add(folder, job._replace(saves=entries))


def _entry(saved: Checkpoint, folder: Path) -> record.Entry | None:
    if (path := record.relative(saved.path, folder)) is None:
        return None
    return record.Entry(path, record.written_ns(folder / path), saved.step, saved.world_size, saved.is_torn)
