"""Follow a hand-written loop from one `rdzv.rescue_point()` to the next.

The state is locked from the first update of its weights until the next rescue point. There is no replayed step, because
the script's own code resumes from the file.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from rdzv import reporting, stopping
from rdzv.rescue import fingerprints, launcher, places, rehearsal
from rdzv.rescue.checks import obstacle_of
from rdzv.rescue.continuation import Position
from rdzv.rescue.folder import NOT_SHARED, Folder
from rdzv.rescue.holder import Holder, Rescue
from rdzv.rescue.loop_file import LoopFile
from rdzv.rescue.loop_formats import Format
from rdzv.rescue.writer import Contents
from rdzv.state import exchange, modules, torch_private, updates
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange, RankStates

MEET_S = 30.0  # for all ranks to reach their first rescue point


class Loop:
    """The rescue points of one model. All ranks make the same calls."""

    def __init__(self, target: Path, kind: Format, *, follows: bool) -> None:
        self._ranks, self.kind = Exchange(), kind
        self._hook: RemovableHandle | None = None
        self._holder: Holder | None = None
        self._table: RankStates | None = None  # of an update that no rescue point has followed yet
        self._steps = self._stop_calls = 0
        self._position: object = None  # at the last of the first two points
        self._counted: set[int | None] = set()  # the first two values of its step
        obstacle, folder = self._agree(target)
        if folder is None:
            launcher.name_obstacle(obstacle)
            return
        launcher.send("uses", text=str(folder.stem))
        shapes = fingerprints.digest([tuple(it.shape) for it in kind.model.parameters.values()])
        self._file = LoopFile(folder, target, shapes, self._ranks, follows=follows)
        self._holder = Holder(folder, kind.model, self._ranks)

        weights = {*map(id, kind.model.parameters.values()), *map(id, modules.optimized(kind.optimizers))}

        def before_update(optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
            if weights.isdisjoint(map(id, modules.optimized([optimizer]))):
                return None  # rank 0 alone may train another model
            return updates.before_step(self._begin_update, optimizer, args, options)

        vars(before_update)["_torchdynamo_disable"] = True
        self._hook = register_optimizer_step_pre_hook(before_update)
        self._begin_update()  # the first update is behind it

    def _begin_update(self) -> None:
        if self._holder is not None:
            with _on_gpu_of(self.kind):
                self._table = self._holder.begin_update(self.kind.rank_state)

    def reach(self, target: Path, values: dict[str, Any]) -> None:
        """Make the state of this moment the one that a rescue saves."""
        position = self.kind.counters(values)
        table, self._table, holder = self._table, None, self._holder
        if table is not None and len(self._counted) < 2:
            self._counted.add(position.step)
        updates = self._steps + (table is not None)
        if updates > 1 and len(self._counted) == 1:  # it has never changed, like a total with the name `n_steps`
            position = replace(position, step=None)
        if holder is not None and holder.is_armed:
            try:
                self._offer(holder, target, position, table)
            except Refused as why:
                holder.give_up(str(why))
        reporting.report_step(position.step)
        if holder is not None and holder.is_armed and table is not None:
            holder.guard.pause()
            self._stop_if_asked(holder)
            rehearsal.after_step(position.step, holder.keep)

    def close(self) -> None:
        if self._holder is not None and self._hook is not None:
            self._hook.remove()
            self._holder.close()

    def _offer(self, holder: Holder, target: Path, position: Position, table: RankStates | None) -> None:
        """Raises Refused."""
        if table is None:  # it only accumulates gradients
            if holder.checks.is_early and holder.has_changed:
                raise Refused("its weights change without the step of a torch optimizer")
            return
        self._steps += 1
        weights = [it for it in map(launcher.first_weights, self.kind.optimizers) if it is not None]
        has_updated = bool(weights) or self._steps > 1
        weights = weights if has_updated else list(map(fingerprints.of_optimizer, self.kind.optimizers))
        facts = self._file.note_step(position, weights, has_updated=has_updated)
        if self._file.is_saved_again(target):
            holder.note_checkpoint()
        for probe, contents in self.kind.offers(table, self._ranks, is_early=holder.checks.is_early):
            rescue = Rescue(
                step=self._steps if position.step is None else position.step,
                target=target,
                probe=probe,
                read=partial(self._checked, target, contents, facts),
                why_not=partial(self._file.why_not_replace, target, position),
            )
            holder.end_update(rescue if self._knows_its_step(position.step) else None)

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
        return replace(
            contents(), facts=facts | {"weights": list(map(fingerprints.of_optimizer, self.kind.optimizers))}
        )

    def _stop_if_asked(self, holder: Holder) -> None:
        if stopping.calls() == self._stop_calls:  # otherwise the script asks, and saves by itself
            self._stop_calls += 1
            if stopping.should_stop():
                holder.save_now()
                stopping.leave()

    def _agree(self, target: Path) -> tuple[str, Folder | None]:
        """Return the folder of its files, or else why it cannot be rescued."""
        if launcher.has_joined():
            return launcher.UNEVEN, None
        if not all_ranks_come():
            return "not all ranks call rdzv.rescue_point()", None
        own = self.kind.obstacle or obstacle_of(self.kind.model, self.kind.optimizers) or self.kind.in_the_way(target)
        obstacles, paths = zip(*self._ranks.values((own, target)), strict=True)
        if any(obstacles):
            return next(filter(None, obstacles)), None
        # The rescue is renamed to its path. If nodes have different paths, only a place beside them shows that
        # these are one folder.
        chosen, *others = places.places_of(target.parent)
        is_usable = chosen is not None and len(set(paths)) == 1 and places.is_same_mount(chosen, target.parent)
        stems = [it and it / target.name for it in (chosen if is_usable else None, *others)]
        folder = places.agree(self._ranks, stems, takes_rank_0s=False) if len({it.name for it in paths}) == 1 else None
        return NOT_SHARED if len(set(paths)) == 1 else "its ranks give different paths to rdzv.rescue_point()", folder


_loops: list[Loop] = []


def target_of(path: str) -> Path:
    folder, name = os.path.split(path.rstrip("/"))
    return Path(os.path.realpath(folder), name)  # a link is replaced, and not the older checkpoint that it names


def reach(target: Path, state: Any, values: dict[str, Any], format_of: Callable[[Any, dict[str, Any]], Format]) -> None:
    """See rdzv.rescue_point."""
    follows = bool(_loops)
    if _loops and not _loops[0].kind.take(state, values):
        _loops.pop().close()
    if not _loops:
        with _on_gpu_of(kind := format_of(state, values)):
            _loops.append(Loop(target, kind, follows=follows))
    with _on_gpu_of(_loops[0].kind):
        _loops[0].reach(target, values)


def _on_gpu_of(kind: Format) -> torch.cuda.device:
    """A script may move its model to a GPU without `torch.cuda.set_device()`. -1 changes nothing."""
    return torch.cuda.device(
        next((it.device.index for it in islice(kind.model.parameters.values(), 1) if it.is_cuda), -1)
    )


@cache
def all_ranks_come() -> bool:
    """Return whether all ranks have a rescue point. A collective of only some would break the training, so this asks
    the store of the process group. The first answer counts for all."""
    if exchange.size() == 1:
        return int(os.environ.get("WORLD_SIZE", "1")) == 1
    store, until = torch_private.default_store(), time.monotonic() + MEET_S
    if store.add("rdzv/rescue/ranks", 1) == exchange.size():
        store.compare_set("rdzv/rescue/all", "", "yes")
    while not store.check(["rdzv/rescue/all"]) and time.monotonic() < until:
        time.sleep(0.002)
    return bool(store.compare_set("rdzv/rescue/all", "", "no") == b"yes")
