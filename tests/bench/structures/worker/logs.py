"""Containers that a script adds to in each step. The first step fills them as a long run would have."""

import collections

import numpy as np

from tests.bench.structures.worker import marks

SIZES = {"floats": 100_000, "by-step": 100_000, "dicts": 10_000, "tensors": 10_000, "deque": 5_000, "history": 100_000}


class Log:
    def __init__(self, cell):
        self.kind, self.size, self.step = cell.log, cell.scaled(SIZES.get(cell.log, 1)), 0
        self.entries = {"by-step": {}, "deque": collections.deque(maxlen=self.size)}.get(self.kind, [])

    def add(self, loss):
        if self.kind in ("none", "history"):
            return
        with marks.own("log"):
            for _ in range(1 if self.step else self.size):
                self.step += 1
                if self.kind == "by-step":
                    self.entries[self.step] = loss.item()
                else:
                    self.entries.append(self._entry(loss))

    def _entry(self, loss):
        if self.kind == "floats":
            return loss.item()
        if self.kind == "tensors":
            return loss.detach()
        if self.kind == "dicts":
            return {"step": self.step, "loss": loss.item(), "lr": 1 / self.step}
        before, after = (np.full(8, it, np.float32) for it in (self.step, self.step + 1))
        return before, self.step % 4, loss.item(), after, False


def fill_history(cell, history):
    """Add the entries of a long run to the `log_history` of Trainer."""
    with marks.own("log"):
        history.extend(
            {"loss": 1 / at, "grad_norm": 2 / at, "learning_rate": 1e-3 / at, "epoch": at / 1e5, "step": at}
            for at in range(1, cell.scaled(SIZES["history"]))
        )
