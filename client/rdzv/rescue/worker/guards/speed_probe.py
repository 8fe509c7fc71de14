"""Time the same matrix product on each worker's device. Batches, logging and the other workers do not change it."""

from __future__ import annotations

import math
import re
import time
import zlib
from itertools import pairwise
from pathlib import Path

import torch

from rdzv.compat.swallowed import log_swallowed
from rdzv.page.layout import Word

EVERY_S = 10.0  # less than a window of the launcher, so that each one has a new result
# The quickest of several short products counts, because a busy machine delays only some of them.
CPU_SIDE, CPU_PRODUCTS = 64, 32
GPU_SIDE, GPU_PRODUCTS = 4096, 4  # 64 MB; a smaller product would end before the host has launched the next one


class SpeedProbe:
    """Writes its results to the worker's page. It never waits for a GPU, and draws no random number."""

    def __init__(self, words: memoryview[int], device: torch.device) -> None:
        self._words, self._device = words, device
        self.due_at = time.monotonic() + EVERY_S if device.type in ("cpu", "cuda") else math.inf
        self._events: list[torch.cuda.Event] = []

    def after_update(self) -> None:
        """Call this from `due_at` on. The activations have been freed by now, so the product finds room."""
        try:
            if not self._events:
                (self._on_cpu if self._device.type == "cpu" else self._on_gpu)()
            elif self._events[-1].query():
                took_ms, self._events = min(a.elapsed_time(b) for a, b in pairwise(self._events)), []
                self._report(int(took_ms * 1e6), torch.cuda.get_device_name(self._device))
        except (RuntimeError, OSError):  # such as a full GPU; the training must go on
            log_swallowed()
            self.due_at, self._events, self._words[Word.PROBE] = math.inf, [], 0

    def _on_cpu(self) -> None:
        matrix, result = torch.ones(2, CPU_SIDE, CPU_SIDE, dtype=torch.float32, device=self._device)
        instants = [time.perf_counter_ns()]
        for _ in range(CPU_PRODUCTS):
            torch.mm(matrix, matrix, out=result)
            instants.append(time.perf_counter_ns())
        with Path("/proc/cpuinfo").open() as file:
            model = re.findall(r"(?:model name|CPU part).*", file.read(512))[:1]
        self._report(min(b - a for a, b in pairwise(instants)), f"{model} {torch.get_num_threads()}")

    def _on_gpu(self) -> None:
        matrix, result = torch.ones(2, GPU_SIDE, GPU_SIDE, dtype=torch.float16, device=self._device)
        self._events = [torch.cuda.Event(enable_timing=True) for _ in range(GPU_PRODUCTS)]
        for event in self._events:
            torch.mm(matrix, matrix, out=result)
            event.record(torch.cuda.current_stream(self._device))

    def _report(self, took_ns: int, model: str) -> None:
        self._words[Word.DEVICE] = zlib.crc32(model.encode()) << 1 | (self._device.type == "cuda")
        self._words[Word.PROBE] = took_ns
        self.due_at = time.monotonic() + EVERY_S
