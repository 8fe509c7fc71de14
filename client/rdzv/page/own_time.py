"""Measure how much of its time this worker works, and waits for data, instead of waiting for other workers.

A thread samples the stack of the training thread. So no function of torch is replaced, and a step costs nothing more.
Inside a collective or a backward pass only the CPU time counts as work. With a GPU the host may wait at any line, so
only the wait for data counts, and rdzv.rescue.worker.guards.speed_probe times the device.
"""

from __future__ import annotations

import enum
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import lru_cache
from types import FrameType
from typing import Final, TypeVar

from rdzv.compat import frames, heap
from rdzv.page.layout import Word

T = TypeVar("T")

SAMPLE_S = 0.04
SAMPLE_MAX_S = 0.15  # a window of the launcher then has at least SAMPLES_MIN
SAMPLES_MIN = 100
SAMPLES_IN_STEP = 3  # without a GPU. A sample in a wait gets all CPU time since the last one, which blurs short steps
GOLDEN = 0.618034  # varies the pauses, so that they never follow the rhythm of the steps
FRAMES = 64
FILES = 1024  # whose meaning is kept
REUSED_MAX = 16  # samples with one reading of the stack
_WAITS = ("/torch/distributed/", "/torch/nn/parallel/", "/torch/autograd/", "/torch/_ops.py")
_OURS = os.path.dirname(os.path.dirname(__file__)) + os.sep
_LOADS = ("/utils/data/dataloader.py", "/stateful_dataloader.py", "/data/resumable_iterable.py")

# plain numbers, because an enum's members take longer to use as an index
_TALLY_AT: Final = int(Word.TALLY_AT)
_SAMPLED: Final = int(Word.SAMPLED)
_PHASE: Final = int(Word.PHASE)
_DONE: Final = int(Word.DONE)
_OWN: Final = int(Word.OWN)
_DATA: Final = int(Word.DATA)


class Activity(enum.Enum):
    OWN = enum.auto()
    WAIT = enum.auto()  # maybe for other workers
    DATA = enum.auto()


def start(words: memoryview[int]) -> bool:
    """Follow the calling thread until it ends. Return False if this worker has no peers to be compared with."""
    if os.environ.get("WORLD_SIZE", "1") == "1" or "torch.distributed" not in sys.modules:
        return False
    thread = threading.get_ident()
    arguments = words, thread, time.pthread_getcpuclockid(thread)
    threading.Thread(target=_sample, args=arguments, name="rdzv-own-time", daemon=True).start()
    return True


def _sample(words: memoryview[int], thread: int, clock: int) -> None:
    last_at = last_cpu = 0
    activity = Activity.OWN
    pause = SAMPLE_S
    on_gpu = False
    for count in itertools.count():
        time.sleep(pause * (0.5 + count * GOLDEN % 1))
        now = time.monotonic_ns()
        try:
            cpu = time.clock_gettime_ns(clock)
            # A thread that has not run has the same stack. A coarse clock may hide a short run, so that has a limit.
            if cpu != last_cpu or count % REUSED_MAX == 0:
                activity = activity_of(read_stack(thread, frames.file_of))
        except (KeyError, OSError):
            return
        if count % REUSED_MAX == 0:
            on_gpu = _has_gpu()
            trained_s = (now - (words[_TALLY_AT] or now)) / 1e9
            pause = pause_s(trained_s, words[Word.USUAL] / 1e9, on_gpu=on_gpu)
        if count and words[_TALLY_AT]:
            words[_SAMPLED] += now - last_at
            if not words[_PHASE] & 1 and not words[_DONE]:
                own, data = split(activity, now - last_at, cpu - last_cpu, on_gpu=on_gpu)
                words[_OWN] += own
                words[_DATA] += data
        last_at = now
        last_cpu = cpu


def pause_s(trained_s: float, step_s: float, *, on_gpu: bool) -> float:
    """Return the mean time between two samples. Each one takes the GIL, so they get rarer as a round goes on."""
    pause = min(SAMPLE_MAX_S, trained_s / SAMPLES_MIN)
    if not on_gpu:
        pause = min(pause, step_s / SAMPLES_IN_STEP)
    return max(SAMPLE_S, pause)


def activity_of(files: list[str]) -> Activity:
    """Return what a thread does whose stack has these files, the innermost first."""
    if _waits(next(itertools.filterfalse(_only_blocks, files), "")):
        return Activity.WAIT
    return Activity.DATA if any(map(_loads, files)) else Activity.OWN


@lru_cache(FILES)
def _only_blocks(file: str) -> bool:
    return file.endswith(("/threading.py", "/futures/_base.py"))


@lru_cache(FILES)
def _waits(file: str) -> bool:
    return file.startswith(_OURS) or any(part in file for part in _WAITS)


@lru_cache(FILES)
def _loads(file: str) -> bool:
    return file.endswith(_LOADS)


def split(activity: Activity, passed: int, computed: int, *, on_gpu: bool) -> tuple[int, int]:
    """Return how much of the time that has passed is this worker's own, and how much of that was for data.

    `computed`: its CPU time.
    """
    if activity is Activity.DATA:
        return passed, passed
    if on_gpu:
        return 0, 0
    return min(passed, computed) if activity is Activity.WAIT else passed, 0


def _has_gpu() -> bool:
    return any(getattr(sys.modules.get(it), "is_initialized", bool)() for it in ("torch.cuda", "torch.xpu"))


def read_stack(thread: int, read: Callable[[FrameType], T]) -> list[T]:
    """Return a value for each frame of a thread, the innermost first. Raises KeyError if the thread has ended."""
    # Python 3.11 can deadlock if it collects garbage while it makes the objects for another thread's frames.
    with heap.without_collections() if sys.version_info[:2] == (3, 11) else nullcontext():
        return list(map(read, itertools.islice(frames.stack(frames.of_threads()[thread]), FRAMES)))
