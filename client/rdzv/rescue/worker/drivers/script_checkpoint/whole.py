"""A rescue point whose checkpoint one survivor writes. The state is locked from an update until the next point."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.nn import Module

from rdzv.rescue.storage.places.folder import NO_PLACE, Folder
from rdzv.rescue.worker import first_update, job, launcher_link, messages, sharing
from rdzv.rescue.worker.drivers.script_checkpoint import outbox
from rdzv.rescue.worker.drivers.script_checkpoint.checkpoint import LoopFile
from rdzv.rescue.worker.drivers.script_checkpoint.checks import EarlyChecks, obstacle_of
from rdzv.rescue.worker.drivers.script_checkpoint.continuation import PointCounters
from rdzv.rescue.worker.drivers.script_checkpoint.formats import Format
from rdzv.rescue.worker.files import places, unshared
from rdzv.rescue.worker.files.writer import Contents
from rdzv.rescue.worker.guards.replicas import ReplicaVote
from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.stores.gpu import Gpu
from rdzv.rescue.worker.stores.store import FinishedStep, Store
from rdzv.rescue.worker.stores.survivor.store import SurvivorStore
from rdzv.rescue.worker.tensor_keys import COPIES, WEIGHT
from rdzv.state import exchange, modules, tensors, updates
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange


class WholeCheckpoint:
    """A `ScriptCheckpoint` of driver.py, in one of the formats of formats.py."""

    def __init__(self, kind: Format) -> None:
        self._ranks, self.kind = Exchange(), kind
        self.has_updated = self._has_odd = False
        self.replica: Module | None = kind.model.module
        self._steps = 0
        self._outbox: Folder | None = None  # None: the nodes share a folder
        self._position: object = None  # at the last of the first two points
        self._counted: set[int | None] = set()  # the first two values of its step
        self._weights = {*map(id, kind.model.parameters.values()), *map(id, modules.optimized(kind.optimizers))}

    def take(self, state: Any, values: dict[str, Any]) -> PointCounters | None:
        if not self.kind.take(state, values):
            return None
        position = self.kind.counters(values)
        if (self.has_updated or not self._counted) and len(self._counted) < 2:
            self._counted.add(position.step)
        is_constant = self._steps + self.has_updated > 1 and len(self._counted) == 1  # like a total named `n_steps`
        return replace(position, step=None) if is_constant else position

    def on_device(self) -> torch.cuda.device:
        """A script may move its model to a GPU without `torch.cuda.set_device()`. -1 changes nothing."""
        device = self.kind.model.device
        return torch.cuda.device(device.index if device.type == "cuda" else -1)

    def begin(self, target: Path, position: PointCounters, stack: ExitStack, *, follows: bool) -> Store:
        folder, weights = self._agree(target), self.kind.model.parameters.values()
        launcher_link.send(messages.Uses(str(folder.stem)))
        if self._outbox is not None:
            unshared.compare_steps(position.step, str(target), self._ranks)
        shapes = fingerprints.digest([tuple(it.shape) for it in weights])
        self._file = LoopFile(folder, target, shapes, self._ranks, follows=follows)
        self._checks = EarlyChecks(self.kind.model, self.kind.optimizers, self._ranks)
        size = COPIES * sum(it.nbytes for it in weights if it.requires_grad)
        self._store = SurvivorStore(folder, self._ranks, size, Gpu())
        self._begin_update()  # the first update is behind it
        return self._store

    def before_step(self, optimizer: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        if self._weights.isdisjoint(map(id, modules.optimized([optimizer]))):
            return None  # rank 0 alone may train another model
        return updates.before_step(self._begin_update, optimizer, args, options)

    def save(self, target: Path, position: PointCounters) -> None:
        if self._store.save_now() and self._outbox is not None:  # the writer may be the node that leaves
            outbox.deliver(self._outbox)

    def _begin_update(self) -> None:
        store = self._store
        with self.on_device():
            try:
                if store.is_armed and not store.guard.is_updating:  # a step may have several optimizers
                    self._checks.before_update(None if store.last is None else store.last.probe)
            except Refused as why:
                store.give_up(str(why))
            self._table = store.begin_update(self.kind.rank_state)
        self.has_updated = self._table is not None

    def offer(self, target: Path, position: PointCounters, vote: ReplicaVote | None, *, stops: bool) -> None:
        store, table, self._table, self.has_updated = self._store, self._table, None, False
        if table is None or not store.is_armed:
            if self._checks.is_early and store.last is not None and not store.last.probe.is_unchanged():
                raise Refused("its weights change without the step of a torch optimizer")
            return
        self._steps += 1
        weights = [it for it in map(first_update.first_weights, self.kind.optimizers) if it is not None]
        has_updated = bool(weights) or self._steps > 1
        weights = weights if has_updated else list(map(fingerprints.of_optimizer, self.kind.optimizers))
        facts = self._file.note_step(position, weights, has_updated=has_updated)
        if self._file.is_saved_again(target):
            store.note_checkpoint()
        for probe, contents in self.kind.offers(table, self._ranks, is_early=self._checks.is_early):
            rescue = FinishedStep(
                step=self._steps if position.step is None else position.step,
                target=target,
                probe=probe,
                read=partial(self._checked, target, contents, facts),
                # An odd replica may have written the script's checkpoint of this step, or other disks lack it.
                why_not=str if self._has_odd or self._outbox else partial(self._file.why_not_replace, target, position),
            )
            store.end_update(rescue if self._knows_its_step(position.step) else None)
        if vote is not None:
            found = {(name, WEIGHT): it for name, it in self.kind.model.parameters.items() if it.requires_grad}
            readable = {key: it for key, it in found.items() if tensors.is_readable(it)}
            sharing.compare(readable, self._ranks, per_rank=(), is_apart=False, vote=vote)
            store.is_odd, self._has_odd = exchange.rank() in vote.odd, bool(vote.odd)

    def _knows_its_step(self, step: int | None) -> bool:
        """A script that knows only its epoch would leave out the rest of it. The second point shows that, and raises
        Refused."""
        if self._steps > 2 or (now := self.kind.position()) is None:
            return True
        before, self._position = self._position, now
        if now == before:
            raise Refused("no value of rdzv.rescue_point() counts its steps, so it could not resume at one")
        return before is not None or step is not None

    def _checked(self, target: Path, contents: Callable[[], Contents], facts: dict[str, Any]) -> Contents:
        if why := self.kind.in_the_way(target):
            raise Refused(why)
        weights = list(map(fingerprints.of_optimizer, self.kind.optimizers))
        return replace(contents(), facts=facts | {"weights": weights})

    def _agree(self, target: Path) -> Folder:
        """Return the folder of its files. Raises Refused."""
        own = self.kind.obstacle or obstacle_of(self.kind.model, self.kind.optimizers) or self.kind.in_the_way(target)
        obstacles, paths = zip(*self._ranks.values((own, target)), strict=True)
        if any(obstacles):
            raise Refused(next(filter(None, obstacles)))
        # The rescue is renamed to its path. If nodes have different paths, only a place beside them shows that
        # these are one folder.
        chosen, *others = places.places_of(target.parent)
        is_usable = chosen is not None and len(set(paths)) == 1 and places.is_same_mount(chosen, target.parent)
        if chosen is not None and not is_usable:
            places.name_unusable(chosen, f"a rescue cannot be renamed from there to {target}")
        stems = [it and it / target.name for it in (chosen if is_usable else None, *others)]
        folder = places.agree(self._ranks, stems, takes_rank_0s=False) if len({it.name for it in paths}) == 1 else None
        if folder is not None:
            return folder
        if len(set(paths)) > 1:
            raise Refused("its ranks give different paths to rdzv.rescue_point()")
        if (folder := places.agree_on_own_disks(self._ranks, stems)) is None:
            raise Refused(NO_PLACE)
        folder = outbox.WithOutbox(folder.stem, self._ranks)
        self._outbox = folder.outbox
        if job.present().outbox is None:
            launcher_link.log_on_rank_0(
                "the nodes share no folder, so the next round copies a rescue to each one when the script makes its "
                f"process group. Load {target.name} after that, and save it on each node. A host that dies costs no "
                "more than a worker, unless it has the only copy"
            )
        return folder
