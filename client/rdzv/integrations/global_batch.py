"""Keep the global batch of a trainer when the number of workers changes. Pure.

A trainer derives its position in the data, its schedule and its end from its step. These stay right only if a step has
the same samples at each size. So the global batch never changes with the size: a size that does not divide it is
refused, and the daemon avoids such sizes (Global batch).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any


class WorldSizeError(RuntimeError):
    """A training cannot continue with this number of workers without skipping or repeating samples."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """How a trainer makes up the samples of one optimizer step. Checkpoints have these fields.

    Rank 0 pickles it to workers of other releases too, so keep its module, its name and the order of its fields.
    """

    workers: int  # that train different samples
    per_worker: int  # samples of a micro-batch, as the script has set them; 0: unknown
    asked: int  # micro-batches of a step, as the script has set them
    accumulated: int  # the same, as they are trained
    reduced: int = 0  # samples of a micro-batch, if they are fewer than `per_worker`
    steps: int = 0  # of an epoch; 0: unknown

    @property
    def micro_batch(self) -> int:
        return self.reduced or self.per_worker

    @property
    def size(self) -> int:
        return self.workers * max(1, self.micro_batch) * self.accumulated

    def is_of(self, other: Batch) -> bool:
        """Return whether the script has set the same numbers for both."""
        return (self.per_worker, self.asked) == (other.per_worker, other.asked)

    def to_json(self) -> dict[str, int]:
        return asdict(self)

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Batch:
        """Read what any release has stored. Raises TypeError or ValueError for nonsense."""
        batch = cls(**{name: int(value) for name, value in stored.items() if name in cls.__dataclass_fields__})
        if min(batch.workers, batch.asked, batch.accumulated) < 1 or min(batch.per_worker, batch.reduced) < 0:
            raise ValueError(f"impossible numbers: {dict(stored)}")
        return batch


@dataclass(frozen=True, slots=True, kw_only=True)
class Fixed:
    """Why a number of a batch cannot change, for people. Empty: it can."""

    workers: str = ""
    micro_batch: str = ""
    accumulation: str = ""
    single_sample: str = ""  # why a micro-batch cannot shrink to one


FREE = Fixed()


def single_sample_obstacle(model: Any) -> str:
    """Return `Fixed.single_sample` for a model. After a convolution, one sample has several values for the norm."""
    kinds = {type(layer).__name__ for layer in model.modules()}
    has_norm = "BatchNorm1d" in kinds and "Conv1d" not in kinds
    return "its BatchNorm1d needs more than one sample on each worker" if has_norm else ""


def world_sizes(batch: Batch, fixed: Fixed) -> tuple[int, int]:
    """Return two numbers. `kept` accepts only multiples of the first that divide the second. It may refuse some of
    these too, which depends on the numbers that the script chooses at that size."""
    return (batch.workers, batch.workers) if fixed.workers else (1, batch.size)


def kept(before: Batch, now: Batch, fixed: Fixed = FREE, steps_with: Callable[[Batch], int] | None = None) -> Batch:
    """Return `now`, which has the script's numbers, with those that keep the global batch of `before`.

    A script whose numbers have changed at the same size gets them, because its user has changed them. `steps_with`
    returns the steps of an epoch, for a loader that drops its last batch. Raises WorldSizeError.
    """
    if before.workers == now.workers and not before.is_of(now):
        return now
    if fixed.workers and before.workers != now.workers:
        raise _refusal(before, now, fixed.workers)
    if not (before.per_worker and now.per_worker):
        before = replace(before, per_worker=now.per_worker, reduced=0)
    share, rest = divmod(before.size, now.workers)
    if rest:
        raise _refusal(before, now, f"{now.workers} does not divide it")
    whole = max(1, now.per_worker)
    why = fixed.micro_batch or fixed.accumulation
    for samples in range(min(whole, share), 0, -1):
        it = replace(now, accumulated=share // samples, reduced=0 if samples == whole else samples, steps=before.steps)
        if share % samples or (fixed.micro_batch and it.reduced) or (fixed.accumulation and it.accumulated != it.asked):
            continue
        if fixed.single_sample and it.reduced == 1 and before.micro_batch != 1:
            why = fixed.single_sample
            continue
        if steps_with is None or not (before.steps and _is_changed(before, it)) or steps_with(it) >= before.steps:
            return it
        why = "the loader would drop the last step of each epoch"
    raise _refusal(before, now, why)


def is_one_step_longer(before: Batch | None, now: Batch, steps: int) -> bool:
    """Return whether a loader that drops its last batch has `steps` in an epoch only because the size has changed.

    Smaller micro-batches drop fewer samples. The additional step must be left out, or the schedule would end before
    the data. `now` is a result of `kept`.
    """
    is_resized = before is not None and (_is_changed(before, now) or now.accumulated != now.asked or now.reduced > 0)
    return is_resized and 0 < now.steps == steps - 1


def _is_changed(before: Batch, now: Batch) -> bool:
    return (before.workers, before.micro_batch) != (now.workers, now.micro_batch)


def _refusal(before: Batch, now: Batch, why: str) -> WorldSizeError:
    return WorldSizeError(
        f"rdzv: this training cannot continue with {now.workers} in place of {before.workers} workers. Its global "
        f"batch of {before.size} {_unit(before)} must stay, or samples would be skipped or repeated, and {why}. "
        f"A world size of {before.workers} works."
    )


def _unit(batch: Batch) -> str:
    return "samples" if batch.per_worker else "micro-batches"


def describe_sizes(batch: Batch, counts: Sequence[int], fixed: Fixed) -> str:
    """Return a line with the global batch, and with the numbers of nodes that can keep it."""
    line = f"rdzv: the global batch of this training is {batch.size} {_unit(batch)}"
    if not counts:  # its nodes have different numbers of workers
        return line
    nodes = " or ".join(filter(None, (", ".join(map(str, counts[:-1])), str(counts[-1]))))
    why = fixed.workers or fixed.micro_batch or fixed.accumulation
    return f"{line}, which it can keep on {nodes} node{'s' * (counts[-1] > 1)}{why and f', because {why}'}"


def describe_unknown(checkpoint: object, now: Batch) -> str:
    """Return a warning about a checkpoint that has a step, but not the batch of its steps."""
    return (
        f"rdzv: {checkpoint} has no record of its global batch. The training "
        f"continues with {now.size} {_unit(now)} (workers: {now.workers}). If it had another number of workers, it now "
        "skips or repeats samples. To avoid this, resume from this checkpoint with that number until the next save"
    )


def describe_stock_resume(checkpoint: object, change: str) -> str:
    """Return a warning about a checkpoint of Lightning from within an epoch, whose batch has changed."""
    return (
        f"rdzv: {checkpoint} was saved within an epoch, and {change}. Lightning keeps its count of batches, so the "
        "rest of this epoch skips or repeats samples"
    )


def describe(before: Batch, now: Batch) -> str:
    """Return a line about the change. Empty: there is none to report."""
    if before.size != now.size:
        return (
            f"rdzv: the script changes its global batch from {before.size} to {now.size} {_unit(now)}. A trainer that "
            "resumes reads its step with the new batch, so it skips or repeats samples"
        )
    if before.workers == now.workers or (now.accumulated == now.asked == before.accumulated and not now.reduced):
        return ""
    numbers = f"workers: {now.workers} in place of {before.workers}, accumulation: {now.accumulated}"
    smaller = f", batch of a worker: {now.reduced}" if now.reduced else ""
    return f"rdzv: the global batch stays at {now.size} {_unit(now)} ({numbers}{smaller})"
