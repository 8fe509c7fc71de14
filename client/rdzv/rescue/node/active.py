"""The sockets to workers under `--rescue`, and the removal of rescues. Messages become facts, and orders messages."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from rdzv.api.worker import RESCUE_JOB
from rdzv.bare.wire import RESCUE_SOCKET
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent import facts, orders
from rdzv.node.agent.model import Ended
from rdzv.node.agent.rescue.resumes import is_fault_of_script, sits_out
from rdzv.node.launcher.worker_links import WorkerLinks
from rdzv.rescue.node import chain, leftovers, stop
from rdzv.rescue.node.checks import Checks
from rdzv.rescue.node.hooks import REHEARSAL_HOOKS, RESCUE_HOOKS
from rdzv.rescue.node.job_trainings import JobTrainings
from rdzv.rescue.node.moving import Moving
from rdzv.rescue.node.news import fact_of
from rdzv.rescue.node.slots import Slots
from rdzv.rescue.node.status import RoundStatus
from rdzv.rescue.node.usage import Usage
from rdzv.rescue.storage.core import waiting
from rdzv.rescue.storage.core.owner import IDLE_RENEW_S, RENEW_S, WATCHES
from rdzv.rescue.storage.places import disk, quota
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import HIDDEN, OF_REHEARSAL, PROBED, Folder
from rdzv.rescue.worker import messages as sent
from rdzv.rescue.worker.files import torn_saves
from rdzv.rescue.worker.job import POINTS
from rdzv.state.errors import Hopeless, Refused
from rendezvousd.common import aio
from rendezvousd.common.model import Progress, Resumed
from rendezvousd.common.text import one_line
from rendezvousd.common.trainings import remember
from rendezvousd.common.verdicts import Resume, RoundVerdict, automatic_timeout_s

if TYPE_CHECKING:
    from rdzv.bare.wire import Body
    from rdzv.node.agent.model import Assignment
    from rdzv.node.agent.state import Agent
    from rdzv.node.cli.options import Options
    from rdzv.node.launcher.watch.pages import Pages
    from rdzv.node.processes.supervisor import Supervisor
    from rdzv.rescue.storage.core.label import Label

T = TypeVar("T")

FILES_S = 20.0  # the file system may hang; the daemon waits for a stop somewhat longer
TIDY_S = 40.0
MOUNTS_S = 1.0
RECORDS_S = 5.0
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
        self._checks = Checks(id if options.rehearse else inform, is_alone=options.max_nodes == 1)
        self._round_uid = ""  # of this node's last workers
        self._trainings = JobTrainings(self._options)
        self._usage = Usage(self._options)
        self._recorded: tuple[str, ...] = ()
        self._recording = asyncio.Lock()
        self._is_on_volume = False
        self._has_ended = False
        self._is_job_over = True  # once this node has left
        self._is_refused = False  # it exits with 2, as when it cannot continue the rescue that it names
        self._trains_since: float | None = None
        self._group_rank = RECORDERS
        self._has_new_training = asyncio.Event()
        self._is_hurried = asyncio.Event()
        self._has_begun = False  # the present workers have come to a training
        self.verdict = RoundVerdict()  # about the round before that of the present or next workers
        self._has_aside = False  # as in the newest verdict
        self._left_aside: set[str] = set()  # the trainings from before the job has stepped aside
        self._tasks: aio.TaskGroup | None = None
        self._stop: stop.PlannedStop | None = None
        self._error_text = ""  # of the workers that have failed in the last round
        self._is_over_quota = False  # a worker of any round has failed for that

    async def start(self, tasks: aio.TaskGroup, pages: Pages, supervisor: Supervisor) -> tuple[str, ...]:
        self._pages = pages
        self._tasks = tasks
        await self._moving.start(tasks, supervisor, self._node_uid)
        if self._moving.bucket.place in self._trainings.folders:  # it cannot rename
            self._trainings.folders.remove(self._moving.bucket.place)
        try:
            trainings = await self.of_earlier_jobs()
        except Refused as why:
            self._on_fact(facts.LeaveRequested(signal=0, reason=str(why), refused=isinstance(why, Hopeless)))
            trainings = ()
        tasks.create_task(self._keep_claim())
        tasks.create_task(self._watch_risk())
        return trainings

    async def snapshot_nodes(self, trainings: tuple[str, ...]) -> int:
        options = self._options
        if trainings and options.min_nodes < options.max_nodes:
            with suppress(OSError, TimeoutError, Refused):  # the workers name the problem
                size = await run_blocking(Files(trainings[-1]).only_world_size, within_s=FILES_S)
                nodes, rest = divmod(size, options.nproc_per_node)
                return 0 if rest else nodes
        return 0

    def mover_port(self, address: str) -> int:
        return self._moving.port(address)

    async def _watch_risk(self) -> None:
        while True:
            await asyncio.sleep(RISK_POLL_S)
            if self._status is not None and self._status.seat == self._seat:
                for fact in self._status.poll():
                    self._on_fact(fact)

    def expect(self, verdict: RoundVerdict) -> None:
        self.verdict = verdict

    def describe(self) -> str:
        """Return the value of RESCUE_JOB for a new worker."""
        it = self._options
        job = {"launcher": self._node_uid, "lacks_memory": self._slots.lacks_memory, **self._trainings.describe()}
        trained_s = 0.0 if self._trains_since is None else time.monotonic() - self._trains_since
        job |= {"patience_s": waiting.patience_s(it.outage_timeout_s, automatic_timeout_s(trained_s))}
        job |= {"must_resume": it.on_step_loss == "fail" or self._awaits_named()}
        job |= {"write_interval_s": it.rescue_write_interval_s, "is_inexact": it.rescue_inexact}
        job |= {"interval_s": it.rescue_interval_s}
        job |= {"has_new_settings": it.rescue_settings == "new", "export": it.rescue_export}
        job |= {"budget": it.rescue_budget, "run_id": it.run_id, "command_line": it.command_line}
        job |= {"is_probe": self.verdict.resume is Resume.PROBE, "is_try": self.verdict.is_try}
        return json.dumps({**job, **self._moving.describe(), "trainings": list(self._trainings.of_job)})

    def hooks(self) -> tuple[str, ...]:
        hooks: tuple[str, ...] = ()
        if self._options.is_source:
            hooks = RESCUE_HOOKS + REHEARSAL_HOOKS if self._options.rehearse else RESCUE_HOOKS
        # A folder of rescues may be inside an output folder.
        names = [Path(it).parent.name for it in self._trainings.known()] + [HIDDEN] * self._is_on_volume
        return hooks + tuple(f"unlisted={it}" for it in (HIDDEN, OF_REHEARSAL) if it in names)

    def _awaits_named(self) -> bool:
        """Return whether this round is the one that resumes from the training that `--rescue-from` names."""
        return bool(self._trainings.seeker.owner.named) and self._seat is not None and self._seat.round == 1

    async def of_earlier_jobs(self) -> tuple[str, ...]:
        """Return the trainings that this job continues. Raises Refused if that of `--rescue-from` cannot be read."""
        with suppress(OSError, TimeoutError):
            self._is_on_volume = await run_blocking(leftovers.is_on_a_mount_point, within_s=MOUNTS_S)
        lines: list[str] = []
        stored = await self._moving.bucket.of_earlier_jobs()
        try:
            await run_blocking(partial(self._trainings.adopt, stored, lines.append), within_s=FILES_S)
        except (OSError, TimeoutError) as error:
            raise Refused(f"cannot read the rescue {self._options.rescue_from}: {_problem(error)}") from None
        if self._options.branches:
            stored = await self._moving.bucket.of_lineage()
        found = await run_blocking(partial(self._trainings.recall, stored, lines.append), within_s=None)
        if self._trainings.watch_s:
            found = await self._without_living(lines.append)
        with suppress(TimeoutError):
            await run_blocking(partial(self._trainings.note_records, found), within_s=RECORDS_S)
        for line in dict.fromkeys(lines):
            self._warn(line)
        return found

    async def _without_living(self, say: Callable[[str], None]) -> tuple[str, ...]:
        """Return the trainings that this job continues, once it is known which other runs still train."""
        self._warn("waiting to see whether a run of this command with another --rdzv-id still trains")
        for _ in range(WATCHES):
            await self._pause(self._trainings.watch_s)
            if self._is_hurried.is_set():
                return ()
            stored = await self._moving.bucket.of_earlier_jobs()
            found = await run_blocking(partial(self._trainings.spare_living, stored, say), within_s=None)
            if not self._trainings.seeker.living:
                return found
        say("the other run still trains, so this job does not continue it")
        return found

    async def _pause(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            await aio.wait_for(self._is_hurried.wait(), seconds)

    async def _keep_claim(self) -> None:
        """Show other jobs that this one lives, until the launcher ends."""
        replaces_finished = not self._options.takes_latest
        shown_at = time.monotonic()
        while True:
            with contextlib.suppress(TimeoutError):
                async with aio.timeout(RENEW_S):
                    await self._has_new_training.wait()
            if self._seat is not None or self._has_new_training.is_set() or time.monotonic() > shown_at + IDLE_RENEW_S:
                shown_at = time.monotonic()
                self._has_new_training.clear()
                await self._show_life()
            if replaces_finished and self._has_begun:
                replaces_finished = False
                await run_blocking(chain.marks_of(self._options).remove_finished, within_s=None)

    async def _show_life(self) -> None:
        if self._group_rank < RECORDERS and not self._has_ended:
            await run_blocking(self._trainings.renew_claims, within_s=None)
        if self._group_rank == 0 and not self._has_ended:
            await self._moving.bucket.show_life()

    def follow(self, agent: Agent) -> None:
        self._trainings.follow(agent.watermark.job_uid, agent.remembered.trainings)
        group = agent.worker_group
        self._group_rank = self._group_rank if group is None else group.assignment.group_rank
        self._seat = group.assignment if group is not None and agent.is_current else None
        newest = agent.remembered.verdict
        self._has_aside = newest.has_aside or (newest != self.verdict and newest.resume is Resume.TAKE_BACK)
        self._is_refused = agent.leaving is not None and agent.leaving.refused
        self._is_job_over = isinstance(agent.final_status, Ended) or self._options.max_nodes == 1
        self._moving.follow(agent)
        self._follow_stop(agent)
        if group is not None and group.terminated:
            self._error_text = "\n".join(failure.text for failure in group.failures)
        if sits_out(agent):
            self._slots.deliver()
            self._moving.departure.deliver()
        writes = self._options.lineage and group is not None and group.assignment.group_rank < RECORDERS
        if writes and not agent.exited and self._recorded != self._trainings.of_job and self._tasks is not None:
            self._recorded = self._trainings.of_job
            self._tasks.create_task(self.record())

    def _follow_stop(self, agent: Agent) -> None:
        if self._stop is not None:
            self._stop.agent = agent
        if not stop.is_wanted(agent):
            self._stop = None
        elif self._stop is None and self._pages is not None and self._tasks is not None:
            self._stop = stop.PlannedStop(agent, self._pages, self._slots, self._moving, self._on_fact)
            self._tasks.create_task(self._stop.run())

    async def record(self, *, only_if_missing: bool = False) -> None:
        """Write the job's trainings for the next job of its lineage."""
        add = self._trainings.lineage.add_if_missing if only_if_missing else self._trainings.lineage.add
        async with self._recording:
            try:
                await run_blocking(partial(add, self._recorded), within_s=FILES_S)
            except (OSError, TimeoutError) as error:
                self._warn(f"cannot write where this job has its rescues: {_problem(error)}; give --rescue-dir")

    def connect(self, round_uid: str, local_rank: int, env: dict[str, str], *, after: int = 0) -> tuple[int, ...]:
        self.ended(local_rank)
        self._round_uid = round_uid
        self._has_begun = False
        self._usage.has_seen_start |= self._awaits_named()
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

    def with_snapshots(self, gone: facts.WorkersGone) -> facts.WorkersGone:
        shard = self._fixed_shard()
        return replace(
            gone,
            is_stranded=self._slots.is_stranded and not self._moving.departure.has_promised,
            blames_slots=self._slots.are_blamed,
            resize_cost_s=0
            if shard is None or self._status is None
            else self._status.cost_of_losing_s(shard.name.step),
        )

    def _fixed_shard(self) -> Label | None:
        """Return a shard of the last workers' snapshot, if only a round of their size can load that."""
        size = 0 if self._status is None else self._status.seat.world_size
        shards = (shard for _, shard in self._slots.surest())
        return next((shard for shard in shards if not shard.is_portable and shard.world_size == size), None)

    def hurry(self) -> None:
        self._is_hurried.set()
        self._slots.hurry()
        self._moving.departure.hurry()

    def send(self, order: orders.AskHolders | orders.WriteRescue) -> None:
        asks = isinstance(order, orders.AskHolders)
        ranks = order.local_ranks if isinstance(order, orders.AskHolders) else {order.local_rank}
        for local_rank in sorted(ranks):
            self._links.post(local_rank, {"do": "hold" if asks else "write"})

    async def drop(self, order: orders.DropRescue) -> None:
        folder = _folder(order.training)
        if order.is_for_good:
            self._left_aside.add(order.training)
        await self._moving.forget(order.training)
        if self._group_rank < RECORDERS:
            await self._moving.bucket.drop(order.training)
        if (aside := await self._slots.drop(order.training)) and not order.is_for_good:
            self._warn(f"the snapshots are now in {aside.parent}, until the job has succeeded")
        try:
            moved = await run_blocking(partial(disk.move_rescue_aside, folder), within_s=FILES_S)
            if order.is_for_good:
                await run_blocking(partial(disk.leave_aside, folder), within_s=FILES_S)
            elif moved:
                self._warn(f"the last rescue is now {moved}, until the job has succeeded")
            if order.with_record:
                await run_blocking(partial(folder.file(".json").unlink, missing_ok=True), within_s=FILES_S)
        except (OSError, TimeoutError) as error:
            self._warn(f"cannot drop the last rescue: {messages.problem(error)}")

    async def take_back(self) -> None:

        def take(folder: Folder) -> str:
            if disk.is_left_aside(folder.stem, folder.read()):
                return ""
            if disk.has_further_aside(folder):
                return str(disk.aside_of(folder).stem)
            folder.undo_drop()
            return ""

        for training in filter(None, await self._for_each(take, "take back")):
            self._trainings.used |= {training}
            self._on_fact(facts.TrainingUsed(training, is_read_next=True))
            self._trainings.of_job = remember(self._trainings.of_job, [training])  # an exited agent takes no fact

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

        shard = self._fixed_shard()
        if shard is not None and self._seat is not None and self._seat.world_size < shard.world_size:
            await self._finish_writes()  # these workers will overwrite a snapshot that they cannot load
        if self._is_over_quota or quota.may_explain(self._error_text):
            await self._for_each(self._shrink_if_over_quota, "shrink")
        await self._slots.make_room()
        await self.remove_torn_saves()
        if is_first or is_probe:
            await self._for_each(prepare, "prepare")

    def _shrink_if_over_quota(self, folder: Folder) -> None:
        self._is_over_quota = self._is_over_quota or quota.explains(self._error_text, folder.stem.parent)
        if self._is_over_quota:
            Files(str(folder.stem)).note_over_quota()

    async def repair(self) -> None:
        await self._moving.settle()
        await self._slots.promise()
        await self._moving.departure.promise(self._slots.to_hand_over(), is_only_way=self._slots.is_stranded)
        if self.verdict.resume is Resume.PROBE:
            await self._for_each(lambda folder: folder.undo_drop(PROBED), "take back")
        for training in sorted(self._trainings.used):
            with suppress(OSError, TimeoutError):  # the next round then finds an earlier checkpoint, or says so
                await run_blocking(_folder(training).repair, within_s=FILES_S)
        for folder in (it for it in map(_folder, self._trainings.of_job) if it.stem.name.startswith(POINTS)):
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
        if has_succeeded and await self._has_only_looked():
            return await self._end_look()
        is_removed = has_succeeded and not self._options.ended_launches
        lines: list[str | None] = []
        await self._moving.settle()
        if not is_removed:
            self._slots.is_unfinished = self._is_job_over and not has_succeeded
            await self._save_memory(end, is_quiet=has_succeeded)
            if self._slots.is_unfinished and self._recorded:
                await self.record(only_if_missing=True)
        else:  # a late write would leave its files behind
            await (self._finish_writes() if self._moving.bucket.place else self._slots.wait())
        if has_succeeded and self._options.takes_latest:
            await self._mark_finished()
        elif end.has_failed and self._has_aside:
            await self._leave_aside_to_requeue()
        self._has_ended = True
        await asyncio.sleep(0)  # a last `record` may not have begun
        async with self._recording:
            if end.has_failed:
                is_fault = is_fault_of_script(end.cause)
                lines += await self._for_each(lambda it: it.after_failure(is_fault), "check")
            if self._group_rank < RECORDERS:
                lines += await self._moving.bucket.sweep(
                    self._trainings.end(has_succeeded=is_removed),
                    is_over=end.is_outcome or self._options.max_nodes == 1,
                    leaves_run_id=self._trainings.leaves_run_id,
                )
            try:
                await run_blocking(partial(self._tidy, lines.append, has_succeeded=has_succeeded), within_s=TIDY_S)
            except (OSError, TimeoutError) as error:
                self._warn(f"cannot {'remove' if has_succeeded else 'check'} the job's rescues: {_problem(error)}")
            if not is_removed:
                lines += self._moving.bucket.leftovers(is_job_over=self._is_job_over)
            return list(dict.fromkeys(filter(None, lines)))

    def last_line(self, end: orders.Exit) -> orders.Exit:
        return self._usage.last_line(end)

    async def _has_only_looked(self) -> bool:
        """See `retention.unfinished`. A spare cannot know of new steps, and leaves the removal to the other nodes."""
        if self._usage.has_trained or self._options.rescue_export:
            return False
        if self._status is not None and self._status.updates and not self._usage.has_resumed:  # none was a repetition
            return False
        await self._moving.settle()
        if self._usage.has_missed_end:
            return True
        try:
            in_bucket = await self._moving.bucket.unfinished(self._trainings.end(has_succeeded=True))
            return bool(await run_blocking(partial(self._trainings.unfinished, in_bucket), within_s=TIDY_S))
        except (OSError, TimeoutError, Refused) as error:
            self._warn(f"cannot check the job's rescues: {_problem(error)}")
            return True

    async def _end_look(self) -> list[str]:
        def leave() -> list[str]:
            self._trainings.renew_claims(has_left=True)
            self._trainings.give_back(has_trained=False)
            return [leftovers.ONLY_LOOKED, *leftovers.describe(self._trainings.known())]

        self._has_ended = True
        self._trainings.count_launch()
        if self._group_rank < RECORDERS:
            with suppress(OSError, TimeoutError):
                return await run_blocking(leave, within_s=TIDY_S)
        return []

    async def _save_memory(self, end: orders.Exit, *, is_quiet: bool) -> None:
        self._moving.salvage()
        self._moving.departure.deliver(to_partner=not end.is_outcome, is_leaving=True)
        await self._slots.leave(is_quiet=is_quiet)
        await self._moving.departure.wait()

    async def _finish_writes(self) -> None:
        await self._slots.wait()
        await self._moving.departure.wait()

    async def _mark_finished(self) -> None:
        try:
            await run_blocking(chain.marks_of(self._options).mark_finished, within_s=FILES_S)
        except (OSError, TimeoutError) as error:
            self._warn(f"cannot record that this training has finished: {_problem(error)}; give --rescue-dir")

    async def _leave_aside_to_requeue(self) -> None:
        trainings = [training for training in self._trainings.known() if training not in self._left_aside]
        await self._moving.bucket.take_back(trainings if self._group_rank < RECORDERS else ())
        await self.take_back()
        if self._options.lineage and self._group_rank < RECORDERS:
            self._recorded = self._trainings.of_job
            await self.record()

    def _tidy(self, say: Callable[[str], None], *, has_succeeded: bool) -> None:
        """After a success, the quickest node removes all. Raises OSError."""
        for folder in map(_folder, self._trainings.used):
            with suppress(OSError):
                folder.remove_unfinished(self._node_uid)
                if not has_succeeded:
                    self._checks.leave_beside(folder)
        if self._is_refused and not self._usage.has_trained:  # the next job of the rescue's own chain must find it
            self._trainings.give_back(has_trained=False)
        elif self._is_job_over:
            self._trainings.give_back(has_trained=True)
        if has_succeeded or self._group_rank < RECORDERS:
            self._trainings.sweep(has_succeeded=has_succeeded, say=say)
        if not has_succeeded and self._group_rank < RECORDERS:
            has_hint = not self._moving.bucket.leftovers()
            for line in leftovers.describe(self._trainings.known(), is_job_over=self._is_job_over, has_hint=has_hint):
                say(line)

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
        await self._moving.settle()
        async with self._recording:
            return set(filter(None, await self._for_each(discard, "remove")))

    async def _for_each(self, call: Callable[[Folder], T], verb: str) -> list[T | None]:
        def checked(training: str) -> T | None:
            # Another node may name any path, so only a record of ours proves that the files there are rescues.
            folder = _folder(training)
            return call(folder) if training in self._trainings.used or folder.read() else None

        results = []
        for training in self._trainings.known():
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
        message = sent.decode(body)
        furthest = self._usage.furthest
        self._usage.note(message)
        if self._usage.furthest not in ("", furthest):
            self._on_fact(facts.Continuable(one_line(self._moving.bucket.path_of(self._usage.furthest))))
        self._note(local_rank, message)
        if self._status is not None:
            self._status.note(local_rank, message)
        if isinstance(message, sent.Unread) and self._awaits_named():
            self._on_fact(facts.LeaveRequested(signal=0, reason=message.why))
        elif (fact := fact_of(message, round_uid, local_rank)) is not None:
            self._on_fact(fact)

    def _note(self, local_rank: int, message: sent.Message) -> None:
        if isinstance(message, sent.Uses):
            self._trainings.used |= {message.training}
            self._moving.note_training(message.training)
            self._has_new_training.set()
            self._has_begun = True
        elif isinstance(message, sent.Snapshots):
            self._slots.note_agreed(message.in_memory, is_local=message.is_local)
            self._moving.note_snapshots(message)
        elif isinstance(message, sent.Checked):
            is_try = self.verdict.is_try and self.verdict.was_free
            self._checks.note(local_rank, message.extent, message.line, is_try=is_try)
        elif isinstance(message, sent.Advanced):
            self._slots.note_started()
            self._trains_since = self._trains_since or time.monotonic()


def _folder(training: str) -> Folder:
    return Folder(Path(training))


def _problem(error: Exception) -> str:
    return messages.problem(error) or "the file system does not respond"
