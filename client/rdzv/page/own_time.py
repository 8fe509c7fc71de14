"""Measure how much of its time this worker works, and waits for data, instead of waiting for other workers.

A thread samples the stack of the training thread. So no function of torch is replaced, and a step costs nothing more.
Inside a collective or a backward pass only the CPU time counts as work. With a GPU the host may wait at any line, so
only the wait for data counts, and rdzv.rescue.guards.speed_probe times the device.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from types import FrameType
from typing import TypeVar

from rdzv.compat import frames, heap
from rdzv.page.layout import Word

T = TypeVar("T")

SAMPLE_S = 0.04
SAMPLE_MAX_S = 0.15  # a window of the launcher then has at least SAMPLES_MIN
SAMPLES_MIN = 100
SAMPLES_IN_STEP = 3  # without a GPU. A sample in a wait gets all CPU time since the last one, which blurs short steps
GOLDEN = 0.618034  # varies the pauses, so that they never follow the rhythm of the steps
FRAMES = 64
REUSED_MAX = 16  # samples with one reading of the stack
_WAITS = ("/torch/distributed/", "/torch/nn/parallel/", "/torch/autograd/", "/torch/_ops.py")
_OURS = os.path.dirname(os.path.dirname(__file__)) + os.sep
_LOADS = ("/utils/data/dataloader.py", "/stateful_dataloader.py", "/data/resumable_iterable.py")


def start(words: memoryview[int]) -> bool:
    """Follow the calling thread until it ends. Return False if this worker has no peers to be compared with."""
    if os.environ.get("WORLD_SIZE", "1") == "1" or "torch.distributed" not in sys.modules:
        return False
    thread = threading.get_ident()
    arguments = words, thread, time.pthread_getcpuclockid(thread)
    threading.Thread(target=_sample, args=arguments, name="rdzv-own-time", daemon=True).start()
    return True


def _sample(words: memoryview[int], thread: int, clock: int) -> None:
    last: tuple[int, int] | None = None
    files: list[str] = []
    pause = SAMPLE_S
    on_gpu = False
    for count in itertools.count():
        time.sleep(pause * (0.5 + count * GOLDEN % 1))
        try:
            now = time.monotonic_ns(), time.clock_gettime_ns(clock)
            # A thread that has not run has the same stack. A coarse clock may hide a short run, so that has a limit.
            if last is None or now[1] != last[1] or count % REUSED_MAX == 0:
                files = read_stack(thread, frames.file_of)
        except (KeyError, OSError):
            return
        if count % REUSED_MAX == 0:
            on_gpu = _has_gpu()
            trained_s = (now[0] - (words[Word.TALLY_AT] or now[0])) / 1e9
            pause = pause_s(trained_s, words[Word.USUAL] / 1e9, on_gpu=on_gpu)
        if last is not None and words[Word.TALLY_AT]:
            passed = now[0] - last[0]
            words[Word.SAMPLED] += passed
            if not words[Word.PHASE] & 1 and not words[Word.DONE]:
                own, data = split(files, passed, now[1] - last[1], on_gpu=on_gpu)
                words[Word.OWN] += own
                words[Word.DATA] += data
        last = now


def pause_s(trained_s: float, step_s: float, *, on_gpu: bool) -> float:
    """Return the mean time between two samples. Each one takes the GIL, so they get rarer as a round goes on."""
    pause = min(SAMPLE_MAX_S, trained_s / SAMPLES_MIN)
    if not on_gpu:
        pause = min(pause, step_s / SAMPLES_IN_STEP)
    return max(SAMPLE_S, pause)


def split(files: list[str], passed: int, computed: int, *, on_gpu: bool) -> tuple[int, int]:
    """Return how much of the time that has passed is this worker's own, and how much of that was for data. `files`: of
    its stack, the innermost first. `computed`: its CPU time."""
    innermost = next((it for it in files if not it.endswith(("/threading.py", "/futures/_base.py"))), "")
    if any(part in innermost for part in _WAITS) or innermost.startswith(_OURS):
        return 0 if on_gpu else min(passed, computed), 0
    if any(it.endswith(_LOADS) for it in files):
        return passed, passed
    return 0 if on_gpu else passed, 0


def _has_gpu() -> bool:
    return any(getattr(sys.modules.get(it), "is_initialized", bool)() for it in ("torch.cuda", "torch.xpu"))


def read_stack(thread: int, read: Callable[[FrameType], T]) -> list[T]:
    """Return a value for each frame of a thread, the innermost first. Raises KeyError if the thread has ended."""
    # Python 3.11 can deadlock if it collects garbage while it makes the objects for another thread's frames.
    with heap.without_collections() if sys.version_info[:2] == (3, 11) else nullcontext():
        return list(map(read, itertools.islice(frames.stack(frames.of_threads()[thread]), FRAMES)))
