"""`rdzv.progress()` and `rdzv.phase()`: report what this worker does.

    for step, batch in enumerate(loader):
        loss = train(batch)
        rdzv.progress(step=step, loss=loss)
        if step % 1000 == 0:
            with rdzv.phase("checkpoint"):
                save(step)

The daemon receives it with the node's next heartbeat. `rdzvctl status` and the page show it. A call writes a few words
of shared memory: no network, no lock. In a process that `rdzvrun` did not start, the calls do nothing.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Final

from rdzv.api.publishing import confirm, wait_for_gpu
from rdzv.api.worker import StateLostError
from rdzv.compat import loaded_torch
from rdzv.page import compiling, counting, mine, motion, own_time, tally
from rdzv.page.layout import (
    CHECKPOINT,
    COUNTED,
    FACTS,
    FACTS_BYTES,
    FIRST_STEPS,
    NO_STEP,
    PACED,
    PHASE_NAME,
    PHASE_NAME_BYTES,
    SAVE,
    STEPS,
    WAITS,
    Stage,
    Word,
)
from rdzv.page.mine import Page

__all__ = ["WAITS", "enter_round", "note_check", "note_state", "paced_phase", "phase", "progress"]

FACTS_NS = 1_000_000_000  # facts are written at most this often
TOTAL_MAX = 2**63
COMPILE_S = 3600.0
GATE_NAP_S = 0.02

# plain numbers, because an enum's members take longer to use as an index
_CHANGED_AT: Final = int(Word.CHANGED_AT)
_STEP: Final = int(Word.STEP)
_BEGAN: Final = int(Word.BEGAN)
_TIMED: Final = int(Word.TIMED)
_TIMES: Final = int(Word.STEP_TIMES)


class _Reporter:
    """Writes to the page of this worker, which is opened at the first call."""

    def __init__(self) -> None:
        self.page: Page | None = None
        self.opened = False
        self.called = False  # the script reports its progress itself
        self.facts_at = 0  # when facts were last written (ns)
        self.step_at = 0  # when the last step ended (ns); 0: there was none, or a phase since then
        self.phases: dict[object, tuple[str, int]] = {}  # the open ones, outermost first: name, and limit in ms
        self.done = False
        self.reports = 0  # in this round, as long as the number matters
        self.follows_compiler = False
        self.is_sampled = False
        self.compiled_ns = 0  # in the earlier rounds of this process

    def open(self) -> Page | None:
        if not self.opened:
            self.page, self.opened = mine.page(), True
            if self.page is not None and self.page.words[Word.EVIDENCE]:
                from rdzv.page.evidence import prepare

                prepare(self.page)
        return self.page

    def call(self) -> Page | None:
        self.called = True
        self.step_at = 0  # steps that were reported for the script end here
        return self.open()

    def set_done(self, words: memoryview[int], done: bool) -> None:
        words[Word.DONE] = self.done = done
        if not done:  # the script trains again
            self.reports = 0
            tally.add_pause(words, time.monotonic_ns())

    def early_report(self, words: memoryview[int], step: int | None) -> None:
        """Count one of the first reports of a round. If steps have numbers, only new steps count."""
        if step is not None and words[_STEP] == NO_STEP:
            self.reports = 1
        elif words[_STEP] == NO_STEP or step not in (None, words[_STEP]) or not self.reports:
            self.reports += 1
        words[Word.STAGE] = Stage.FIRST_STEPS if self.reports < FIRST_STEPS else Stage.STEPS
        if step is not None or not words[Word.THREAD]:  # a thread that loads data may report too
            motion.follow(words)
        self.follows_compiler = self.follows_compiler or compiling.follow(lambda: phase("compile", timeout=COMPILE_S))

    def step(self, words: memoryview[int], step: int, seconds: float | None, now: int) -> None:
        try:
            words[_STEP] = step
        except (TypeError, ValueError):
            raise TypeError(f"step: need an integer, got {step!r}") from None
        took = int(seconds * 1e9) if seconds is not None else now - self.step_at if self.step_at else 0
        if took:  # as tally.add_time, without the cost of a call
            count = words[_TIMED]
            words[_TIMES + count % STEPS] = took
            words[_TIMED] = count + 1
        if not self.step_at and not words[Word.FIRST_STEP_AT]:
            words[Word.FIRST_STEP_AT] = now
            words[Word.COMPILED] = loaded_torch.compiled_ns() - self.compiled_ns
            self.is_sampled = self.is_sampled or own_time.start(words)
        self.step_at = now
        tally.add_step(words, words[_STEP], now)

    def enter(self, page: Page, key: object, phase: tuple[str, int]) -> None:
        """Begin a phase, unless the launcher is about to stop this worker: its signal then comes during the wait."""
        while True:
            self.phases[key] = phase
            self.show_phase(page)
            if len(self.phases) > 1 or page.words[Word.PHASE_GATE] <= time.monotonic_ns():
                return
            self.leave(page, key)
            while time.monotonic_ns() < page.words[Word.PHASE_GATE]:
                time.sleep(GATE_NAP_S)

    def leave(self, page: Page, key: object) -> None:
        self.phases.pop(key, None)
        self.show_phase(page)

    def show_phase(self, page: Page) -> None:
        words, phase = page.words, next(reversed(self.phases.values()), None)
        if not self.reports:
            words[Word.STAGE] = Stage.STARTING
        if phase is not None:
            page.write_text(PHASE_NAME, phase[0], PHASE_NAME_BYTES)
            words[Word.PHASE_LIMIT] = phase[1]
        words[Word.PHASE] = (words[Word.PHASE] | 1) + (2 if phase is not None else 1)
        words[_CHANGED_AT] = now = time.monotonic_ns()
        for tallied in (words, words[COUNTED:]):
            tally.turn_to(tallied, None if phase is None else phase[0], now)
        self.step_at = 0


_reporter = _Reporter()


def _forget() -> None:
    """Open the page again in a forked child, which may be another worker."""
    global _reporter
    _reporter = _Reporter()


os.register_at_fork(after_in_child=_forget)


def enter_round() -> None:
    """Follow this process to its next round, for which the launcher has cleared the page. See `rdzv.rounds()`."""
    _reporter.step_at, _reporter.done, _reporter.reports = 0, False, 0
    _reporter.compiled_ns = loaded_torch.compiled_ns()


def note_training_thread() -> None:
    """Note that the calling thread begins to train, so that a pause before its first step can be recognised."""
    page = mine.page()
    if page is not None and page.words[Word.WATCHES_PAUSES]:
        _reporter.open()
        motion.follow(page.words)


def note_check() -> None:
    """Note that this worker is at a place where it can leave its round."""
    if (page := mine.page()) is not None:
        page.words[Word.CHECKS] += 1


def note_skip(*_: object) -> None:
    """Note that this worker has read a batch on its way back to the step at which it resumes."""
    if (page := mine.page()) is not None:
        page.words[Word.FETCHES] += 1


def note_state(step: int) -> None:
    """Note the step of this worker's `rdzv.State`, before and after each step. Raises StateLostError as `progress`."""
    if (page := mine.page()) is not None:
        before, page.words[Word.STATE] = page.words[Word.STATE], step + 1
        if not before:
            _begin(page.words, step)
        elif before != step + 1 and not _reporter.called and page.words[_STEP] == NO_STEP:
            tally.add_step(page.words, step, time.monotonic_ns())


