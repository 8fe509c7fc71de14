"""Find the habits of a script that a recovery cannot repeat exactly, in the first step that shows them."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

import torch

from rdzv.compat import torch_private
from rdzv.inprocess import advice, contents, own
from rdzv.inprocess.copies import Copy
from rdzv.state import generators, modules
from rdzv.state.changes import AUDITED, is_audit
from rdzv.state.generators import States
from rdzv.state.tensors import bytes_of, is_plain, sample
from rdzv.state.values import is_optimizer

HEAVY_BYTES = 1 << 20  # of one rank in one step
HEAVY_STEPS = 3  # in a row. A new permutation for each epoch does no harm
COMPARED = 16  # elements of each parameter

Digests = Callable[[], dict[str, bytes]]


def differing(digests: Sequence[Mapping[str, bytes]]) -> list[str]:
    """Return the names whose digests differ between ranks."""
    return [name for name, first in digests[0].items() if any(it.get(name, first) != first for it in digests)]


def model_digests(values: Mapping[str, Any], changing: Container[int]) -> dict[str, bytes]:
    """Return digests of some elements of each module. Of the buffers, only those count whose id is in `changing`."""
    found = {}
    for name, model in values.items():
        if isinstance(model, torch.nn.Module):
            parameters = filter(is_plain, model.parameters())
            firsts = [bytes_of(it.detach().reshape(-1)[:COMPARED]) for it in parameters]
            found[f"the parameters of state.{name}"] = contents.digest(b"".join(firsts))
            if buffers := [bytes_of(sample(it, AUDITED)) for _, it in model.named_buffers() if id(it) in changing]:
                found[f"the buffers of state.{name}"] = contents.digest(b"".join(buffers))
    return found


class Lint:
    def __init__(self, give: Callable[..., None]) -> None:
        self._give = give
        self.has_late_changes = False  # of this rank's values, between a commit point and the next step
        self._has_begun = False
        self._heavy = 0
        self._gaps_have_collectives = False
        self._gaps = 0  # with a collective, in a row
        self.forget_group()

    def forget_group(self) -> None:
        self._changed: tuple[str, int] | None = None  # the last optimizer of this step, and the collectives until then
        self._at_end: tuple[int, dict[str, bytes]] | None = None  # collectives and digests after the last step
        self._gradients: dict[str, tuple[int, int] | None] = {}

    def begin_step(self, values: Mapping[str, Any]) -> None:
        self._changed, self._gradients = None, _first_gradients(values)
        if not self._has_begun:
            self._has_begun = True
            for name, groups in modules.groups(values).items():
                if any(None in group for group in groups):
                    self._give(advice.UNKNOWN_PARAMETERS, name=name)

    def after_change(self, optimizer: str) -> None:
        self._changed = optimizer, torch_private.collectives()

    def before_another_change(self) -> None:
        if self._changed is not None and self._changed[1] != torch_private.collectives():
            self._give(advice.BETWEEN_OPTIMIZERS, name=self._changed[0])

    def finish_step(self, values: Mapping[str, Any], *, has_changed: bool) -> None:
        if self._changed is not None and self._changed[1] != torch_private.collectives():
            self._give(advice.AFTER_OPTIMIZER, name=self._changed[0])
        self._changed = None
        if not has_changed and not any(isinstance(it, torch.amp.GradScaler) for it in values.values()):
            for name, stamp in _first_gradients(values).items():
                if stamp is not None and stamp != self._gradients.get(name):
                    self._give(advice.ACCUMULATES, name=name)

    def after_step(self, digests: Digests) -> None:
        # If each gap has a collective, some of them show enough.
        looks = self._gaps_have_collectives and is_audit(self._gaps)
        self._at_end = torch_private.collectives(), digests() if looks else {}

    def at_resume_point(self, committed: Copy, items: Copy, states: States, digests: Digests) -> None:
        """`committed`: this rank's values before the optimizers of the last step. The others are the present ones."""
        for name in own.part(committed, own.VALUE):
            if own.items_of(committed, name) != own.items_of(items, name):
                self._give(advice.LATE, what=f"state.{name}")
                self.has_late_changes = True
        if generators.differ(own.part(committed, own.RESUME), states):
            self._give(advice.LATE_DRAWS)
            self.has_late_changes = True
        if committed and committed.get(own.BUFFERS) != items.get(own.BUFFERS):  # DDP sends those of rank 0
            self.has_late_changes = True
        if self._at_end is None or self._at_end[0] == torch_private.collectives():
            self._gaps = 0
        else:
            self._gaps_have_collectives, self._gaps = True, self._gaps + 1
            for name in differing([self._at_end[1], digests()]) if self._at_end[1] else ():
                self._give(advice.AFTER_COLLECTIVE, name=name)
        self._at_end = None

    def weigh(self, before: Copy, after: Copy) -> None:
        """Compare this rank's values before and after a step."""
        changed = {name: len(it) for name, it in after.items() if len(it) >= HEAVY_BYTES and it != before.get(name)}
        changed.pop(own.BUFFERS, None)
        self._heavy = self._heavy + 1 if changed else 0
        if self._heavy == HEAVY_STEPS:
            self._give(advice.HEAVY, name=min(changed).split("/")[1], megabytes=sum(changed.values()) / 1e6)

    def compare(self, digests: Sequence[Mapping[str, bytes]]) -> None:
        """Compare the shared values of all ranks at the same step."""
        for name in differing(digests):
            self._give(advice.DIVERGED, name=name)

    def compare_models(self, digests: Sequence[Mapping[str, bytes]]) -> None:
        """Compare the `model_digests` of all ranks at the same step."""
        for what in differing(digests):
            self._give(advice.DIVERGED_MODEL, what=what)


def _first_gradients(values: Mapping[str, Any]) -> dict[str, tuple[int, int] | None]:
    """Return a stamp of one gradient of each optimizer. None: it has none."""
    found = {}
    for name, value in values.items():
        if is_optimizer(value):
            learning = (it for group in value.param_groups for it in group["params"] if it.requires_grad)
            gradient: Any = getattr(next(learning, None), "grad", None)
            found[name] = torch_private.stamp(gradient) if is_plain(gradient) else None
    return found
