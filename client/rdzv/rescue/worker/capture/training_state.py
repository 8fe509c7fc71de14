"""Read the state of a training: all that its steps have changed in the objects of its adapter.

The *small* state of a rank is copied in each step. *Large* tensors are read later; see
rdzv.rescue.worker.capture.large_state.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.utils.data import DataLoader
from torch.utils.data import Sampler as IndexSampler

from rdzv.compat import fsdp
from rdzv.compat.fsdp import reshard
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import GraphPart, LeftOut, Positioned, Watch, detached, spelled
from rdzv.rescue.storage.core.manifest import Names
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.adapter import Objects
from rdzv.rescue.worker.capture.large_state import LargeState
from rdzv.rescue.worker.capture.layer_hooks import LayerHooks
from rdzv.rescue.worker.capture.names import config_of, entries_of, groups_of
from rdzv.rescue.worker.tensor_keys import COPIES, Key
from rdzv.state import generators, modules, shards, tensors, values
from rdzv.state.declared_values import per_rank_of
from rdzv.state.errors import Refused
from rdzv.state.shards import locals_of

SCORES_BYTES = 64 << 20  # of a tensor on a GPU from which a pass may take its order
_LEARNS = attrgetter("requires_grad")
# Their layers and optimizers may keep state in global variables or in native code.
_UNTESTED = {"apex", "bitsandbytes", "colossalai", "fairscale", "megatron", "torchao", "torchrec", "transformer_engine"}


class _ExtraStates:
    """What layers add to their `state_dict()`. It need not be in their attributes."""

    def __init__(self, layers: list[Module]) -> None:
        self._layers = layers

    def state_dict(self) -> dict[int, object]:
        return {at: it.get_extra_state() for at, it in enumerate(self._layers)}

    def load_state_dict(self, saved: dict[int, object]) -> None:
        for at, it in saved.items():
            self._layers[at].set_extra_state(it)


class TrainingState:
    """Follows the objects of one training from its beginning. Only the training thread calls it."""

    def __init__(self, objects: Objects, follow: Callable[[Any, str], Positioned], *, names_mark: str = "") -> None:
        """`follow`: see `Watch`. `names_mark`: see rdzv.rescue.worker.formats.object_names. Raises Refused."""
        self.objects, models = objects, objects.models.values()
        for model in models:
            reshard(model)
        extra = [it for model in models for it in model.modules() if _has_extra_state(it)]
        self._stateful = [*objects.stateful, *([_ExtraStates(extra)] if extra else [])]
        derived = [it for model in models for it in model.parameters() if it.requires_grad and objects.masters]
        self.graph = Watch(follow, hidden=derived, hides_main=objects.declared is not None)
        self._names_mark = names_mark
        self.graph.skips_named_last = bool(names_mark)
        self.lost: dict[str, LeftOut] = {}  # by a restore
        self._masters = [] if objects.masters is None else objects.masters.tensors()
        self.large = LargeState(self.graph, objects.masters)
        self._buffers: set[str] = set()
        self.hooks = LayerHooks()
        self._layers: Mapping[str, Module] = {}  # at the last `add`, with the ids of the optimized tensors
        self._optimized: list[int] = []
        self._parameters: dict[str, Any] = {}
        self._weights = [it for model in models for it in model.parameters()]
        self.add(self._roots(), with_globals=objects.declared is None)  # a loop adds its variables first
        if any(fsdp.is_borrowed(it) and id(it) not in self._lenders for it in self._parameters.values()):
            raise Refused("it has a model without its outermost wrapper of FSDP1")
        kinds = set(map(type, self.of_kind((Module, torch.optim.Optimizer, Tensor)).values()))
        for package in sorted(_UNTESTED.intersection(it.__module__.partition(".")[0] for it in kinds)):
            launcher_link.name_untested(package)
        left_out = {id(it) for model in models for it in self._below_adapters(model)}
        self._carry(it for it in self._weights if id(it) not in left_out)
        found = [modules.ModuleTensors(model).buffers(small=it) for model in models for it in (True, False)]
        self._buffers = self._carry(it for buffers in found for it in buffers.values())
        for value in () if objects.declared is None else (objects.declared, *self._declared().values()):
            self._carry([value, *tensors.leaves(value)])
            if value is objects.declared or type(value) in (list, dict):
                self.graph.carry_members(value)
        self.graph.tensors.look(is_audit=True)
        self.required = set(self.graph.tensors.large)  # each saved step has these, unless the training replaces them
        self._entries: dict[str, dict[str, str]] = {}
        self._configs: dict[str, str] = {}
        for name, model in objects.models.items():  # now, because FSDP replaces the weights during a step
            with suppress(RecursionError):  # such a model has no `state_dict()`
                self._entries[name] = {key: self.graph.names.get(id(tensor), "") for key, tensor in entries_of(model)}
            with suppress(Exception):  # a script may put anything into a configuration, and no resume needs it
                if config := config_of(model):
                    self._configs[name] = config

    def add(
        self,
        roots: Iterable[tuple[str, Any, GraphPart]],
        tag: str = "",
        *,
        with_globals: bool = False,
        skips_logs: bool = False,
    ) -> list[str]:
        """Follow more objects; see `Watch.add`."""
        graph, declared = self.graph, [*self._stateful, *filter(_declares_state, self._declared().values())]
        names = graph.add(roots, declared, tag, with_globals=with_globals, skips_logs=skips_logs)
        self.optimizers = [it for it in self.of_kind(torch.optim.Optimizer).values() if "param_groups" in vars(it)]
        self._follow_weights(names)
        for group in (group for it in self.optimizers for group in it.param_groups):
            graph.carry_members(group)
            if type(group.get("betas")) is list:  # from a file of settings. An export has no script to make it
                graph.carry_members(group["betas"])
        return names

    def remove(self, roots: list[object], names: list[str]) -> None:
        """Take back an `add`."""
        self.graph.remove(roots, names)
        if not self._parameters.keys().isdisjoint(names):
            self._parameters = self._find_parameters()

    def of_kind(self, kind: Any) -> Mapping[str, Any]:
        return self.graph.of_kind(kind)

    def read_by_passes(self, sources: Iterable[object]) -> set[str]:
        """Return the carried tensors from which a pass may take its order, or that loader processes get a copy of.
        These are those of samplers, and those that loaders or the `sources` reach, except for the models' weights."""
        graph, watch, readers = self.graph, self.graph.tensors, [*self.of_kind(DataLoader).values(), *sources]
        shapes = {it.shape for it in self._weights}

        def may_be_data(it: Tensor) -> bool:
            return tensors.is_plain(it) and (it.is_cpu or (it.shape not in shapes and it.nbytes <= SCORES_BYTES))

        found = graph.reached_by(readers, [*self._weights, *self.optimizers]) & watch.all.keys()
        found = {
            it for it in found - self.large.trained - (self._buffers & watch.small.keys()) if may_be_data(watch.all[it])
        }
        owned = (id(part) for it in self.of_kind(IndexSampler).values() for part in vars(it).values())
        found |= {graph.names.get(it, "") for it in owned} & watch.all.keys()
        if found - watch.small.keys() - watch.large.keys():
            watch.look(is_audit=True)
        return {it for it in found if it in watch.small or it in watch.large}

    def names(self, large: Mapping[Key, Tensor]) -> Names:
        """Any thread may call this between two updates."""
        optimizers = {self.graph.names[id(optimizer)]: groups_of(optimizer, large) for optimizer in self.optimizers}
        return Names(
            models=self._entries,
            optimizers=optimizers,
            is_flattened=bool(self._masters or self._lenders),
            configs=self._configs,
            has_own_save=self.objects.has_own_save,
        )

    def state_bytes(self) -> int:
        """Return about the size of this rank's part of a checkpoint."""
        found = self.graph.tensors.large.items()
        return sum(
            (COPIES if name in self.large.trained else 1) * int(shards.local_of(it).nbytes) for name, it in found
        )

    def trained(self) -> list[Tensor]:
        return locals_of(it for name, it in self.graph.tensors.large.items() if name in self.large.trained)

    def is_declared(self, name: str) -> bool:
        """Return whether this is a part of the script's `rdzv.State`, but none that a model or a loader has."""
        own = (key for key, it in self._declared().items() if not isinstance(it, Module | DataLoader))
        return self.objects.declared is not None and re.split(r"[^\w]", name + ".")[:2] in (["state", it] for it in own)

    def per_rank_names(self) -> list[str]:
        return [] if self.objects.declared is None else [f"state.{it}" for it in per_rank_of(self.objects.declared)]

    def small(
        self, parts: Iterable[GraphPart], *, is_audit: bool, fetch: Callable[[object], object] = id
    ) -> dict[str, Any]:
        """Return a copy of this rank's small state in these parts, as data. `fetch`: see `tensors.fetching`."""
        found = self.graph.capture(parts, is_audit=is_audit, apart=self._buffers, fetch=fetch)
        resized = {} if self.objects.declared is None else per_rank_of(self.objects.declared)
        found["resized"] = {it: detached(values.read_content(self._declared()[it])) for it in resized if resized[it]}
        if self._names_mark:
            found[self._names_mark] = True
        return found | {"random": generators.read(), "learning": bytes(map(_LEARNS, self._parameters.values()))}

    def of_step(
        self, parts: Iterable[GraphPart], *, is_audit: bool, fetch: Callable[[object], object] = id
    ) -> dict[str, Any]:
        """The same for a step that may be saved."""
        return self.small(parts, is_audit=is_audit, fetch=fetch) | {"hooks": self.hooks.read()}

    def left_out(self, parts: Collection[GraphPart]) -> dict[str, LeftOut]:
        """Return what the last captures of these parts lack. Raises Refused if that is the state of an optimizer."""
        for name, (what, _) in self.graph.uncarried({GraphPart.MOMENTS}.intersection(parts)).items():
            raise Refused(f"{spelled(name)} of its optimizer gets {what}, which a rescue cannot make again")
        return self.graph.left_out(parts) | self.lost | dict.fromkeys(self.hooks.added, LeftOut("a new hook"))

    def restore_learning(self, learning: bytes) -> None:
        found = list(self._parameters.values())
        if len(found) != len(learning):  # a saved step may leave out the sharded ones
            found = [it for it in found if issubclass(type(it), Parameter)]
        for it, learns in zip(found, learning * (len(learning) == len(found)), strict=False):
            if it.requires_grad != bool(learns):
                it.requires_grad_(bool(learns))

    def parts(self, parts: Iterable[GraphPart], *, is_audit: bool) -> dict[str, Any]:
        return self.graph.capture_parts(parts, is_audit=is_audit)

    def _follow_weights(self, new: list[str]) -> None:
        """Most epochs have the same models and weights as the one before."""
        layers, weights = self.of_kind(Module), [*self._masters, *modules.optimized(self.optimizers)]
        has_weights = any(isinstance(self.graph.named[it], Parameter) for it in new if it in self.of_kind(Tensor))
        if has_weights or layers is not self._layers or list(map(id, weights)) != self._optimized:
            self._lenders = fsdp.lenders(layers.values())
            self.large.trained = self._carry(weights, as_large=True)
            self._parameters = self._find_parameters()
            self.hooks.follow({**layers, **self.of_kind(Parameter)})
            self._layers, self._optimized = layers, list(map(id, weights))

    def _find_parameters(self) -> dict[str, Any]:
        """A sharded one has the class DTensor."""
        return {name: it for name, it in self.of_kind(Tensor).items() if isinstance(it, Parameter)}

    def _roots(self) -> list[tuple[str, Any, GraphPart]]:
        it = self.objects
        inner = [(f"optimizer{at or ''}", modules.innermost(found)) for at, found in enumerate(it.optimizers)]
        updated = [("masters", self._masters), *inner, *((type(found).__name__, found) for found in self._stateful)]
        others = [*([] if it.declared is None else [("state", it.declared)]), *it.others]
        groups = (it.models.items(), GraphPart.OBJECTS), (updated, GraphPart.SETTINGS), (others, GraphPart.OBJECTS)
        return [(name, value, part) for found, part in groups for name, value in found]

    def _declared(self) -> dict[str, Any]:
        found = {} if self.objects.declared is None else vars(self.objects.declared)
        return {name: it for name, it in found.items() if not name.startswith("_")}

    def _carry(self, found: Iterable[Any], *, as_large: bool = False) -> set[str]:
        found = (self._lenders.get(id(it), it) for it in found)
        names = [name for it in found for part in _with_inner(it) if (name := self.graph.names.get(id(part)))]
        self.graph.tensors.carry(names, as_large=as_large)
        return set(names)

    def _below_adapters(self, model: Module) -> list[Tensor]:
        """As peft itself, a rescue leaves out the frozen model below its adapters: the script loads that. A layer that
        peft has copied for the training may have had random weights."""
        if not any(hasattr(it, "peft_config") for it in model.modules()):
            return []
        kept, found = set(map(id, self.objects.kept_frozen)), model.named_parameters()
        return [it for name, it in found if not (it.requires_grad or id(it) in kept or ".original_module." in name)]


def _has_extra_state(layer: Module) -> bool:
    return all(getattr(type(layer), it) is not getattr(Module, it) for it in ("get_extra_state", "set_extra_state"))


def _with_inner(value: Any) -> list[Any]:
    names = value.__tensor_flatten__()[0] if hasattr(type(value), "__tensor_flatten__") else ()
    return [value, *(part for it in names for part in _with_inner(getattr(value, it)))]


def _declares_state(value: Any) -> bool:
    """The attributes of torch's objects have more than their `state_dict()`. A pass keeps the position of a loader."""
    is_open = values.is_model_or_optimizer(value) or type(value).__module__.startswith("torch.")
    is_loader = hasattr(value, "__iter__") and not hasattr(value, "__next__")
    return values.has_state_dict(value) and not (is_open or is_loader or hasattr(value, "param_groups"))
