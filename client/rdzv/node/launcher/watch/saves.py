"""Follow the saves and loads of this node's workers: the one place that knows them.

    worker ──news──→ SaveWatch ──files──→ written.inspect ──facts──→ agent and SaveLog

It also executes the wait of a stop for a save, and the guard of a round. The rules are in
rdzv.node.agent.work.checkpoints and rdzv.node.agent.work.save_watch.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from rdzv.api.checkpoints import names, written
from rdzv.api.checkpoints.kinds import Kind
from rdzv.bare import proc_tree
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts
from rdzv.node.agent.model import Assignment
from rdzv.node.agent.state import Agent
from rdzv.node.agent.work import checkpoints
from rdzv.node.agent.work.save_watch import News, Save, SaveWatch
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch import load_faults, save_entries
from rdzv.node.launcher.watch.pages import Pages, WorkerPage
from rdzv.node.launcher.watch.save_log import SaveLog
from rdzv.node.launcher.watch.save_requests import SaveRequests
from rdzv.page.layout import GUARDED, NEWS, NO_STEP, Word, mark_of
from rdzv.page.saves import PAUSE_S
from rendezvousd.common import aio
from rendezvousd.common.alert_kinds import RESUME_FAILED, SAVE_FAILED
from rendezvousd.common.checkpoints import Checkpoint, Checkpoints, RequestedSave, Unsaved, describe
from rendezvousd.common.model import Progress
from rendezvousd.common.text import one_line

IDLE_S = 1.0  # between two polls while no worker saves
POLL_S = 0.05  # and while one does
REST_S = 0.01  # at least, because a script may save in each step
INSPECT_S = 0.25  # between two inspections of a save that is not over
SHARE_S = 3.0  # between two reports of new checkpoints, because each goes to all nodes
REFRESH_S = 15.0  # of an answer that has not changed otherwise
FILES_S = 2.0  # for the last inspection of a round, and to explain a failure; the file system may hang
# After this time and this many files, a stop lets no further one begin, unless they look like one checkpoint.
SIDE_FILES_S, SIDE_FILES_MIN = 2.0, 8
REPEATS_MIN = 3  # of one name, apart from its step, after which these files are several checkpoints
OTHER_NODES_S = 2.0  # for the news that a rank of another node has resumed
SIGNAL_S = 0.5  # until the workers have the signal of a stop, with much to spare
LOADS_KEPT = 16
LONG_S = 0.2  # after which the other nodes learn of a save


class _Worker:
    """The launcher's end of one worker's pipe, and what has come through it in this round."""

    def __init__(self, page: WorkerPage) -> None:
        """Raises OSError."""
        with suppress(FileExistsError):  # it goes on from the last round
            os.mkfifo(page.path + NEWS, 0o600)
        self.fd = os.open(page.path + NEWS, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        self.page = page
        self.watch = SaveWatch()
        self.loads: list[News] = []
        self.has_shared_loads = False
        self.inspection: asyncio.Task[None] | None = None
        self.inspect_at = 0.0
        self.is_checkpoint = False  # its last save looks like one
        self.replaces: tuple[str, float] | None = None  # the checkpoint before which it waits, and since when
        self._rest = b""

    def read(self) -> list[News]:
        with suppress(BlockingIOError):
            self._rest += os.read(self.fd, 1 << 16)
        *lines, self._rest = self._rest.split(b"\n")
        found = []
        for line in lines:
            with suppress(ValueError, msgspec.ValidationError):
                found.append(msgspec.convert(json.loads(line), News))  # msgspec reads no name that is not UTF-8
        return found

    @property
    def is_pending(self) -> bool:
        """Return whether a save is over, and it is not known yet what it was."""
        return bool(self.watch.over) or self.inspection is not None


class Saves:
    """The launcher has one, and runs `run` as a task. All calls belong to its event loop."""

    def __init__(
        self,
        options: Options,
        pages: Pages,
        pids: Callable[[], Mapping[int, int]],
        agent: Callable[[], Agent],
        apply: Callable[[facts.Fact], None],
        inform: Callable[[str], None],
    ) -> None:
        self._options, self._pages, self._pids = options, pages, pids
        self._agent, self._apply, self._inform = agent, apply, inform
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._workers: dict[int, _Worker] = {}  # by local rank
        self._round, self._round_uid = 0, ""
        self.own = Checkpoints()  # that this node has seen, in any round
        self._is_shared, self._shared_at = True, -math.inf
        self._log = SaveLog(options, agent, apply)
        self.requests = SaveRequests(pages, agent, inform, self.poll)
        self._order: RequestedSave | None = None  # the last one that the daemon has sent
        self._guarded: list[str] = []  # in the next or the present round
        self._world_size = 0
        self._last: tuple[Checkpoint, float] | None = None  # the newest of this round, and when its save ended
        self.last_save_s = 0.0  # the duration of that save
        self._followed = self.own
        self._was_asked = False
        self._asked_at = self._answered_at = 0.0
        self._is_stopping = False

    def prepare_guard(self, seat: Assignment) -> bool:
        """Choose what the next workers must not overwrite before they resume, and return whether there is any."""
        agent = self._agent()
        owes_resume = bool(self._guarded) and agent.remembered.checkpoints.opened_round < self._round
        self._guarded = checkpoints.guarded_paths(agent, seat, owes_resume=owes_resume)
        return bool(self._guarded)

    def begin_round(self) -> None:
        """Call this when the workers of a round have their pages, and before they start."""
        self.close()
        group = self._agent().worker_group
        if group is None or self._pages.round_uid != group.round_uid:
            return
        self._round, self._round_uid = group.assignment.round, group.round_uid
        self._last, self._is_stopping = None, False
        self._world_size = group.assignment.world_size
        for local_rank, page in self._pages.of_workers.items():
            with suppress(OSError):  # at a limit of files, the worker trains without an observer
                worker = self._workers[local_rank] = _Worker(page)
                self._loop.add_reader(worker.fd, self._read, worker)
                if self._guarded:
                    Path(page.path + GUARDED).write_text(json.dumps(self._guarded))
                    page.words[Word.GUARD] = 1

    def close(self) -> None:
        for worker in self._workers.values():
            self._loop.remove_reader(worker.fd)
            os.close(worker.fd)
            if worker.inspection is not None:
                worker.inspection.cancel()
        self._workers = {}
        self.requests.end_round()

    def follow(self) -> None:
        """Answer the daemon's question. The launcher calls this after each step of the agent."""
        if (known := self._agent().remembered.checkpoints) is not self._followed:
            self._followed = known
            self._loop.call_soon(self._follow_record)  # it may apply a fact
        desired = self._agent().desired_state
        if desired is not None and desired.work.requested_save != self._order:
            self._order = desired.work.requested_save
            self._loop.call_soon(self.poll)  # workers may stand still
        if (is_asked := checkpoints.is_asked(self._agent())) != self._was_asked:
            self._was_asked, self._asked_at = is_asked, self._loop.time()
            self.poll()
        elif is_asked:
            self._changed.set()  # the time that this node has left may have changed

    @property
    def steps(self) -> int:
        """The most that a worker has made in this round."""
        return max((mark_of(worker.page.words) for worker in self._workers.values()), default=0)

    @property
    def is_settled(self) -> bool:
        """Whether `own` has all that the workers have begun to save."""
        self.poll()
        return not any(it.watch.calls or it.watch.current or it.is_pending for it in self._workers.values())

    def loads_of(self, local_rank: int) -> list[News]:
        """Return the last ones before its first step."""
        return self._workers[local_rank].loads if local_rank in self._workers else []

    def _follow_record(self) -> None:
        known = self._agent().remembered.checkpoints
        self._log.follow(known if self._is_shared else known.merge(self.own))

    async def run(self) -> None:
        while True:
            self.poll()
            has_changed = self._changed.is_set()
            self._changed.clear()
            is_active = any(it.watch.is_saving(self._loop.time()) or it.replaces for it in self._workers.values())
            if has_changed:
                await asyncio.sleep(REST_S)
            with suppress(TimeoutError):
                await aio.wait_for(self._changed.wait(), POLL_S if is_active else IDLE_S)

    def poll(self) -> None:
        """Read all news, and report what follows from them."""
        if not self._workers:
            return
        now = self._loop.time()
        marks = {local_rank: mark_of(worker.page.words) for local_rank, worker in self._workers.items()}
        for local_rank, worker in self._workers.items():
            lost = [call for call in worker.watch.calls.values() if self._is_of_dead_child(call, local_rank)]
            self._read(worker)  # only now, so that an end that was sent is not missed
            worker.watch.forget(lost, now)
        pids = self._pids() if any(worker.watch.is_active for worker in self._workers.values()) else {}
        for local_rank, worker in self._workers.items():
            if worker.watch.is_active:
                self._update(worker, marks[local_rank], pids.get(local_rank, 0), now)
            worker.page.words[Word.SAVING] = worker.watch.delays_step(now)
            if marks[local_rank] and not worker.has_shared_loads:
                self._add_loads(worker)
        self._guard(now)
        self._hold(marks, now)
        self.requests.follow()
        self._share(now)
        self._report(now)

    # -------------------------------------------------------------------------------------------- news

    def _read(self, worker: _Worker) -> None:
        for news in worker.read():
            self._changed.set()
            if news.kind in ("loaded", "unloadable"):
                worker.loads = [*worker.loads, news][-LOADS_KEPT:]
                if news.kind == "loaded" and self._is_resume(Path(news.path)):
                    self._note_resume()
            elif news.kind == "opened":
                self._note_resume()
            elif news.kind == "requested":
                if news.path:  # a stop need not wait for a pause that shows the end of this save
                    worker.watch.close()
                self.requests.note(next(rank for rank, other in self._workers.items() if other is worker), news)
            elif news.kind == "replaces":
                worker.replaces = news.path, self._loop.time()
            else:
                self._note_call(worker, news)

    def _is_resume(self, path: Path) -> bool:
        """A script that gets `--resume-args` may choose another checkpoint of the same folder."""
        known = self._agent().remembered.checkpoints
        if known.newest is not None and path.is_relative_to(known.newest.path):
            return True
        if not known.resume_path or known.resume_round != self._round:
            return False
        is_beside = path.parent == Path(known.resume_path).parent and names.is_checkpoint(path.stem)
        return is_beside or path.is_relative_to(known.resume_path)

    def _note_call(self, worker: _Worker, news: News) -> None:
        if news.kind == "failed" and news.lack:
            self._apply(facts.Alerted(SAVE_FAILED, load_faults.of_full_disk(news, self._options.node_name)))
        worker.watch.add(news, self._loop.time())

    def _add_loads(self, worker: _Worker) -> None:
        """Share the steps from which a worker has begun to train. It may have tried others of a series before."""
        worker.has_shared_loads = True
        last = {names.pattern(load.path): load.path for load in worker.loads if load.kind == "loaded"}
        loads = [Checkpoint(path=path, round=self._round, step=names.step(path)) for path in last.values()]
        if self._world_size > 1 and (named := tuple(load for load in loads if load.step is not None)):
            self._add_own(Checkpoints(loaded=named))

    def _is_of_dead_child(self, call: News, local_rank: int) -> bool:
        """A pool or a data loader may end its processes in the middle of a save."""
        if self._options.isolate or not call.pid.isdecimal():  # another namespace has other numbers
            return False
        pid = self._pids().get(local_rank)
        return pid not in (None, int(call.pid)) and proc_tree.process_state(int(call.pid)) in ("", "Z")

    def _note_resume(self) -> None:
        if self._agent().remembered.checkpoints.opened_round < self._round:
            self._apply(facts.CheckpointsSeen(Checkpoints(opened_round=self._round)))

    # -------------------------------------------------------------------------------------------- files

    def _update(self, worker: _Worker, mark: int, pid: int, now: float) -> None:
        watch = worker.watch
        calls = (*watch.calls.values(), *(watch.current.files[-1:] if watch.current is not None else ()))
        is_async = any(call.is_async or call.pid != str(pid) for call in calls)
        written_bytes, waits_for_disk = _writes(pid, with_children=is_async) if pid else (0, False)
        watch.update(now, mark=mark, written_bytes=written_bytes, waits_for_disk=waits_for_disk, is_alive=bool(pid))
        is_due = watch.current is not None and watch.is_unfinished and now >= worker.inspect_at
        if worker.inspection is None and (watch.over or is_due):
            worker.inspection = asyncio.create_task(self._inspect(worker))

    async def _inspect(self, worker: _Worker) -> None:
        watch = worker.watch
        saves = [watch.over.popleft() for _ in range(len(watch.over))]
        current = [] if saves or watch.current is None else [watch.current]
        inspect = partial(save_entries.inspect, is_over=bool(saves))
        try:
            results = await run_blocking(lambda: list(map(inspect, saves or current)), within_s=None)
        finally:
            worker.inspection = None
        now = self._loop.time()
        for save, found in zip(saves or current, results, strict=True):
            worker.is_checkpoint = found.may_be_checkpoint
            if current:
                watch.inspected(save, now, is_unfinished=found.is_unfinished)
                worker.inspect_at = now + INSPECT_S
            elif found.saves or found.torn:
                self._add(worker.page, save, found)
        self._changed.set()

    def _add(self, page: WorkerPage, save: Save, found: written.Found) -> None:
        """Add a save that is over to the record."""
        step = save_entries.named_step(found) if save.step == NO_STEP else save.step
        if (own_step := page.own_step) is not None:
            step = max(0, own_step - (mark_of(page.words) - save.mark))
        if self._last is not None and self._last[0].mark >= save.mark:
            interval_s = self._last[0].interval_s  # another worker has its part of the same checkpoint
        else:
            interval_s = math.ceil(max(0.0, save.ended_at - self._unsaved_since(save.ended_at)))
        unix_s = int(time.time() - (self._loop.time() - save.ended_at))
        common = Checkpoint(
            path="",
            round=self._round,
            mark=save.mark,
            step=step,
            unix_s=unix_s,
            interval_s=interval_s,
            world_size=self._world_size,
            is_shard=any(file.is_sharded for file in save.files),
        )
        for saved in found.saves:
            if saved.kind is Kind.STATE and saved.lacks_path_at(self._world_size):
                self._log.lacks_path(str(saved.path))
        own = Checkpoints(saved=save_entries.entries_of(found, common, is_cut=save.is_cut))
        self._add_own(own)
        best, known = own.newest, self._agent().remembered.checkpoints.merge(self.own).newest
        is_worth = best is not None and known is not None and (best.worth >= known.worth or known.mark == best.mark)
        if best is not None and is_worth and (self._last is None or self._last[0].mark <= save.mark):
            is_same = self._last is not None and self._last[0].mark == save.mark
            self.last_save_s = max(self.last_save_s * is_same, save.ended_at - save.began_at)
            self._last = best, save.ended_at

    def _add_own(self, seen: Checkpoints) -> None:
        self.own, self._is_shared = self.own.merge(seen), False
        self._follow_record()

    def _share(self, now: float) -> None:
        if not self._is_shared and (now >= self._shared_at + SHARE_S or self._was_asked or self._is_stopping):
            self._is_shared, self._shared_at = True, now
            self._apply(facts.CheckpointsSeen(self.own))

    # -------------------------------------------------------------------------------------------- planned changes

    def _unsaved_since(self, now: float) -> float:
        return self._last[1] if self._last is not None else self._pages.first_step_at() or now

    def unsaved(self) -> Unsaved | None:
        """Return what a stop would lose now. None: a wait for a save would keep nothing more."""
        options, now = self._options, self._loop.time()
        pages = [worker.page for worker in self._workers.values()]
        trains = any(page.updates or (options.reports_steps and page.reports) for page in pages)
        if not trains or options.rescue or options.recovery == "inprocess" or self._pages.any_has(Word.CALL):
            return None
        steps = max(mark_of(page.words) for page in pages) - (0 if self._last is None else self._last[0].mark)
        is_recent = self._last is not None and self._was_asked and self._last[1] >= self._asked_at
        return Unsaved(
            steps=max(0, steps),
            seconds=int(max(0.0, now - self._unsaved_since(now))),
            is_saving=any(worker.watch.is_saving(now) or worker.is_pending for worker in self._workers.values()),
            is_saved=self._last is not None and (steps <= 1 or (is_recent and now < self._last[1] + PAUSE_S)),
            cannot_wait=self._pages.any_has(Word.HAS_OWN_HANDLER),
            begins_again=self._pages.any_has(Word.BEGINS_AGAIN),
            has_handler=self._pages.any_has(Word.HAS_OWN_HANDLER),
            can_save=not self.requests.obstacle,
        )

    def with_unsaved(self, read: Callable[[], Progress | None]) -> Progress | None:
        """Return the progress that this function reads, with what an operator's stop would lose."""
        if (progress := read()) is None or (unsaved := self.unsaved()) is None:
            return progress
        return replace(progress, unsaved=checkpoints.with_limits(self._agent(), unsaved, self._loop.time()))

    def _hold(self, marks: Mapping[int, int], now: float) -> None:
        """Let the workers pause at the step after a checkpoint while a change waits for one."""
        if self._is_stopping or not self._agent().is_current:
            return  # the stop follows
        unsaved = self.unsaved() if self._was_asked else None
        for local_rank, worker in self._workers.items():
            worker.page.words[Word.HOLD] = unsaved is not None
            if unsaved is not None and not (unsaved.is_saved or worker.is_pending or worker.watch.is_saving(now)):
                worker.page.words[Word.RELEASED] = marks[local_rank]

    def _report(self, now: float) -> None:
        agent, unsaved = self._agent(), self.unsaved()
        answer = checkpoints.with_limits(agent, unsaved, now) if unsaved is not None and self._was_asked else None
        last = agent.work.saves.unsaved
        if answer is not None and last is not None and now < self._answered_at + REFRESH_S:
            notice_s = last.notice_s if last.notice_s and answer.notice_s else answer.notice_s
            if replace(answer, steps=last.steps, seconds=last.seconds, notice_s=notice_s) == last:
                answer = last
        if answer is not last:
            self._answered_at = now
        seen = facts.SavesSeen(
            round_uid=self._round_uid,
            is_saving=any(worker.watch.is_saving(now) for worker in self._workers.values()),
            is_long=any(self._is_long(worker, now) for worker in self._workers.values()),
            counts_steps=self._options.counts_steps and self._options.is_source,
            has_stepped=any(worker.page.has_finished_step for worker in self._workers.values()),
            is_plain=unsaved is not None,
            unsaved=answer,
            progress=self.requests.progress,
        )
        if seen != agent.work.saves:
            self._apply(seen)

    def _is_long(self, worker: _Worker, now: float) -> bool:
        """A script may write a small side file in each step, which is not worth two reports."""
        watch = worker.watch
        is_long = now >= watch.began_at + LONG_S and (bool(watch.calls) or worker.is_checkpoint)
        return watch.is_saving(now) and (is_long or self._is_stopping)

    # -------------------------------------------------------------------------------------------- the guard

    def _guard(self, now: float) -> None:
        if not self._pages.any_has(Word.GUARD):
            return
        agent = self._agent()
        if any(checkpoints.has_gone_on(agent, count.began) for count in self._pages.optimizer_counts()):
            self._note_resume()
        for local_rank, worker in self._workers.items():
            if self._agent().remembered.checkpoints.opened_round >= self._round:
                worker.page.words[Word.GUARD] = 0
                worker.replaces = None
            elif worker.replaces is not None and now >= worker.replaces[1] + OTHER_NODES_S:
                path, worker.replaces = worker.replaces[0], None
                self._apply(facts.OverwriteRefused(round_uid=self._round_uid, local_rank=local_rank, path=path))

    # -------------------------------------------------------------------------------------------- the end of a round

    async def finish(self, within_s: float, without: Collection[int], is_urgent: Callable[[], bool]) -> float:
        """Wait until no worker of the round saves, apart from these local ranks. Return how long that has taken, or 0
        if none did. No further save begins until the workers have their signal, so the caller must send it next."""
        began_at = self._loop.time()
        workers = {rank: worker for rank, worker in self._workers.items() if rank not in without}
        words = [worker.page.words for worker in workers.values()]
        self._is_stopping, waited_s = True, 0.0
        finished = {rank: worker.watch.finished for rank, worker in workers.items()}
        alive = workers.keys() & self._pids().keys()
        _set(words, Word.RELEASED, 0)
        while waited_s < within_s and not is_urgent():
            _set(words, Word.SAVE_GATE, 1)
            self.poll()
            savers = {rank: worker for rank, worker in workers.items() if worker.watch.is_saving(self._loop.time())}
            is_needed = bool(alive) and checkpoints.peer_saves(self._agent()) and alive <= self._pids().keys()
            if not savers and not is_needed:
                break
            if not waited_s and (group := self._agent().worker_group) is not None:
                who = group.assignment.who(min(savers)) if savers else "another node"
                self._inform(f"{who} is saving, and may finish for up to {within_s:.0f} s (--shutdown-timeout)")
                _close_later_steps(words, savers.values())
            is_endless = waited_s >= SIDE_FILES_S and bool(savers) and all(map(_saves_without_end, savers.values()))
            for rank, worker in workers.items():
                # Without counted steps, only its pauses show that a further file begins another save.
                is_done = worker.watch.finished - finished[rank] > worker.is_checkpoint and rank not in savers
                worker.page.words[Word.SAVE_GATE] = is_endless or is_done
            _set(words, Word.HOLD, 1)
            await asyncio.sleep(REST_S)
            waited_s = self._loop.time() - began_at
        _set(words, Word.SAVE_GATE, 1)
        for word in (Word.SAVE_GATE, Word.GATE_MARK, Word.HOLD):  # a script may save when it gets the signal
            self._loop.call_later(SIGNAL_S, _set, words, word, 0)
        return waited_s

    async def flush(self) -> None:
        """Complete the file beside `--checkpoint-dir`, before the launcher ends."""
        self._follow_record()
        await self._log.flush(FILES_S)

    async def end_round(self) -> None:
        """Report the last checkpoints of workers that have ended, before their pages are removed."""
        self._is_stopping = True
        with suppress(TimeoutError):
            async with aio.timeout(FILES_S):
                self.poll()
                while tasks := [it.inspection for it in self._workers.values() if it.inspection is not None]:
                    await asyncio.wait(tasks)
                    self.poll()
        self.close()

    async def explain(self, ended: facts.WorkerEnded) -> facts.WorkerEnded:
        """Raise an alert if this worker has failed to load a file before its first step. Return its end with that."""
        worker, group = self._workers.get(ended.local_rank), self._agent().worker_group
        if worker is None or group is None or self._options.rescue:  # that has its own rules for a resume
            return ended
        self.poll()
        record = self._agent().remembered.checkpoints
        known = [path for path in (record.resume_path, *(saved.path for saved in record.saved)) if path]
        if (
            ended.victim
            or ended.signal
            or worker.page.has_finished_step
            or not load_faults.may_be(ended.text, worker.loads, known)
        ):
            return ended
        find = partial(load_faults.find, ended.text, worker.loads, group.assignment.world_size, known)
        with suppress(OSError, TimeoutError):
            if (found := await run_blocking(find, within_s=FILES_S)) is not None:
                self._apply(facts.Alerted(RESUME_FAILED, one_line(found.text)))
                return replace(ended, load_fault=found.kind)
        return ended

    def last_lines(self) -> list[str]:
        """Return the lines about the last save and the newest checkpoint, for a job that has not succeeded."""
        agent = self._agent()
        known = agent.remembered.checkpoints
        if any((it.kind, it.round) == (RESUME_FAILED, self._round) for it in agent.diagnosis.alerts_printed):
            return []
        lines = []
        if known.saved and known.saved[0].is_torn:
            path = one_line(known.saved[0].path)
            lines.append(f"the last save to {path} did not finish, so that checkpoint may be torn")
        if (newest := known.newest) is not None:
            lines.append(f"newest checkpoint: {describe(newest.path, newest.step, time.time() - newest.unix_s)}")
        return lines


