"""Follow the saves and loads of this node's workers: the one place that knows them.

    worker ──news──→ SaveWatch ──files──→ written.inspect ──facts──→ agent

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
from rdzv.bare import proc_tree
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts
from rdzv.node.agent.state import Agent
from rdzv.node.agent.work import checkpoints
from rdzv.node.agent.work.save_watch import News, Save, SaveWatch
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch import load_faults
from rdzv.node.launcher.watch.pages import Pages, WorkerPage
from rdzv.page.layout import GUARDED, NEWS, NO_STEP, Word, mark_of
from rdzv.page.saves import PAUSE_S
from rendezvousd.common import aio
from rendezvousd.common.alert_kinds import RESUME_FAILED, SAVE_FAILED
from rendezvousd.common.checkpoints import KEPT, Checkpoint, Checkpoints, Unsaved, describe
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
_DECODER = msgspec.json.Decoder(News)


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
            with suppress(msgspec.DecodeError):  # such as a name that is not UTF-8
                found.append(_DECODER.decode(line))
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
        self._own = Checkpoints()  # that this node has seen, in any round
        self._is_shared, self._shared_at = True, -math.inf
        self._torn: set[str] = set()  # paths whose last save did not finish
        self._last: tuple[Checkpoint, float] | None = None  # the newest of this round, and when its save ended
        self._was_asked = False
        self._asked_at = self._answered_at = 0.0
        self._is_stopping = False

    def begin_round(self, *, is_guarded: bool) -> None:
        """Call this when the workers of a round have their pages, and before they start."""
        self.close()
        group = self._agent().worker_group
        if group is None or self._pages.round_uid != group.round_uid:
            return
        self._round, self._round_uid = group.assignment.round, group.round_uid
        self._last, self._is_stopping = None, False
        guarded = [saved.path for saved in (*self._agent().remembered.checkpoints.saved, *self._own.saved)]
        for local_rank, page in self._pages.of_workers.items():
            with suppress(OSError):  # at a limit of files, the worker trains without an observer
                worker = self._workers[local_rank] = _Worker(page)
                self._loop.add_reader(worker.fd, self._read, worker)
                if is_guarded:
                    Path(page.path + GUARDED).write_text(json.dumps(guarded))
                    page.words[Word.GUARD] = 1

    def close(self) -> None:
        for worker in self._workers.values():
            self._loop.remove_reader(worker.fd)
            os.close(worker.fd)
            if worker.inspection is not None:
                worker.inspection.cancel()
        self._workers = {}

    def follow(self) -> None:
        """Answer the daemon's question. The launcher calls this after each step of the agent."""
        if (is_asked := checkpoints.is_asked(self._agent())) != self._was_asked:
            self._was_asked, self._asked_at = is_asked, self._loop.time()
            self.poll()
        elif is_asked:
            self._changed.set()  # the time that this node has left may have changed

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
            worker.watch.forget(lost)
        pids = self._pids() if any(worker.watch.is_active for worker in self._workers.values()) else {}
        for local_rank, worker in self._workers.items():
            if worker.watch.is_active:
                self._update(worker, marks[local_rank], pids.get(local_rank, 0), now)
            worker.page.words[Word.SAVING] = worker.watch.delays_step(now)
        self._guard(now)
        self._hold(marks, now)
        self._share(now)
        self._report(now)

    # -------------------------------------------------------------------------------------------- news

    def _read(self, worker: _Worker) -> None:
        for news in worker.read():
            self._changed.set()
            if news.kind in ("loaded", "unloadable"):
                worker.loads = [*worker.loads, news][-LOADS_KEPT:]
                newest = self._agent().remembered.checkpoints.newest
                if news.kind == "loaded" and newest is not None and Path(news.path).is_relative_to(newest.path):
                    self._note_resume()
            elif news.kind == "opened":
                self._note_resume()
            elif news.kind == "replaces":
                worker.replaces = news.path, self._loop.time()
            else:
                self._note_call(worker, news)

    def _note_call(self, worker: _Worker, news: News) -> None:
        if news.kind == "end" and (begin := worker.watch.calls.get(news.call)) is not None:
            self._torn.discard(begin.path)
        elif news.kind == "failed":
            self._torn.add(news.path)
            if news.lack:
                self._apply(facts.Alerted(SAVE_FAILED, load_faults.of_full_disk(news, self._options.node_name)))
        worker.watch.add(news, self._loop.time())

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
        if not pid:
            self._torn.update(call.path for call in watch.calls.values())
        is_async = any(call.is_async or call.pid != str(pid) for call in watch.calls.values())
        written_bytes, waits_for_disk = _writes(pid, with_children=is_async) if pid else (0, False)
        watch.update(now, mark=mark, written_bytes=written_bytes, waits_for_disk=waits_for_disk, is_alive=bool(pid))
        is_due = watch.current is not None and watch.is_unfinished and now >= worker.inspect_at
        if worker.inspection is None and (watch.over or is_due):
            worker.inspection = asyncio.create_task(self._inspect(worker))

    async def _inspect(self, worker: _Worker) -> None:
        watch = worker.watch
        saves = [watch.over.popleft() for _ in range(len(watch.over))]
        current = [] if saves or watch.current is None else [watch.current]
        try:
            results = await run_blocking(lambda: list(map(_inspect, saves or current)), within_s=None)
        finally:
            worker.inspection = None
        now = self._loop.time()
        for save, found in zip(saves or current, results, strict=True):
            worker.is_checkpoint = bool(found.checkpoints) or found.is_unfinished
            if current:
                watch.inspected(save, now, is_unfinished=found.is_unfinished)
                worker.inspect_at = now + INSPECT_S
            elif found.checkpoints:
                self._add(worker.page, save, found)
        self._changed.set()

    def _add(self, page: WorkerPage, save: Save, found: written.Found) -> None:
        step = found.step if save.step == NO_STEP else save.step
        if (own_step := page.own_step) is not None:
            step = max(0, own_step - (mark_of(page.words) - save.mark))
        if self._last is not None and self._last[0].mark >= save.mark:
            interval_s = self._last[0].interval_s  # another worker has its part of the same checkpoint
        else:
            interval_s = math.ceil(max(0.0, save.ended_at - self._unsaved_since(save.ended_at)))
        unix_s = int(time.time() - (self._loop.time() - save.ended_at))
        first = Checkpoint(path="", round=self._round, mark=save.mark, step=step, unix_s=unix_s, interval_s=interval_s)
        saved = tuple(replace(first, path=path) for path in found.checkpoints[:KEPT])
        self._own = self._own.merge(Checkpoints(saved=saved))
        self._is_shared = False
        if self._last is None or self._last[0].mark <= save.mark:
            self._last = saved[0], save.ended_at

    def _share(self, now: float) -> None:
        if not self._is_shared and (now >= self._shared_at + SHARE_S or self._was_asked or self._is_stopping):
            self._is_shared, self._shared_at = True, now
            self._apply(facts.CheckpointsSeen(self._own))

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
            has_stepped=any(worker.page.has_finished_step for worker in self._workers.values()),
            is_plain=unsaved is not None,
            unsaved=answer,
        )
        if seen != agent.work.saves:
            self._apply(seen)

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
        """Wait until no worker saves, apart from these local ranks. Return how long that has taken, or 0 if none did.
        No further save begins until the workers have their signal, so the caller must send it next."""
        began_at = self._loop.time()
        workers = {rank: worker for rank, worker in self._workers.items() if rank not in without}
        words = [worker.page.words for worker in workers.values()]
        self._is_stopping, waited_s = True, 0.0
        _set(words, Word.RELEASED, 0)
        while waited_s < within_s and not is_urgent():
            _set(words, Word.SAVE_GATE, 1)
            self.poll()
            savers = {rank: worker for rank, worker in workers.items() if worker.watch.is_saving(self._loop.time())}
            if not savers:
                break
            if not waited_s and (group := self._agent().worker_group) is not None:
                who = group.assignment.who(min(savers))
                self._inform(f"{who} is saving, and may finish for up to {within_s:.0f} s (--shutdown-timeout)")
            is_endless = waited_s >= SIDE_FILES_S and all(_saves_without_end(worker) for worker in savers.values())
            _set(words, Word.SAVE_GATE, is_endless)
            _set(words, Word.HOLD, 1)
            await asyncio.sleep(REST_S)
            waited_s = self._loop.time() - began_at
        _set(words, Word.SAVE_GATE, 1)
        for word in (Word.SAVE_GATE, Word.HOLD):  # a script may save when it gets the signal
            self._loop.call_later(SIGNAL_S, _set, words, word, 0)
        return waited_s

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
        if (
            ended.victim
            or ended.signal
            or worker.page.has_finished_step
            or not load_faults.may_be(ended.text, worker.loads)
        ):
            return ended
        find = partial(load_faults.find, ended.text, worker.loads, group.assignment.world_size)
        with suppress(OSError, TimeoutError):
            if (found := await run_blocking(find, within_s=FILES_S)) is not None:
                self._apply(facts.Alerted(RESUME_FAILED, found.text))
                return replace(ended, load_fault=found.kind)
        return ended

    def last_lines(self) -> list[str]:
        """Return the line about the newest checkpoint, for a job that has not succeeded."""
        agent = self._agent()
        newest = agent.remembered.checkpoints.newest
        if newest is None or any(
            (it.kind, it.round) == (RESUME_FAILED, self._round) for it in agent.diagnosis.alerts_printed
        ):
            return []
        if newest.path in self._torn:
            return [f"the last save to {one_line(newest.path)} did not finish, so that checkpoint may be torn"]
        return [f"newest checkpoint: {describe(newest.path, newest.step, time.time() - newest.unix_s)}"]


def _inspect(save: Save) -> written.Found:
    """Blocks."""
    return written.inspect([written.Written(call.path, *call.inodes, call.is_sharded) for call in save.files])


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
            waits = waits or any(proc_tree.process_state(thread) == "D" for thread in threads)
            fields = proc_tree.read_fields(f"/proc/{process}/io")
            written_bytes += int(fields["wchar"]) + int(fields["write_bytes"])  # the second grows inside of one call
    return written_bytes, waits
