"""`rdzv.StepSampler`: the samples of step n depend only on the seed and n."""

from __future__ import annotations

import logging
import operator
import os
from collections.abc import Iterable, Iterator, Sized
from contextlib import nullcontext
from itertools import count
from typing import Any

import torch
import torch.distributed as dist

from rdzv.api.samples.draws import LoaderDraws
from rdzv.api.samples.order import MicroBatch, Order
from rdzv.api.samples.seeded import SeededDataset

log = logging.getLogger("rdzv")

_DRAWS = (
    "rdzv: the loader processes of %s draw random numbers, so a sample is transformed differently after a restart. "
    "Give the DataLoader sampler.seeded_dataset(), and draw none in collate_fn"
)


class SampledStep:
    """This rank's part of one step. `number` counts from 0, and `epoch` is that of the step's first sample."""

    def __init__(self, number: int, epoch: int, weights: Iterable[float], batches: Iterator[Any]) -> None:
        self.number, self.epoch = number, epoch
        self._weights, self._batches = list(weights), batches

    def micro_batches(self, model: Any = None) -> Iterator[tuple[Any, float]]:
        """Return each micro-batch with the factor for its mean loss.

        The gradient, averaged over all ranks, is then that of the mean loss of the global batch. If `model` has
        `no_sync()`, as a DDP wrapper does, only the last micro-batch exchanges gradients.
        """
        while self._weights:
            weight, batch = self._weights.pop(0), next(self._batches)
            with model.no_sync() if self._weights and hasattr(model, "no_sync") else nullcontext():
                yield batch, weight


class StepSampler:
    """A batch sampler with which a training is the same for each number of workers.

        sampler = rdzv.StepSampler(dataset, global_batch=64, micro_batch=8, epochs=3)
        loader = DataLoader(dataset, batch_sampler=sampler)
        for step in sampler.steps(loader, start=finished_steps):
            optimizer.zero_grad()
            for batch, weight in step.micro_batches(ddp):
                (mean_loss(ddp, batch) * weight).backward()
            optimizer.step()

    Each sample is trained once in an epoch. A step may end one epoch and begin the next, so that only the last step
    has fewer samples than `global_batch`. `micro_batch` is the most that a rank takes at once (None: no limit).
    Without `epochs`, the steps do not end. Raises TypeError and ValueError for other numbers than positive integers,
    and for a data set without a length.
    """

    def __init__(
        self,
        dataset: Sized,
        global_batch: int,
        *,
        micro_batch: int | None = None,
        epochs: int | None = None,
        seed: int = 0,
        shuffle: bool = True,
    ) -> None:
        if not isinstance(dataset, Sized) or isinstance(dataset, torch.utils.data.IterableDataset):
            raise TypeError(f"dataset: need one with indices and a length, got {type(dataset).__name__}")
        self._dataset = dataset
        self._order = Order(
            samples=_whole("len(dataset)", len(dataset), 1),
            global_batch=_whole("global_batch", global_batch, 1),
            seed=_whole("seed", seed, 0),
            shuffle=shuffle,
            epochs=None if epochs is None else _whole("epochs", epochs, 1),
        )
        self._micro_batch = None if micro_batch is None else _whole("micro_batch", micro_batch, 1)
        self._indices: Iterable[list[int]] | None = None  # while `steps` makes the loader's iterator
        self._draws = LoaderDraws()
        self._has_warned = False

    @property
    def total_steps(self) -> int | None:
        """The number of steps of all epochs. None: they do not end."""
        return self._order.steps

    def indices(self, step: int) -> list[int]:
        """Return the indices of the samples that all ranks together train in this step."""
        return [self._order.index(position) for position in self._order.positions(_whole("step", step, 0))]

    def seeded_dataset(self) -> Sized:
        """Return the data set for the DataLoader if it draws random numbers, for example to augment images.

        `random`, `numpy.random` and torch are then seeded for each sample, so it is the same on each rank, in each
        DataLoader worker and after each restart.
        """
        return SeededDataset(self._dataset, self._order)

    def steps(
        self, loader: Any, start: int = 0, stop: int | None = None, *, group: Any = None
    ) -> Iterator[SampledStep]:
        """Return the steps from `start`, the number of finished ones, to before `stop`. Earlier samples are not read.

        Call it again in each round. `loader` is a DataLoader with this `batch_sampler`. `group` is the process group
        of the ranks that share a batch (default: all). Raises ValueError for another loader.
        """
        if getattr(loader, "batch_sampler", None) is not self or not getattr(loader, "in_order", True):
            raise ValueError("loader: need DataLoader(dataset, batch_sampler=sampler), with batches in order")
        ends = [it for it in (self.total_steps, None if stop is None else _whole("stop", stop, 0)) if it is not None]
        plan = _Plan(self._order, _whole("start", start, 0), min(ends, default=None), self._micro_batch, group)
        plan.gives_positions = isinstance(loader.dataset, SeededDataset)
        self._indices = plan
        try:
            # The loader draws a seed, which an undisturbed run would not.
            with torch.random.fork_rng(devices=[]), self._draws.watch(loader):
                batches = iter(loader)
        finally:
            self._indices = None
        steps: Iterator[SampledStep] = self._steps(plan, batches)
        return steps

    def __iter__(self) -> Iterator[list[int]]:
        if self._indices is None:
            raise RuntimeError("iterate over sampler.steps(loader, start), which also gives the weights of the losses")
        return iter(self._indices)

    def _steps(self, plan: _Plan, batches: Iterator[Any]) -> Iterator[SampledStep]:
        for number in plan.numbers():
            epoch = self._order.positions(number).start // self._order.samples
            step = SampledStep(number, epoch, (it.weight for it in plan.parts(number)), batches)
            yield step
            for _ in step.micro_batches():  # those that the script has left out
                pass
            if not self._has_warned and self._draws.were_seen and os.environ.get("RANK", "0") == "0":
                self._has_warned = True
                log.warning(_DRAWS, type(self._dataset).__name__)


class _Plan:
    """The micro-batches of one rank in one round."""

    def __init__(self, order: Order, start: int, stop: int | None, micro_batch: int | None, group: Any) -> None:
        self._order, self._start, self._stop, self._micro_batch = order, start, stop, micro_batch
        self._rank, self._size = _rank_and_size(group)
        self.gives_positions = False

    def numbers(self) -> Iterable[int]:
        return count(self._start) if self._stop is None else range(self._start, self._stop)

    def parts(self, number: int) -> list[MicroBatch]:
        return self._order.micro_batches(number, self._rank, self._size, self._micro_batch)

    def __iter__(self) -> Iterator[list[int]]:
        for number in self.numbers():
            for part in self.parts(number):
                yield list(part.positions if self.gives_positions else map(self._order.index, part.positions))


def _rank_and_size(group: Any) -> tuple[int, int]:
    if dist.is_available() and dist.is_initialized():
        rank, size = dist.get_rank(group), dist.get_world_size(group)
        if rank < 0:
            raise ValueError("group: this rank does not belong to it")
        return rank, size
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


def _whole(name: str, value: int, least: int) -> int:
    try:
        number = operator.index(value)
    except TypeError:
        raise TypeError(f"{name}: need an integer, got {value!r}") from None
    if number < least:
        raise ValueError(f"{name}: need at least {least}, got {number}")
    return number
