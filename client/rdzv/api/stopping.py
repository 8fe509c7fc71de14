"""`rdzv.should_stop()`, `rdzv.on_stop()` and `rdzv.leave()`: stop between two steps, all workers at the same one.

    for step in range(start, steps):
        if rdzv.should_stop():
            save(step)
            rdzv.leave()
        train(step)

It becomes True when this node, or another one, must leave: `rdzvctl drain`, or a warning from the scheduler. A call
reads and writes a few words of shared memory, without any communication. In a process that `rdzvrun` did not start,
nothing ever stops.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from rdzv.page import mine, sigterm
from rdzv.page.layout import LOOP_CALLS, Sigterm, Word

F = TypeVar("F", bound=Callable[[], object])

NAP_S = 0.0005  # while the launchers agree, which takes some milliseconds
REGULAR_STEPS = 3  # in a row with a call, after which the next step is expected to have one too

# plain numbers, because an enum's members take longer to use as an index
_CALL: Final = int(Word.CALL)
_GATE: Final = int(Word.GATE)


class _State:
    """What this process knows of its stop."""

    def __init__(self) -> None:
        self.words: memoryview[int] | None = None
        self.stopped = False
        self.has_handed_over = False  # the script's handler of SIGTERM decides about its end
        self.callbacks: list[Callable[[], object]] = []
        self.hook: Callable[[], bool] | None = None  # see `before_stop`
        self.is_put_off = False  # by that hook


_state = _State()


def _forget() -> None:
    """A forked child, like that of a data loader, has no step of its own. Its calls would count for its worker."""
    global _state
    _state = _State()


os.register_at_fork(after_in_child=_forget)


def enter_round() -> None:
    """Follow this process to its next round, which has not been asked to stop. See `rdzv.rounds()`."""
    _state.stopped = False


def should_stop() -> bool:
    """Return whether this worker must save its state and exit now. Takes less than a microsecond.

    All workers of a round get True at the same call. So every worker must call it equally often and at the same places,
    for example once for each step, from its main thread. Call it in evaluation loops too: until the next call nothing
    can stop. Once it has returned True, it always does.
    """
    words = _state.words
    if words is None:
        page = mine.page()
        if page is None:
            return False
        words = _state.words = page.words
        sigterm.protect_worker(page)
    call = words[_CALL] = words[_CALL] + 1
    gate = words[_GATE]
    if not gate or call < gate:
        return False
    return _answer(words, call)


def _answer(words: memoryview[int], call: int) -> bool:
    """Wait until the launcher knows at which call all workers stop, and return whether it is this one."""
    while not (stop_at := words[Word.STOP_AT]):
        words[Word.WAITS_AT] = call
        if call < words[_GATE] or not words[_GATE]:
            return False
        time.sleep(NAP_S)
    if call < stop_at or _state.has_handed_over:
        return False
    if not _state.stopped:
        words[Word.STOPPED] = 1
        _state.is_put_off = _state.hook is not None and _state.hook()
        words[Word.IN_FURTHER_STEP] = _state.is_put_off
        if _state.is_put_off:
            words[Word.STOPPED] = 0
            return False
        _stop(words)
    return True


def _stop(words: memoryview[int]) -> None:
    _state.stopped = True
    _state.is_put_off = False
    words[Word.IN_FURTHER_STEP] = 0
    words[Word.STOPPED] = 1
    for callback in _state.callbacks:
        callback()


def before_stop(hook: Callable[[], bool] | None) -> None:
    """Let `--rescue` save its step before `should_stop()` first returns True.

    If the hook returns True, on all ranks or none, that call returns False and the next one tries again.
    """
    _state.hook = hook


def end_delay() -> None:
    """Let a stop that the hook has put off count now, because the training makes no further step."""
    if _state.is_put_off and _state.words is not None:
        _stop(_state.words)


def allows_further_step() -> bool:
    """Return whether this node's deadline leaves time for a step after the agreed one. Other nodes may differ."""
    return _state.words is None or not _state.words[Word.NO_FURTHER_STEP]


def note_further_step(*, is_under_way: bool) -> None:
    """Let the launcher keep its deadline during that step. It leaves a worker alone that saves."""
    if _state.words is not None:
        _state.words[Word.IN_FURTHER_STEP] = is_under_way