def note_world_sizes(multiple_of: int, divisor_of: int) -> None:
    """Ask for rounds of these world sizes only. The callbacks for trainers call this to keep the global batch."""
    if (page := mine.page()) is not None:
        page.words[Word.MULTIPLE_OF], page.words[Word.DIVISOR_OF] = multiple_of, divisor_of


def refuse_world_size() -> None:
    """Ask for a round of another size. The worker then fails, which uses no restart if there is one."""
    if (page := mine.page()) is not None:
        page.words[Word.REFUSES_SIZE] = 1


def note_unsaved_steps(count: int) -> None:
    """Report that this round may repeat this many more steps, because they were within `--rescue-interval`."""
    if (page := mine.page()) is not None:
        page.words[Word.UNSAVED_STEPS] = count


def note_snapshots(*, are_shared: bool) -> None:
    """Report whether the snapshots reach storage that outlives all hosts."""
    if (page := mine.page()) is not None:
        page.words[Word.SHARES_SNAPSHOTS] = are_shared


def _begin(words: memoryview[int], after_step: int) -> None:
    after_step = max(0, after_step)
    words[Word.BEGAN] = after_step + 1
    if after_step + words[Word.UNSAVED_STEPS] < words[Word.STEP_MIN]:
        raise StateLostError(
            f"this round begins after step {after_step}, and the job was further (--on-step-loss=fail)"
        )


