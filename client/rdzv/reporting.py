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
from contextlib import contextmanager, suppress
from typing import Final

from rdzv.page import mine
from rdzv.page.layout import FACTS, FACTS_BYTES, PHASE_NAME, PHASE_NAME_BYTES, STEPS, Word
from rdzv.page.mine import Page

FACTS_NS = 1_000_000_000  # facts are written at most this often

# plain numbers, because an enum's members take longer to use as an index
_CHANGED_AT: Final = int(Word.CHANGED_AT)
_STEP: Final = int(Word.STEP)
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
        self.phase: tuple[str, int] | None = None  # name, and limit in ms
        self.done = False

    def open(self) -> Page | None:
        if not self.opened:
            self.page, self.opened = mine.page(), True
            if self.page is not None and self.page.words[Word.EVIDENCE]:
                from rdzv.page.evidence import prepare

                prepare(self.page)
        return self.page

    def call(self) -> Page | None:
        self.called, self.step_at = True, 0  # steps that were reported for the script end here
        return self.open()

    def step(self, words: memoryview[int], step: int, seconds: float | None, now: int) -> None:
        try:
            words[_STEP] = step
        except (TypeError, ValueError):
            raise TypeError(f"step: need an integer, got {step!r}") from None
        took = int(seconds * 1e9) if seconds is not None else now - self.step_at if self.step_at else 0
        if took:
            count = words[_TIMED]
            words[_TIMES + count % STEPS] = took
            words[_TIMED] = count + 1
        if not self.step_at and not words[Word.FIRST_STEP_AT]:
            words[Word.FIRST_STEP_AT] = now
        self.step_at = now

    def enter(self, page: Page, phase: tuple[str, int] | None) -> None:
        """Enter a phase. None: go on with the steps."""
        words = page.words
        if phase is not None:
            page.write_text(PHASE_NAME, phase[0], PHASE_NAME_BYTES)
            words[Word.PHASE_LIMIT] = phase[1]
        words[Word.PHASE] = (words[Word.PHASE] | 1) + (2 if phase is not None else 1)
        words[_CHANGED_AT] = time.monotonic_ns()
        self.phase, self.step_at = phase, 0


_reporter = _Reporter()


def _forget() -> None:
    """Open the page again in a forked child, which may be another worker."""
    global _reporter
    _reporter = _Reporter()


os.register_at_fork(after_in_child=_forget)


def enter_round() -> None:
    """Follow this process to its next round, for which the launcher has cleared the page. See `rdzv.rounds()`."""
    _reporter.step_at, _reporter.done = 0, False


def progress(step: int | None = None, seconds: float | None = None, *, done: bool = False, **facts: object) -> None:
    """Report that this worker has made progress. Takes about a microsecond.

    `step`: the number of the last finished step. `seconds`: how long this worker itself has worked on it, without the
    time that it waited for others (default: the time since the last call). `done`: this worker will report no more
    steps, for example because it waits for the others. `facts`: short values to show, like `loss`. They are read at
    most once a second, so a tensor may be passed. `total`, the number of all steps, is also for Kubeflow Trainer.

    Raises TypeError if `step` is no integer.
    """
    reporter = _reporter
    page = reporter.page if reporter.called else reporter.call()
    if page is None:
        return
    words, now = page.words, time.monotonic_ns()
    if step is not None:
        reporter.step(words, step, seconds, now)
    words[_CHANGED_AT] = now
    if done is not reporter.done:  # a script may train again
        words[Word.DONE] = reporter.done = done
    if facts and now - reporter.facts_at >= FACTS_NS:
        reporter.facts_at = now
        page.write_text(FACTS, "\n".join(f"{name}={_short(value)}" for name, value in facts.items()), FACTS_BYTES)


def report_optimizer_step() -> None:
    """Report a step for a script that does not call `progress`. See `rdzvrun --progress=optimizer`.

    The step gets no number. It would begin at 0 in each round, as if the job made no progress.
    """
    reporter = _reporter
    page = None if reporter.called else reporter.open()
    if page is not None:
        words, now = page.words, time.monotonic_ns()
        reporter.step(words, words[_STEP], None, now)
        words[_CHANGED_AT] = now


@contextmanager
def phase(name: str, *, timeout: float | None = None) -> Iterator[None]:
    """Report that this worker does something else than steps inside this `with` block, like a checkpoint.

    `timeout`: how many seconds it may take (default: no limit). See `--hang-timeout`. Phases may be nested. Raises
    ValueError if `timeout` is not above 0.
    """
    if timeout is not None and not 0 < timeout < math.inf:
        raise ValueError(f"timeout: need a number of seconds above 0, got {timeout!r}")
    reporter = _reporter
    page = reporter.open()
    if page is None:
        yield
        return
    outer = reporter.phase
    reporter.enter(page, (name, 0 if timeout is None else max(1, round(timeout * 1000))))
    try:
        yield
    finally:
        reporter.enter(page, outer)


def _short(value: object) -> str:
    """Return a value as text on one line. Integers are whole. Other numbers, also in tensors, have 5 digits."""
    if hasattr(value, "detach"):
        value = value.detach()  # torch warns of the conversion of a tensor with a gradient
    if not isinstance(value, str | int):
        with suppress(TypeError, ValueError, RuntimeError):
            value = f"{float(value):.5g}"  # type: ignore[arg-type]  # anything with __float__
    return " ".join(str(value).split())
