"""Put back a rescue of release 0.4 or 0.5, or a snapshot of 0.5. They list modules, attributes and `state_dict()`s."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.adapter import Objects
from rdzv.rescue.worker.capture.training_state import TrainingState
from rdzv.rescue.worker.restore import Restore, ResumedStep
from rdzv.rescue.worker.stores.slots import image
from rdzv.rescue.worker.stores.slots.finding import Resumed
from rdzv.state import exchange, generators, modules, plain, shards, tensors, values
from rdzv.state import layer_attributes as attributes
from rdzv.state.modules import ModuleTensors
from rendezvousd.common.text import listed


def restore_of(saved: ResumedStep, state: TrainingState) -> Restore | ListRestore:
    """Return the restore that knows the format of a saved step."""
    return ListRestore(saved, state.objects) if saved.has_old_format else Restore(saved, state)


class ListRestore:
    """Puts an old rescue into the objects of a training.

    Has the methods of rdzv.rescue.worker.restore.Restore that a replayed step calls. `objects` has one model.
    """

    def __init__(self, saved: ResumedStep, objects: Objects) -> None:
        self._saved, self._fields, self._objects = saved, saved.whole, objects
        self._model = ModuleTensors(next(iter(objects.models.values())))
        self._owners: dict[str, Any] = {f"model.{name}".rstrip("."): it for name, it in self._model.layers.items()}
        for name, it in objects.others:
            while name in self._owners:
                name += "'"
            self._owners[name] = it
        self._lost: set[str] = set(self._fields["uneven"])

    def tensor_names(self) -> list[str]:
        """Return the paths of the large tensors that were attributes, such as `state.average`."""
        return list(self._fields["tensors"])

    def restore_weights(self) -> None:
        self._model.put(self._fields["modules"][""].items())
        if (snapshot := self._saved.snapshot) is not None:
            weights = self._weights()
            image.fill({key: weights[key[0]] for key in snapshot.own.table if not key[1]}, snapshot.images())
            if self._objects.masters is not None:
                self._objects.masters.refresh()

    def restore_rank_state(self) -> None:
        row, modes = self._saved.stored_row, self._model.modes()
        self._put_modules({name: tensors.unpack(it) for name, it in row["buffers"].items()})
        if len(row["modes"]) == len(modes.training):
            replace(modes, training=row["modes"]).put_back()
        self._put_attributes(row["attributes"] | row.get("layers", {}))
        if exchange.rank() < self._saved.size:
            generators.put(row["random"])

    def restore_optimizer(self) -> None:
        saved, optimizers = values.mapped(self._fields["optimizer"], torch.clone), self._objects.optimizers
        if (snapshot := self._saved.snapshot) is not None:
            self._put_moments(snapshot)
            present = (it for one in optimizers for it in one.param_groups)
            for group, it in zip(present, saved["param_groups"], strict=True):
                group.update(it)
        elif "parts" in saved:
            groups = iter(saved["param_groups"])
            for at, (optimizer, rest) in enumerate(zip(optimizers, saved["parts"], strict=True)):
                state = {number: it for (owner, number), it in saved["state"].items() if owner == at}
                own = [next(groups) for _ in range(rest["param_groups"])]
                optimizer.load_state_dict(rest | {"state": state, "param_groups": own})
        else:
            with suppress(KeyError):  # a callback may have changed the groups
                found = [[self._model.parameters[name] for name in it] for it in self._fields["groups"]]
                modules.regroup(optimizers[0], found)
            optimizers[0].state.clear()  # or it would exist twice
            optimizers[0].load_state_dict(saved)
        for part, state in zip(self._objects.stateful, self._fields["states"], strict=True):
            part.load_state_dict(values.mapped(state, torch.clone))

    def restore_large(self, *, is_last: bool) -> None:
        lost = set(self._lost)
        self._put_attributes(self._fields["tensors"])
        self._put_modules({name: it for name, it in self._fields["modules"].items() if name})
        self.restore_weights()
        if not is_last:
            self._lost = lost  # a hook may still make them
            return
        for name, parameter in self._model.parameters.items():
            parameter.requires_grad_(name in self._fields["trained"])
        if names := sorted(self._lost | self._fields.get("marks", {}).keys()):
            launcher_link.log_on_rank_0(f"the rescue is of an earlier release, and may lack changes of {listed(names)}")

    def _find(self, name: str) -> Any:
        owner, _, key = name.rpartition(".")
        return self._owners[name] if name in self._owners else getattr(owner and self._find(owner), key, None)

    def _put_modules(self, saved: Mapping[str, Mapping[str, Tensor]]) -> None:
        for name, found in saved.items():
            if isinstance(module := self._find(name or "model"), Module):
                ModuleTensors(module).put(found.items())
            elif found:
                self._lost.add(name)

    def _put_attributes(self, saved: Mapping[str, Any]) -> None:
        for name, value in saved.items():
            owner, _, key = name.rpartition(".")
            try:
                place = vars(self._find(owner))
                place[key] = attributes.fill(place.get(key), value, self._model.device)
            except (plain.Unfit, TypeError):
                log_swallowed()
                self._lost.add(name)

    def _weights(self) -> dict[str, Tensor]:
        own = self._model.parameters
        found = {name: it if shards.is_distributed(it) else shards.local_of(it) for name, it in own.items()}
        masters = [] if self._objects.masters is None else self._objects.masters.tensors()
        found |= {f"optimizer.{at}": it for at, it in enumerate(modules.optimized(self._objects.optimizers))}
        return found | {f"partition {at}": it for at, it in enumerate(masters)}

    def _put_moments(self, snapshot: Resumed) -> None:
        optimizers, weights, made = list(map(modules.innermost, self._objects.optimizers)), self._weights(), {}
        owners = {id(weight): it for it in optimizers for weight in modules.optimized([it])}
        for it in optimizers:
            it.state.clear()
        for (name, key), entry in snapshot.own.table.items():
            weight, dtype = weights[name], getattr(torch, entry.dtype)
            if key and (entry.shape or (not weight.ndim and key != "step")):
                made[name, key] = torch.empty_like(weight, dtype=dtype, requires_grad=False)
            elif key:
                made[name, key] = torch.empty((), dtype=dtype, device="cpu" if entry.is_on_cpu else weight.device)
        image.fill(made, snapshot.images())
        for (name, key), value in (made | self._fields["others"]).items():
            owners.get(id(weights[name]), optimizers[0]).state[weights[name]][key] = value
