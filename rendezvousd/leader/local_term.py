"""The term of a daemon with the local backend, which keeps its state in a folder of its own.

The engine runs as with memory, and learns live jobs from their nodes. Beside it, this module writes the records of
jobs, so that the next daemon knows their past, and which jobs to expect (Local state).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from rendezvousd.backends.base import LoadedJob
from rendezvousd.backends.folder import FolderBackend, FolderStores
from rendezvousd.backends.live_marks import LiveMarks
from rendezvousd.backends.local_state import LocalStores, LocalTables
from rendezvousd.common import aio
from rendezvousd.common.accounts import Account
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.persistence.findings import with_checkpoint
from rendezvousd.core.status.history import JobEvent, JobEventKind
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.cordons import RECORDS, Cordons
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.leader.kept_accounts import KeptAccounts
from rendezvousd.leader.kept_history import KeptHistories
from rendezvousd.leader.make_account import account_of

log = logging.getLogger(__name__)

OPEN_S = 6.0  # that the daemon waits for its folder before it serves without it
INTERVAL_S = 1.0  # between two writes of a live job
RETURN_S = 2.5  # nodes try to reach a lost daemon at least once a second
NOT_RETURNED = "no node has returned since the daemon was restarted, so its outcome is unknown"


class LocalTerm:
    def __init__(self, folder: str, engine: Engine, leader_gate: LeaderGate) -> None:
        self._folder = folder
        self._engine = engine
        self._leader_gate = leader_gate
        self._tables = LocalTables(folder)
        self.stores = LocalStores(self._tables, "stores")
        self._backend = FolderBackend(self._tables, folder)
        self._marks = LiveMarks(lambda: self._tables.folder)
        self._written: dict[str, LoadedJob] = {}  # by run id
        self._unlisted: dict[str, Account] = {}  # by run id: of stored jobs whose nodes probably return at once
        self._has_ended = asyncio.Event()
        self._has_loaded = asyncio.Event()

    @contextlib.asynccontextmanager
    async def kept(self) -> AsyncIterator[None]:
        """Load the state, and write its changes in this scope."""
        self._engine.is_durable = True
        self._engine.cordons = Cordons(self.stores, LocalStores(self._tables, "formats"))
        self._engine.history.on_event.append(self._note)
        self._leader_gate.share("", lambda: "", lambda: self._tables.trouble)
        self._leader_gate.missing_state = lambda: self._tables.missing
        loops = self._keep(), self._tables.write_for_ever(), self._marks.write_for_ever()
        tasks = [asyncio.create_task(loop) for loop in loops]
        try:
            with contextlib.suppress(TimeoutError):
                async with aio.timeout(OPEN_S):
                    await self._tables.was_tried.wait()
                    if self._tables.was_read.is_set():
                        await self._has_loaded.wait()
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await self._marks.close()
            await self._tables.close()

    async def _keep(self) -> None:
        """Wait until the folder can be read, load it, and follow the jobs until cancelled."""
        tables, engine = self._tables, self._engine
        await tables.was_tried.wait()
        await tables.was_read.wait()
        if tables.folder != self._folder:
            log.warning("another daemon uses %s, so this one keeps its state in %s", self._folder, tables.folder)
        histories = KeptHistories(engine.history, FolderStores(tables, "history"), FolderStores(tables, "timelines"))
        accounts = KeptAccounts(self._leader_gate.accounts, FolderStores(tables, "accounts"))
        try:
            await self._marks.load()
            await engine.cordons.load()
            self._written = {stored.job.run_id: stored for stored in await self._backend.load(engine.now())}
            jobs = [stored.job for run_id, stored in self._written.items() if run_id not in engine.job_entries]
            await histories.load(jobs)
            uids = None if self._backend.unreadable else [job.uid for job in jobs]
            async with accounts.kept(), histories.kept(uids):
                for job in jobs:
                    self._expect(engine.history.recall(job))
                self._has_loaded.set()
                await self._follow_for_ever()
        except Exception:  # jobs must run on
            log.exception("the history of jobs is no longer stored")
            self._marks.keep(seen=(), awaited=())
            self._has_loaded.set()

    def _expect(self, job: Job) -> None:
        if job.ending is None and not job.watermark.round:
            self._engine.history.forget(job)
            return
        self._engine.founder.earlier[job.run_id] = job
        if job.ending is not None:
            self._leader_gate.accounts.add(account_of(self._engine, job))
            return
        if self._marks.was_live(job.uid, job.spec.timing.join_s):
            self._engine.founder.continuable.add(job.uid)
        ended_unix_s = self._engine.history.ended_unix_s(job)
        over = with_checkpoint(job, self._engine.history.findings(job))
        self._unlisted[job.run_id] = account_of(self._engine, over, NOT_RETURNED, ended_unix_s)
        self._engine.history.add(job, JobEvent(kind=JobEventKind.DAEMON_LEADS, text="the daemon was restarted"))

    def _note(self, recorded: Recorded) -> None:
        if recorded.event.kind is JobEventKind.JOB_ENDED:
            self._has_ended.set()

    async def _follow_for_ever(self) -> None:
        # A store may be newer than the record of its job, so those without a job stay while nodes may return.
        sweep_at = self._engine.now() + self._engine.timing.join_s
        try:
            while True:
                with contextlib.suppress(TimeoutError):
                    await aio.wait_for(self._has_ended.wait(), INTERVAL_S)
                self._has_ended.clear()
                for job in list(self._engine.founder.earlier.values()):
                    self._await_nodes(job)
                await self._write_jobs()
                if self._engine.now() >= sweep_at and not self._backend.unreadable:
                    sweep_at = self._engine.now() + self._engine.timing.join_s
                    await self.stores.sweep([RECORDS, *(job.uid for job in self._jobs().values())])
        finally:
            await self._write_jobs()

    def _await_nodes(self, job: Job) -> None:
        """List a stored job as ended if its nodes do not return at once, and give it up after its join timeout."""
        engine, run_id = self._engine, job.run_id
        live = engine.job_entries.get(run_id)
        if live is not None and live.job.uid == job.uid:
            del engine.founder.earlier[run_id]
            self._unlisted.pop(run_id, None)
            return
        waited_s = engine.now() - job.began_at
        if run_id in self._unlisted and (live is not None or waited_s >= RETURN_S):
            self._leader_gate.accounts.add(self._unlisted.pop(run_id))
        if run_id not in self._unlisted and waited_s >= job.spec.timing.join_s:
            del engine.founder.earlier[run_id]
            if job.ending is None and live is None and engine.history.of(job):
                text = f"the job is over: {NOT_RETURNED}"
                engine.history.add(job, JobEvent(kind=JobEventKind.JOB_ENDED, text=text, cause=CauseKind.NODE_LOST))
            engine.history.forget(job)

    def _jobs(self) -> dict[str, Job]:
        """Return the jobs that need a record, by run id."""
        return self._engine.founder.earlier | {run_id: entry.job for run_id, entry in self._engine.job_entries.items()}

    def _mark_jobs(self) -> None:
        """Mark the live jobs that have a store, unless their records are behind."""
        engine = self._engine
        engine.founder.continuable &= {job.uid for job in engine.founder.earlier.values()}
        jobs = [job for job in self._jobs().values() if job.ending is None and not self._tables.trouble]
        stored = [job for job in jobs if job.run_id not in engine.job_entries]
        served = [job for job in jobs if job.run_id in engine.job_entries and job.scaling.decisions.has_store]
        self._marks.keep(
            seen=[job.uid for job in served if job.nodes and not job.is_wholly_silent],
            awaited=[job.uid for job in served] + [job.uid for job in stored if job.uid in engine.founder.continuable],
        )

    async def _write_jobs(self) -> None:
        self._mark_jobs()
        jobs = self._jobs()
        for run_id in self._written.keys() - jobs.keys():
            await self._backend.delete(run_id, expected=self._written.pop(run_id).revision)
        for run_id, job in jobs.items():
            old = self._written.get(run_id)
            if (old is None or old.job is not job) and run_id not in self._backend.unreadable:
                revision = await self._backend.write(job, expected=0 if old is None else old.revision)
                self._written[run_id] = LoadedJob(job, revision)
