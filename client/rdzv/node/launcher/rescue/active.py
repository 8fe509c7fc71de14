"""The sockets to workers under `--rescue`, and the removal of rescues. Messages become facts, and orders messages.

rdzv.node.agent.rescue has the decisions, and rdzv.rescue.launcher_link the other end.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from rdzv.bare.wire import RESCUE_SOCKET
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts, messages, orders
from rdzv.node.agent.rescue import is_fault_of_script, sits_out
from rdzv.node.launcher.rescue import chain, leftovers
from rdzv.node.launcher.rescue.checks import Checks
from rdzv.node.launcher.rescue.hooks import REHEARSAL_HOOKS, RESCUE_HOOKS
from rdzv.node.launcher.rescue.lineage_file import LineageFile
from rdzv.node.launcher.rescue.moving import Moving
from rdzv.node.launcher.rescue.news import fact_of
from rdzv.node.launcher.rescue.slots import Slots
from rdzv.node.launcher.rescue.status import RoundStatus
from rdzv.node.launcher.worker_links import WorkerLinks
from rdzv.rescue import kept
from rdzv.rescue import messages as sent
from rdzv.rescue.catalogue.places.folder import HIDDEN, OF_REHEARSAL, PROBED, Folder
from rdzv.rescue.files import ended_launches, torn_saves
from rdzv.rescue.job import POINTS
from rdzv.state.errors import Hopeless, Refused
from rdzv.worker import RESCUE_JOB
from rendezvousd.common import aio
from rendezvousd.common.model import Progress, Resumed
from rendezvousd.common.releases import REPORTS_WIRE, is_before
from rendezvousd.common.trainings import remember
from rendezvousd.common.verdicts import Resume, Verdict

if TYPE_CHECKING:
    from rdzv.bare.wire import Body
    from rdzv.node.agent.model import Assignment
    from rdzv.node.agent.state import Agent
    from rdzv.node.cli.options import Options
    from rdzv.node.launcher.watch.pages import Pages
    from rdzv.node.processes.supervisor import Supervisor

T = TypeVar("T")

FILES_S = 20.0  # the file system may hang; the daemon waits for a stop somewhat longer
MOUNTS_S = 1.0
RISK_POLL_S = 2.0
RECORDERS = 3  # nodes that write the file of the lineage and the job's claim; one may have lost its mount


class ActiveRescues:
    """The rescues of a node under `--rescue`. rdzv.node.launcher.rescues.Rescues documents the calls."""

    def __init__(
        self,
        options: Options,
        node_uid: str,
        on_fact: Callable[[facts.Fact], None],
        warn: Callable[[str], None],
        inform: Callable[[str], None] = lambda _: None,
    ) -> None:
        earlier = ended_launches.read(options.ended_launches) if options.ended_launches else []
        self._options = chain.numbered(options)
        self._node_uid = node_uid
        self._on_fact = on_fact
        self._warn = warn
        self._links = WorkerLinks(RESCUE_SOCKET)
        self._status: RoundStatus | None = None  # of the last workers
        self._pages: Pages | None = None
        self._seat: Assignment | None = None  # in the round that runs
        self._moving = Moving(self._options, warn, inform)
        self._slots = Slots(warn, inform, self._moving)
        self._checks = Checks(id if options.rehearse else inform)
        self._round_uid = ""  # of this node's last workers
        self._trainings: set[str] = set()  # that this node's workers have used, in all rounds
        self._of_job: tuple[str, ...] = ()
        self._of_launches = [path for it in earlier for path in it.trainings]  # under --wrap
        self._recorded: tuple[str, ...] = ()
        self._file = LineageFile(self._options)
        self._recording = asyncio.Lock()
        self._has_old_daemon = False
        self._is_on_volume = False
        self._has_ended = False
        self._adopted: dict[str, str] = {}  # the trainings of `--rescue-from`, and their jobs
        self._adopted_in_bucket: list[str] = []  # the same jobs, if it names a bucket
        self._group_rank = RECORDERS
        self._has_new_training = asyncio.Event()
        self._has_begun = False  # the present workers have come to a training
        self.verdict = Verdict()  # about the round before that of the present or next workers
        self._job_uid = ""
        self._has_aside = False  # as in the newest verdict
        self._unused: set[str] = set()  # trainings of earlier jobs that the success of this one must leave
        self._tasks: aio.TaskGroup | None = None

    async def start(self, tasks: aio.TaskGroup, pages: Pages, supervisor: Supervisor) -> tuple[str, ...]:
        self._pages = pages
        self._tasks = tasks
        await self._moving.start(tasks, supervisor, self._node_uid)
        if self._moving.bucket.place:
            self._file = LineageFile(dataclasses.replace(self._options, rescue_dir=""))
        trainings = await self.of_earlier_jobs()
        try:
            stored = await self._moving.bucket.of_earlier_jobs()
        except Refused as why:
            self._on_fact(facts.LeaveRequested(signal=0, reason=str(why), refused=isinstance(why, Hopeless)))
            stored = []
        if self._options.rescue_from_bucket:
            self._adopted_in_bucket = [training.job for training in stored]
        tasks.create_task(self._keep_claim())
        tasks.create_task(self._watch_risk())
        return remember(trainings, [os.fsdecode(training.stem) for training in stored])

    def mover_port(self, address: str) -> int:
        return self._moving.port(address)

    async def _watch_risk(self) -> None:
        while True:
            await asyncio.sleep(RISK_POLL_S)
            if self._status is not None and self._status.seat == self._seat:
                for fact in self._status.poll():
                    self._on_fact(fact)

    def expect(self, verdict: Verdict) -> None:
        self.verdict = verdict

    def served_by(self, release: str) -> None:
        was_old = self._has_old_daemon
        self._has_old_daemon = is_before(release, REPORTS_WIRE)
        if self._has_old_daemon and not was_old:
            self._warn(messages.old_daemon(release))

    def describe(self) -> str:
        """Return the value of RESCUE_JOB for a new worker."""
        it = self._options
        job = {"launcher": self._node_uid, "lineage": it.lineage, "continues": it.continues}
        job |= {
            "adopted": [*self._adopted.values(), *self._adopted_in_bucket],
            "lacks_memory": self._slots.lacks_memory,
        }
        job |= {"write_interval_s": it.rescue_write_interval_s, "is_inexact": it.rescue_inexact}
        job |= {"budget": it.rescue_budget, "chain": it.chain, "takes_latest": it.takes_latest}
        job |= {"is_probe": self.verdict.resume is Resume.PROBE, "is_try": self.verdict.is_try}
        # All ranks or none must know of rescue points, and an old daemon does not pass them to a new node.
        is_common = it.max_nodes == 1 or not self._has_old_daemon
        trainings = [path for path in self._of_job if is_common or not Path(path).name.startswith(POINTS)]
        return json.dumps({**job, **self._moving.describe(), "trainings": trainings})

    def hooks(self) -> tuple[str, ...]:
        hooks: tuple[str, ...] = ()
        if self._options.is_source:
            hooks = RESCUE_HOOKS + REHEARSAL_HOOKS if self._options.rehearse else RESCUE_HOOKS
        # A folder of rescues may be inside an output folder.
        names = [Path(it).parent.name for it in self._known()] + [HIDDEN] * self._is_on_volume
        return hooks + tuple(f"unlisted={it}" for it in (HIDDEN, OF_REHEARSAL) if it in names)

    async def of_earlier_jobs(self) -> tuple[str, ...]:
        """Look for what earlier jobs have left. Return the trainings that this one continues."""
        it = self._options
        with suppress(OSError, TimeoutError):
            self._is_on_volume = await run_blocking(leftovers.is_on_a_mount_point, within_s=MOUNTS_S)
        try:
            if it.rescue_from:
                self._adopted = await run_blocking(partial(leftovers.of_same_job, it.rescue_from), within_s=FILES_S)
                if not self._adopted:
                    self._warn(f"{it.rescue_from}.json is not used: it is damaged, or in another user's folder")
            found = await run_blocking(self._file.read, within_s=FILES_S) if it.continues else ()
        except TimeoutError as error:
            self._warn(f"cannot read where the last job has its rescues: {_problem(error)}")
            return ()
        return remember(found, self._adopted)

    def _end_launch(self) -> None:
        """Another host has no wrapper, so it keeps only what the wrapper's host can remove."""
        launch = ended_launches.EndedLaunch(
            command=self._options.rescue_command,
            trainings=[it for it in self._known() if it in self._trainings or _folder(it).read()],
            files=list(map(str, self._file.paths)),
        )
        if self._options.ended_launches != os.devnull:
            ended_launches.add(self._options.ended_launches, launch)
        elif any(_folder(it).read().get("is_local") for it in launch.trainings):
            launch.remove()

    async def _keep_claim(self) -> None:
        """Show other jobs that this one lives, until the launcher ends."""
        replaces_finished = not self._options.takes_latest
        while True:
            with contextlib.suppress(TimeoutError):
                async with aio.timeout(leftovers.RENEW_S):
                    await self._has_new_training.wait()
            self._has_new_training.clear()
            if self._group_rank < RECORDERS and not self._has_ended:
                await run_blocking(partial(leftovers.renew, self._claim()), within_s=None)
            if replaces_finished and self._has_begun:
                replaces_finished = False
                await run_blocking(partial(chain.remove_mark, self._options), within_s=None)

    def _known(self) -> list[str]:
        """Return the job's trainings, with those whose names the protocol cannot carry."""
        known = [*sorted(self._trainings.union(self._adopted).difference(self._of_job)), *self._of_job]
        return [training for training in known if training not in self._unused]

    def _claim(self) -> leftovers.JobClaim:
        command = self._options.rescue_command
        return leftovers.JobClaim(command=command, trainings=self._known(), has_left=self._has_ended)

    def follow(self, agent: Agent) -> None:
        self._of_job = agent.trainings
        group = agent.worker_group
        self._group_rank = self._group_rank if group is None else group.assignment.group_rank
        self._seat = group.assignment if group is not None and agent.is_current else None
        self._job_uid = agent.watermark.job_uid
        self._has_aside = agent.verdict.has_aside or (
            agent.verdict != self.verdict and agent.verdict.resume is Resume.TAKE_BACK
        )
        self._moving.follow(agent)
        if sits_out(agent):
            self._slots.deliver()
            self._moving.departure.deliver()
        writes = self._options.lineage and group is not None and group.assignment.group_rank < RECORDERS
        if writes and not agent.exited and self._recorded != self._of_job and self._tasks is not None:
            self._recorded = self._of_job
            self._tasks.create_task(self.record())

    async def record(self) -> None:
        """Write the job's trainings for the next job of its lineage."""
        async with self._recording:
            try:
                await run_blocking(partial(self._file.write, self._recorded), within_s=FILES_S)
            except (OSError, TimeoutError) as error:
                self._warn(f"cannot write where this job has its rescues: {_problem(error)}; give --rescue-dir")

    def connect(self, round_uid: str, local_rank: int, env: dict[str, str], *, after: int = 0) -> tuple[int, ...]:
        self.ended(local_rank)
        self._round_uid = round_uid
        self._has_begun = False
        if self._seat is not None and self._pages is not None:
            self._status = RoundStatus(self._seat, self._pages.of_workers.get(0))
        fds = self._links.connect(local_rank, env, partial(self._received, round_uid, local_rank), after=after)
        slots = self._slots.connect(local_rank, env, after=after + len(fds))
        env[RESCUE_JOB] = self.describe()
        records = self._checks.connect(local_rank, env, after=after + len(fds + slots))
        fds += slots + records
        return fds + self._moving.connect(local_rank, env, records and records + slots, after=after + len(fds))

    def with_saved_steps(self, progress: Progress | None) -> Progress | None:
        return progress if progress is None or self._status is None else self._status.added_to(progress)

    def resumed(self, round_uid: str) -> Resumed:
        status = self._status
        return status.resumed if status is not None and status.seat.round_uid == round_uid else Resumed()

    def connected(self) -> None:
        self._links.connected()

    def ended(self, local_rank: int) -> None:
        self._links.finish(local_rank)

    def killed(self, *, is_for_memory: bool) -> None:
        self._slots.note_kill(is_for_memory=is_for_memory, has_begun=self._has_begun)

    def is_stranded(self) -> bool:
        return self._slots.is_stranded and not self._moving.departure.has_promised

    def hurry(self) -> None:
        self._slots.hurry()
        self._moving.departure.hurry()

    def send(self, order: orders.AskHolders | orders.WriteRescue) -> None:
        asks = isinstance(order, orders.AskHolders)
        ranks = order.local_ranks if isinstance(order, orders.AskHolders) else {order.local_rank}
        for local_rank in sorted(ranks):
            self._links.post(local_rank, {"do": "hold" if asks else "write"})

    async def drop(self, order: orders.DropRescue) -> None:
        folder = _folder(order.training)
        await self._moving.forget(order.training)
        if self._group_rank < RECORDERS:
            await self._moving.bucket.drop(order.training)
        if aside := await self._slots.drop(order.training):
            self._warn(f"the snapshots are now in {aside.parent}, until the job has succeeded")
        try:
            if moved := await run_blocking(partial(kept.set_aside, folder), within_s=FILES_S):
                self._warn(f"the last rescue is now {moved}, until the job has succeeded")
            if order.with_record:
                await run_blocking(partial(folder.file(".json").unlink, missing_ok=True), within_s=FILES_S)
        except (OSError, TimeoutError) as error:
            self._warn(f"cannot drop the last rescue: {messages.problem(error)}")

    async def take_back(self) -> None:

        def take(folder: Folder) -> str:
            if kept.has_further_aside(folder):
                return str(kept.aside_of(folder).stem)
            folder.undo_drop()
            return ""

        for training in filter(None, await self._for_each(take, "take back")):
            self._trainings.add(training)
            self._on_fact(facts.TrainingUsed(training, is_read_next=True))
            self._of_job = remember(self._of_job, [training])  # an agent that has exited takes no fact

    async def prepare_round(self) -> None:
        is_first = not self._round_uid
        is_probe = self.verdict.resume is Resume.PROBE

        def prepare(folder: Folder) -> None:
            if "identity" in folder.read():  # the workers choose by themselves
                return
            if is_probe:
                folder.drop(PROBED)
            else:
                folder.undo_drop(PROBED)  # if the launchers of a probe have died
                folder.undo_failure()

        await self._slots.make_room()
        await self.remove_torn_saves()
        if is_first or is_probe:
            await self._for_each(prepare, "prepare")

    async def repair(self) -> None:
        await self._slots.promise()
        await self._moving.departure.promise(self._slots.to_hand_over(), is_only_way=self._slots.is_stranded)
        if self.verdict.resume is Resume.PROBE:
            await self._for_each(lambda folder: folder.undo_drop(PROBED), "take back")
        for training in sorted(self._trainings):
            with suppress(OSError, TimeoutError):  # the next round then finds an earlier checkpoint, or says so
                await run_blocking(_folder(training).repair, within_s=FILES_S)
        for folder in (it for it in map(_folder, self._of_job) if it.stem.name.startswith(POINTS)):
            with suppress(OSError, TimeoutError):  # another job would take the placeholder for a checkpoint
                await run_blocking(partial(folder.remove_placeholder, self._round_uid), within_s=FILES_S)

    async def remove_torn_saves(self) -> None:
        """Remove the checkpoints that a kill has cut short, if the last workers did not get past them."""
        if self._has_begun or not self._round_uid:
            return
        for paths in await self._for_each(torn_saves.remove, "check"):
            for path in paths or ():
                self._warn(messages.torn_save(path))

    async def end(self, end: orders.Exit) -> list[str]:
        has_succeeded = end.is_outcome and not end.code
        lines = []
        await self._end_snapshots(end, has_succeeded=has_succeeded)
        if has_succeeded:
            await self._note_success()
        elif end.has_failed and self._has_aside:
            await self._moving.bucket.take_back(self._known() if self._group_rank < RECORDERS else ())
            await self.take_back()
            if self._options.lineage and self._group_rank < RECORDERS:
                self._recorded = self._of_job
                await self.record()
        self._has_ended = True
        await asyncio.sleep(0)  # a last `record` may not have begun
        async with self._recording:
            if end.has_failed:
                is_fault = is_fault_of_script(end.cause)
                lines += await self._for_each(lambda it: it.after_failure(is_fault), "check")
            with suppress(OSError, TimeoutError):
                if self._known():
                    lines += await run_blocking(partial(self._tidy, has_succeeded=has_succeeded), within_s=FILES_S)
            if has_succeeded and self._options.ended_launches:
                with suppress(TimeoutError):
                    await run_blocking(self._end_launch, within_s=FILES_S)
            elif has_succeeded:
                await self._for_each(lambda it: it.remove(), "remove")
                with suppress(TimeoutError):
                    if self._options.lineage:
                        await run_blocking(self._file.remove, within_s=FILES_S)
            lines += self._moving.bucket.leftovers()
            return list(dict.fromkeys(filter(None, lines)))

    async def _end_snapshots(self, end: orders.Exit, *, has_succeeded: bool) -> None:
        """Save those in this node's memory, or else remove those in the bucket."""
        if has_succeeded and not self._options.ended_launches:
            await self._moving.bucket.remove(sorted(self._trainings) if self._group_rank < RECORDERS else ())
            return
        self._moving.salvage()
        self._moving.departure.deliver(to_partner=not end.is_outcome)
        await self._slots.leave(is_quiet=has_succeeded)
        await self._moving.departure.wait()

    async def _note_success(self) -> None:
        def if_unused(folder: Folder) -> str:
            return str(folder.stem) if leftovers.is_unused(folder, self._job_uid) else ""

        self._unused = set(filter(None, await self._for_each(if_unused, "check"))) - self._trainings
        if self._options.takes_latest:
            try:
                await run_blocking(partial(chain.mark_finished, self._options), within_s=FILES_S)
            except (OSError, TimeoutError) as error:
                self._warn(f"cannot record that this training has finished: {_problem(error)}; give --rescue-dir")

    def _tidy(self, *, has_succeeded: bool) -> list[str]:
        for training in self._trainings:
            _folder(training).remove_unfinished(self._node_uid)
        if self._group_rank >= RECORDERS and not has_succeeded:  # after a success, the quickest node removes all
            return []
        leftovers.renew(claim := self._claim())
        lines = leftovers.sweep(claim, has_succeeded=has_succeeded, spared=self._of_launches)
        return lines if has_succeeded else lines + leftovers.describe(claim.trainings)

    async def discard(self) -> set[str]:
        """Remove the rescues, and put back the files that they have replaced. Return the paths that had one."""

        def discard(folder: Folder) -> str:
            path = str(folder.last_rescue().get("path", ""))
            with suppress(FileNotFoundError):
                # One node of each disk can. A second one might remove the script's checkpoint before it is back.
                folder.file(".json").unlink()
                folder.drop()
                folder.remove()
            return path

        self._has_ended = True
        async with self._recording:
            return set(filter(None, await self._for_each(discard, "remove")))

    async def _for_each(self, call: Callable[[Folder], T], verb: str) -> list[T | None]:
        def checked(training: str) -> T | None:
            # Another node may name any path, so only a record of ours proves that the files there are rescues.
            folder = _folder(training)
            return call(folder) if training in self._trainings or folder.read() else None

        results = []
        for training in self._known():
            try:
                results.append(await run_blocking(partial(checked, training), within_s=FILES_S))
            except (OSError, TimeoutError) as error:
                self._warn(f"cannot {verb} the job's rescues: {_problem(error)}")
                if isinstance(error, TimeoutError):
                    break
        return results

    def close(self) -> None:
        self._links.close()
        self._moving.close()
        self._slots.close()
        self._checks.close()

    def _received(self, round_uid: str, local_rank: int, body: Body) -> None:
        if (message := sent.decode(body)) is None:
            return
        self._note(local_rank, message)
        if self._status is not None:
            self._status.note(local_rank, message)
        if (fact := fact_of(message, round_uid, local_rank)) is not None:
            self._on_fact(fact)

    def _note(self, local_rank: int, message: sent.Message) -> None:
        if isinstance(message, sent.Uses):
            self._trainings.add(message.training)
            self._moving.note_training(message.training)
            self._has_new_training.set()
            self._has_begun = True
        elif isinstance(message, sent.Snapshots):
            self._slots.note_agreed(message.in_memory)
            self._moving.note_snapshots(message)
        elif isinstance(message, sent.Checked):
            is_try = self.verdict.is_try and self.verdict.was_free
            self._checks.note(local_rank, message.extent, message.line, is_try=is_try)
        elif isinstance(message, sent.Advanced):
            self._slots.note_started()


def _folder(training: str) -> Folder:
    return Folder(Path(training))


def _problem(error: Exception) -> str:
    return messages.problem(error) or "the file system does not respond"
