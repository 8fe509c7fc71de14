"""Find a training whose rescue point would be wrong, or always refused, before the first failure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.state import shards, tensors
from rdzv.state.changes import Probe, checksums
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange
from rdzv.state.modules import ModuleTensors, optimized

EARLY_STEPS = 3  # of a training, in which it is checked that a rescue would work


def obstacle_of(model: ModuleTensors, optimizers: Iterable[Any]) -> str:
    """Return why no single worker can save this model and its optimizers. Empty: it can."""
    if shards.is_sharded(model.parameters):
        return "its model is sharded"
    if any(shards.has_private_shards(getattr(it, "optimizer", it)) for it in optimizers):
        return "each rank has its own state of the optimizer. Use rdzv.batches()"
    if len(devices := {it.device for it in model.parameters.values() if it.requires_grad}) != 1:
        return "its model is on several devices" if devices else "its model has no weights to train"
    if (kind := devices.pop().type) not in ("cpu", "cuda"):
        return f"the device {kind} is not tested"
    if any(type(it).get_extra_state is not Module.get_extra_state for it in model.layers.values()):
        return "a module has a state of its own (get_extra_state)"
    return ""


def probe_of(modules: Iterable[ModuleTensors], others: Iterable[Tensor], whole: Iterable[Tensor]) -> Probe:
    """Return a probe of the large state. Buffers have no stamps, because DDP overwrites them in each forward pass."""
    sampled = list(others)
    stamped = list(filter(tensors.is_plain, sampled))
    for module in modules:
        stamped += module.plain_parameters
        trained = [it for it in module.parameters.values() if it.requires_grad] or module.plain_parameters
        sampled += [*trained, *module.buffers(small=False).values()]
    return Probe(stamped, sampled, list(whole))


class EarlyChecks:
    """Looks in the first steps for state that a rescue point would save wrongly.

    All ranks call `before_update` once in each step.
    """

    def __init__(self, model: ModuleTensors, optimizers: Iterable[Any], ranks: Exchange) -> None:
        self._model, self._optimizers, self._ranks = model, optimizers, ranks
        self.updates = self._surprises = 0

    @property
    def is_early(self) -> bool:
        """Whether the next update is checked."""
        return self.updates < EARLY_STEPS

    def before_update(self, probe: Probe | None) -> None:
        """`probe`: of the last step. Raises Refused on all ranks."""
        self.updates += 1
        if self.updates > EARLY_STEPS:
            return
        self._surprises += probe is not None and not probe.is_unchanged()  # once may be the end of an epoch
        parameters = self._model.parameters.values()
        shapes = hash(tuple(tuple(it.shape) for it in parameters))
        samples = [tensors.on_cpu(tensors.sample(it)).cfloat() for it in parameters if it.requires_grad]
        states = (one.state.get(weight) for one in self._optimizers for weight in optimized([one]))
        moments = [it for state in states for it in tensors.leaves(state)]
        sums = checksums(list(filter(tensors.is_readable, moments)))
        mine = shapes, torch.cat(samples or [torch.ones(1)]), self._surprises, hash(tuple(sums))
        first, *others = rows = self._ranks.values(mine)
        if any(row[2] > 1 for row in rows):
            raise Refused("weights, their average or a large buffer change during the forward or backward pass")
        rtol, atol = 0.01, 1e-4  # other hardware may round differently
        for row in others:
            is_same = (row[0], row[1].shape) == (first[0], first[1].shape)
            if not is_same or not torch.allclose(first[1], row[1], rtol, atol, equal_nan=True):
                raise Refused("its ranks have different weights, as in a sharded model")
            if torch.equal(first[1], row[1]) and row[3] != first[3]:
                raise Refused("each rank has its own state of the optimizer. Use rdzv.batches()")
