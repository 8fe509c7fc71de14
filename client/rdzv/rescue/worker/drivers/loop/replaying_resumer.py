"""Resume a loop from a rescue of release 0.5. That has the state of an update, so its step is replayed."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from types import SimpleNamespace
from typing import Any

import torch

from rdzv.rescue.observer import Variables
from rdzv.rescue.worker.data.resumable_iterable import Pass
from rdzv.rescue.worker.drivers.loop.position import Began, LoopPosition, SmallState
from rdzv.rescue.worker.drivers.loop.resumer import LoopResumer
from rdzv.rescue.worker.formats.module_lists import ListRestore
from rdzv.state import exchange, generators, plain, values


class ReplayingResumer(LoopResumer):
    """Resumes a loop by making the saved step again.

    After `skip`, the loop also calls `at_update` and `end_body`.
    """

    _calls = -1  # of optimizers in the replayed step; -1: it has not begun

    def restore_epoch(self, variables: Variables, before: SmallState) -> None:
        self._before = before
        self._restore_large()
        self._put_values((began := self._mine("epoch_began"))["values"], began["random"])

    def restore_end(self, number: int, variables: Variables) -> None:
        self._put_values(self._saved.position["start"]["values"])

    def skip(self, present: Pass, variables: Variables) -> None:
        start = self._saved.position["start"]
        self._calls = 0
        self._skip(present, start["position"])
        self._restore_large()
        self._put_values(start["values"], start["position"]["random"], with_loaders=True)
        self._last = present.index + self._saved.position["batches"]["last"] - self.place.index
        states = [it[0] for it in self._saved.shared["scalers"] if it is not None]
        for scaler, state in zip(self._run.state.of_kind(torch.amp.GradScaler).values(), states, strict=False):
            scaler.load_state_dict(state)

    def at_update(self, index: int, *, has_ended: bool) -> None:
        self._calls += has_ended and index >= self._last
        calls = max(self._saved.shared["updates"], 1) * (1 + bool(self._saved.shared["scalers"]))
        if has_ended and 0 < self._calls <= calls:
            self._restore_update()

    def end_body(self, index: int) -> bool:
        """Return whether the replayed step has ended."""
        step = self._saved.shared
        if self._calls < 0 or index < self._last:
            return False
        if not self._calls or not step["updates"]:
            self._restore_update()
        if step["has_ended"] or step["changed"]:
            self._restore_large(is_last=True)
        if step["has_ended"]:
            self._put_values(step["counters"] | ((step["values"] and self._mine("values")) or {}))
            groups = (group for it in self._declared.optimizers for group in it.param_groups)
            for group, settings in zip(groups, values.mapped(step["settings"], torch.clone), strict=False):
                group.update(settings)
        return True

    def _read(self) -> tuple[LoopPosition, Began]:
        step = self._saved.shared
        own = self._saved.position
        place = {name: step[name] for name in ("epoch", "epoch_item", "passes", "span", "start")}
        place |= {"index": own["batches"]["first"], "length": own["batches"]["length"], "earlier": own["earlier"]}
        self.step -= 1
        place |= {"updates": sys.maxsize, "reads_model": True}
        return LoopPosition.of(own | {"place": place}), Began(of_pass=self._mine("pass_began"))

    def _mine(self, name: str) -> Any:
        return self._saved.shared[name][exchange.rank() % self._saved.size]

    @cached_property
    def _restore(self) -> ListRestore:
        declared = self._declared
        self._holder = SimpleNamespace(**declared.models | declared.untrained)
        others = [("state", self._holder)]
        return ListRestore(self._saved, replace(declared.objects(), models={"": declared.model}, others=others))

    def _restore_update(self) -> None:
        self._restore.restore_rank_state()
        self._put_values(self._saved.position["values"])
        self._restore.restore_optimizer()
        self._restore_large()

    def _restore_large(self, *, is_last: bool = False) -> None:
        restore = self._restore
        found = vars(self._declared.state)
        names = [it.removeprefix("state.") for it in restore.tensor_names() if it.count(".") == 1]
        vars(self._holder).update({it: found.get(it) for it in names})
        restore.restore_large(is_last=is_last)
        found.update({it: vars(self._holder)[it] for it in names})

    def _put_values(self, saved: Mapping[str, Any], random: Any = None, *, with_loaders: bool = False) -> None:
        found = vars(self._declared.state)
        device = self._declared.weights[0].device
        for name, (kind, content) in values.mapped(dict(saved), torch.clone).items():
            if kind == "plain":
                found[name] = plain.fill(found.get(name), content, device)
            elif kind == "attributes":
                plain.fill(vars(found[name]), content, device)
            elif with_loaders or not (hasattr(found[name], "__iter__") or hasattr(found[name], "__next__")):
                found[name].load_state_dict(content)
        if random is not None and exchange.rank() < self._saved.size:
            generators.put(random)
