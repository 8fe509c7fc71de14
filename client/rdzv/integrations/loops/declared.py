"""The values of an `rdzv.State`, in the forms that a `Training` takes: one model, one optimizer and one holder."""

from __future__ import annotations

import os
from collections.abc import Container, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.integrations.deepspeed import rescue as deepspeed
from rdzv.integrations.loops.optimizers import Optimizers
from rdzv.rescue.shards.parts import reshard
from rdzv.state import modules, plain, shards, tensors, values
from rdzv.state.errors import Refused
from rdzv.state.snapshot import Source

_CONTENT, _PLAIN, _ATTRIBUTES = "content", "plain", "attributes"  # how a value was read; rescues have these


class Declared:
    """`model` has the modules that are trained. `holder` has other modules, and values with large tensors. All other
    values are small, and each rank has its own."""

    def __init__(self, source: Source) -> None:
        self._source, found = source, source.values()
        self._parts = self._present_parts()
        self.engine = next(filter(deepspeed.is_engine, found.values()), None)
        self.optimizers = list({id(it): it for it in found.values() if values.is_optimizer(it)}.values())
        optimized = {id(it): it for it in modules.optimized(self.optimizers)}
        self._fixed = {name for name, it in found.items() if values.is_optimizer(it) or id(it) in optimized}
        if (engine := self.engine) is not None:  # its optimizer has flat copies of the weights
            self.optimizers = [engine.optimizer]
            optimized = {id(it): it for it in engine.module.parameters() if it.requires_grad}
            self._fixed |= {name for name, it in found.items() if it is engine.optimizer}
            found = {name: engine.module if it is engine else it for name, it in found.items()}
        self._of_engine = [] if engine is None else list(optimized.values())
        self.optimizer = self.optimizers[0] if len(self.optimizers) == 1 else Optimizers(self.optimizers)
        self.is_sharded = engine is not None or any(map(shards.is_distributed, optimized.values()))
        self.model, self.holder = Module(), SimpleNamespace()
        self.holders: list[tuple[str, object]] = [("state", self.holder)]
        self._roots: set[int] = set()
        for name, module in found.items():
            if isinstance(module, Module):
                reshard(module)
                self._add(name, module, optimized)
        self.has_model = bool(self._roots)
        known = set(map(id, self.model.parameters()))
        if loose := [it for key, it in optimized.items() if key not in known]:
            self.model.add_module("optimized tensors", torch.nn.ParameterList(loose))
        self._large: set[str] = set()
        self.skipped: object = None  # the loader of the present pass, which keeps its position

    def _add(self, name: str, module: Module, optimized: Mapping[int, Tensor]) -> None:
        self._fixed.add(name)
        if not (trained := [key.split(".") for key, it in module.named_parameters() if id(it) in optimized]):
            setattr(self.holder, name, module)
            self.holders.append((f"state.{name}", module))  # an average may count its updates in an attribute
            return
        if _has_copy(module, optimized):
            self.holders.append((f"state.{name}", module))
            for key, child in module.named_children():
                self._add(f"{name}_{key}", child, optimized)
            return
        self.model.add_module(name + "_" * hasattr(self.model, name), module)
        path = os.path.commonprefix([it[:-1] for it in trained])  # noqa: RUF071  these are lists of names
        self._roots |= {id(module.get_submodule(".".join(path[:depth]))) for depth in range(len(path) + 1)}

    def is_whole_model(self, module: Module) -> bool:
        """Return whether this is a trained module of the state, or one that it only wraps."""
        return id(module) in self._roots

    def has(self, optimizer: Any) -> bool:
        """Return whether the state has this optimizer, or a wrapper that shares its groups."""
        return any(optimizer.param_groups[0] is it.param_groups[0] for it in self.optimizers)

    def outline(self) -> str:
        return f"({', '.join(sorted(self._parts))})"

    def on_device(self) -> AbstractContextManager[object]:
        """A script may move its model to a GPU without `torch.cuda.set_device()`."""
        first = (self._of_engine or self.optimizers[0].param_groups[0]["params"])[:1]
        index = next((it.device.index for it in first if it.is_cuda), None)
        return nullcontext() if index is None else torch.cuda.device(index)

    def is_training(self) -> bool:
        return any(it.training for it in self.model.children())

    def obstacle(self) -> str:
        if sum(map(deepspeed.is_engine, self._source.values().values())) > 1:
            return "its rdzv.State has several engines of DeepSpeed"
        if self.engine is not None and (why := deepspeed.obstacle(self.engine)):
            return why
        if not self.optimizers or not self.has_model:
            return "its rdzv.State needs a torch optimizer, and the model that it trains"
        return self._source.obstacle()

    def lacks_scheduler(self) -> bool:
        """Return whether an optimizer has a scheduler, and no value could be that."""
        names = ("optimizer", "optimizers", "_schedulers")
        others = [it for it in self._source.values().values() if not values.is_optimizer(it)]
        has_scheduler = any("initial_lr" in group for group in self.optimizer.param_groups)
        others += deepspeed.stateful(self.engine) if self.engine is not None else ()
        return has_scheduler and not any(hasattr(it, name) for it in others for name in names)

    def own_values(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Return the part of a result of `read` that could depend on a loss. Counting steps does not."""
        found = self._source.values()
        return {name: it for name, it in saved.items() if name != "step" and not _only_counts(found.get(name))}

    def counters(self) -> dict[str, Any]:
        """Return the step and the schedulers, in the form of `read`."""
        found = self._source.values().items()
        return self.read({name for name, it in found if name == "step" or _is_scheduler(it)})

    def generators(self) -> list[object]:
        return [it for it in self._source.values().values() if values.generator_functions(it) is not None]

    def rates(self) -> list[float]:
        return rates_in(self.optimizer.param_groups)

    def put_settings(self, saved: Iterable[Mapping[str, Any]]) -> None:
        """Put back settings of the optimizer's groups, such as the learning rate."""
        for group, settings in zip(self.optimizer.param_groups, saved, strict=False):
            group |= {name: values.fill_content(group.get(name), values.snapshot(it)) for name, it in settings.items()}

    def trained(self) -> list[Tensor]:
        return modules.optimized(self.optimizers) if self.engine is None else self._of_engine

    def untrained(self) -> dict[str, list[Tensor]]:
        """Return the large state that no optimizer changes, such as an average of the weights, by its name in a
        rescue."""
        self.lend()
        found, trained = {}, set(map(id, self.trained()))
        for name, value in {"": self.model, **{f"state.{key}": it for key, it in vars(self.holder).items()}}.items():
            parts = value.parameters() if isinstance(value, Module) else tensors.leaves(values.read_content(value))
            found[name] = [it for it in parts if id(it) not in trained]
        return found

    def lend(self) -> None:
        """Give the holder the present large values, because the script may have replaced them."""
        vars(self.holder).update({name: it for name, it in self._source.values().items() if name in self._large})

    def take_back(self) -> None:
        """Give the state the large values that a rescue has put into the holder."""
        found = self._source.values()
        for name, value in vars(self.holder).items():
            if name not in self._fixed and found.get(name) is not value:
                self._large.add(name)
                self._source.put(name, value)

    def read(self, names: Container[str] | None = None) -> dict[str, Any]:
        """Return a copy of the small values, or of those with these names. Raises Refused."""
        if self._parts != self._present_parts():
            raise Refused("it has replaced a module or an optimizer of its rdzv.State")
        found = {}
        for name, value in self._source.values().items():
            if names is not None and name not in names:
                continue
            if name not in self._fixed and name not in self._large and (value is None or value is not self.skipped):
                kind, content = self._content(name, value)
                if hasattr(value, "__next__") or all(map(tensors.is_small, tensors.leaves(content))):
                    found[name] = kind, values.snapshot(content)
                else:
                    self._large.add(name)
        return found

    def put(self, saved: Mapping[str, Any], *, with_loaders: bool) -> set[str]:
        """Put back a result of `read`. Return the names of the values that do not fit."""
        found, lost = self._source.values(), set()
        for name, (kind, content) in values.mapped(dict(saved), torch.clone).items():
            value, device = found.get(name), self.trained()[0].device
            try:
                if kind == _PLAIN:
                    self._source.put(name, plain.fill(value, content, device))
                elif kind == _ATTRIBUTES and hasattr(value, "__dict__"):
                    plain.fill(vars(value), content, device)
                elif kind == _ATTRIBUTES or not values.has_state_dict(value):
                    lost.add(name)
                elif with_loaders or not _is_loader(value):
                    self._source.put(name, content)
            except plain.Unfit:
                lost.add(name)
        return lost

    def _content(self, name: str, value: Any) -> tuple[str, Any]:
        if values.has_state_dict(value):
            return _CONTENT, self._source.content(name)
        for kind, it in ((_PLAIN, value), (_ATTRIBUTES, getattr(value, "__dict__", value))):
            try:
                return kind, plain.read(it, with_tensors=True)
            except plain.Unfit:
                continue
        raise Refused(
            f"state.{name} is too large or has other objects in it: give it state_dict() and load_state_dict()"
        )

    def _present_parts(self) -> dict[str, int]:
        return {name: id(it) for name, it in self._source.values().items() if values.is_model_or_optimizer(it)}


def _only_counts(value: object) -> bool:
    """Return whether this is a scheduler, a gradient scaler or a loader."""
    return _is_scheduler(value) or (values.has_state_dict(value) and (_is_loader(value) or hasattr(value, "get_scale")))


def _is_scheduler(value: object) -> bool:
    return values.has_state_dict(value) and (hasattr(value, "optimizer") or hasattr(value, "optimizers"))


def _is_loader(value: object) -> bool:
    return hasattr(value, "__iter__") or hasattr(value, "__next__")


def _has_copy(module: Module, optimized: Mapping[int, Tensor]) -> bool:
    """Return whether a module only holds others, and one of them looks like an average. That need not be the same on
    all ranks, as the weights of a model must."""
    if [*module.parameters(recurse=False), *module.buffers(recurse=False)]:
        return False
    children = [list(it.parameters()) for it in module.children()]
    trained = [[weight.shape for weight in it] for it in children if any(id(weight) in optimized for weight in it)]
    others = [it for it in children if not any(id(weight) in optimized for weight in it)]
    return len(trained) == 1 and any([weight.shape for weight in it] == trained[0] for it in others)


def rates_in(groups: Iterable[Mapping[str, Any]]) -> list[float]:
    return [float(group.get("lr") or 0) for group in groups]