def note_times(*, copy_s: float, write_s: float) -> None:
    """Give the launcher the times from which it plans a stop."""
    if (page := mine.page()) is not None:
        page.words[Word.COPY_TIME] = round(1e9 * copy_s)
        page.words[Word.WRITE_TIME] = round(1e9 * write_s)


def calls() -> int:
    """Return how often this worker has called `should_stop()` in its round."""
    return 0 if _state.words is None else _state.words[_CALL]


def is_prepared() -> bool:
    """Return whether the launcher has begun an agreed stop. Other workers may learn that a step earlier or later."""
    return _state.words is not None and bool(_state.words[_GATE])


def gate() -> Sequence[int]:
    """Return a view whose only item is not 0 if a stop `is_prepared`. Reading it takes no call."""
    return (0,) if _state.words is None else _state.words[_GATE : _GATE + 1]


class StopCaller:
    """Calls `should_stop()` for a training under `--rescue`, as long as its script makes no such call."""

    def __init__(self, earlier: int) -> None:
        """`earlier`: the calls that are not of this training."""
        self._made = earlier
        self._step: int | None = None
        self._script_calls = 0  # up to that step
        self._steps_with_call = 0  # in a row

    @property
    def script_asks_each_step(self) -> bool:
        """Whether a stop that is put off would come within one step. It is the same on all ranks."""
        return self._steps_with_call >= REGULAR_STEPS

    def note_step(self, step: int) -> None:
        """Record whether the script has made a call since the last step. All ranks call this at the same place."""
        if step != self._step:
            script_calls = calls() - self._made
            self._steps_with_call = self._steps_with_call + 1 if script_calls > self._script_calls else 0
            self._script_calls = script_calls
            self._step = step

    def should_stop(self) -> bool:
        words = _state.words
        if (0 if words is None else words[_CALL]) != self._made:
            return False
        self._made += 1
        if words is not None:  # as `should_stop` does, which would be a further call in each step
            words[_CALL] = self._made
            if not 0 < words[_GATE] <= self._made:
                return False
        hook = _state.hook
        _state.hook = None  # the caller saves the step
        try:
            return should_stop() if words is None else _answer(words, self._made)
        finally:
            _state.hook = hook

    def announce(self) -> None:
        """Let the launcher wait for the end of a resumed first step. A growth waits only for calls in a loop."""
        for made in range(LOOP_CALLS):
            if calls() == made:
                self.should_stop()

    def withdraw(self) -> None:
        """Let the launcher wait for no further call."""
        if _state.words is not None and calls() == self._made and not _state.stopped:
            _state.words[_CALL] = 0
        self._made = -1


def hand_over() -> None:
    """`leave`, unless the script has its own handler of SIGTERM. The worker then gets that signal, and goes on.

    Rule "Own handler": After `--rescue` has saved the step of an agreed stop, a script that handles SIGTERM gets it,
    and has `--shutdown-timeout` to end. Its exit code does not count.
    Why: Under torchrun each stop is a SIGTERM, and a later job may find only what that handler has saved.
    Checked in tests/node/unit/agent/rescue/test_sigterm.py.
    """
    if not (sigterm.has_handler() and (page := mine.page()) is not None):
        leave()
        return
    _state.stopped, _state.has_handed_over = False, True
    if not sigterm.await_signal(page):
        sys.exit(0)


def note_own_exit() -> None:
    """The script leaves its training for its handler of SIGTERM. In a drain, its exit code 0 is then no success."""
    words = _state.words
    if words is not None and (words[_GATE] or words[Word.SIGTERM] == Sigterm.GO_ON):
        words[Word.STOPPED] = 1


def has_stopped() -> bool:
    """Return whether `should_stop()` has returned True. This is no call of it."""
    return _state.stopped


def on_stop(callback: F) -> F:
    """Call `callback` when `should_stop()` returns True for the first time, before it returns. Can be a decorator."""
    _state.callbacks.append(callback)
    return callback


def leave() -> None:
    """End this worker if `should_stop()` has returned True, and otherwise do nothing.

    Raises SystemExit(0). The job continues later, or on other nodes, from the state that was saved. So a script must
    not go on to its final evaluation or upload.
    """
    if _state.stopped:
        sys.exit(0)
