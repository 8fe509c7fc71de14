"""Report the evaluations of a hand-written loop as phases. The hang detection would take them for long steps."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from rdzv.api import reporting
from rdzv.rescue.worker.torch_hooks import TorchHooks, exchanged
from rdzv.state import modules

RECENT = 8  # iterations


class Evaluations:
    """Opens a phase at a model's `eval()`, and closes it at `train()`, at the next update or at the next iteration.

    `eval()` of the whole trained model always counts. Ordinary steps call it on frozen layers and teachers too. So it
    counts for another module only if that is large, and has not had two such calls in the recent iterations.
    """

    def __init__(
        self, stack: ExitStack, weights: Iterable[Tensor] = (), is_trained: Callable[[Module], bool] = lambda _: False
    ) -> None:
        """`weights` and `is_trained`: what the caller knows of the trained model before its next update."""
        self._phase, self._is_open, self._is_declared = ExitStack(), False, is_trained
        self._trained = _elements(weights, of_trained=True)  # the most that one optimizer has
        self._model: int | None = None  # the id of the one that has begun the phase
        self._sizes: dict[int, int] = {}  # the elements of each optimizer, by its id
        self._switched: deque[set[int]] = deque([set()], RECENT + 1)  # to `eval()`, by iteration, the newest first
        self._is_inside = False  # `train()`, which calls that of each layer
        self.needs_iterations = False  # a call of `next_iteration` would have an effect
        self._taken_off = ExitStack()
        reporting.note_training_thread()
        stack.callback(self.end)
        TorchHooks(stack).replace(Module, "train", self._train)
        self._hook = stack.enter_context(register_optimizer_step_pre_hook(torch.compiler.disable(self._before_update)))

    def take_hook_off(self, stack: ExitStack) -> None:
        """Follow no update until the stack closes, or a phase begins."""
        if not self._is_open:
            stack.enter_context(self._taken_off).enter_context(exchanged(self._hook))

    def begin(self, model: Module | None = None) -> None:
        """Without a model, the phase lasts until `end` or the next iteration."""
        self._model = None if model is None else id(model)
        self.needs_iterations = True
        self._taken_off.close()
        if not self._is_open:
            self._phase.enter_context(reporting.phase("evaluation"))
            self._is_open = True

    def end(self) -> None:
        self._model, self._is_open = None, False
        self._phase.close()

    def next_iteration(self) -> None:
        self._switched.appendleft(set())
        self.needs_iterations = any(self._switched)
        if self._is_open:
            self.end()

    def _before_update(self, optimizer: Optimizer, *_: object) -> None:
        if id(optimizer) not in self._sizes:
            self._sizes[id(optimizer)] = _elements(modules.optimized([optimizer]), of_trained=True)
        self._trained = max(self._trained, size := self._sizes[id(optimizer)])
        if self._model is not None and 2 * size >= self._trained:  # an evaluation may train a small probe
            self.end()

    def _train(self, stock: Callable[..., Any], module: Module, mode: bool = True) -> Any:
        if self._is_inside:
            return stock(module, mode)
        if not mode:
            self._switched[0].add(id(module))
            self.needs_iterations = True
            if not self._is_open and self._is_evaluated(module):
                self.begin(module)
        elif self._model is not None and (id(module) == self._model or self._is_trained(module)):
            self.end()
        self._is_inside = True
        try:
            return stock(module, mode)
        finally:
            self._is_inside = False

    def _is_evaluated(self, module: Module) -> bool:
        if module.training and self._is_trained(module):
            return True
        is_of_steps = sum(id(module) in it for it in self._switched) > 2
        return not is_of_steps and 2 * _elements(module.parameters(), of_trained=False) > self._trained

    def _is_trained(self, module: Module) -> bool:
        return self._is_declared(module) or _elements(module.parameters(), of_trained=True) >= self._trained


def _elements(weights: Iterable[Tensor], *, of_trained: bool) -> int:
    return sum(it.numel() for it in weights if (it.requires_grad or not of_trained) and not is_lazy(it))
