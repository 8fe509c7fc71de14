"""Rescue the Trainer of torchtitan."""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from rdzv import reporting
from rdzv.compat import frames
from rdzv.integrations.torchtitan.private import NAMES
from rdzv.rescue import launcher_link
from rdzv.rescue.adapter import Description, Objects
from rdzv.rescue.drivers.trainer import follow
from rdzv.rescue.identity import fingerprints
from rdzv.state import exchange, values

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
    _name_untested(trainer)
    return TitanAdapter(manager, trainer).begin(stock, step)


def _obstacle(manager: Any, trainer: Any) -> str:
    version = getattr(sys.modules["torchtitan"], "__version__", "0")
    roots = {"manager": manager, "trainer": trainer, "config": _config_of(trainer)}
    if why := NAMES.obstacle("torchtitan", version, roots):
        return why
    if (kind := type(trainer.optimizers).__name__) != "OptimizersContainer":  # it updates at other moments
        return f"torchtitan with {kind} is not covered"
    return "" if _stateful_class(trainer.dataloader) else "torchtitan with this data loader is not covered"


def _name_untested(trainer: Any) -> None:
    sizes = trainer.parallel_dims
    untested = {
        type(trainer).__name__: type(trainer).__name__ != "Trainer",
        "HSDP": sizes.dp_replicate_enabled and sizes.dp_shard_enabled,
        "context parallelism": sizes.cp_enabled,
        "offload": _config_of(trainer).training.enable_cpu_offload,
    }
    for name in filter(untested.get, untested):
        launcher_link.name_untested(f"torchtitan's {name}")


def _config_of(trainer: Any) -> Any:
    return getattr(trainer, "job_config", None) or getattr(trainer, "config", None)


def _stateful_class(loader: Any) -> Any:
    """Return torchdata's class of a loader. torchtitan's own methods would pickle its state."""
    return next((it for it in type(loader).__mro__ if it.__name__ == "StatefulDataLoader"), None)


class TitanAdapter:
    """The `Adapter` of one call of `train()`."""

    def __init__(self, manager: Any, trainer: Any) -> None:
        self._manager, self._trainer, self._run = manager, trainer, follow(self)
        self._loader, self._stack = _stateful_class(trainer.dataloader), ExitStack()
        self._position: dict[str, Any] = {}  # before the present step

    def begin(self, stock: Callable[..., bool], step: int) -> bool:
        """Load what the training resumes from. Return whether there is anything."""
        manager, trainer, run = self._manager, self._trainer, self._run
        number = manager._find_load_step() if manager.enable and step == -1 else step
        asked = manager._create_checkpoint_id(number) if manager.enable and number != -1 else None
        chosen = run.resume(asked, asks_newest=manager.enable and step == -1, advice=ADVICE)
        if run.resumed is not None:
            self._put_position(run.resumed.position, run.resumed.size)
            has_loaded = True
        else:
            has_loaded = stock(manager, step if chosen in (None, asked) else int(str(chosen).rpartition("-")[2]))
        run.begin()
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

    def position(self) -> dict[str, Any]:
        return self._position

    def seek(self, position: dict[str, Any]) -> None:
        self._position = position  # `begin` has given it to the trainer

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

    def _put_position(self, position: dict[str, Any], size: int) -> None:
        if size != exchange.size():
            raise RuntimeError(f"rdzv: torchtitan's data loader cannot go from {size} workers to {exchange.size()}")
        self._trainer.step, self._trainer.ntokens_seen = position["step"], position["tokens"]
        self._loader.load_state_dict(self._trainer.dataloader, values.snapshot(position["loader"]))

    # ------------------------------------------------------------------------------------ stand-ins for methods

    def _continues(self, stock: Callable[[], bool]) -> bool:
        if not (continues := stock()):
            self._run.finish()
            reporting.progress(done=True)
        return continues

    def _step(self, stock: Callable[..., None], batches: Iterator[Any]) -> None:
        trainer, run = self._trainer, self._run
        step, has_ended_before = trainer.step, run.resumed is not None and run.resumed.is_final
        if run.is_armed:
            loader = values.snapshot(self._loader.state_dict(trainer.dataloader))
            self._position = {"step": step - 1, "tokens": trainer.ntokens_seen, "loader": loader}
        run.begin_step(step, f"the batch after its first {trainer.ntokens_seen} tokens")
        stock(map(run.note_batch, batches))
        run.end_step()
        reporting.report_step(None if has_ended_before else step)
        run.between_steps(step)

    def _update(self, stock: Callable[..., None], *more: Any, **named: Any) -> None:
        self._run.begin_update()
        stock(*more, **named)

    def _schedule(self, stock: Callable[[], None]) -> None:
        stock()
        self._run.end_update(self._trainer.step)

    def _save(self, stock: Callable[..., None], step: int, last_step: bool = False) -> None:
        manager = self._manager
        if not manager._should_save(step, last_step):
            return stock(step, last_step=last_step)
        path = manager._create_checkpoint_id(step)
        with reporting.phase("checkpoint"), self._run.saving(path, step, can_resume=not last_step):
            return stock(step, last_step=last_step)

    def _close(self, stock: Callable[[], None]) -> None:
        self._run.close(sys.exc_info()[1])
        self._stack.close()
        stock()