def _close_later_steps(pages: list[memoryview[int]], savers: Collection[_Worker]) -> None:
    """Let no save of a later step begin. A rank may be one step behind the one that saves."""
    files = [file for it in savers for file in (*it.watch.calls.values(), *getattr(it.watch.current, "files", ()))]
    saved = max((file.mark for file in files), default=math.inf)
    for words in pages:
        words[Word.GATE_MARK] = 1 + mark_of(words) + (saved > mark_of(words))


def _set(pages: list[memoryview[int]], word: Word, value: int) -> None:
    for words in pages:
        words[word] = value


def _saves_without_end(worker: _Worker) -> bool:
    """Return whether any number of files may follow: predictions, or checkpoints between which no step is counted."""
    current = worker.watch.current
    if current is None or len(current.files) < SIDE_FILES_MIN:
        return False
    repeats = Counter(names.without_counters(file.path) for file in current.files if file.path)
    return not worker.is_checkpoint or max(repeats.values(), default=0) >= REPEATS_MIN


def _writes(pid: int, *, with_children: bool) -> tuple[int, bool]:
    """Return a number that grows with the writes of a process, and whether one of its threads waits for a disk."""
    written_bytes, waits = 0, False
    for process in (pid, *(proc_tree.descendants(pid) if with_children else ())):
        with suppress(OSError, ValueError, KeyError):
            threads = map(int, os.listdir(f"/proc/{process}/task")) if with_children else (process,)
            waits = waits or any(map(_waits_for_storage, threads))
            fields = proc_tree.read_fields(f"/proc/{process}/io")
            written_bytes += int(fields["wchar"]) + int(fields["write_bytes"])  # the second grows inside of one call
    return written_bytes, waits


def _waits_for_storage(thread: int) -> bool:
    """A thread waits for a disk or NFS in the state D, for Lustre in I, and for FUSE in S."""
    if (state := proc_tree.process_state(thread)) != "S":
        return state in ("D", "I")
    with suppress(OSError):
        return Path(f"/proc/{thread}/wchan").read_text().startswith(("request_wait_answer", "fuse_"))
    return False
