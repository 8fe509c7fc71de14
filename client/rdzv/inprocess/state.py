"""`rdzv.State`: what a worker must have to train on."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from rdzv.inprocess import advice, saving
from rdzv.inprocess.own import PerRank
from rdzv.inprocess.tracker import Tracker
from rdzv.state import updates
from rdzv.state.shards import has_private_shards
from rdzv.state.values import has_state_dict, is_model_or_optimizer, is_optimizer


class State:
    """The state of a training: `step`, the number of finished steps, and everything else by name.

        state = rdzv.State(model=model, optimizer=optimizer, step=0)

    A value may be anything with `state_dict()` and `load_state_dict()`, a tensor, a generator of random numbers, or
    anything that pickle can copy. All workers have the same names. Set attributes as in any object: `state.epoch = 3`.
    Loaders, generators and values in `rdzv.PerRank` belong to their rank. All others are the same on all ranks.
    """

    def __init__(self, *, step: int = 0, **values: Any) -> None:
        tracker = Tracker(vars(self))
        vars(self).update(_tracker=tracker, _source=saving.StateSource(tracker))
        self.step = step
        for name, value in values.items():
            setattr(self, name, value)

    def __setattr__(self, name: str, value: Any) -> None:
        tracker = tracker_of(self)
        declared, value = (value, value.value) if isinstance(value, PerRank) else (None, value)
        if not has_state_dict(value) and _has_objects(value):
            raise TypeError(f"state.{name} has objects with load_state_dict() inside: give each one its own name")
        if declared is not None and (name == "step" or is_model_or_optimizer(value)):
            raise TypeError(
                f"state.{name} cannot be PerRank: ranks exchange their values before optimizer.step(), which changes "
                "it. Leave it out of the state, and let each rank save it in its own checkpoint"
            )
        if has_private_shards(value) and not tracker.remade.is_loading:
            raise TypeError(f"state.{name} belongs to one process group: give it to state.load() in each iteration")
        is_new = value is not vars(self).get(name)
        if name == "step" and tracker.own.names and value == self.step + 1:
            tracker.note_step("state.step grows")
        super().__setattr__(name, value)
        if declared is not None:
            tracker.own.declared[name] = declared.resize
        if is_new and not name.startswith("_"):
            tracker.own.notice(name, value)
        if is_new and isinstance(value, torch.amp.GradScaler):
            value.update = _Update(value, tracker.before_scaler_update)
        if is_new and is_optimizer(value):
            inner = _innermost(value)
            inner.register_step_pre_hook(self._begin_step)
            inner.register_step_post_hook(partial(self._end_step, name))

    def load(self, checkpoint: Callable[..., int] | None = None, /, **values: Any) -> None:
        """Add values that must be made again in each round, like a model that is sharded over its workers (DTensors),
        and fill them with the newest state. All workers call this once in each iteration.

            with world.process_group("gloo"):
                model = make_sharded_model(world.size)
                optimizer = torch.optim.AdamW(model.parameters())
                state.load(load_checkpoint, model=model, optimizer=optimizer)

        Each value has `state_dict()` and `load_state_dict()`. `checkpoint` is called with these values if no worker has
        trained yet, or if shards were lost with their workers. It loads a checkpoint, if there is one, and returns its
        step. Without this function, lost shards end all workers with an error.
        """
        tracker = tracker_of(self)
        for name, value in values.items():
            if checkpoint is None and has_private_shards(value):
                tracker.give(advice.NO_REPLICAS, name=name, kind=type(value).__name__)
        with tracker.remade.loading():
            self.step = tracker.remade.load(values, self.step, checkpoint, tracker.check)
            for name, value in values.items():
                setattr(self, name, value)
        tracker.remade.confirm(tuple(values), tracker.check)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write a checkpoint with the values and the random state of all ranks. All workers call this between two
        steps, and rank 0 replaces the file in one operation. Values that were given to `load` are left out."""
        saving.save(tracker_of(self), path)

    def restore(self, path: str | os.PathLike[str]) -> int:
        """Load a checkpoint of `save` if it exists and is newer than this state, and return `step`. All workers call
        this at the beginning of each iteration. Inside the checkpoint function of `load`, it loads an older one too.

        Raises ValueError if the file is not such a checkpoint. It is read with pickle, so it must be trusted.
        """
        return saving.restore(tracker_of(self), path)

    if TYPE_CHECKING:  # for scripts that are checked

        def __getattr__(self, name: str) -> Any: ...

    @property
    def _is_whole(self) -> bool:
        return tracker_of(self).guard.is_whole

    def _begin_step(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        return updates.before_step(tracker_of(self).before_change, optimizer, args, options)

    def _end_step(self, name: str, _: torch.optim.Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        updates.after_step(args, options)
        tracker_of(self).after_change(name)


def tracker_of(state: State) -> Tracker:
    """Return the object that follows a state through its steps."""
    return vars(state)["_tracker"]  # type: ignore[no-any-return]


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
