"""The pages that this node's workers share with it, and what they report there. See rdzv.page."""

from __future__ import annotations

import asyncio
import functools
import mmap
import os
import statistics
import time
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from rdzv.compat import native
from rdzv.compat.swallowed import suppress
from rdzv.node.agent.diagnosis.hang_limits import WorkerReading
from rdzv.node.agent.work.lost_steps import OptimizerCount
from rdzv.node.launcher.watch.recorder import FlightRecorders
from rdzv.node.processes.scratch import Scratch
from rdzv.page.layout import (
    BYTES,
    COUNTED,
    FACTS,
    FACTS_BYTES,
    FIRST_STEPS,
    GUARDED,
    NEWS,
    NO_STEP,
    NOTE,
    NOTE_BYTES,
    OPTIMIZERS_MAX,
    PACED,
    PHASE_NAME,
    PHASE_NAME_BYTES,
    SAVE,
    SOCKET,
    STACK,
    STEPS,
    VERSION,
    BadNumbers,
    OptimizerWord,
    Sigterm,
    Stage,
    Word,
    optimizer_words,
)
from rendezvousd.common.model import Progress, Tally
from rendezvousd.common.vitals import RankSpeed

SETTLE_S = 0.02  # until a processor has read what another one wrote, with much to spare
# Words that count from the start of a round, so they must be equal in a new worker and in one that goes on.
_OF_ROUND = (
    Word.CHANGED_AT,
    Word.FIRST_STEP_AT,
    Word.TIMED,
    Word.DONE,
    Word.CALL,
    Word.WAITS_AT,
    Word.GATE,
    Word.STOP_AT,
    Word.STOPPED,
    Word.STAGE,
    Word.BEGAN,
    Word.STATE,
    Word.CHECKS,
    Word.STEP_MIN,
    Word.PHASE_GATE,
    Word.COUNT,
    Word.PRINTED_STEP,
    *range(Word.TALLY_AT, Word.LAST_STEP + 1),
)
SAMPLED_NS = 4_000_000_000  # the shares of a shorter time are noise
OPTIMIZER_LAG = 10  # steps of other optimizers between two updates of one, as in a GAN
BASE = "/dev/shm"  # not on a disk: a write could wait for the disk, and the training with it


