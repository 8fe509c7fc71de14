"""Show the launcher whether the training thread moves while it reports no progress.

A thread samples its stack, but only while the launcher asks for that. A signal would interrupt the system calls of a
worker that may be healthy. While a C function holds the GIL there are no samples, and no new places either.
"""

from __future__ import annotations

import atexit
import itertools
import os
import sys
import threading
import time
import zlib
from collections.abc import Sequence
from types import FrameType
from typing import NamedTuple

from rdzv.compat import frames, library_private, loaded_torch
from rdzv.page import own_time
from rdzv.page.layout import Word

IDLE_S = 1.0
SAMPLE_S = 0.1
POLLING_PLACES = 2  # a loop that waits has a test and a sleep
PLACES_MAX = 4096
_OURS = os.path.dirname(os.path.dirname(__file__)) + os.sep
_LIBRARIES = ("/site-packages/", "/dist-packages/", "/lib/python3", "<frozen ", _OURS)
# Their loops wake up from time to time while they wait.
_WAITS = (
    *("/threading.py", "/queue.py", "/selectors.py", "/subprocess.py", "/multiprocessing/", "/concurrent/futures/"),
    *("/utils/data/dataloader.py", "/stateful_dataloader.py", "/distributed_c10d.py", "/c10d_logger.py", _OURS),
)
_COMPILERS = ("/_dynamo/convert_frame.py", "/_inductor/async_compile.py")  # they may wait for other processes

_training_thread = 0
# Python ends a thread that wants the GIL back after its exit has begun. Inside of torch, that aborts the process.
_in_torch = threading.Lock()


class Line(NamedTuple):
    file: str
    function: str
    number: int


class Trail:
    """The places of one thread in one pause."""

    def __init__(self) -> None:
        self._seen: set[int] = set()
        self._last: int | None = None
        self._has_run_model = False
        self.moves = 0

    def add(self, stack: Sequence[Line]) -> None:
        place = hash(tuple(itertools.dropwhile(lambda line: _is_in(line, _WAITS), stack)))
        if self._last not in (None, place):
            self.moves += 1
        self._last = place
        if len(self._seen) < PLACES_MAX:
            self._seen.add(place)

    def add_model_calls(self, count: int) -> None:
        """Note calls that no sample has seen."""
        self._has_run_model = self._has_run_model or count > 0
        self.moves += count

    @property
    def new_places(self) -> int:
        """The number of places after the first one. It is 0 if the thread only goes back and forth."""
        is_polling = len(self._seen) <= POLLING_PLACES and self.moves != 1
        return max(self._has_run_model, 0 if is_polling else len(self._seen) - 1)


def follow(words: memoryview[int]) -> None:
    """Take the calling thread for the one that trains, if this worker has the default limit for hangs."""
    if words[Word.WATCHES_PAUSES]:
        start(words)


def start(words: memoryview[int]) -> None:
    """Take the calling thread for the one that trains, unless another process of this worker gives the evidence."""
    global _training_thread
    if words[Word.PID] == os.getpid():
        is_first = not words[Word.THREAD]
        _training_thread = threading.get_ident()
        words[Word.THREAD] = threading.get_native_id()
        if is_first:
            words[Word.GROUP_TIMEOUT] = round(loaded_torch.longest_group_timeout_s())
            atexit.register(_in_torch.acquire, timeout=IDLE_S)
            threading.Thread(target=_run, args=(words,), name="rdzv-motion", daemon=True).start()


def is_followed(words: memoryview[int]) -> bool:
    """Return whether the calling thread trains under the default limit for hangs."""
    return not words[Word.WATCHES_COUNT] and words[Word.THREAD] == threading.get_native_id()


def _run(words: memoryview[int]) -> None:
    while True:
        time.sleep(IDLE_S)
        _leave_helper_thread(words)
        if number := words[Word.PAUSE]:
            _sample_pause(words, number)


def _leave_helper_thread(words: memoryview[int]) -> None:
    """Follow the main thread if the followed one has ended, or is not one of Python.

    On a GPU, autograd calls the hooks of a backward pass in its own thread, and an optimizer may step in them.
    """
    global _training_thread
    if not library_private.is_python_thread(_training_thread):
        _training_thread = threading.main_thread().ident or 0
        words[Word.THREAD] = os.getpid()


def _sample_pause(words: memoryview[int], number: int) -> None:
    trail = Trail()
    with _in_torch:
        words[Word.GROUP_TIMEOUT] = round(loaded_torch.longest_group_timeout_s())
    for count in itertools.count():
        if words[Word.PAUSE] != number:
            return
        try:
            stack = own_time.read_stack(_training_thread, _line)
        except KeyError:
            return
        moves = trail.moves
        trail.add(stack)
        seems_still = count > 0 and trail.moves == moves
        words[Word.MOVES] = trail.moves
        words[Word.NEW_PLACES] = trail.new_places
        words[Word.PLACE] = _digest(stack)
        words[Word.COMPILES] = bool(words[Word.WATCHES_COUNT]) and any(_is_in(line, _COMPILERS) for line in stack)
        with _in_torch:
            words[Word.COLLECTIVES] = loaded_torch.count_collectives()
        words[Word.SAMPLED_PAUSE] = number
        wait_s = SAMPLE_S * (0.5 + count * own_time.GOLDEN % 1)
        if seems_still and words[Word.WATCHES_COUNT]:
            trail.add_model_calls(_model_calls_within(wait_s))
        else:
            time.sleep(wait_s)


def _model_calls_within(wait_s: float) -> int:
    """Wait, and return how many modules of torch the training thread has called meanwhile.

    An evaluation may spend nearly all of its time in one wait, so that samples miss the rest. A process that has
    compiled gets no hook, because that would make it compile again.
    """
    modules = sys.modules.get("torch.nn.modules.module")
    if modules is None or loaded_torch.compiled_ns():
        time.sleep(wait_s)
        return 0
    callers: list[int] = []
    with modules.register_module_forward_pre_hook(lambda *_: callers.append(threading.get_ident())):
        time.sleep(wait_s)
    return callers.count(_training_thread)


def _line(frame: FrameType) -> Line:
    return Line(frames.file_of(frame), frames.function_of(frame), frames.line_of(frame))


def _digest(stack: Sequence[Line]) -> int:
    """Return a number for the place that is equal in each round, and on each node. A script may be a library itself."""
    own = [line for line in stack if not _is_in(line, _LIBRARIES)]
    lines = own or [line for line in stack if not _is_in(line, _WAITS)] or stack
    text = f"{os.path.basename(lines[0].file)}:{lines[0].number}"
    return zlib.crc32(text.encode(errors="replace"))


def _is_in(line: Line, paths: tuple[str, ...]) -> bool:
    return any(path in line.file for path in paths)
