"""Rescue the Trainer of torchtitan since 0.4, whose `TrainingEngine` has the model, the optimizers and the step."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any

from rdzv.compat import frames
from rdzv.rescue.frameworks.torchtitan import adapter
from rdzv.rescue.frameworks.torchtitan.private import ENGINE_NAMES, UPDATE_GRAPH
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.adapter import Description, Objects
from rdzv.rescue.worker.identity import fingerprints

ADVICE = "a checkpointer in its configuration would use it"
_SHAPING = ("optim", "training", "parallelism", "debug", "dataloader", "precision")  # sections of its configuration


def load_checkpoint(stock: Callable[[Any], bool], engine: Any) -> bool:
    """Stands for `TrainingEngine.load_checkpoint`, with which `Trainer.train` begins; see rdzv.bare.hooks."""
    caller = frames.caller(2)  # above the wrapper of the hook
    trainer = frames.locals_of(caller).get("self") if frames.function_of(caller) == "train" else None
    if getattr(trainer, "engine", None) is not engine or not launcher_link.is_open():
        return stock(engine)
    if why := _obstacle(trainer):
        launcher_link.name_obstacle(why)
        return stock(engine)
    return EngineAdapter(trainer).begin()


def _obstacle(trainer: Any) -> str:
    engine = trainer.engine
    roots = {"trainer": trainer, "engine": engine}
    if hasattr(engine, "checkpointer"):
        roots["manager"] = engine.checkpointer
    if why := ENGINE_NAMES.obstacle("torchtitan", adapter.version(), roots):
        return why
    # The replays of a graph call no hook, and another stream still writes an offloaded average during the next step.
    why = _mode_obstacle(engine.config, UPDATE_GRAPH)
    if engine.optim.ema is not None:
        why = why or _mode_obstacle(engine, ["optim.ema.offload_to_cpu"])
    return why or adapter.obstacle_of(engine.optim.optimizers)


def _mode_obstacle(root: Any, names: Sequence[str]) -> str:
    """Return an empty text only if the setting with one of these names is known to be off."""
    for name in names:
        if (is_on := adapter.setting_of(root, [name])) is not None:
            return f"torchtitan with {name} is not covered" if is_on else ""
    return f"torchtitan {adapter.version()} has no {names[-1]}"


class EngineAdapter(adapter.TitanAdapter):
    """An update ends with the engine's `optim_step`, which includes the schedule and the average of the weights."""

    def __init__(self, trainer: Any) -> None:
        self._engine = trainer.engine
        super().__init__(trainer, getattr(self._engine, "checkpointer", None), type(trainer.dataloader))

    def begin(self) -> bool:
        """Resume, and follow the steps. Return whether anything was loaded."""
        engine = self._engine
        adapter.name_untested(self._trainer, engine.parallelism_context, engine.config)
        if self._manager is None:
            has_loaded = self._resume(lambda _: False, -1, ADVICE)
        else:
            has_loaded = self._resume(self._manager.load, engine.config.checkpointer.load_step, ADVICE)
            ENGINE_NAMES.wrap(self._stack, self._manager, "save", self._save)
        stand_ins: tuple[tuple[Any, str, Callable[..., Any]], ...] = (
            (self._trainer, "should_continue_training", self._continues),
            (self._trainer, "train_step", self._step),
            (engine.optim.optimizers, "step", self._update),
            (engine, "optim_step", self._optim_step),
            (engine, "close", self._close),
        )
        for target, name, method in stand_ins:
            ENGINE_NAMES.wrap(self._stack, target, name, method)
        return has_loaded

    def objects(self) -> Objects:
        optim = self._engine.optim
        return Objects(
            models={f"model{at or ''}": part for at, part in enumerate(self._engine.model_parts)},
            optimizers=[*optim.optimizers, *(optim.ema or ())],  # the average is the state of optimizers too
            stateful=[optim.lr_schedulers],
            is_portable=False,  # each rank has its own stream of samples
        )

    def identity(self) -> Description:
        config = self._engine.config
        sections = config.to_dict()
        model = self._engine.model_parts[0]
        settings = fingerprints.settings_of({name: sections.get(name) for name in _SHAPING})
        for at, optimizer in enumerate(config.optim.optimizer.optimizers):
            settings |= fingerprints.settings_of(optimizer.to_dict(), f"optimizer{at or ''}.")
        if not hasattr(config.training, "max_context_length"):  # since 0.5
            settings["model.max_context_length"] = str(adapter.setting_of(config, ["model.max_context_length"]))
        settings["the model"] = type(config.model).__qualname__
        settings["the data set"] = " ".join(_sources_in(sections["dataloader"]))
        output = os.path.join(config.dump_folder, getattr(config.checkpointer, "folder", "checkpoint"))
        return Description(model=model, output=output, home=config.dump_folder, settings=settings)

    def _counters(self) -> tuple[int, int]:
        return self._engine.num_completed_steps, self._engine.ntokens_seen

    def _last_step(self) -> int:
        return int(self._engine.config.training.steps)

    def _put_counters(self, step: int, tokens: int) -> None:
        self._engine.load_state_dict({"step": step, "ntokens_seen": tokens})

    def _note_batch(self, batch: Any) -> Any:
        self._run.note_batch(batch.as_input_dict())
        return batch

    def _optim_step(self, stock: Callable[[], Any]) -> Any:
        norm = stock()
        self._run.end_update(self._engine.num_completed_steps)
        return norm


def _sources_in(section: Any) -> list[str]:
    """Return the names of the data sets in a part of the configuration. Their folders may differ between hosts."""
    if isinstance(section, dict):
        own = [os.path.basename(section[key]) for key in ("path", "name") if isinstance(section.get(key), str)]
        return own + _sources_in(list(section.values()))
    return [name for part in section for name in _sources_in(part)] if isinstance(section, list | tuple) else []
