"""The models and optimizers among the values of an `rdzv.State`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from itertools import filterfalse

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy

from rdzv.compat.fsdp import reshard
from rdzv.rescue.frameworks.deepspeed import rescue as deepspeed
from rdzv.rescue.worker.adapter import Objects
from rdzv.state import modules, tensors, values
from rdzv.state.changes import ProbedElements
from rdzv.state.declared_values import DeclaredValues
from rdzv.state.shards import locals_of

LAZY = "it has lazy layers. Make one forward pass before the training"


class DeclaredTraining:
    """The models and optimizers that a loop has put into its `rdzv.State`.

    `model` joins the modules that are trained, and `untrained` has the others. replaying_resumer.py needs both.
    """

    def __init__(self, state: DeclaredValues) -> None:
        self.state = state
        found = {name: it for name, it in vars(state).items() if not name.startswith("_")}
        self.outline = f"({', '.join(sorted(name for name, it in found.items() if values.is_model_or_optimizer(it)))})"
        for name, it in list(found.items()):
            members = it.items() if type(it) is dict else enumerate(it[:64]) if type(it) in (list, tuple) else ()
            found |= {f"{name}[{key}]": part for key, part in members if values.is_model_or_optimizer(part)}
        if not any(map(values.is_optimizer, found.values())):  # a wrapper such as LARC has it
            inner = (part for it in found.values() for part in _wrapped_by(it))
            found |= {f"[{at}]": it for at, it in enumerate(filter(values.is_optimizer, inner))}
        self._engines = list(filter(deepspeed.is_engine, found.values()))
        self.engine = next(iter(self._engines), None)
        self.optimizers = list({id(it): it for it in found.values() if values.is_optimizer(it)}.values())
        self.weights = modules.optimized(self.optimizers)
        if (engine := self.engine) is not None:  # its optimizer has flat copies of the weights
            self.optimizers = [engine.optimizer]
            self.weights = [it for it in engine.module.parameters() if it.requires_grad]
            found = {name: engine.module if it is engine else it for name, it in found.items()}
        self.models = {name: it for name, it in found.items() if isinstance(it, Module)}
        self.model = Module()
        self.untrained = dict[str, Module]()
        optimized = {id(it): it for it in self.weights}
        for name, module in self.models.items():
            reshard(module)
            self._add(name.replace(".", "_"), module, optimized)
        known = set(map(id, self.model.parameters()))
        if loose := [it for key, it in optimized.items() if key not in known]:
            self.model.add_module("optimized tensors", torch.nn.ParameterList(loose))

    def obstacle(self) -> str:
        if self._engines[1:]:
            return "its rdzv.State has several engines of DeepSpeed"
        if any(map(is_lazy, self.model.parameters())):
            return LAZY
        if self.engine is not None:
            return deepspeed.obstacle(self.engine)
        is_whole = self.weights and self.models
        return "" if is_whole else "its rdzv.State needs a torch optimizer, and the model that it trains"

    def objects(self) -> Objects:
        models = {f"state.{name}": it for name, it in self.models.items()}
        found = Objects(models=models, optimizers=self.optimizers, declared=self.state)
        return found if self.engine is None else deepspeed.with_engine(found, self.engine)

    def fingerprint(self) -> str:
        """Return a digest of the present weights."""
        return str(ProbedElements(list(filter(tensors.is_readable, locals_of(self.weights)))).digest())

    def counted_updates(self) -> int:
        """Return the most updates that an optimizer has counted for a weight. 0: they do not count."""
        states = (it for optimizer in self.optimizers for it in tensors.spread(list(optimizer.state.values())))
        return max((int(it["step"]) for it in states if isinstance(it, dict) and "step" in it), default=0)

    def on_device(self) -> AbstractContextManager[object]:
        """A script may move its model to a GPU without `torch.cuda.set_device()`."""
        index = next((it.device.index for it in self.weights[:1] if it.is_cuda), None)
        return nullcontext() if index is None else torch.cuda.device(index)

    def _add(self, name: str, module: Module, optimized: Mapping[int, Tensor]) -> None:
        if not any(id(it) in optimized for it in module.parameters()):
            self.untrained[name] = module
        elif _has_copy(module, optimized):
            for key, child in module.named_children():
                self._add(f"{name}_{key}", child, optimized)
        else:
            self.model.add_module(name + "_" * hasattr(self.model, name), module)


def _wrapped_by(wrapper: object) -> list[object]:
    """Return the attributes of an object. Megatron has a list of wrappers, with an optimizer in each."""
    attributes = getattr(wrapper, "__dict__", {})
    chained = attributes.get("chained_optimizers", ())
    return [*attributes.values(), *(part for it in chained for part in _wrapped_by(it))]


def _has_copy(module: Module, optimized: Mapping[int, Tensor]) -> bool:
    """Return whether a module only holds others, and one of them looks like an average."""
    if [*module.parameters(recurse=False), *Module.buffers(module, recurse=False)]:  # a list in Megatron's DDP
        return False
    children = [list(filterfalse(is_lazy, it.parameters())) for it in module.children()]
    trained = [[weight.shape for weight in it] for it in children if any(id(weight) in optimized for weight in it)]
    others = [it for it in children if not any(id(weight) in optimized for weight in it)]
    return len(trained) == 1 and any([weight.shape for weight in it] == trained[0] for it in others)
