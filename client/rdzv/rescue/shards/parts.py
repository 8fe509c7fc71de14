"""The tensors that one rank has of a model's weights and of its optimizer's state."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.rescue import fingerprints
from rdzv.state import exchange, modules, shards, tensors, values
from rdzv.state.errors import Refused
from rdzv.state.modules import ModuleTensors

Key: TypeAlias = tuple[str, str]  # the name of a weight, and that of the optimizer's state for it; empty: itself


class Parts:
    """For a torch optimizer and DTensors of any placement. A framework with another kind of shard gives a subclass to
    `Training.begin` in the place of its optimizer.

    Only FSDP2 alone is trusted with what its placements claim. Under tensor parallelism, `Replicate` does not keep the
    ranks equal, a shard may have gaps, and ranks share their batches. So each rank then gets its own elements back.
    """

    own_attributes: tuple[str, ...] = ()  # that the framework keeps in layers, and are no state of the training

    def __init__(self, model: ModuleTensors, optimizer: Any) -> None:
        self.optimizer = optimizer  # of torch
        self._model = model
        self._grouped = self._present_groups()
        self.trained = self._trained()
        self.weights = self.trained | self._frozen()

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return list(self.optimizer.param_groups)

    @property
    def is_portable(self) -> bool:
        """Whether another number of ranks can load the shards."""
        return self._is_fsdp_alone()

    def leave_out(self, names: Iterable[str]) -> None:
        """Do not copy these frozen weights."""
        for name in names:
            self.weights.pop(name, None)

    def obstacle(self) -> str:
        """Return why snapshots would not have all state. Empty: they would."""
        if type(self.optimizer).state_dict is not torch.optim.Optimizer.state_dict:
            return f"its optimizer {type(self.optimizer).__name__} has its own kind of state"
        if any(type(it).get_extra_state is not Module.get_extra_state for it in self._model.layers.values()):
            return "a module has a state of its own (get_extra_state)"
        if any(map(shards.is_distributed, self._model.module.buffers())):
            return "a buffer of its model is a DTensor"
        return self.obstacle_of_tensors() or ("" if self.trained else "its model has no weights to train")

    def obstacle_of_tensors(self) -> str:
        if any(map(_is_offloaded, filter(shards.is_distributed, self.weights.values()))):
            return "FSDP2 with offload is not covered"
        found = locals_of(self.weights.values())
        if odd := [it for it in found if not tensors.is_plain(it)]:
            return f"its shards are no plain tensors ({', '.join(sorted({type(it).__name__ for it in odd}))})"
        if kinds := {it.device.type for it in found} - {"cpu", "cuda"}:
            return f"the device {kinds.pop()} is not tested"
        return ""

    def outline(self) -> bytes:
        """Return a digest that differs between the stages of a pipeline."""
        return _digest([(name, tuple(it.shape)) for name, it in self._model.parameters.items()])

    def identity(self) -> bytes:
        """Return a digest that is equal only on ranks with the same elements, such as the replicas of HSDP."""
        if not self._is_fsdp_alone():
            return _digest(exchange.rank())
        regions = [(name, shards.shard_of(name, it).region) for name, it in self.weights.items()]
        return _digest((regions, fingerprints.of_weights(self.weights.values())))  # each rank may have its own seed

    def placing(self) -> str:
        """Return a digest of this rank's place in the meshes. Empty: the regions of its shards describe that."""
        if self._is_fsdp_alone():
            return ""
        found = [
            (name, it.placements, tuple(it.device_mesh.shape), list(it.device_mesh.get_coordinate() or ()))
            for name, it in self.weights.items()
            if shards.is_distributed(it)
        ]
        return _digest(found).hex() if found else ""

    def read(self) -> tuple[dict[Key, Tensor], dict[Key, Any]]:
        """Return all tensors, and copies of the optimizer's other values. Raises Refused."""
        if self._grouped != self._present_groups():
            raise Refused("a callback has changed the groups of its optimizer")
        found: dict[Key, Tensor] = {(name, ""): it for name, it in self.weights.items()}
        others, state = {}, self.optimizer.state
        for name, weight in self.trained.items():
            for key, it in state.get(weight, {}).items():
                if isinstance(it, Tensor):
                    found[name, key] = it
                else:
                    others[name, key] = it
        if any(True for _ in tensors.leaves(others)):
            raise Refused("its optimizer keeps tensors in containers")
        return found, values.snapshot(others)

    def check(self, found: Mapping[Key, Tensor]) -> None:
        """Raise Refused if `allot` could not make one of these tensors again."""
        for (name, key), it in found.items():
            weight = self.weights[name]
            is_alike = it.shape == weight.shape and _placements(it) == _placements(weight)
            is_known = is_alike or (not shards.is_distributed(it) and not it.ndim)
            if not isinstance(key, str) or not is_known or not tensors.is_plain(locals_of([it])[0]):
                raise Refused(f"the state {key!r} of its optimizer is not sharded like its weight")

    def allot(self, wanted: Mapping[Key, Tensor], others: Mapping[Key, Any]) -> dict[Key, Tensor]:
        """Give the optimizer exactly this state, and return its tensors for the caller to fill. `wanted` has examples
        with the type, the device and the number of dimensions. After an overflow, a step may have made no moments."""
        state, found = self.optimizer.state, {}
        old = {name: state.pop(it, {}) for name, it in self.trained.items()}
        for (name, key), example in wanted.items():
            weight, it = self.trained[name], old[name].get(key)
            if not isinstance(it, Tensor) or it.dtype != example.dtype:
                is_alike = example.ndim or (not weight.ndim and key != "step")
                it = torch.empty_like(weight, dtype=example.dtype) if is_alike else example.clone()
            found[name, key] = state[weight][key] = it
        for (name, key), value in others.items():
            state[self.trained[name]][key] = value
        return found

    def refresh(self) -> None:
        """Derive the weights of the forward pass, on all ranks. FSDP2 does that itself in each step."""

    def _trained(self) -> dict[str, Tensor]:
        names = {id(it): name for name, it in self._model.parameters.items()}
        found = modules.optimized([self.optimizer])
        return {names.get(id(it), f"optimizer.{at}"): it for at, it in enumerate(found)}

    def _frozen(self) -> dict[str, Tensor]:
        return {name: it for name, it in self._model.parameters.items() if name not in self.trained}

    def _is_fsdp_alone(self) -> bool:
        size = exchange.size()
        has_all_ranks = (shards.is_chunk(it) and it.device_mesh.size() == size for it in self.weights.values())
        return bool(_fully_sharded(self._model.module)) and all(has_all_ranks)

    def _present_groups(self) -> list[int]:
        return [len(group["params"]) for group in self.optimizer.param_groups]


