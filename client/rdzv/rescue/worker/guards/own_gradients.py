"""Find out whether gradients were not finite on this worker already, before they were summed with those of the others.

A NaN in the loss or in the backward pass reaches the first layer. So one hook there finds most faults, also one that
does not return. Hooks on all weights would slow each step down, so they serve only the first steps of a round, which
include a retry.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.hooks import RemovableHandle, unserializable_hook

from rdzv.compat import fsdp, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rdzv.state import finite, shards, tensors

FIRST_WEIGHTS = 4  # the smallest of these keeps its hook
SUMS_MAX = 4096


class OwnGradients:
    """Sums this rank's gradients before DDP or FSDP reduces them.

    Its sums stay on their device, and are read only after a refused update.
    """

    def __init__(self, model: Module | None, step: Callable[[], int | None]) -> None:
        """`step` returns the number of the step in progress. Without a `model`, all layers of FSDP2 count."""
        self._model, self._step = model, step
        self._sums: deque[Tensor] = deque(maxlen=SUMS_MAX)
        self._of_step: int | None = None
        self._hooks = ExitStack()
        self._kept: Callable[[], Tensor | None] = lambda: None

    def watch(self, *, all_weights: bool, is_first: bool = False) -> None:
        """Replace the hooks. FSDP2 has the weights for them only after its first forward pass, and FSDP1 computes
        with flat ones."""

        def note(gradient: Tensor | None) -> None:
            if gradient is None or torch.compiler.is_compiling() or finite.is_capturing():
                return
            if tensors.is_plain(gradient):
                if (step := self._step()) != self._of_step:
                    self._of_step = step
                    self._sums.clear()
                self._sums.append(gradient.detach().sum(dtype=torch.promote_types(gradient.dtype, torch.bfloat16)))

        self.close()
        with suppress(Exception):  # a script may have any kind of tensor; the origin is then unknown
            if not all_weights and (kept := self._kept()) is not None:
                self._add_hook(kept, note)
                return
            model = torch_private.sharded_layers() if self._model is None else self._model
            gathered = torch_private.gathered_weights(model) | fsdp.lenders(model.modules())
            weights = [gathered.get(id(it), it) for it in model.parameters() if it.requires_grad]
            if is_first and any(map(shards.is_distributed, weights)):
                hooks = TorchHooks(self._hooks)
                hooks.before(torch.autograd, "backward", lambda *_, **__: self.watch(all_weights=True))
            weights = [it for it in dict.fromkeys(weights) if not shards.is_distributed(it)]
            self._kept = weakref.ref(kept := min(weights[:FIRST_WEIGHTS], key=Tensor.numel))
            for it in weights if all_weights else [kept]:
                self._add_hook(it, note)

    def sums(self) -> list[Tensor]:
        """Return the sums of this worker's own gradients in the last step that had any."""
        return list(self._sums)

    def close(self) -> None:
        self._hooks.close()

    def _add_hook(self, weight: Tensor, hook: Callable[[Tensor | None], None]) -> None:
        handle = weight.register_hook(unserializable_hook(hook))
        self._hooks.callback(_remove_hook, handle, weakref.ref(weight))


def _remove_hook(handle: RemovableHandle, owner: weakref.ref[Tensor]) -> None:
    handle.remove()
    if (weight := owner()) is not None:
        torch_private.drop_empty_hooks(weight)