class WorkerPage:
    """The launcher's end of one page."""

    counts_from_0 = False  # an earlier round has begun with step 0

    def __init__(self, path: str, *, evidence: bool = False, counts: bool = True) -> None:
        """Create the file. `evidence`: the worker must be able to say what it does while it hangs. `counts`: the steps
        of rdzv.page.counting are read. Raises OSError, also if the file system is full."""
        self.path = path
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            os.posix_fallocate(fd, 0, BYTES)  # a worker that writes to a hole in a full file system gets SIGBUS
            self._map = mmap.mmap(fd, BYTES)
        finally:
            os.close(fd)
        self.words = words = memoryview(self._map).cast("q")
        self._counted = counted = words[COUNTED:] if counts else memoryview(bytearray(BYTES)).cast("q")
        # A cycle through `self` would keep the descriptor of the mapping until the next full collection.
        self.recorder = FlightRecorders(path + SOCKET, lambda: words[Word.CHANGED_AT] + counted[Word.CHANGED_AT])
        self.words[Word.STEP] = NO_STEP
        self.words[Word.EVIDENCE], self.words[Word.LAUNCHER] = int(evidence), os.getpid()
        self.words[Word.VERSION] = VERSION
        self._windows = [(0, 0, 0)] * 2  # the sums of rdzv.page.own_time when the last two windows began

    def text(self, offset: int, limit: int) -> str:
        """Return a text. It may be a mixture of two, if the worker writes at the same time."""
        length = min(max(0, self.words[offset // 8]), limit)
        return self._map[offset + 8 : offset + 8 + length].decode(errors="replace")

    @property
    def note(self) -> bytes:
        """Return the text at NOTE with its length."""
        return self._map[NOTE : NOTE + 8 + NOTE_BYTES]

    @note.setter
    def note(self, data: bytes) -> None:
        self._map[NOTE : NOTE + len(data)] = data

    def clear(self) -> None:
        """Forget what the worker has reported, before it goes on in another round."""
        for word in _OF_ROUND:
            self.words[word] = self._counted[word] = 0
        self.words[Word.STEP] = NO_STEP
        for word in range(Word.HAS_WRITTEN, Word.OPTIMIZERS + OPTIMIZERS_MAX * len(OptimizerWord)):
            self.words[word] = 0

    @property
    def reports(self) -> bool:
        """Return whether the worker has reported anything."""
        return self.words[Word.CHANGED_AT] != 0

    @property
    def is_counted(self) -> bool:
        """Return whether its only steps are those that are counted by default."""
        has_progress = self.reports and self.words[Word.STAGE] != Stage.STARTING
        return self._counted[Word.COUNT] > 0 and not has_progress and not self.words[Word.STATE]

    @property
    def _timed(self) -> memoryview[int]:
        """Return the words that have the times of its steps."""
        return self._counted if self.is_counted else self.words

    @property
    def count(self) -> int:
        """Return how many steps of its optimizers, or lines of its output, were counted in this round."""
        return max(0, self.words[Word.COUNT], self._counted[Word.COUNT])

    @property
    def all_steps(self) -> int:
        """Return a number that grows with each step of any kind. 0: it has made none."""
        return (
            self.steps + self.count + self.words[Word.UPDATES] + self.words[Word.STATE] + bool(self.words[Word.BEGAN])
        )

    @property
    def signs(self) -> tuple[int, ...]:
        """Return a value that changes with each report of any kind."""
        return self.all_steps, *(self.words[word] for word in (Word.CHANGED_AT, Word.CHECKS, Word.FETCHES))

    @property
    def has_finished(self) -> bool:
        """Return whether its script has returned, or has reported the last step of its `total`."""
        words = self.words
        has_returned = words[Word.RETURNED_AT] > max(words[Word.CHANGED_AT], self._counted[Word.CHANGED_AT])
        total = words[Word.TOTAL]
        last_steps = (total - 1, total) if self.has_had_step_0 else (total,)  # a later step is of another training
        return has_returned or (total > 0 and words[Word.STEP] in last_steps)

    @property
    def has_had_step_0(self) -> bool:
        return self.counts_from_0 or (self.words[Word.TALLY_AT] != 0 and self.words[Word.FIRST_STEP] == 0)

    @property
    def has_optimizer(self) -> bool:
        return bool(self.words[Word.HAS_OPTIMIZER])

    @property
    def optimizer_counts(self) -> tuple[OptimizerCount, ...]:
        """Return the own counts that are known, of the optimizers with which the training goes on."""
        counts = []
        for words in self._optimizers:
            if words[OptimizerWord.DIGEST] and self._counted[Word.COUNT] - words[OptimizerWord.SEEN] <= OPTIMIZER_LAG:
                began = max(0, words[OptimizerWord.BEGAN] - 1)
                reached = began + words[OptimizerWord.UPDATES]
                counts.append(OptimizerCount(digest=words[OptimizerWord.DIGEST], began=began, reached=reached))
        return tuple(counts)

    @property
    def _optimizers(self) -> list[memoryview[int]]:
        return [optimizer_words(self.words, index) for index in range(OPTIMIZERS_MAX)]

    @property
    def own_step(self) -> int | None:
        """Return the step of the training by the own counts of its optimizers. None: they keep none."""
        return max((count.reached for count in self.optimizer_counts), default=None) if self.is_counted else None

    @property
    def updates(self) -> int:
        """Return the steps of its optimizers in this round, if they are counted by default."""
        return self._counted[Word.COUNT]

    def _numbered_steps(self) -> tuple[int, int]:
        """Return the first and the last step of its tally. NO_STEP: they have no numbers."""
        words = self._timed
        began = max(optimizer[OptimizerWord.BEGAN] for optimizer in self._optimizers) - 1
        if not self.is_counted or began < 0:
            return words[Word.FIRST_STEP], words[Word.LAST_STEP]
        return began + 1, self.own_step or began + self.count

    @property
    def first_step_at(self) -> int:
        return self._timed[Word.FIRST_STEP_AT]

    @property
    def has_finished_step(self) -> bool:
        """Return whether it has made a step in this round. A resume alone does not count."""
        return bool(self.first_step_at or self.count or self.words[Word.UPDATES])

    @property
    def _beats(self) -> bool:
        """Return whether the worker has reported progress several times, perhaps without a step."""
        return self.reports and self.words[Word.STAGE] == Stage.STEPS

    @property
    def steps(self) -> int:
        """Return a number that grows with each step. Some steps have no number, and some no time."""
        return max(0, self.words[Word.STEP]) + max(0, self._timed[Word.TIMED])

    @property
    def idle_s(self) -> float:
        """Return the time since the last report."""
        # These are read first, because the worker may write a later time at any moment.
        changed_at = max(self.words[Word.CHANGED_AT], self._timed[Word.CHANGED_AT])
        return max(0, time.monotonic_ns() - changed_at) / 1e9

    @property
    def step_s(self) -> float | None:
        """Return the median time of the last steps. None: there was no step with a time."""
        words = self._timed
        count = min(words[Word.TIMED], STEPS)
        times = list(words[Word.STEP_TIMES : Word.STEP_TIMES + count]) if count > 0 else []
        return max(0.0, statistics.median(times) / 1e9) if times else None

    @property
    def last_step_s(self) -> float:
        """Return the time of the last step that has one, or 0."""
        return self.words[Word.STEP_TIMES + (self.words[Word.TIMED] - 1) % STEPS] / 1e9

    @property
    def phase(self) -> str:
        """Return the name of the phase that the worker is in; empty: none."""
        return self.text(PHASE_NAME, PHASE_NAME_BYTES) if self.words[Word.PHASE] & 1 else ""

    def tally(self, round_uid: str) -> Tally | None:
        """Return the worker's tally with its open phase. None: it has finished no step. See rdzv.page.tally."""
        words, now = self._timed, time.monotonic_ns()
        if not (began_at := words[Word.TALLY_AT]):
            return None
        sums = {int(word): max(0, words[word]) for word in (Word.IN_STEPS, Word.IN_PHASES, Word.IN_RESCUES)}
        open_sum, end = words[Word.MARK_SUM], words[Word.MARK_AT]
        if open_sum in sums and now > end:
            sums[open_sum], end = sums[open_sum] + now - end, now
        first, last = self._numbered_steps()
        is_own = last != words[Word.LAST_STEP]
        return Tally(
            round_uid=round_uid,
            age_s=max(0, now - began_at) / 1e9,
            span_s=max(0, end - began_at) / 1e9,
            worked_s=sum(sums.values()) / 1e9,
            phases_s=sums[Word.IN_PHASES] / 1e9,
            rescues_s=sums[Word.IN_RESCUES] / 1e9,
            checkpoints_s=max(0, words[Word.IN_CHECKPOINTS]) / 1e9,
            checkpoints=max(0, words[Word.CHECKPOINTS]),
            compiled_s=max(0, words[Word.COMPILED]) / 1e9,
            least_compiled_s=max(0, words[Word.COMPILED]) / 1e9,
            shares_snapshots=bool(words[Word.SHARES_SNAPSHOTS]),
            intervals=max(0, words[Word.INTERVALS]),
            advanced=max(0, words[Word.INTERVALS if is_own else Word.ADVANCED]),
            first_step=max(0, first) if last > NO_STEP else None,
            last_step=last if last > NO_STEP else None,
            done=bool(words[Word.DONE]),
        )

    def shares(self) -> tuple[float, float] | None:
        """Return `own` and `data` of a RankSpeed, since the last whole window began. None: they are not known."""
        passed, own, data = (now - then for now, then in zip(self._sums(), self._windows[0], strict=True))
        return (max(1, own) / passed, data / passed) if passed >= SAMPLED_NS else None

    def end_window(self, rank: int, window: int) -> RankSpeed | None:
        """Return how the worker has spent its time since the last call. None: it does not measure that."""
        self._windows = [self._windows[1], self._sums()]
        if (shares := self.shares()) is None:
            return None
        probe_ns, device = (max(0, self.words[it]) for it in (Word.PROBE, Word.DEVICE))
        speed = RankSpeed(rank=rank, window=window, own=shares[0], data=shares[1])
        return replace(speed, probe_ns=probe_ns, device=device, on_gpu=bool(device & 1))

    def _sums(self) -> tuple[int, int, int]:
        return self.words[Word.SAMPLED], self.words[Word.OWN], self.words[Word.DATA]

    def reading(
        self, *, sleeps: bool = False, is_halted: bool = False, in_loop: bool = False, is_left: bool = False
    ) -> WorkerReading:
        """Return what the page shows. The arguments are the fields that it does not show."""
        words = self.words
        number, stage = words[Word.PHASE], words[Word.STAGE]
        limit_ms = words[Word.PHASE_LIMIT] if number & 1 else 0
        return WorkerReading(
            changed=words[Word.CHANGED_AT],
            phase=self.phase,
            phase_limit_s=max(0, limit_ms) / 1000,
            is_paced=limit_ms == PACED,
            is_save=limit_ms == SAVE,
            phase_number=number,
            stage=Stage(stage) if stage in tuple(Stage) else Stage.STEPS,
            done=bool(words[Word.DONE] or words[Word.STOPPED]),  # a worker that saves its state has its own limit
            idle_s=self.idle_s if self.reports else 0.0,
            step=words[Word.STEP],
            step_s=self.step_s or 0.0,
            checks=words[Word.CHECKS],
            calls=words[Word.CALL],
            in_loop=in_loop,
            sleeps=sleeps,
            is_halted=is_halted,
            is_left=is_left,
            has_stepped=bool(words[Word.UPDATES] or words[Word.TALLY_AT] or (self._beats and not words[Word.FETCHES])),
            updates=words[Word.UPDATES],
            fetches=words[Word.FETCHES],
        )

    def watched(self, *, with_count: bool, sleeps: bool = False, is_left: bool = False) -> WorkerReading:
        """Return the reading for the limits of hangs. `with_count`: steps that are counted by default are progress."""
        reading = replace(self.reading(sleeps=sleeps, is_left=is_left), has_finished=self.has_finished)
        if not with_count or not self.is_counted:
            return reading
        if self.words[Word.MAY_REPORT] and self.count <= FIRST_STEPS:  # trials in its set-up start no limit
            return replace(reading, has_stepped=True)
        stage = Stage.FIRST_STEPS if self._counted[Word.STAGE] == Stage.FIRST_STEPS else Stage.STEPS
        changed = max(reading.changed, self._counted[Word.CHANGED_AT])
        return replace(reading, changed=changed, stage=stage, idle_s=self.idle_s, has_stepped=True, is_counted=True)


class Pages:
    """The pages of one node, round after round."""

    def __init__(
        self, *, evidence: bool = False, counts: bool = True, drains: bool = False, bad_numbers: str = "nothing"
    ) -> None:
        """`evidence`, `counts`: as for WorkerPage. `drains`: a SIGTERM may belong to a drain. `bad_numbers`: the
        option."""
        self._counts = counts
        self._counts_from_0 = False
        self._note = bytes(8 + NOTE_BYTES)
        self._bad_numbers = BadNumbers[bad_numbers.upper()]
        self._sigterm = Sigterm.ASK if drains else Sigterm.DEFAULT
        self._evidence, self._refused = evidence, 0
        self._scratch: Scratch | None = None
        self._pages: list[WorkerPage] = []
        self._ended: set[int] = set()  # local ranks
        self.round_uid = ""  # of the pages
        self._last_tally: tuple[Tally | None, float] | None = None  # when the workers were gone, and that instant

    def open(self, round_uid: str, slots: int, keep: Collection[int] = ()) -> list[str]:
        """Make new pages for the workers of a round, and return their paths by local rank. `keep`: local ranks whose
        workers go on, each with its page. Raises OSError."""
        kept = {local_rank: page for local_rank, page in enumerate(self._pages) if local_rank in keep}
        self.drop(keep)
        self._pages, self.round_uid, self._last_tally = [], round_uid, None
        if self._scratch is None or not os.path.isdir(self._scratch.path):  # systemd may remove it at a logout
            self._scratch = Scratch(BASE)
        for local_rank in range(slots):
            if (page := kept.get(local_rank)) is not None:
                page.clear()
            else:
                path = os.path.join(self._scratch.path, f"{round_uid}-{local_rank}")
                page = WorkerPage(path, evidence=self._evidence, counts=self._counts)
            page.words[Word.SIGTERM], page.words[Word.BAD_NUMBERS] = self._sigterm, self._bad_numbers
            page.counts_from_0 = self._counts_from_0
            page.note = self._note
            self._pages.append(page)
        return [page.path for page in self._pages]

    def drop(self, keep: Collection[int] = ()) -> None:
        """Remove the pages of the last round. A process that still has one mapped can go on writing to it. `keep`:
        local ranks whose pages stay."""
        self._last_tally = self._last_tally or (self.tally(), time.monotonic())
        self._counts_from_0 = self._counts_from_0 or any(page.has_had_step_0 for page in self._pages)
        self._note = next((page.note for page in self._pages if page.note != self._note), self._note)
        dropped = [page for local_rank, page in enumerate(self._pages) if local_rank not in keep]
        for path in (page.path + end for page in dropped for end in ("", STACK, SOCKET, NEWS, GUARDED)):
            with suppress(OSError):
                os.unlink(path)
        if not keep:
            self._pages = []
        self._ended.clear()

    def close(self) -> None:
        self._pages = []
        if self._scratch is not None:
            self._scratch.remove()

    @property
    def of_workers(self) -> Mapping[int, WorkerPage]:
        """Return the pages of this round by local rank."""
        return dict(enumerate(self._pages))

    def ended(self, local_rank: int) -> None:
        """Note that this worker has ended. Its next call of should_stop() is not waited for."""
        self._ended.add(local_rank)

    def has_returned(self) -> bool:
        """Return whether the script of any worker has returned. Its process may need seconds to exit."""
        return any(page.words[Word.RETURNED_AT] and page.has_finished for page in self._pages)

    def stopped(self, local_rank: int) -> bool:
        """Return whether should_stop() has returned True in this worker."""
        return local_rank < len(self._pages) and self._pages[local_rank].words[Word.STOPPED] != 0

    async def promise(self) -> tuple[int, int | None]:
        """Close the gate of all workers before their next call of should_stop(). Return the number of that call, and
        None; or 0 and the local rank of a worker that has never called it."""
        silent = next((rank for rank, words in self._live().items() if not words[Word.CALL]), None)
        if silent is not None:
            self.open_gate()
            return 0, silent
        return await self.close_gate(Word.CALL, Word.WAITS_AT, Word.GATE), None

    async def close_gate(self, call: Word, waits_at: Word, gate: Word) -> int:
        """Return the number of a call that no worker passes without an answer. The arguments name its words.

        A worker writes its call, and then reads the gate. This process does it the other way round, and waits in
        between. So a worker that has begun a call behind the gate without waiting there is seen, and the gate moves.
        """
        margin = 0
        while True:
            live = self._live().values()
            number = max((words[call] for words in live), default=0) + 1 + margin
            for words in live:
                words[gate] = number
            await asyncio.sleep(SETTLE_S)
            if all(words[call] < number or words[waits_at] == number for words in live):
                return number
            margin = 2 * margin + 1

    def _live(self) -> dict[int, memoryview[int]]:
        return {rank: page.words for rank, page in enumerate(self._pages) if rank not in self._ended}

    def answer_sigterm(self, answer: Sigterm, without: Collection[int] = ()) -> None:
        """Set what the workers do with a SIGTERM, except these local ranks. END is final."""
        for local_rank, page in enumerate(self._pages):
            if local_rank not in without and page.words[Word.SIGTERM] in (Sigterm.ASK, Sigterm.GO_ON):
                page.words[Word.SIGTERM] = answer
                native.wake(page.words, Word.SIGTERM)

    def stop_at(self, call: int) -> None:
        """Let all workers stop at this call, which is not before the promised one."""
        for page in self._pages:
            page.words[Word.STOP_AT] = call

    def any_has(self, word: Word) -> bool:
        return any(page.words[word] for page in self._pages)

    def has_stopped(self) -> bool:
        """Return whether a worker is at its agreed stop, and makes no further step."""
        return any(page.words[Word.STOPPED] and not page.words[Word.IN_FURTHER_STEP] for page in self._pages)

    async def wants_sigterm(self) -> bool:
        """Wait until a worker asks for that signal. Return False if the workers of this round have ended before."""
        round_uid = self.round_uid
        while self.round_uid == round_uid and len(self._ended) < len(self._pages):
            if self.any_has(Word.WANTS_SIGTERM):
                return True
            await asyncio.sleep(SETTLE_S)
        return False

    def open_gate(self) -> None:
        for page in self._pages:
            page.words[Word.GATE] = 0

    def step(self) -> int | None:
        """Return the last step that all workers of this round have finished. None: none was reported."""
        return min((step for page in self._pages if (step := page.words[Word.STEP]) > NO_STEP), default=None)

    def reached(self) -> int | None:
        """Return the same, but by the `rdzv.State` of the workers if they have one."""
        states = [page.words[Word.STATE] - 1 for page in self._pages if page.words[Word.STATE] > 0]
        return min(states, default=self.step())

    def optimizer_counts(self) -> tuple[OptimizerCount, ...]:
        """Return those of the first worker."""
        return self._pages[0].optimizer_counts if self._pages else ()

    def counted(self) -> tuple[int, bool]:
        """Return the last step of the slowest worker, and whether that number begins at 0 in each round."""
        own = [step for page in self._pages if (step := page.own_step) is not None]
        if own:
            return max(0, min(own)), False
        return min((page.count for page in self._pages if page.count), default=0), True

    def has_trained(self) -> bool:
        """Return whether the workers have made enough steps that an optimizer's own count would have been read."""
        return any(page.count >= FIRST_STEPS for page in self._pages)

    def is_done(self) -> bool:
        """Return whether a worker has reported the end of its training, and no step since."""
        return any(page.words[Word.DONE] for page in self._pages)

    def began_after(self, round_uid: str) -> tuple[int, int] | None:
        """Return the step after which a worker began this round, and its local rank. None: it is not known yet."""
        began = ((page.words[Word.BEGAN] - 1, rank) for rank, page in enumerate(self._pages))
        return max((it for it in began if it[0] >= 0), default=None) if round_uid == self.round_uid else None

    def unsaved_steps(self) -> int:
        """Return how many steps this round may repeat because of `--rescue-interval`."""
        return max((page.words[Word.UNSAVED_STEPS] for page in self._pages), default=0)

    def world_sizes(self) -> tuple[int, int, bool] | None:
        """Return the sizes that a worker has asked for, as in `Work.world_sizes`. None: any."""
        asked = ((page.words[Word.MULTIPLE_OF], page.words[Word.DIVISOR_OF]) for page in self._pages)
        refuses = any(page.words[Word.REFUSES_SIZE] for page in self._pages)
        return next(((*it, refuses) for it in asked if 0 < it[0] <= it[1] < 1 << 32), None)

    def retry(self, step: int) -> None:
        """Name the step that this round tries again; 0: none. Later rounds may repeat it too, as a trial of a sweep."""
        self._refused = step or self._refused
        for page in self._pages:
            page.words[Word.REFUSED], page.words[Word.IS_RETRY] = self._refused, int(step > 0)

    def watch_pauses(self) -> None:
        """Let the workers of this round show what moves in their pauses."""
        for page in self._pages:
            page.words[Word.WATCHES_PAUSES] = 1

    def watch_count(self) -> None:
        """Let the workers of this round do the same between the steps that are counted by default."""
        for page in self._pages:
            page.words[Word.WATCHES_COUNT] = 1

    def forbid_steps_before(self, step: int) -> None:
        """Let a worker fail if it begins after a smaller step."""
        for page in self._pages:
            page.words[Word.STEP_MIN] = step

    def first_step_at(self) -> float | None:
        """Return when the last worker finished its first step of this round, by time.monotonic. None: unknown."""
        return max((page.first_step_at for page in self._pages), default=0) / 1e9 or None

    def tally(self) -> Tally | None:
        """Return the tally of the last round, also after its end. None: no worker has finished a step."""
        if self._last_tally is not None:
            last, at = self._last_tally
            return None if last is None else replace(last, age_s=last.age_s + time.monotonic() - at)
        pages = [page for page in self._pages if not page.is_counted and page.words[Word.LAST_STEP] > 0] or self._pages
        found = [it for page in pages if (it := page.tally(self.round_uid)) is not None]
        found = [it for it in found if it.last_step is not None] or found  # a count would hide the numbers
        return functools.reduce(Tally.merge, found) if found else None

    def progress(self) -> Progress | None:
        """Return what the workers have reported in this round. None: nothing."""
        ranks = {local_rank: page for local_rank, page in enumerate(self._pages) if page.reports}
        if all(page.is_counted for page in ranks.values()):
            ranks = {local_rank: page for local_rank, page in enumerate(self._pages) if page.is_counted}
        if not ranks:
            step = self.reached()
            return None if step is None else Progress(workers=len(self._pages), step=step, idle_s=0.0, step_s=0.0)
        active = [page for page in ranks.values() if not page.words[Word.DONE]]
        step = self.step()
        step = self.reached() if step is None else step
        times = {rank: step_s for rank, page in ranks.items() if (step_s := page.step_s) is not None}
        slowest = max(times, key=lambda rank: times[rank], default=0)
        first = next(iter(ranks.values()))
        own = {rank: shares[0] for rank, page in ranks.items() if (shares := page.shares()) is not None} or {0: 0.0}
        return Progress(
            workers=len(ranks),
            step=step,
            counted_steps=min((page.count for page in ranks.values() if page.count), default=0) if step is None else 0,
            own_step=min(filter(None, (page.own_step for page in ranks.values())), default=None),
            saves_at_stop=all(page.words[Word.CALL] for page in self._pages),
            idle_s=max((page.idle_s for page in active), default=0.0),
            step_s=statistics.median(times.values()) if times else 0.0,
            slowest=slowest,
            slowest_s=times.get(slowest, 0.0),
            own=statistics.median_low(own.values()),
            busiest=max(own, key=own.__getitem__),
            busiest_own=max(own.values()),
            phase=next((name for page in active if (name := page.phase)), ""),
            facts=_facts(first.text(FACTS, FACTS_BYTES)),
        )


def _facts(text: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in text.split("\n") if "=" in line)