def reshard(model: Module) -> None:
    """Let a model show its shards. After an evaluation, the root of FSDP2 has whole copies, which it frees later."""
    for it in _fully_sharded(model):
        it.reshard()


def parts_of(model: ModuleTensors, optimizer: Any) -> Parts | None:
    """Return the parts of a sharded training. None: it is not sharded, or in a way that is not covered."""
    if isinstance(optimizer, Parts):
        return optimizer
    while isinstance(inner := getattr(optimizer, "optimizer", None), torch.optim.Optimizer):
        optimizer = inner  # of Accelerate's wrapper
    if not isinstance(optimizer, torch.optim.Optimizer) or shards.has_private_shards(optimizer):
        return None
    weights = [*modules.optimized([optimizer]), *model.parameters.values()]
    return Parts(model, optimizer) if any(map(shards.is_distributed, weights)) else None


def locals_of(found: Iterable[Tensor]) -> list[Tensor]:
    return list(map(shards.local_of, found))


def _placements(tensor: Tensor) -> object:
    return getattr(tensor, "placements", None)


def _fully_sharded(model: Module) -> list[Any]:
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [it for it in model.modules() if isinstance(it, kind)]


def _is_offloaded(tensor: Tensor) -> bool:
    return bool(shards.local_of(tensor).device.type != tensor.device_mesh.device_type)


def _digest(value: object) -> bytes:
    return hashlib.sha256(repr(value).encode()).digest()[:16]
