"""Report the evaluations between two rescue points, which the hang detection would take for long steps."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from rdzv import reporting
from rdzv.rescue.torch_hooks import TorchHooks
from rdzv.state import modules


class Evaluations:
    """An evaluation lasts from `eval()` of the trained model until its `train()`, or until the next update."""

    def __init__(self, stack: ExitStack) -> None:
        self._phase, self._trained = ExitStack(), 0  # the most elements that one optimizer has updated
        self._model: int | None = None  # the id of the one that is evaluated
        self._optimizers: set[int] = set()
        stack.callback(self._end)
        hooks = TorchHooks(stack)
        hooks.before(Module, "eval", self._before_eval)
        hooks.before(Module, "train", self._before_mode)
        stack.enter_context(register_optimizer_step_pre_hook(torch.compiler.disable(self._before_update)))

    def _before_update(self, optimizer: Optimizer, *_: object) -> None:
        self._end()
        if id(optimizer) not in self._optimizers:
            self._optimizers.add(id(optimizer))
            self._trained = max(self._trained, _elements(modules.optimized([optimizer])))

    def _before_eval(self, module: Module) -> None:
        """A script may freeze some layers in each step. Only the model has over half of the trained elements."""
        if self._model is None and module.training and 2 * _elements(module.parameters()) > self._trained:
            self._model = id(module)
            self._phase.enter_context(reporting.phase("evaluation"))

    def _before_mode(self, module: Module, mode: bool = True) -> None:
        if mode and id(module) == self._model:
            self._end()

    def _end(self) -> None:
        self._model = None
        self._phase.close()


def _elements(weights: Iterable[Tensor]) -> int:
    return sum(it.numel() for it in weights if it.requires_grad and not is_lazy(it))
