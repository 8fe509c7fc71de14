"""Rescue the Trainer of torchtitan 0.2 and 0.3."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from rdzv.compat import frames
from rdzv.rescue.frameworks.torchtitan import adapter
from rdzv.rescue.frameworks.torchtitan.private import NAMES
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.adapter import Description, Objects
from rdzv.rescue.worker.identity import fingerprints

ADVICE = "--checkpoint.enable would use it"
_SHAPING = ("model", "optimizer", "lr_scheduler", "training", "parallelism", "debug")  # sections of its configuration


def load(stock: Callable[..., bool], manager: Any, step: int = -1) -> bool:
    """Stands for `CheckpointManager.load`, with which `Trainer.train` begins; see rdzv.bare.hooks. That class itself
    may be in the main module."""
    caller = frames.caller(2)  # above the wrapper of the hook
    trainer = frames.locals_of(caller).get("self") if frames.function_of(caller) == "train" else None
    if getattr(trainer, "checkpointer", None) is not manager or not launcher_link.is_open():
        return stock(manager, step)
    if why := _obstacle(manager, trainer):
        launcher_link.name_obstacle(why)
        return stock(manager, step)
    return TrainerAdapter(trainer).begin(partial(stock, manager), step)


def _obstacle(manager: Any, trainer: Any) -> str:
    roots = {"manager": manager, "trainer": trainer, "config": _config_of(trainer)}
    if why := NAMES.obstacle("torchtitan", adapter.version(), roots):
        return why
    if why := adapter.obstacle_of(trainer.optimizers):
        return why
    return "" if _stateful_class(trainer.dataloader) else "torchtitan with this data loader is not covered"


def _config_of(trainer: Any) -> Any:
    return getattr(trainer, "job_config", None) or getattr(trainer, "config", None)


def _stateful_class(loader: Any) -> Any:
    """Return torchdata's class of a loader. torchtitan's own methods would pickle its state."""
    return next((it for it in type(loader).__mro__ if it.__name__ == "StatefulDataLoader"), None)


class TrainerAdapter(adapter.TitanAdapter):
    """The Trainer itself has the model and counts the steps. An update ends with the step of the schedulers."""

    def __init__(self, trainer: Any) -> None:
        manager = trainer.checkpointer if trainer.checkpointer.enable else None
        super().__init__(trainer, manager, _stateful_class(trainer.dataloader))

    def begin(self, load: Callable[[int], bool], step: int) -> bool:
        """Resume, and follow the steps. Return whether anything was loaded."""
        trainer = self._trainer
        manager = trainer.checkpointer
        adapter.name_untested(trainer, trainer.parallel_dims, _config_of(trainer))
        has_loaded = self._resume(load, step, ADVICE)
        stand_ins: tuple[tuple[Any, str, Callable[..., Any]], ...] = (
            (trainer, "should_continue_training", self._continues),
            (trainer, "train_step", self._step),
            (trainer.optimizers, "step", self._update),
            (trainer.lr_schedulers, "step", self._schedule),
            (manager, "save", self._save),
            (manager, "close", self._close),
        )
        for target, name, method in stand_ins:
            NAMES.wrap(self._stack, target, name, method)
        return has_loaded

    def objects(self) -> Objects:
        trainer = self._trainer
        return Objects(
            models={f"model{at or ''}": it for at, it in enumerate(trainer.model_parts)},
            optimizers=list(trainer.optimizers),
            stateful=[trainer.lr_schedulers],
            is_portable=False,  # each rank has its own stream of samples
        )

    def identity(self) -> Description:
        config = _config_of(self._trainer)
        found = {name: dataclasses.asdict(getattr(config, name)) for name in _SHAPING if hasattr(config, name)}
        if hasattr(config, "job"):  # version 0.2
            model, data, home = config.model, config.training, config.job.dump_folder
        else:
            model, data, home = config.model_spec, config.dataloader, config.dump_folder
        names = {"the model": f"{model.name} {model.flavor}", "the data set": str(getattr(data, "dataset", ""))}
        settings = fingerprints.settings_of(found) | names
        output = os.path.join(home, config.checkpoint.folder)
        return Description(model=self._trainer.model_parts[0], output=output, home=home, settings=settings)

    def _counters(self) -> tuple[int, int]:
        return self._trainer.step - 1, self._trainer.ntokens_seen

    def _last_step(self) -> int:
        return int(_config_of(self._trainer).training.steps)

    def _put_counters(self, step: int, tokens: int) -> None:
        self._trainer.step = step
        self._trainer.ntokens_seen = tokens

    def _schedule(self, stock: Callable[[], None]) -> None:
        stock()
        self._run.end_update(self._trainer.step)
