"""Find out whether gradients were not finite on this worker already, before they were summed with those of the others.

A NaN in the loss or in the backward pass reaches the first layer. So one hook there finds most faults, also one that
does not return. Hooks on all weights would slow each step down, so they serve only the first steps of a round, which
include a retry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.hooks import RemovableHandle, unserializable_hook

from rdzv.rescue import numbers
from rdzv.state import shards, tensors, torch_private

FIRST_WEIGHTS = 4  # the smallest of these keeps its hook
SUMS_MAX = 4096


class OwnGradients:
    """Its sums stay on their device, and are read only after a refused update."""

    def __init__(self, model: Module, step: Callable[[], int | None]) -> None:
        """`step` returns the number of the step in progress."""
        self._model, self._step = model, step
        self._sums: deque[Tensor] = deque(maxlen=SUMS_MAX)
        self._of_step: int | None = None
        self._hooks: list[RemovableHandle] = []

    def watch(self, *, all_weights: bool) -> None:
        """Replace the hooks. FSDP2 has the weights for them only after its first forward pass."""

        def note(gradient: Tensor | None) -> None:
            if gradient is not None and not torch.compiler.is_compiling() and tensors.is_plain(gradient):
                if (step := self._step()) != self._of_step:
                    self._of_step = step
                    self._sums.clear()
                self._sums.append(gradient.detach().sum(dtype=torch.promote_types(gradient.dtype, torch.bfloat16)))

        self.close()
        with suppress(Exception):  # a script may have any kind of tensor; the origin is then unknown
            gathered = torch_private.gathered_weights(self._model)
            weights = [gathered.get(id(it), it) for it in self._model.parameters() if it.requires_grad]
            weights = [it for it in weights if not shards.is_distributed(it)]
            for it in weights if all_weights else [min(weights[:FIRST_WEIGHTS], key=Tensor.numel)]:
                self._hooks.append(it.register_hook(unserializable_hook(note)))

    def were_finite(self) -> bool:
        return numbers.are_finite(self._sums)

    def close(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()
