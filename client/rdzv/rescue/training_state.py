"""What the rescue of a trainer has, and how it is put back. rdzv.rescue.training decides when."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.rescue import checks, fingerprints, launcher, reading
from rdzv.state import changes, generators, modules, tensors, values
from rdzv.state.attributes import Attributes
from rdzv.state.changes import Probe
from rdzv.state.errors import Refused
from rdzv.state.exchange import RankStates
from rdzv.state.modules import ModuleTensors
from rendezvousd.common.text import listed

TRAINER = "trainer"  # the name of this holder of attributes
_CPU = torch.device("cpu")


class Framework(Protocol):
    """What only a framework's own module knows."""

    def rank_state(self) -> dict[str, Any]:
        """Return the small state of this rank, just before an update."""

    def put_rank_state(self, state: dict[str, Any]) -> None: ...

    def extra_state(self, loop_position: Any) -> dict[str, Any]:
        """Return what else a rescue has. The writer calls this, with the argument of `Training.begin_step`. All ranks
        try it once."""

    def put_extra_state(self, extra: dict[str, Any]) -> Iterable[str]:
        """Called in the replayed step, when all large state is as it was saved. Return the names of what is lost."""

    def kept_frozen(self) -> Iterable[Tensor]:
        """Return the frozen weights below adapters that a regular checkpoint has too."""

    def stateful(self) -> Sequence[Any]:
        """Return the schedulers and the gradient scaler."""


@dataclass(frozen=True, kw_only=True)
class SmallState:
    """All small state, just after an update."""

    ranks: RankStates
    buffers: dict[str, tensors.Packed]  # of this rank; in a large job they stand for those of all
    settings: modules.Settings
    groups: list[list[str | None]]  # the names of the optimizer's parameters
    states: list[Any]  # of `Framework.stateful`


