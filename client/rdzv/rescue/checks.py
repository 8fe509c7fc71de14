"""Find a training whose rescue would be wrong, or always refused, before the first failure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.state import shards, tensors
from rdzv.state.changes import Probe
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange
from rdzv.state.modules import ModuleTensors

EARLY_STEPS = 3  # of a training, in which it is checked that a rescue would work


def obstacle_of(model: ModuleTensors, optimizers: Iterable[Any]) -> str:
    """Return why no single worker can save this model and its optimizers. Empty: it can."""
    if shards.is_sharded(model.parameters):
        return "its model is sharded"
    if any(shards.has_private_shards(getattr(it, "optimizer", it)) for it in optimizers):
        return "the state of its optimizer is sharded"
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
    """All ranks call `before_update` once in each step."""

    def __init__(self, model: ModuleTensors, ranks: Exchange) -> None:
        self._model, self._ranks = model, ranks
        self.updates = self._surprises = 0
        self._is_exact = False

    @property
    def is_early(self) -> bool:
        """Whether the next update is checked."""
        return self.updates < EARLY_STEPS

    def restart(self) -> None:
        """Check the next steps too, because other parameters are trained. DDP does not sum the gradients of those that
        were frozen when it was made, and the ranks then drift apart slowly."""
        self.updates, self._surprises, self._is_exact = 0, 0, True

    def before_update(self, probe: Probe | None) -> None:
        """`probe`: of the last step. Raises Refused on all ranks."""
        self.updates += 1
        if self.updates > EARLY_STEPS:
            return
        self._surprises += probe is not None and not probe.holds()  # once may be the end of an epoch
        parameters = self._model.parameters.values()
        shapes = hash(tuple(tuple(it.shape) for it in parameters))
        samples = [tensors.on_cpu(tensors.sample(it)).cfloat() for it in parameters if it.requires_grad]
        first, *others = rows = self._ranks.values((shapes, torch.cat(samples or [torch.ones(1)]), self._surprises))
        if any(row[2] > 1 for row in rows):
            raise Refused("weights, their average or a large buffer change during the forward or backward pass")
        rtol, atol = (0, 0) if self._is_exact else (0.01, 1e-4)  # other hardware may round differently
        for row in others:
            is_same = (row[0], row[1].shape) == (first[0], first[1].shape)
            if not is_same or not torch.allclose(first[1], row[1], rtol, atol, equal_nan=True):
                raise Refused("its ranks have different weights, as in a sharded model")
