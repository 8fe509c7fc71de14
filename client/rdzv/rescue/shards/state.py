"""What the snapshot of a sharded trainer has beside its shards, and how both are put back."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from rdzv.rescue import fingerprints
from rdzv.rescue.holder import COPIES
from rdzv.rescue.shards import image
from rdzv.rescue.shards.finding import Resumed
from rdzv.rescue.shards.parts import Key, Parts, locals_of
from rdzv.rescue.shards.samples import Constant
from rdzv.rescue.training_state import Framework, SmallState, TrainingState
from rdzv.state import exchange, shards, tensors, values
from rdzv.state.changes import Probe, is_audit
from rdzv.state.errors import Refused
from rdzv.state.modules import ModuleTensors
from rendezvousd.common.text import listed


class ShardedState(TrainingState):
    """Large state in attributes, like an average of the weights, is not copied. It must not change."""

    def __init__(
        self,
        framework: Framework,
        model: ModuleTensors,
        parts: Parts,
        holders: Iterable[tuple[str, object]],
        *,
        replicas: Sequence[int],
        resumed: Resumed | None,
    ) -> None:
        self._parts, self.replicas, self._resumed = parts, replicas, resumed
        self._placing = parts.placing()
        super().__init__(framework, model, parts, holders)
        parts.leave_out(self._left_out)
        self._constant = {name: Constant(it) for name, it in self._not_copied().items()}
        self._reads = 0
        self._changed_marks: dict[str, Any] = {}

    # -------------------------------------------------------------------------------------------------- reading

    def at_begin(self) -> dict[str, str]:
        size, found = exchange.size(), self._large()[0]
        others = {f"{name}.{key}": it for name in self._unchanged for key, it in found[name].parameters.items()}
        return {
            f"{name} (shard 1 of {size})": str(fingerprints.of_all_elements(shards.local_of(it)))
            for name, it in (self._left_out | others).items()
        }

    def state_bytes(self) -> int:
        own: int = sum(it.nbytes for it in locals_of(self._parts.weights.values()))
        return (1 + COPIES) * own * exchange.size() // len(self.replicas)

    def are_weights_finite(self) -> bool:
        with torch.no_grad():
            return all(
                bool(it.sum().isfinite() or it.isfinite().all()) for it in locals_of(self._parts.trained.values())
            )

    def large(self, small: SmallState, *, is_early: bool) -> tuple[Probe, Callable[[], dict[str, Any]]]:
        """The training thread calls the function, which raises Refused."""

        def read() -> dict[str, Any]:
            self._check_constant()
            self._reads += 1
            if is_audit(self._reads):  # they only name what is lost
                marks = self._marks()
                self._changed_marks = {name: it for name, it in marks.items() if self._first_marks.get(name) != it}
            buffers = {name: it.detach().clone() for name, it in self._model.buffers(small=False).items()}
            return {
                "modules": {"": buffers},
                "trained": [name for name, it in self._model.parameters.items() if it.requires_grad],
                "tensors": {},
                "optimizer": {"state": {}, "param_groups": small.settings},
                "states": small.states,
                "ranks": {at: {"buffers": small.buffers} | small.ranks[at] for at in self.replicas},
                "uneven": [],
                "placing": self._placing,
                "marks": self._changed_marks,
            }

        return Probe((), ()), read

    def optimized(self) -> list[Tensor]:
        return []  # the copy is checked when it is used

    def _probe_of(self, module: ModuleTensors) -> Probe:
        return Probe((), ())

    def _marks(self) -> dict[str, Any]:
        return {name: it for name, it in super()._marks().items() if not name.endswith(self._parts.own_attributes)}

    def _not_copied(self) -> dict[str, list[Tensor]]:
        found, others = self._large()
        parts = {
            name: [*it.parameters.values(), *it.buffers(small=False).values()] for name, it in found.items() if name
        }
        parts |= {name: list(tensors.leaves(it)) for name, it in others.items()}
        parts["the frozen model"] = list(self._left_out.values())
        return {name: list(filter(tensors.is_plain, locals_of(it))) for name, it in parts.items()}

    def _check_constant(self) -> None:
        known, now = self._constant, self._not_copied()
        if changed := [name for name, it in now.items() if name not in known or not known[name].holds(it)]:
            raise Refused(f"it changes {listed(changed)}, which the snapshot of a sharded model does not have")

    # ------------------------------------------------------------------------------------------------ restoring

    def put_weights(self, saved: Mapping[str, Mapping[str, Tensor]]) -> None:
        self._model.put(saved[""].items())
        if self._resumed is not None:
            self._fill({(name, ""): it for name, it in self._parts.weights.items()})
            self._parts.refresh()

    def put_optimizer(self, saved: Mapping[str, Any]) -> None:
        assert self._resumed is not None
        own = self._resumed.own
        examples = {key: _example(own, key, self._parts) for key in own.table if key[1]}
        self._fill(self._parts.allot(examples, saved["others"]))
        for group, settings in zip(self._parts.param_groups, saved["optimizer"]["param_groups"], strict=True):
            group.update(values.snapshot(settings))
        for part, state in zip(self._framework.stateful(), saved["states"], strict=True):
            part.load_state_dict(values.snapshot(state))

    def put_large(self, saved: Mapping[str, Any], *, is_last: bool) -> None:
        super().put_large(saved, is_last=is_last)
        if is_last:
            self._resumed = None

    def _fill(self, targets: Mapping[Key, Tensor]) -> None:
        """Raises RuntimeError."""
        assert self._resumed is not None
        try:
            _require_weights(self._resumed, self._parts, self._placing)
            image.fill(targets, self._resumed.images())
        except Refused as why:
            raise RuntimeError(f"rdzv: cannot resume from the snapshot in {self._resumed.files.path}: {why}") from None


def _require_weights(resumed: Resumed, parts: Parts, placing: str) -> None:
    if {key[0] for key in resumed.own.table} != parts.weights.keys():
        raise Refused("it has other weights")
    if resumed.saved.get("placing", "") != placing:
        raise Refused("it has another mesh, or other placements")


def _example(own: image.Image, key: Key, parts: Parts) -> Tensor:
    found, device = own.tensor(key), "cpu" if own.table[key].is_on_cpu else parts.trained[key[0]].device
    return torch.empty((0,) * found.ndim, dtype=found.dtype, device=device)
