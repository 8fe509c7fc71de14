"""Follow a hand-written loop from one `rdzv.rescue_point()` to the next.

The state is locked from the first update of its weights until the next rescue point. There is no replayed step, because
the script's own code resumes from the file.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from rdzv import reporting, stopping
from rdzv.rescue import launcher
from rdzv.rescue.checks import obstacle_of
from rdzv.rescue.folder import HIDDEN, NOT_SHARED, Folder
from rdzv.rescue.holder import Holder, Rescue
from rdzv.rescue.loop_formats import Format
from rdzv.rescue.writer import Contents
from rdzv.state import exchange, modules, torch_private, updates
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange, RankStates

MEET_S = 30.0  # for all ranks to reach their first rescue point


class Loop:
    """The rescue points of one model. All ranks make the same calls."""

    def __init__(self, target: Path, kind: Format) -> None:
        self._ranks, self.kind = Exchange(), kind
        self._hook: RemovableHandle | None = None
        self._holder: Holder | None = None
        self._table: RankStates | None = None  # of an update that no rescue point has followed yet
        self._steps = self._stop_calls = 0
        self._position: object = None  # at the last of the first two points
        folder = Folder(target.parent / HIDDEN / target.name)
        launcher.send("uses", text=str(folder.stem))
        if obstacle := self._obstacle(target, folder):
            launcher.name_obstacle(obstacle)
            return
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

    def reach(self, target: Path, state: Any, values: dict[str, Any]) -> None:
        """Make the state of this moment the one that a rescue saves."""
        step = self.kind.step(state, values)
        table, self._table, holder = self._table, None, self._holder
        if holder is not None and holder.is_armed:
            try:
                self._offer(holder, target, step, table)
            except Refused as why:
                holder.give_up(str(why))
        reporting.report_step(step)
        if holder is not None and holder.is_armed and table is not None:
            holder.guard.pause()
            self._stop_if_asked(holder)

    def close(self) -> None:
        if self._holder is not None and self._hook is not None:
            self._hook.remove()
            self._holder.close()

    def _offer(self, holder: Holder, target: Path, step: int | None, table: RankStates | None) -> None:
        """Raises Refused."""
        if table is None:  # it only accumulates gradients
            if holder.checks.is_early and holder.has_changed:
                raise Refused("its weights change without the step of a torch optimizer")
            return
        self._steps += 1
        number = self._steps if step is None else step
        for probe, contents in self.kind.offers(table, self._ranks, is_early=holder.checks.is_early):
            rescue = Rescue(step=number, target=target, probe=probe, read=partial(self._checked, target, contents))
            holder.end_update(rescue if self._knows_its_step(step) else None)

    def _knows_its_step(self, step: int | None) -> bool:
        """A script that knows only its epoch would leave out the rest of it. The second point shows that, and raises
        Refused."""
        if self._steps > 2 or (now := self.kind.position()) is None:
            return True
        before, self._position = self._position, now
        if now == before:
            raise Refused("no value of rdzv.rescue_point() counts its steps, so it could not resume at one")
        return before is not None or step is not None

    def _checked(self, target: Path, contents: Callable[[], Contents]) -> Contents:
        if why := self.kind.in_the_way(target):
            raise Refused(why)
        return contents()

    def _stop_if_asked(self, holder: Holder) -> None:
        if stopping.calls() == self._stop_calls:  # otherwise the script asks, and saves by itself
            self._stop_calls += 1
            if stopping.should_stop():
                holder.save_now()
                stopping.leave()

    def _obstacle(self, target: Path, folder: Folder) -> str:
        if launcher.has_joined():
            return launcher.UNEVEN
        if not _all_ranks_come():
            return "not all ranks call rdzv.rescue_point()"
        if exchange.rank() == 0:
            with suppress(OSError):
                folder.write()
        if len(set(self._ranks.values(str(target)))) > 1:
            return "its ranks give different paths to rdzv.rescue_point()"
        own = self.kind.obstacle or obstacle_of(self.kind.model, self.kind.optimizers) or self.kind.in_the_way(target)
        return next(filter(None, self._ranks.values(own or ("" if folder.is_of_this_round() else NOT_SHARED))), "")


_loops: list[Loop] = []


def reach(path: str, state: Any, values: dict[str, Any], format_of: Callable[[Any, dict[str, Any]], Format]) -> None:
    """See rdzv.rescue_point."""
    folder, name = os.path.split(path.rstrip("/"))
    target = Path(os.path.realpath(folder), name)  # a link is replaced, and not the older checkpoint that it names
    if _loops and not _loops[0].kind.take(state, values):
        _loops.pop().close()
    if not _loops:
        with _on_gpu_of(kind := format_of(state, values)):
            _loops.append(Loop(target, kind))
    with _on_gpu_of(_loops[0].kind):
        _loops[0].reach(target, state, values)


def _on_gpu_of(kind: Format) -> torch.cuda.device:
    """A script may move its model to a GPU without `torch.cuda.set_device()`. -1 changes nothing."""
    return torch.cuda.device(
        next((it.device.index for it in islice(kind.model.parameters.values(), 1) if it.is_cuda), -1)
    )


@cache
def _all_ranks_come() -> bool:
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
