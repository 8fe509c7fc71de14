"""Collect the large tensors of a step.

They are read later, so they must stay as they are until the next update. Those that are seen to change earlier, like a
queue in the forward pass, are *staged*: copied at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from operator import is_, ne

import torch
from torch import Tensor

from rdzv.compat import torch_private
from rdzv.rescue.observer import GraphPart, Watch
from rdzv.rescue.worker.adapter import Masters
from rdzv.rescue.worker.tensor_keys import MOMENT, OTHER, WEIGHT, Key
from rdzv.state import shards, tensors
from rdzv.state.accelerators import may_pin
from rdzv.state.changes import ElementProbe, Probe, checksums
from rdzv.state.shards import locals_of

UPDATED = (GraphPart.SETTINGS, GraphPart.MOMENTS)
ADDRESS_STEPS = 8  # between two looks at the addresses, while no tensor moves or is replaced
MOVING_STEPS = 16  # between two new addresses of a tensor, up to which it is staged


class LargeState:
    """The large tensors of one training. Only the training thread calls it."""

    def __init__(self, graph: Watch, masters: Masters | None) -> None:
        self._graph, self._masters = graph, masters
        self.trained: set[str] = set()  # the names of the weights
        self.check_masters: Callable[[], object] = bool  # of the last `settled`. On a GPU, the copy's thread calls it
        self._early: set[str] = set()  # these change before the update
        self._overwritten: set[str] = set()  # DDP gives these the same elements again in each forward pass
        self._moves: dict[str, tuple[int, float]] = {}  # the last address, and the step at which it has changed
        self._steps = 0
        self._addresses: list[int] = []
        self._moved: set[str] = set()
        self._sources: tuple[int, list[dict[str, Tensor]]] = -1, []
        self._members: list[object] = []  # the names and tensors of `_large`
        self._large: dict[Key, Tensor] = {}
        self._signs: tuple[object, object] = None, None  # of what `_settled` is made of
        self._settled: tuple[dict[Key, Tensor], ElementProbe] = {}, ElementProbe([])
        self._odd: tuple[object, set[str], list[Key]] = None, set(), []  # the staged and the overwritten ones
        self._next_look = 0  # the step in which `_moving` reads all addresses
        self._staged: dict[str, Tensor] = {}
        self._watched: tuple[dict[str, Tensor], list[int], list[int]] | None = None

    def found(self) -> dict[Key, Tensor]:
        """Return the large tensors themselves, as the last captures have found them."""
        graph, trained = self._graph, self.trained
        *others, moments = sources = [graph.tensors.large, *map(graph.new_large, (GraphPart.OBJECTS, *UPDATED))]
        known, self._sources = self._sources, (graph.tensors.changes, sources)
        if known[0] == graph.tensors.changes and all(map(is_, known[1], sources)):  # a capture changes none in place
            return self._large
        members = list(chain.from_iterable(chain(it, it.values()) for it in sources))
        if len(members) != len(self._members) or not all(map(is_, members, self._members)):
            keyed = {(name, WEIGHT if name in trained else OTHER): it for part in others for name, it in part.items()}
            self._members, self._large = members, keyed | {(name, MOMENT): it for name, it in moments.items()}
            self._next_look = 0
        return self._large

    def settled(self, *, keeps_addresses: bool) -> tuple[dict[Key, Tensor], Probe]:
        """Return the large tensors or their staged copies, and a probe of them. `keeps_addresses`: also stage those
        that steps replace. The same tensors come in the same dictionary. Raises Refused."""
        if self._masters is not None:
            self.check_masters = self._masters.begin_check()
            if not (keeps_addresses and torch.cuda.is_initialized()):
                self.check_masters()
        large = self.found()
        staged = self._early | self._moving(large) if keeps_addresses else self._early
        if self._odd[0] is not large or self._odd[1] != staged | self._overwritten:
            names = staged | self._overwritten
            self._odd = large, names, [key for key in large if key[0] in names]
        odd = {it: self._stage(it[0], large[it]) if it[0] in staged else large[it].data for it in self._odd[2]}
        signs = [(key, it.shape, it.dtype, shards.local_of(it).data_ptr()) for key, it in odd.items()]
        if self._signs[0] is not large or self._signs[1] != signs:
            found = large | odd
            probed = locals_of(it for (name, kind), it in found.items() if kind != MOMENT and name not in staged)
            self._signs, self._settled = (large, signs), (found if odd else large, ElementProbe(probed))
        found, sampler = self._settled
        return found, Probe(sampler.tensors, sampler)

    def stage(self, names: Iterable[str]) -> None:
        self._early.update(names)

    def watch_until_update(self) -> None:
        """Find out, in `before_update`, which large tensors change from now on. This waits for a GPU."""
        found = {name: shards.local_of(it) for (name, kind), it in self.found().items() if kind != MOMENT}
        found = {name: it for name, it in found.items() if name not in self._early and tensors.is_readable(it)}
        self._watched = found, checksums(list(found.values())), torch_private.versions(list(found.values()))

    def before_update(self) -> None:
        if self._watched is not None:
            (found, sums, versions), self._watched = self._watched, None
            present = checksums(list(found.values()))
            are_written = map(ne, versions, torch_private.versions(list(found.values())))
            for name, before, now, is_written in zip(found, sums, present, are_written, strict=True):
                if before != now:
                    self._early.add(name)
                elif is_written:
                    self._overwritten.add(name)

    def _moving(self, found: Mapping[Key, Tensor]) -> set[str]:
        """Return the tensors that have moved twice within MOVING_STEPS. Each move would need a new layout."""
        self._steps += 1
        if self._steps < self._next_look:
            return self._moved
        addresses, self._next_look = list(map(Tensor.data_ptr, locals_of(found.values()))), self._steps + ADDRESS_STEPS
        if addresses != self._addresses:
            self._addresses, self._next_look = addresses, 0
            for (name, _), address in zip(found, addresses, strict=True):
                last, step = self._moves.setdefault(name, (address, -math.inf))
                if last != address:
                    self._moves[name] = address, self._steps
                    self._moved |= {name} if self._steps - step <= MOVING_STEPS else set()
        return self._moved

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _stage(self, name: str, tensor: Tensor) -> Tensor:
        """The copy of a GPU's tensor is in pinned memory of the host, and complete when the stream gets here."""
        copy = self._staged.get(name)
        if copy is None or (copy.shape, copy.dtype) != (tensor.shape, tensor.dtype):
            if shards.is_distributed(tensor):
                copy = torch.empty_like(tensor, requires_grad=False)
            else:
                is_pinned = tensor.is_cuda and may_pin()
                copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=is_pinned)
        self._staged[name] = copy.copy_(tensor, non_blocking=True)
        return copy