class TrainingState:
    """The model, the optimizer and the attributes of one training. The keys of its results are those of the file."""

    def __init__(
        self, framework: Framework, model: ModuleTensors, optimizer: Any, holders: Iterable[tuple[str, object]]
    ) -> None:
        self._framework, self._model, self._optimizer = framework, model, optimizer
        self._holders: dict[str, object] = {}
        for name, holder in holders:
            while name in self._holders:
                name += "'"
            self._holders[name] = holder
        self._attributes: Attributes[str] = Attributes(of_layers=False)
        self._attributes.follow(self._holders)
        self._layers: Attributes[str] = Attributes(of_layers=True)
        self._layers.follow({f"model.{name}": it for name, it in model.layers.items() if name})
        self._of_model = set(map(id, model.parameters.values()))
        self._modules: dict[int, ModuleTensors | None] = {}  # by id; None: it wraps the model, or is a part of it
        self._first_marks = self._marks()
        self._kinds = list(map(type, framework.stateful()))
        self._shape, self._groups = self._present_shape(), self._names_in_groups()
        self._buffers: dict[str, tensors.Packed] = {}
        self._lost: set[str] = set()
        self._uneven: set[str] = set()  # large state that differs between the ranks
        others = {name: it for name, it in self._large()[0].items() if name.startswith(f"{TRAINER}.")}
        self._unchanged = {name: self._probe_of(it) for name, it in others.items()}  # like a reference model
        self._left_out = self._below_adapters()
        self._frozen = {name: changes.Samples([it]) for name, it in self._left_out.items() if tensors.is_plain(it)}

    # -------------------------------------------------------------------------------------------------- reading

    def at_begin(self) -> dict[str, str]:
        """Return fingerprints of what a rescue leaves to the script: frozen weights below adapters, and the modules of
        the trainer, like a reference model."""
        others = self._large()[0]
        found = {f"{name}.{key}": it for name in self._unchanged for key, it in others[name].parameters.items()}
        return {name: str(fingerprints.of_all_elements(it)) for name, it in (self._left_out | found).items()}

    def state_bytes(self) -> int:
        """Return the size of a checkpoint and of the whole model, which a script may save after it."""
        state = tensors.leaves([list(self._model.parameters.values()) * 2, list(self._optimizer.state.values())])
        return sum(it.numel() * it.element_size() for it in state)

    def has_large_state(self, holder: object) -> bool:
        """Return whether a holder of attributes has modules or large tensors, which the rescue carries."""
        prefixes = tuple(f"{name}." for name, it in self._holders.items() if it is holder)
        return any(name.startswith(prefixes) for found in self._large() for name in found)

    def trains_other_parameters(self) -> bool:
        """Return whether a callback has changed which parameters are trained, since the last call."""
        before, self._shape = self._shape, self._present_shape()
        if before != self._shape:
            self._groups = self._names_in_groups()
        return before != self._shape

    def rank_state(self, *, with_buffers: bool, with_marks: bool) -> dict[str, Any]:
        """Return the small state of this rank, just before an update. Raises Refused."""
        if list(map(type, self._framework.stateful())) != self._kinds:
            raise Refused("a callback has changed its schedulers")
        found, others = self._large()
        self._buffers = {name: tensors.pack(it.buffers(small=True)) for name, it in found.items()}
        state = {
            "random": generators.read(),
            "modes": self._model.modes().training,
            "attributes": _joined(self._attributes.small()),
            "layers": _joined(self._layers.small()),
            "framework": self._framework.rank_state(),
        }
        if with_marks:
            parts = {name: list(it.parameters.values()) for name, it in found.items() if name}
            parts |= {name: list(tensors.leaves(it)) for name, it in others.items()}
            state["large"] = {name: list(map(tensors.fingerprint, tensors.spread(it))) for name, it in parts.items()}
        return state | {"buffers": self._buffers} if with_buffers else state

    def compare(self, ranks: RankStates) -> None:
        """Find large state that differs between the ranks, because the writer alone saves it. The last call counts: an
        average may begin with the random weights of its rank, and be replaced in the first step."""
        rows = [it["large"] for it in ranks]
        self._uneven = {name for row in rows for name in row if any(it.get(name) != row[name] for it in rows)}

    def small(self, ranks: RankStates) -> SmallState:
        states = [values.snapshot(it.state_dict()) for it in self._framework.stateful()]
        settings = modules.settings_of(self._optimizer)
        return SmallState(ranks=ranks, buffers=self._buffers, settings=settings, groups=self._groups, states=states)

    def large(self, small: SmallState, *, is_early: bool) -> tuple[Probe, Callable[[], dict[str, Any]]]:
        """Return a probe of the large state as it is now, and a function that joins it with the small one."""
        found, others = self._large()
        whole = self._model.buffers(small=False).values() if is_early else ()  # a queue changes in few elements

        def read() -> dict[str, Any]:
            changed = {name: it for name, it in found.items() if not self._is_unchanged(name)}
            marks = self._marks()
            return {
                "modules": {name: self._weights(it) for name, it in changed.items()},
                "trained": [name for name, it in self._model.parameters.items() if it.requires_grad],
                "tensors": others,
                "optimizer": modules.state_of(self._optimizer, small.settings),
                "groups": small.groups,
                "states": small.states,
                "ranks": [{"buffers": small.buffers} | it for it in small.ranks],
                "uneven": sorted(self._uneven),
                "marks": {name: it for name, it in marks.items() if self._first_marks.get(name) != it},
            }

        return checks.probe_of(found.values(), tensors.leaves(others), whole), read

    def optimized(self) -> list[Tensor]:
        return modules.optimized([self._optimizer])

    def weights(self) -> dict[str, Tensor]:
        return self._weights(self._model) | self._model.buffers(small=True)

    def _weights(self, module: ModuleTensors) -> dict[str, Tensor]:
        found = module.parameters
        if module is self._model:
            found = {name: it for name, it in found.items() if name not in self._left_out or self._has_changed(name)}
        return {name: it.detach() for name, it in (found | module.buffers(small=False)).items()}

    def _below_adapters(self) -> dict[str, Tensor]:
        """As peft itself, a rescue leaves out the frozen model below its adapters: the script loads that. A layer that
        peft has copied for the training may have had random weights."""
        if not any(hasattr(it, "peft_config") for it in self._model.layers.values()):
            return {}
        kept = {*map(id, self.optimized()), *map(id, self._framework.kept_frozen())}
        frozen = {
            name: it for name, it in self._model.parameters.items() if not it.requires_grad and id(it) not in kept
        }
        return {name: it for name, it in frozen.items() if ".original_module." not in name}

    def _has_changed(self, name: str) -> bool:
        """Return whether a weight that was frozen is trained by now, or has got its adapter merged into it."""
        weight = self._left_out[name]
        return weight.requires_grad or (name in self._frozen and not self._frozen[name].are_those_of([weight]))

    def _probe_of(self, module: ModuleTensors) -> Probe:
        return checks.probe_of([module], (), ())

    def _is_unchanged(self, name: str) -> bool:
        return name in self._unchanged and self._unchanged[name].holds()

    def _large(self) -> tuple[dict[str, ModuleTensors], dict[str, Any]]:
        """Return the model, by the name "", with the other modules; and the other large attributes."""
        found, others = {"": self._model}, {}
        for name, value in _joined(self._attributes.large()).items():
            if not isinstance(value, Module):
                if id(next(tensors.leaves(value))) not in self._of_model:
                    others[name] = value
                continue
            if id(value) not in self._modules:
                module = ModuleTensors(value)
                is_apart = self._of_model.isdisjoint(map(id, module.parameters.values()))
                self._modules[id(value)] = module if is_apart else None
            if (known := self._modules[id(value)]) is not None and known.module is value:
                found[name] = known
        return found, others

    def _marks(self) -> dict[str, Any]:
        """Return digests of what is not carried, with the buffers that no checkpoint has."""
        buffers = {f"model.{name}": tensors.fingerprint(it) for name, it in self._model.transient_buffers().items()}
        return _joined(self._attributes.marks()) | _joined(self._layers.marks()) | buffers

    def _present_shape(self) -> object:
        return [len(group["params"]) for group in self._optimizer.param_groups], self._model.modes().learning

    def _names_in_groups(self) -> list[list[str | None]]:
        names = {id(it): name for name, it in self._model.parameters.items()}
        return [[names.get(id(it)) for it in group["params"]] for group in self._optimizer.param_groups]

    # ------------------------------------------------------------------------------------------------ restoring

    def put_rank_state(self, state: dict[str, Any], *, with_random: bool) -> None:
        found, modes = self._large()[0], self._model.modes()
        for name, packed in state["buffers"].items():
            if name in found:
                found[name].put(tensors.unpack(packed).items())
            elif packed:
                self._lost.add(f"the buffers of {name}")
        if len(state["modes"]) == len(modes.training):
            replace(modes, training=state["modes"]).put_back()
        lost = self._attributes.put_small(self._split(state["attributes"]), self._model.device)
        if "layers" in state:  # release 0.4 has none
            lost |= self._layers.put_small(self._split(state["layers"]), self._model.device)
        self._lost |= set(map(".".join, lost))
        self._framework.put_rank_state(state["framework"])
        if with_random:
            generators.put(state["random"])

    def put_optimizer(self, saved: Mapping[str, Any]) -> None:
        groups, parameters = saved.get("groups", self._groups), self._model.parameters
        if groups != self._groups and all(name in parameters for group in groups for name in group):
            modules.regroup(self._optimizer, [[parameters[name] for name in group] for group in groups])
        self._optimizer.state.clear()  # or it would exist twice
        self._optimizer.load_state_dict(self._on_devices(saved["optimizer"]))
        for part, state in zip(self._framework.stateful(), saved["states"], strict=True):
            part.load_state_dict(_copied(state))

    def _on_devices(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return an optimizer's state where its own `load_state_dict` would put it, without a copy in host memory."""
        inner = getattr(self._optimizer, "optimizer", self._optimizer)
        is_stock = type(inner).load_state_dict is torch.optim.Optimizer.load_state_dict  # others may keep it on the CPU
        numbers = [it for group in state["param_groups"] for it in group["params"]]
        devices = {number: it.device for number, it in zip(numbers, self.optimized(), strict=False) if is_stock}

        def placed(number: int, of_parameter: Any) -> Any:
            device = devices.get(number, _CPU)
            return values.mapped(
                of_parameter, lambda it: it.clone() if tensors.is_small(it) else reading.fetch(it, device, copy=True)
            )

        rest = _copied({name: it for name, it in state.items() if name != "state"})
        return {"state": {number: placed(number, it) for number, it in state["state"].items()}, **rest}

    def put_weights(self, saved: Mapping[str, Mapping[str, Tensor]]) -> None:
        """`saved`: by the name of a module."""
        found = self._large()[0]
        for name, weights in saved.items():
            fetched = ((key, reading.fetch(it, self._model.device)) for key, it in weights.items())
            if name in found:
                found[name].put(fetched)
            else:
                deque(fetched, maxlen=0)  # other ranks may have this module

    def put_large(self, saved: Mapping[str, Any], *, is_last: bool) -> None:
        """`is_last`: all hooks have run that had run before the rescue, so all that is still missing is named."""
        others = values.mapped(saved["tensors"], lambda it: reading.fetch(it, _CPU).cpu())
        missing = set(map(".".join, self._attributes.put(self._split(others), self._model.device)))
        self.put_weights(saved["modules"])
        if not is_last:
            return
        missing |= {
            *self._framework.put_extra_state(saved["more"]),
            *(saved["modules"].keys() - self._large()[0].keys()),
        }
        trained = set(saved["trained"])
        for name, parameter in self._model.parameters.items():
            parameter.requires_grad_(name in trained)
        if lost := sorted(self._lost | missing | self._differing(saved)):
            launcher.log_on_rank_0(f"the rescue does not have {listed(lost)}, which the training had changed")
        if uneven := saved["uneven"]:
            launcher.log_on_rank_0(f"the rescue has {listed(uneven)} of one rank only, and the others had other values")

    def _differing(self, saved: Mapping[str, Any]) -> set[str]:
        """Return what is not carried, and has another value in this process."""
        if "marks" in saved:
            now = self._marks()
            return {name for name, it in saved["marks"].items() if now.get(name) != it}
        now = _joined(dict(self._layers.items()))  # release 0.4 has the constants of layers, and other marks
        return {name for name, it in saved["changed"].items() if type(now.get(name)) is not type(it) or now[name] != it}

    def _split(self, saved: Mapping[str, Any]) -> dict[tuple[str, str], Any]:
        """Release 0.4 also has the attributes of some objects in attributes, which are followed from now on."""
        found = {}
        for name, value in saved.items():
            owner, _, attribute = name.rpartition(".")
            holder, _, key = owner.rpartition(".")
            helper = vars(self._holders[holder]).get(key) if holder in self._holders else None
            if hasattr(helper, "__dict__") and not isinstance(helper, Module):
                self._attributes.follow({owner: helper})
            found[owner, attribute] = value
        return found


def _joined(found: Mapping[tuple[str, str], Any]) -> dict[str, Any]:
    return {f"{owner}.{attribute}": it for (owner, attribute), it in found.items()}


def _copied(value: Any) -> Any:
    """Return a value without tensors in the rescue's file, which is only mapped and may be removed."""
    return values.mapped(value, torch.clone)
