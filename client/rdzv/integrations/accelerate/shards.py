"""An Accelerator with FSDP2 or DeepSpeed in a rescue point, and its snapshot in `load_state`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch import Tensor

from rdzv.integrations.accelerate.private import NAMES
from rdzv.integrations.deepspeed import rescue as deepspeed
from rdzv.integrations.private_names import wrap_method
from rdzv.rescue.continuation import Position
from rdzv.rescue.shards.finding import Resumed
from rdzv.rescue.shards.parts import Parts, parts_of, reshard
from rdzv.rescue.shards.points.offer import Offer, packed, unpacked
from rdzv.rescue.shards.state import ShardedState
from rdzv.state import exchange, tensors, values
from rdzv.state.errors import Refused
from rdzv.state.exchange import RankStates
from rdzv.state.modules import ModuleTensors

NAME = "accelerate"


def is_sharded(accelerator: Any) -> bool:
    return accelerator.distributed_type.value in ("FSDP", "DEEPSPEED")


class _Objects:
    """The `Framework` of a `ShardedState`: all that `save_state` writes beside the model and its optimizer."""

    def __init__(self, accelerator: Any, engine: Any) -> None:
        self._accelerator, self._engine = accelerator, engine

    def rank_state(self) -> dict[str, Any]:
        return {"loaders": packed([it.state_dict() for it in self._loaders()])}

    def put_rank_state(self, state: dict[str, Any]) -> None:
        for loader, saved in zip(self._loaders(), unpacked(state["loaders"]), strict=True):
            loader.load_state_dict(saved)

    def extra_state(self, loop_position: None) -> dict[str, Any]:
        found = [it.state_dict() for it in self._objects()]
        if not all(tensors.is_plain(it) and tensors.is_small(it) for it in tensors.leaves(found)):
            raise Refused("a registered object has large tensors, which the snapshot of a sharded model does not have")
        return {"step": self._accelerator.step, "objects": packed(found)}

    def put_extra_state(self, extra: dict[str, Any]) -> list[str]:
        self._accelerator.step = extra["step"]
        for it, saved in zip(self._objects(), unpacked(extra["objects"]), strict=True):
            it.load_state_dict(saved)
        return []

    def kept_frozen(self) -> list[Tensor]:
        return []

    def stateful(self) -> Sequence[Any]:
        return () if self._engine is None else deepspeed.stateful(self._engine)

    def _loaders(self) -> list[Any]:
        return [it for it in self._accelerator._dataloaders if getattr(it, "use_stateful_dataloader", False)]

    def _objects(self) -> list[Any]:
        it = self._accelerator
        return list(filter(values.has_state_dict, (*it._schedulers, it.scaler, *it._custom_objects)))


class OfShardedAccelerator:
    """A `Kind` of rdzv.rescue.shards.points.points."""

    name = NAME
    files = (
        r"(pytorch_model|optimizer|scheduler|sampler|dl_state_dict|custom_checkpoint|scaler|random_states)"
        r"(_fsdp)?(_\d+)?(_rank\d+)?(\.(bin|pkl|pt))?|latest|zero_to_\w+\.py"
    )

    def __init__(self, accelerator: Any) -> None:
        self._accelerator, self._models = accelerator, list(getattr(accelerator, "_models", ()))
        self._engine = self._models[0] if accelerator.distributed_type.value == "DEEPSPEED" and self._models else None
        self._objects = _Objects(accelerator, self._engine)

    def is_of(self, state: Any) -> bool:
        return state is self._accelerator and getattr(state, "_models", []) == self._models

    def begin(self, stack: ExitStack, before_update: Callable[[], None], snapshot: Resumed | None = None) -> Parts:
        if why := self._obstacle():
            raise Refused(why)
        reshard(self._models[0])
        if self._engine is None:
            model = ModuleTensors(self._models[0])
            parts = parts_of(model, self._accelerator._optimizers[0])
        else:
            model, parts = ModuleTensors(self._engine.module), deepspeed.follow(self._engine, stack, before_update)
        if parts is None:
            raise Refused("FSDP1 is not covered")
        self._state = ShardedState(self._objects, model, parts, (), replicas=(), resumed=snapshot)
        return parts

    def load(self, snapshot: Resumed) -> None:
        """Raises RuntimeError."""
        saved, rank = snapshot.saved, exchange.rank()
        with ExitStack() as stack:
            try:
                self.begin(stack, lambda: None, snapshot)
            except Refused as why:
                raise RuntimeError(f"rdzv: cannot resume from the snapshot in {snapshot.files.path}: {why}") from None
        self._state.put_optimizer(saved)
        self._state.put_large(saved, is_last=True)
        own = saved["ranks"][rank % len(saved["ranks"])] | {"modes": ()}  # the script sets these
        self._state.put_rank_state(own, with_random=rank < len(saved["ranks"]))

    def counters(self, state: Any) -> Position:
        return Position(step=None)

    def read(self, state: Any, target: Path) -> None:
        """Its parts follow the optimizer."""

    def rank_state(self, with_buffers: bool) -> dict[str, Any]:
        return self._state.rank_state(with_buffers=with_buffers, with_marks=False)

    def small(self, ranks: RankStates, replicas: tuple[int, ...]) -> dict[str, Any]:
        self._state.replicas = replicas
        _, read = self._state.large(self._state.small(ranks), is_early=False)
        return read() | {"more": self._objects.extra_state(None)}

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

    wrap_method(offer.stack, Accelerator, "load_state", load_state)
