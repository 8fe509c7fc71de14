"""A daemon that a launcher hosts ends with its job, so it leaves the job's account in a file. No job waits for this."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator
from functools import partial

from rendezvousd.backends.folder_files import Lane
from rendezvousd.common import aio
from rendezvousd.common.accounts import Account
from rendezvousd.common.job_records import CLOSE_S, RENEW_S, JobRecords
from rendezvousd.common.redaction import secret_values
from rendezvousd.common.threads import in_thread
from rendezvousd.config.load import Config
from rendezvousd.core.job import Job
from rendezvousd.core.status.history import JobEventKind
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.leader.make_account import account_of, cleaned

log = logging.getLogger("rendezvousd.recording")

CALM_S = 2.0  # from an event to its write: the restart is over, and the lines of failed workers have arrived
NO_RESULT = "it has ended without a result"
NOT_LEFT = f"{NO_RESULT}, because its launcher was stopped or killed"
NO_RESULT_HERE = "it has ended on this host without a result; other nodes may have gone on"


@contextlib.asynccontextmanager
async def recording(config: Config, leader_gate: LeaderGate) -> AsyncIterator[None]:
    """Keep the records of jobs up to date in this scope, if a launcher hosts this daemon."""
    if config.control_fd is None:
        yield
        return
    recorder = _Recorder(leader_gate, config.host_script)
    task = asyncio.create_task(recorder.follow())
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(TimeoutError):
            await aio.wait_for(recorder.write(), CLOSE_S)


class _Recorder:
    def __init__(self, leader_gate: LeaderGate, script: str) -> None:
        self._leader_gate, self._script = leader_gate, script
        self._records = JobRecords(os.environ)
        self._lane = Lane()
        self._due: dict[str, tuple[Account, bool]] = {}  # by job uid, with whether it is final
        self._seen: set[str] = set()  # job uids
        self._wake = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        leader_gate.on_open.append(self._open)
        leader_gate.on_close.append(partial(self._note_all, is_last=True))

    async def follow(self) -> None:
        """Write after each change, until cancelled."""
        in_thread(self._records.sweep, "sweep")
        while True:
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._wake.wait(), RENEW_S)
            self._wake.clear()
            self._timer = None
            if self._leader_gate.leads:
                self._note_all(self._leader_gate.engine, is_last=False)
            await self.write()

    async def write(self) -> None:
        """Write the accounts that are due. One that fails stays due."""
        for job_uid, due in list(self._due.items()):
            account, is_final = due
            try:
                await self._lane.run(partial(self._store, account, is_final=is_final))
            except OSError as error:
                log.info("the job's record cannot be written in %s: %s", self._records.folder, error)
            else:
                if self._due.get(job_uid) is due:
                    del self._due[job_uid]

    def _store(self, account: Account, *, is_final: bool) -> None:
        """Write an account without secrets, because an error may repeat the script's arguments. It blocks."""
        self._records.write(cleaned(account, secret_values(os.environ)), is_final=is_final)

    def _open(self, engine: Engine) -> None:
        engine.history.on_event.append(self._plan)
        engine.on_forget.append(partial(self._note, engine, is_last=True))
        self._wake.set()

    def _plan(self, recorded: Recorded) -> None:
        if recorded.job_uid not in self._seen or recorded.event.kind is JobEventKind.JOB_ENDED:
            self._seen.add(recorded.job_uid)
            self._wake.set()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CALM_S, self._wake.set)

    def _note_all(self, engine: Engine, *, is_last: bool) -> None:
        for entry in engine.job_entries.values():
            self._note(engine, entry.job, is_last=is_last)

    def _note(self, engine: Engine, job: Job, *, is_last: bool) -> None:
        why = NO_RESULT_HERE
        if job.spec.max_nodes == 1 and not job.parts:
            why = NOT_LEFT if job.nodes or job.round is None else NO_RESULT  # the last round's cause says why it left
        try:
            account = account_of(engine, job, why, engine.history.unix(), script=self._script)
        except Exception:  # the job must not suffer
            log.exception("the job leaves no record", extra={"run_id": job.run_id})
        else:
            self._due[job.uid] = account, is_last or job.ending is not None
