"""Keep a resume from hiding what has gone wrong in DDP's reduction of the gradients.

A new round has a new DDP wrapper. That one knows neither of a reduction that its predecessor has not finished, nor
that the replicas were equal once.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from rdzv.compat import heap, torch_private
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.tensor_keys import WEIGHT, Key
from rdzv.state import tensors

UNFINISHED = "DDP has not finished the reduction of a step's gradients, so the weights after that step are not saved"


class Replication(str, Enum):
    """What a difference in the weights that DDP reduces would mean, as far as one rank knows. Saved steps have it."""

    STRICT = "strict"  # they were equal, and only updates have changed them. A majority may heal a difference
    UNKNOWN = "unknown"
    LOCAL = "local"  # the script makes updates without the average, so they may differ


class Reductions:
    """Follows the DDP wrappers of one training, and keeps none alive. Only the training thread calls it."""

    def __init__(self) -> None:
        self.has_local_updates = False
        self.wrappers: weakref.WeakSet[Any] = weakref.WeakSet()

    def find(self, model: Module | None) -> None:
        """Follow the wrappers of this model, which a script need not give to a rescue. None stands for any model."""
        if dist.is_initialized():
            self.follow(heap.instances_of(DistributedDataParallel), model)

    def follow(self, wrappers: Iterable[Any], model: Module | None) -> None:
        for wrapper in wrappers:
            if wrapper in self.wrappers or "reducer" not in vars(wrapper):
                continue
            if model is None or not set(map(id, model.parameters())).isdisjoint(map(id, wrapper.parameters())):
                self.wrappers.add(wrapper)

    def note_update(self) -> None:
        """Call this between the backward pass and the update."""
        self.has_local_updates = self.has_local_updates or not all(map(torch_private.has_averaged, self.wrappers))

    def check_finished(self) -> bool:
        """Return whether the present step may be saved, and print a line if not.

        DDP itself raises in the next forward pass. A training without one ends as it does under torchrun.
        """
        are_finished = all(map(torch_private.has_finished_reduction, self.wrappers))
        if not are_finished:
            launcher_link.say_once(UNFINISHED)
        return are_finished

    def reduced(self, large: Mapping[Key, Tensor]) -> dict[Key, Tensor]:
        """Return those of these tensors whose gradients DDP averages over all ranks."""
        weights = (weight for wrapper in self.wrappers for weight in torch_private.replicated_weights(wrapper))
        addresses = {weight.data_ptr() for weight in weights if tensors.is_plain(weight)}
        plain = {key: tensor for key, tensor in large.items() if key[1] == WEIGHT and tensors.is_plain(tensor)}
        return {key: tensor for key, tensor in plain.items() if tensor.data_ptr() in addresses}