def progress(
    step: int | None = None, seconds: float | None = None, *, done: bool | None = None, **facts: object
) -> None:
    """Report that this worker has made progress. Takes about a microsecond.

    `step`: the number of the last finished step. `seconds`: how long this worker itself has worked on it, without the
    time that it waited for others (default: the time since the last call). `done`: this worker will report no more
    steps, for example because it waits for the others; this holds until another step, or `done=False`. `facts`:
    short values to show, like `loss`. They are read at most once a second, so a tensor may be passed.

    Pass the number of all steps as the fact `total`. After that step, `--hang-timeout` no longer applies. Kubeflow
    Trainer shows the job's progress from it.

    Raises TypeError if `step` is not an integer. With `--on-step-loss=fail`, raises StateLostError if the first step of
    a round repeats earlier ones.
    """
    reporter = _reporter
    page = reporter.page if reporter.called else reporter.call()
    if page is None:
        return
    words, now = page.words, time.monotonic_ns()
    if done or reporter.done:
        reporter.set_done(words, step in (None, words[_STEP]) if done is None else bool(done))
    if reporter.reports < FIRST_STEPS or words[_STEP] == NO_STEP:
        reporter.early_report(words, step)
    words[_CHANGED_AT] = now
    if step is not None:
        reporter.step(words, step, seconds, now)
        if not words[_BEGAN]:
            _begin(words, words[_STEP] - 1)
    if facts and isinstance(total := facts.get("total"), int) and 0 < total < TOTAL_MAX:
        words[Word.TOTAL] = total
    if facts and now - reporter.facts_at >= FACTS_NS:
        reporter.facts_at = now
        page.write_text(FACTS, "\n".join(f"{name}={_short(value)}" for name, value in facts.items()), FACTS_BYTES)


def report_step(step: int | None, *, done: bool | None = None) -> None:
    """Report a step of a loop under `--rescue`, unless its script calls `progress` too."""
    reporter = _reporter
    if reporter.called:
        return
    page = reporter.page
    is_in_steps = reporter.reports >= FIRST_STEPS and not (reporter.done or done)
    if step is not None and is_in_steps and page is not None and page.words[_BEGAN]:  # `progress` would do no more
        page.words[_CHANGED_AT] = now = time.monotonic_ns()
        reporter.step(page.words, step, None, now)
    else:
        reporter.open()
        try:
            reporter.called = True  # or `progress` would forget when the last step ended
            progress(step, done=done)
        finally:
            reporter.called = False


def report_optimizer_step(optimizer: object = None) -> None:
    """Report a step for a script that does not call `progress`. See `rdzvrun --progress=optimizer`.

    The step gets no number. It would begin at 0 in each round, as if the job made no progress.
    """
    reporter = _reporter
    page = None if reporter.called else reporter.open()
    if page is not None and counting.count_step(optimizer):
        words, now = page.words, time.monotonic_ns()
        if reporter.reports < FIRST_STEPS:
            reporter.early_report(words, None)
        reporter.step(words, words[_STEP], None, now)
        words[_CHANGED_AT] = now


@contextmanager
def phase(name: str, *, timeout: float | None = None) -> Iterator[None]:
    """Report that this worker does something else than steps inside this `with` block, like a checkpoint.

    `timeout`: how many seconds it may take (default: no limit). See `--hang-timeout`. Phases may be nested. Raises
    ValueError if `timeout` is not above 0.

    Before and after the block it waits for the GPU, and raises RoundBroken if the round of `rdzv.rounds()` is over.
    """
    if timeout is not None and not 0 < timeout < math.inf:
        raise ValueError(f"timeout: need a number of seconds above 0, got {timeout!r}")
    confirm()  # a collective of the last step that hangs must not get the limit of this phase
    with _phase(name, 0 if timeout is None else max(1, round(timeout * 1000))):
        yield
        confirm()


def paced_phase(name: str) -> AbstractContextManager[None]:
    """Return a phase in which the worker calls `progress()` at least once within the limit of a step."""
    return _phase(name, PACED)


def save_phase() -> AbstractContextManager[None]:
    """Return the phase for a save that the script has not declared.

    It does nothing with a `--hang-timeout` of the user, inside another phase, or in a thread beside the training.
    """
    page = mine.page()
    if page is None or _reporter.phases or not motion.is_followed(page.words):
        return nullcontext()
    wait_for_gpu()  # as in `phase`
    return _phase(CHECKPOINT, SAVE)


@contextmanager
def _phase(name: str, limit_ms: int) -> Iterator[None]:
    reporter, key = _reporter, object()
    page = reporter.open()
    if page is None:
        yield
        return
    try:
        reporter.enter(page, key, (name, limit_ms))
        yield
    finally:
        reporter.leave(page, key)


def _short(value: object) -> str:
    """Return a value as text on one line. Integers are whole. Other numbers, also in tensors, have 5 digits."""
    if hasattr(value, "detach"):
        value = value.detach()  # torch warns of the conversion of a tensor with a gradient
    if not isinstance(value, str | int):
        with suppress(TypeError, ValueError, RuntimeError):
            value = f"{float(value):.5g}"  # type: ignore[arg-type]  # anything with __float__
    return " ".join(str(value).split())
