"""What the adapters for all versions of torchtitan have in common."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import Any

import torch.distributed.checkpoint as dcp

from rdzv.api import reporting
from rdzv.compat.swallowed import suppress
from rdzv.rescue.frameworks.torchtitan.private import OFFLOAD
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.adapter import Description, Objects
from rdzv.rescue.worker.drivers.trainer import follow
from rdzv.rescue.worker.stored_record import StoredRecord
from rdzv.state import exchange, values


def version() -> str:
    return str(getattr(sys.modules["torchtitan"], "__version__", "0"))


def setting_of(config: Any, names: Iterable[str]) -> Any:
    """Return the value of a setting by the first of its names that this version has. None: it has none of them."""
    for name in names:
        with suppress(AttributeError):
            return attrgetter(name)(config)
    return None


def obstacle_of(optimizers: Any) -> str:
    """Return why a training with this container of optimizers cannot be followed, or an empty text."""
    if (kind := type(optimizers).__name__) != "OptimizersContainer":  # it updates at other moments
        return f"torchtitan with {kind} is not covered"
    return exchange.obstacle()


def name_untested(trainer: Any, sizes: Any, config: Any) -> None:
    """Print a line for each feature that no test has. `sizes` has the degrees of parallelism."""
    offload = setting_of(config, OFFLOAD)
    untested = {
        type(trainer).__name__: type(trainer).__name__ != "Trainer",
        "HSDP": sizes.dp_replicate_enabled and sizes.dp_shard_enabled,
        "context parallelism": sizes.cp_enabled,
        "offload": offload,
        f"configuration without {OFFLOAD[-1]}": offload is None,
        "SDC replay": getattr(config, "sdc_replayer", None) is not None,
    }
    for name in filter(untested.get, untested):
        launcher_link.name_untested(f"torchtitan's {name}")


@dataclass(frozen=True, kw_only=True)
class TitanPosition(StoredRecord):
    """Where one rank was before a step."""

    step: int  # the finished ones
    tokens: int
    loader: dict[str, Any]  # its `state_dict()`


class TitanAdapter(ABC):
    """The `Adapter` of one call of `train()`. A subclass knows where its version keeps each part."""

    def __init__(self, trainer: Any, manager: Any, loader_class: Any) -> None:
        """`manager` is None without checkpoints. The methods of `loader_class` read and set the loader's state."""
        self._trainer = trainer
        self._manager = manager
        self._loader_class = loader_class
        self._run = follow(self)
        self._stack = ExitStack()
        self._position: TitanPosition | None = None

    @abstractmethod
    def identity(self) -> Description: ...

    @abstractmethod
    def objects(self) -> Objects: ...

    @abstractmethod
    def _counters(self) -> tuple[int, int]:
        """Return the finished steps and their tokens, at the beginning of `train_step`."""

    @abstractmethod
    def _last_step(self) -> int: ...

    @abstractmethod
    def _put_counters(self, step: int, tokens: int) -> None: ...

    def position(self) -> dict[str, Any]:
        return {} if self._position is None else self._position.stored()

    def seek(self, position: dict[str, Any]) -> None:
        self._position = TitanPosition.of(position)  # `_resume` has given it to the trainer

    def _resume(self, load: Callable[[int], bool], step: int, advice: str) -> bool:
        """Load what the training resumes from, and return whether there is anything.

        `load` reads the checkpoint of a step. `step` is the configured one, or -1 for the newest.
        """
        asks_newest = self._manager is not None and step == -1
        number = self._manager._find_load_step() if asks_newest else step
        asked = None if self._manager is None or number == -1 else self._manager._create_checkpoint_id(number)
        chosen = self._run.resume(asked, asks_newest=asks_newest, advice=advice)
        if self._run.exports and not hasattr(self._manager, "_flattened_model_states_sd"):
            launcher_link.refuse("the configuration of torchtitan must enable its checkpoints, in the format of DCP")
        if self._run.resumed is not None:
            self._put_position(TitanPosition.of(self._run.resumed.position), self._run.resumed.size)
            has_loaded = True
        else:
            has_loaded = load(step if chosen in (None, asked) else int(str(chosen).rpartition("-")[2]))
        self._run.begin()
        return has_loaded

    def _put_position(self, position: TitanPosition, size: int) -> None:
        if size != exchange.size():
            raise RuntimeError(f"rdzv: torchtitan's data loader cannot go from {size} workers to {exchange.size()}")
        self._put_counters(position.step, position.tokens)
        self._loader_class.load_state_dict(self._trainer.dataloader, values.snapshot(position.loader))

    def _pauses_after(self, step: int) -> bool:
        """Return whether a checkpoint, a validation or the end follows this step, or a validation precedes it."""
        trainer = self._trainer
        if self._manager is not None and self._manager._should_save(step, False):
            return True
        validator = getattr(trainer, "validator", None)
        if validator is not None and (validator.should_validate(step) or validator.should_validate(step - 1)):
            return True
        return step >= self._last_step()

    def _note_batch(self, batch: Any) -> Any:
        return self._run.note_batch(batch)

    # ------------------------------------------------------------------------------------ stand-ins for methods

    def _continues(self, stock: Callable[[], bool]) -> bool:
        if not (continues := stock()):
            self._run.finish()
            reporting.progress(done=True)
        return continues

    def _step(self, stock: Callable[..., None], batches: Iterator[Any]) -> None:
        run = self._run
        finished, tokens = self._counters()
        step = finished + 1
        has_ended_before = run.resumed is not None and run.resumed.is_final
        if run.plan_step(must_save=self._pauses_after(step)):
            loader = values.snapshot(self._loader_class.state_dict(self._trainer.dataloader))
            self._position = TitanPosition(step=finished, tokens=tokens, loader=loader)
        run.begin_step(step, f"the batch after its first {tokens} tokens")
        stock(map(self._note_batch, batches))
        run.end_step()
        reporting.report_step(None if has_ended_before else step)
        if run.exports:
            run.export(f"step-{step}", self._export)
        run.between_steps(step)

    def _export(self, path: Path) -> None:
        """The manager's own `save` may write in the background, and removes older checkpoints."""
        dcp.save(self._manager._flattened_model_states_sd(), checkpoint_id=path)

    def _update(self, stock: Callable[..., None], *more: Any, **named: Any) -> None:
        self._run.begin_update()
        stock(*more, **named)

    def _save(self, stock: Callable[..., Any], step: int, last_step: bool = False) -> Any:
        if self._manager is None or not self._manager._should_save(step, last_step):
            return stock(step, last_step=last_step)
        path = self._manager._create_checkpoint_id(step)
        with reporting.phase("checkpoint"), self._run.saving(path, step, can_resume=not last_step):
            return stock(step, last_step=last_step)

    def _close(self, stock: Callable[[], None]) -> None:
        self._run.close(sys.exc_info()[1])
        self._stack.close()
        stock()
