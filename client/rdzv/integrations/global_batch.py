"""Keep the global batch of a trainer when the number of workers changes, by accumulating gradients. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """How a trainer makes up the samples of one optimizer step."""

    workers: int
    per_worker: int  # samples of a micro-batch; 0: unknown
    asked: int  # micro-batches of a step, as the script has set them
    accumulated: int  # the same, as they are trained

    @property
    def size(self) -> int:
        return self.workers * max(1, self.per_worker) * self.accumulated


def kept(before: Batch, now: Batch) -> Batch:
    """Return `now` with the accumulation that keeps the global batch, if there is one. A script that has changed its
    own numbers gets them."""
    accumulated, rest = divmod(before.workers * before.accumulated, now.workers)
    is_same_script = (before.per_worker, before.asked) == (now.per_worker, now.asked) and now.per_worker > 0
    return replace(now, accumulated=accumulated) if is_same_script and not rest else now


def describe(before: Batch, now: Batch) -> str:
    """Return a line about the change. Empty: there is none to report."""
    if before.workers == now.workers and before.size == now.size:
        return ""
    unit, workers = "samples" if now.per_worker else "micro-batches", f"{now.workers} in place of {before.workers}"
    if before.size != now.size:
        return f"rdzv: the global batch changes from {before.size} to {now.size} {unit} (workers: {workers})"
    if before.accumulated == now.accumulated:
        return ""
    return f"rdzv: the global batch stays at {now.size} {unit} (workers: {workers}, accumulation: {now.accumulated})"
