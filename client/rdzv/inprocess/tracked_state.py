"""Attach a tracker to an `rdzv.State`, with hooks on its optimizers, scalers and loaders."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from rdzv.inprocess import advice, saving
from rdzv.inprocess.tracker import Tracker
from rdzv.state import updates
from rdzv.state.declared_values import FOLLOWER, DeclaredValues, per_rank_of
from rdzv.state.shards import has_private_shards
from rdzv.state.values import has_state_dict, is_model_or_optimizer, is_optimizer


class TrackedState:
    """Reports the assignments and updates of a State to its tracker, and runs the methods of rdzv.declared."""

    def __init__(self, state: DeclaredValues) -> None:
        self._state, self.tracker = state, Tracker(vars(state))
        self.source = saving.StateSource(self.tracker)
        self.tracker.own.declared = vars(state)["_per_rank"]
        for name, value in self.tracker.values().items():  # first, so that an error leaves no hook
            self._check(name, value, is_per_rank=name in per_rank_of(state))
        for name, value in self.tracker.values().items():
            self._follow(name, value)
        for position in self.tracker.own.positions.values():
            position.adopt_iteration()

    def before_set(self, name: str, value: object, *, is_per_rank: bool) -> None:
        self._check(name, value, is_per_rank=is_per_rank)
        if name == "step" and self.tracker.own.names and value == self._state.step + 1:
            self.tracker.note_step("state.step grows")
        if value is not vars(self._state).get(name) and not name.startswith("_"):
            self._follow(name, value)

    def load(self, checkpoint: Callable[..., int] | None, values: dict[str, Any]) -> None:
        state, tracker = self._state, self.tracker
        for name, value in values.items():
            if checkpoint is None and has_private_shards(value):
                tracker.give(advice.NO_REPLICAS, name=name, kind=type(value).__name__)
        with tracker.remade.loading():
            state.step = tracker.remade.load(values, state.step, checkpoint, tracker.check)
            for name, value in values.items():
                setattr(state, name, value)
        tracker.remade.confirm(tuple(values), tracker.check)

    def save(self, path: str | os.PathLike[str]) -> None:
        saving.save(self.tracker, path)

    def restore(self, path: str | os.PathLike[str]) -> int:
        return saving.restore(self.tracker, path)

    def _check(self, name: str, value: object, *, is_per_rank: bool) -> None:
        if not has_state_dict(value) and _has_objects(value):
            raise TypeError(f"state.{name} has objects with load_state_dict() inside: give each one its own name")
        if is_per_rank and is_model_or_optimizer(value):
            raise TypeError(
                f"state.{name} cannot be PerRank: ranks exchange their values before optimizer.step(), which changes "
                "it. Leave it out of the state, and let each rank save it in its own checkpoint"
            )
        if has_private_shards(value) and not self.tracker.remade.is_loading:
            raise TypeError(f"state.{name} belongs to one process group: give it to state.load() in each iteration")

    def _follow(self, name: str, value: Any) -> None:
        self.tracker.own.notice(name, value)
        if isinstance(value, torch.amp.GradScaler):
            value.update = _Update(value, self.tracker.before_scaler_update)
        if is_optimizer(value):
            inner = _innermost(value)
            inner.register_step_pre_hook(self._begin_step)
            inner.register_step_post_hook(partial(self._end_step, name))

    def _begin_step(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        return updates.before_step(self.tracker.before_change, optimizer, args, options)

    def _end_step(self, name: str, _: torch.optim.Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        updates.after_step(args, options)
        self.tracker.after_change(name)


def attach(state: DeclaredValues) -> TrackedState:
    """Follow a state from now on, unless that is done. Raises TypeError for a value that cannot be followed."""
    if FOLLOWER not in vars(state):
        vars(state)[FOLLOWER] = TrackedState(state)
    tracked: TrackedState = vars(state)[FOLLOWER]
    return tracked


def tracker_of(state: DeclaredValues) -> Tracker:
    """Return the object that follows a state through its steps. The first call attaches it."""
    return attach(state).tracker


class _Update:
    """Stands for the method `update` of one GradScaler, which has no hooks."""

    def __init__(self, scaler: Any, before: Callable[[], None]) -> None:
        self._scaler = scaler
        self._before = before

    def __call__(self, *args: Any, **options: Any) -> Any:
        self._before()
        return type(self._scaler).update(self._scaler, *args, **options)

    def __reduce__(self) -> Any:
        return getattr, (self._scaler, "update")  # a copy of the scaler gets the plain method


def _innermost(optimizer: Any) -> Any:
    """Accelerate's wrapper takes no hooks. Inside it may be that of DeepSpeed, which is no torch optimizer."""
    inner = optimizer
    while hasattr(inner := vars(inner).get("optimizer"), "param_groups"):
        optimizer = inner if is_optimizer(inner) else optimizer
    return optimizer


def _has_objects(value: Any) -> bool:
    """Return whether there is an object with a state in this value. Other workers would receive a copy of the object
    itself, and their scripts would still use their own one."""
    if isinstance(value, dict | list | tuple):
        return any(map(_has_objects, value.values() if isinstance(value, dict) else value))
    return hasattr(value, "load_state_dict")
