"""`world.step()`: a training step that either happens as a whole, or can be done again as if it had never begun."""

from __future__ import annotations

import copy
import random
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

from rdzv.inprocess import torch_private
from rdzv.inprocess.commit import Outcome
from rdzv.inprocess.group import settle
from rdzv.inprocess.state import parts, put, remember_modes, values

if TYPE_CHECKING:
    from types import TracebackType

    from rdzv.inprocess.state import State


class Step:
    """A step with side effects: random numbers, buffers like those of BatchNorm, gradients, schedulers, and plain
    values like counters. They are put back if the step breaks before its optimizers have changed the parameters. If
    they have, the step counts. If only some have, or one was interrupted, the state must come from another worker.

    `check` raises an exception if the round is over. `as_break` returns the exception to raise instead of another one.
    """

    def __init__(
        self, state: State, check: Callable[[], None], as_break: Callable[[BaseException], BaseException]
    ) -> None:
        self._state = state
        self._commit, self._remade = parts(state)
        self._check = check
        self._as_break = as_break

    def __enter__(self) -> None:
        self._check()
        state = self._state
        self._remade.begin_step()
        self._commit.begin_step(name for name, it in values(state).items() if isinstance(it, torch.optim.Optimizer))
        self._random = _random_states()
        self._modules = [it for it in values(state).values() if isinstance(it, torch.nn.Module)]
        modules = [part for module in self._modules for part in module.modules()]
        self._buffers = [
            (part, name, it, _copy(it)) for part in modules for name, it in torch_private.buffers(part).items()
        ]
        remember_modes(state, modules)
        optimizers = [it for it in values(state).values() if isinstance(it, torch.optim.Optimizer)]
        self._settings = [(group, _settings(group)) for it in optimizers for group in it.param_groups]
        self._others = [(it, copy.deepcopy(it.state_dict())) for it in values(state).values() if _is_small(it)]
        self._plain = {name: _copy(it) for name, it in values(state).items() if not hasattr(it, "load_state_dict")}

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        state = self._state
        self._remade.end_step()
        if error is None and not self._commit.has_changed:
            try:
                settle(self._check)  # a GradScaler leaves out a step if its gradients are not finite
            except BaseException:
                self._put_back()
                raise
        if error is None:
            state.step += 1
            self._commit.finish_step()
            return
        outcome = self._commit.break_step()
        if outcome is Outcome.REPEATED:
            self._put_back()
        elif outcome is Outcome.COUNTS:
            state.step += 1
        if (broken := self._as_break(error)) is not error:
            try:
                raise broken from error
            finally:
                del broken  # its traceback refers to this frame, and so activations and process groups would stay

    def _put_back(self) -> None:
        for restore, value in self._random:
            restore(value)
        with torch.no_grad():
            for part, name, buffer, value in self._buffers:
                if buffer is not None:
                    buffer.copy_(value)
                if getattr(part, name) is not buffer:  # the module has assigned another tensor
                    setattr(part, name, buffer)
            for group, settings in self._settings:
                for name, value in settings.items():
                    group[name] = group[name].copy_(value) if isinstance(value, torch.Tensor) else value
        if not self._remade.has_gradients:
            for module in self._modules:
                module.zero_grad(set_to_none=True)
        for other, value in self._others:
            other.load_state_dict(value)
            torch_private.forget_unscaling(other)
        put(self._state, self._plain)


_CONSTANT = {int, float, bool, str, bytes, type(None)}


def _is_small(value: Any) -> bool:
    """Return whether this is a scheduler, a sampler, a GradScaler or the like."""
    return hasattr(value, "load_state_dict") and not isinstance(value, (torch.nn.Module, torch.optim.Optimizer))


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a group of parameters, like the learning rate, which schedulers change."""
    return {name: _copy(value) for name, value in group.items() if name != "params"}


def _copy(value: Any) -> Any:
    if type(value) in _CONSTANT:  # a list can have one for each step so far
        return value
    if isinstance(value, torch.Tensor):
        return value.detach().clone()  # deepcopy refuses a tensor with a gradient function, like a loss
    if type(value) is dict:
        return {name: _copy(part) for name, part in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_copy, value))
    return copy.deepcopy(value)


def _random_states() -> list[tuple[Callable[[Any], object], Any]]:
    """Return the states of all generators, each with the function that sets it."""
    found: list[tuple[Callable[[Any], object], Any]] = [
        (torch.set_rng_state, torch.get_rng_state()),
        (random.setstate, random.getstate()),
    ]
    if torch.cuda.is_initialized():
        found.append((torch.cuda.set_rng_state, torch.cuda.get_rng_state()))
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        found.append((numpy_random.set_state, numpy_random.get_state()))
    return found
