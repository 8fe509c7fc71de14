"""The shards of a DeepSpeed engine. They are flat, so only the same number of ranks can load them."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from rdzv.rescue.frameworks.deepspeed.private import COUNTERS, NAMES, SCALERS
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.adapter import Objects
from rdzv.state import tensors
from rdzv.state.errors import Refused

COMPARED = 4096  # elements of a partition, with those of its master


class _Zero(ABC):
    """The `Masters` of a stage. The weights of the forward pass are made from them, so only they are copied."""

    def __init__(self, zero: Any) -> None:
        self._zero = zero

    @abstractmethod
    def _partitions(self) -> list[tuple[Tensor, Tensor]]:
        """Return each master of this rank, with the weights that are made from it."""

    @abstractmethod
    def refresh(self) -> None: ...

    def tensors(self) -> list[Tensor]:
        return [master for master, _ in self._partitions()]

    def skips_bad_updates(self) -> bool:
        zero = self._zero
        return bool(getattr(zero, "check_grad_overflow", getattr(zero, "dtype", None) is torch.float16))

    def begin_check(self) -> Callable[[], None]:
        pairs = [
            (tensors.sample(master, COMPARED).to(low, copy=True), tensors.sample(low, COMPARED).clone())
            for master, low in self._partitions()
        ]

        def check() -> None:
            if not all(tensors.same_bits(*it) for it in pairs):
                raise Refused("a hook changes the weights, and not their masters in the optimizer")

        return check


class _Stage2(_Zero):
    """Also stage 1."""

    def refresh(self) -> None:
        self._zero.update_lp_params()

    def _partitions(self) -> list[tuple[Tensor, Tensor]]:
        pairs = zip(self._zero.parallel_partitioned_bit16_groups, self._zero.real_dp_process_group, strict=True)
        lows = [it[torch.distributed.get_rank(group)] for it, group in pairs]
        return list(zip(self._zero.single_partition_of_fp32_groups, lows, strict=True))


class _Stage3(_Zero):
    def skips_bad_updates(self) -> bool:
        """Newer versions also check the norm of the gradients, with any type."""
        return super().skips_bad_updates() or hasattr(sys.modules[type(self._zero).__module__], "is_invalid_grad_norm")

    def refresh(self) -> None:
        self._zero.checkpoint_event_prologue()  # drops the gathered copies of persistent parameters
        for master, low in self._partitions():
            low.data.copy_(master.data)
        self._zero.checkpoint_event_epilogue()

    def _partitions(self) -> list[tuple[Tensor, Tensor]]:
        zero = self._zero
        return list(zip(zero.fp32_partitioned_groups_flat, zero.fp16_partitioned_groups_flat, strict=True))


# By the name of the engine's optimizer: its root in NAMES, and its masters.
_ZERO: dict[str, tuple[str, type[_Zero]]] = {
    "DeepSpeedZeroOptimizer": ("zero2", _Stage2),
    "DeepSpeedZeroOptimizer_Stage3": ("zero3", _Stage3),
}
_MIXED = "FP16_UnfusedOptimizer"


class Counters:
    """The small state of an engine, with the methods of a scheduler."""

    def __init__(self, engine: Any) -> None:
        self._engine, self._optimizer = engine, engine.optimizer

    def state_dict(self) -> dict[str, Any]:
        scalers = {name: vars(it) for name in SCALERS if (it := vars(self._optimizer).get(name)) is not None}
        return {
            "counters": {name: getattr(self._engine, name) for name in COUNTERS},
            "scalers": {
                name: {key: it for key, it in found.items() if type(it) in (bool, int, float)}
                for name, found in scalers.items()
            },
            "overflow": bool(getattr(self._optimizer, "overflow", False)),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        vars(self._engine).update(saved["counters"])
        for name, state in saved["scalers"].items():
            vars(getattr(self._optimizer, name)).update(state)
        if hasattr(self._optimizer, "overflow"):
            self._optimizer.overflow = saved["overflow"]  # a trainer asks this before it steps its scheduler


def is_engine(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", ()))


def with_engine(objects: Objects, engine: Any) -> Objects:
    """Return the objects with the optimizer, the counters and the scheduler of an engine without an obstacle."""
    optimizer, kind = engine.optimizer, type(engine.optimizer).__name__
    schedulers = [engine.lr_scheduler] if not objects.stateful and hasattr(engine.lr_scheduler, "state_dict") else []
    if type(getattr(optimizer, "optimizer", None)).__name__ == "DeepSpeedCPUAdam":
        launcher_link.log_on_rank_0("DeepSpeed's CPU Adam can round its bias correction differently after a restart")
    untested = {
        "tensor or sequence parallelism": engine.mpu is not None,
        "mixture of experts": engine.has_moe_layers,
        "torch_autocast": engine.torch_autocast_enabled(),
    }
    for name in filter(untested.get, untested):
        launcher_link.name_untested(f"DeepSpeed's {name}")
    return replace(
        objects,
        optimizers=[optimizer.optimizer if kind in (*_ZERO, _MIXED) else optimizer],
        stateful=[*objects.stateful, Counters(engine), *schedulers],
        masters=_ZERO[kind][1](optimizer) if kind in _ZERO else None,
        needs_copies=True,
        is_portable=False,
    )


def obstacle(engine: Any) -> str:
    """Return why the state of this engine cannot be followed. Empty: it can."""
    optimizer, kind = engine.optimizer, type(engine.optimizer).__name__
    root = _ZERO[kind][0] if kind in _ZERO else "mixed" if kind == _MIXED else ""
    if why := NAMES.obstacle("DeepSpeed", sys.modules["deepspeed"].__version__, {"engine": engine, root: optimizer}):
        return why
    offloads = (engine.zero_offload_optimizer(), engine.zero_offload_param())
    uncovered = {
        "offload to NVMe": any(it is not None and it.device == "nvme" for it in offloads),
        "pipeline parallelism": engine.pipeline_parallelism,
        kind: kind not in (*_ZERO, _MIXED) and not isinstance(optimizer, torch.optim.Optimizer),
    }
    return next((f"DeepSpeed with {name} is not covered" for name, is_used in uncovered.items() if is_used), "")


def around_updates(
    engine: Any, stack: ExitStack, before_update: Callable[[], None], after_update: Callable[[], object] = bool
) -> None:
    """Call these functions around each update of an engine. That is in `engine.step()`, which Accelerate calls in
    the backward pass, before any hook of a trainer."""

    def step(stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
        if not engine.is_gradient_accumulation_boundary():
            return stock(*more, **named)
        before_update()
        result = stock(*more, **named)
        after_update()
        return result

    NAMES.wrap(stack, engine, "step", step)
