"""An Accelerator with FSDP2 or DeepSpeed in a rescue point, and its snapshot in `load_state`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from rdzv.compat import patching
from rdzv.rescue.frameworks.accelerate.private import NAMES
from rdzv.rescue.frameworks.deepspeed import rescue as deepspeed
from rdzv.rescue.observer import GraphPart
from rdzv.rescue.worker import launcher_link, sharing
from rdzv.rescue.worker.adapter import Objects
from rdzv.rescue.worker.capture.large_state import UPDATED
from rdzv.rescue.worker.capture.training_state import TrainingState
from rdzv.rescue.worker.drivers.script_checkpoint.continuation import PointCounters
from rdzv.rescue.worker.drivers.script_checkpoint.offer import Offer, packed, unpacked
from rdzv.rescue.worker.formats.module_lists import restore_of
from rdzv.rescue.worker.restore import ResumedStep
from rdzv.rescue.worker.saved_step import RankRow, SavedStep
from rdzv.rescue.worker.stores.slots.finding import Resumed
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.state import tensors, values
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange, RankStates
from rdzv.state.modules import ModuleTensors

NAME = "accelerate"


def is_sharded(accelerator: Any) -> bool:
    return accelerator.distributed_type.value in ("FSDP", "DEEPSPEED")


class OfShardedAccelerator:
    """A `ShardedFormat` of rdzv.rescue.worker.drivers.script_checkpoint.sharded."""

    name = NAME
    files = (
        r"(pytorch_model|optimizer|scheduler|sampler|dl_state_dict|custom_checkpoint|scaler|random_states)"
        r"(_fsdp)?(_\d+)?(_rank\d+)?(\.(bin|pkl|pt))?|latest|zero_to_\w+\.py"
    )

    def __init__(self, accelerator: Any) -> None:
        self._accelerator, self._models = accelerator, list(getattr(accelerator, "_models", ()))
        self._engine = self._models[0] if accelerator.distributed_type.value == "DEEPSPEED" and self._models else None
        self._copied = ShardTensors()

    def is_of(self, state: Any) -> bool:
        return state is self._accelerator and getattr(state, "_models", []) == self._models

    def begin(self, stack: ExitStack, before_update: Callable[[], None]) -> ShardTensors:
        self._state = self._follow()
        if self._state.graph.tensors.flat:
            launcher_link.name_untested("FSDP1 in rdzv.rescue_point()")
        if self._engine is not None:
            deepspeed.around_updates(self._engine, stack, before_update)
        self.read(self._accelerator, Path())
        return self._copied

    def compare(self, ranks: Exchange) -> None:
        found, copied = sharing.compare(self._copied.found, ranks, per_rank=(), is_apart=False), self._copied
        copied.replicas = found.replicas
        copied.is_on_two_hosts = found.is_on_two_hosts
        copied.is_portable = found.is_portable and self._state.objects.is_portable
        self._placing = sharing.placing_of(copied.found)

    def load(self, snapshot: Resumed) -> None:
        """Raises RuntimeError."""
        saved, modes = ResumedStep.in_snapshot(snapshot), ModuleTensors(self._models[0]).modes()
        try:
            restore = restore_of(saved, self._follow())
            restore.restore_rank_state()
            restore.restore_optimizer()
            restore.restore_large(is_last=True)
        except Refused as why:
            raise RuntimeError(f"rdzv: cannot resume from the snapshot in {saved.path}: {why}") from None
        modes.put_back()  # the script sets these
        self._accelerator.step = saved.shared["step"]
        contents = *unpacked(saved.shared["objects"]), *unpacked(saved.position["loaders"])
        for it, content in zip((*self._registered(), *self._loaders()), contents, strict=True):
            it.load_state_dict(content)

    def counters(self, state: Any) -> PointCounters:
        return PointCounters(step=None)

    def read(self, state: Any, target: Path) -> None:
        self._updated = values.encode(self._state.parts(UPDATED, is_audit=False))
        self._row = RankRow().with_small(self._state.small([GraphPart.OBJECTS], is_audit=False))
        self._copied.found, _ = self._state.large.settled(keeps_addresses=True)

    def rank_state(self, with_buffers: bool) -> dict[str, Any]:
        position = {"loaders": packed([it.state_dict() for it in self._loaders()])}
        return replace(self._row, position=position).sent(with_packed=True, with_buffers=with_buffers)

    def small(self, ranks: RankStates) -> dict[str, Any]:
        found = [it.state_dict() for it in self._registered()]
        if not all(tensors.is_plain(it) and tensors.is_small(it) for it in tensors.leaves(found)):
            raise Refused("a registered object has large tensors. Use rdzv.batches()")
        rows = {at: self._row.filled(ranks[at]) for at in self._copied.replicas}
        shared = {"step": self._accelerator.step, "objects": packed(found)}
        # The driver counts the steps.
        return SavedStep(step=0, ranks=rows, updated=self._updated, shared=shared, placing=self._placing).stored()

    def _follow(self) -> TrainingState:
        """Raises Refused."""
        if why := self._obstacle():
            raise Refused(why)
        model = self._models[0] if self._engine is None else self._engine.module
        objects = Objects(models={"model": model}, optimizers=self._accelerator._optimizers)
        objects = objects if self._engine is None else deepspeed.with_engine(objects, self._engine)
        return TrainingState(objects, lambda it, _: it)

    def _loaders(self) -> list[Any]:
        return [it for it in self._accelerator._dataloaders if getattr(it, "use_stateful_dataloader", False)]

    def _registered(self) -> list[Any]:
        it = self._accelerator
        return list(filter(values.has_state_dict, (*it._schedulers, it.scaler, *it._custom_objects)))

    def save(self, state: Any, path: Path) -> None:
        state.save_state(str(path))

    def _obstacle(self) -> str:
        it = self._accelerator
        if why := NAMES.obstacle("Accelerate", sys.modules["accelerate"].__version__, {"accelerator": it}):
            return why
        if len(self._models) != 1 or len(it._optimizers) != 1:
            return "a sharded Accelerator must have one model and one optimizer"
        if it._save_model_state_pre_hook:
            return "a hook of save_state() writes its own files"
        if it.project_configuration.automatic_checkpoint_naming:
            return "its Accelerator names its checkpoints by itself"
        return "" if self._engine is None else deepspeed.obstacle(self._engine)


def serve(offer: Offer) -> None:
    """Let `load_state` of the offer's path read the snapshot."""
    from accelerate import Accelerator

    def load_state(stock: Callable[..., Any], accelerator: Any, input_dir: Any = None, *args: Any, **named: Any) -> Any:
        if input_dir is None or (snapshot := offer.take(input_dir)) is None:
            return stock(accelerator, input_dir, *args, **named)
        return OfShardedAccelerator(accelerator).load(snapshot)

    offer.stack.enter_context(patching.wrap(Accelerator, "load_state", load_state))
