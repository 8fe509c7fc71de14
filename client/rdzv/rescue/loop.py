"""Follow a hand-written loop from one `rdzv.rescue_point()` to the next.

The state is locked from the first update of its weights until the next rescue point. There is no blank step, because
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
import torch.distributed as dist
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from rdzv import reporting, stopping
from rdzv.rescue import exchange, link
from rdzv.rescue.exchange import Exchange, Table
from rdzv.rescue.folder import HIDDEN, NOT_SHARED, Folder, Refused
from rdzv.rescue.loop_formats import Format, format_of
from rdzv.rescue.replica import Point, Replica, obstacle_of
from rdzv.rescue.writing import Contents

MEET_S = 30.0  # for all ranks to reach their first rescue point


class Loop:
    """The rescue points of one model. All ranks make the same calls."""

    def __init__(self, target: Path, kind: Format) -> None:
        self._ranks, self.kind = Exchange(), kind
        self._hook: RemovableHandle | None = None
        self._replica: Replica | None = None
        self._table: Table | None = None  # of an update that no rescue point has followed yet
        self._steps = self._stop_calls = 0
        self._position: object = None  # at the last of the first two points
        self._has_all_ranks = _all_ranks_come()
        folder = Folder(target.parent / HIDDEN / target.name)
        link.say("uses", text=str(folder.stem))
        if obstacle := self._obstacle(target, folder):
            link.name_obstacle(obstacle)
            return
        self._replica = Replica(folder, kind.model, self._ranks)

        masters = (it for optimizer in kind.optimizers for group in optimizer.param_groups for it in group["params"])
        weights = {*map(id, kind.model.parameters.values()), *map(id, masters)}

        def before_update(optimizer: Optimizer, *_: object) -> None:
            is_ours = any(id(it) in weights for group in optimizer.param_groups for it in group["params"])
            if is_ours and self._replica is not None:  # rank 0 alone may train another model
                with _on_gpu_of(self.kind):
                    self._table = self._replica.begin_update(self.kind.read_own)

        vars(before_update)["_torchdynamo_disable"] = True
        self._hook = register_optimizer_step_pre_hook(before_update)
        self._table = self._replica.begin_update(kind.read_own)  # the first update is behind it

    def reach(self, target: Path, state: Any, values: dict[str, Any]) -> None:
        """Make the state of this moment the one that a rescue saves."""
        step = self.kind.step(state, values)
        table, self._table, replica = self._table, None, self._replica
        if replica is not None and replica.is_armed:
            try:
                self._offer(replica, target, step, table)
            except Refused as why:
                link.name_obstacle(str(why))
                replica.close()
        reporting.report_step(step)
        if replica is not None and replica.is_armed and table is not None:
            replica.pause()
            self._stop_if_asked(replica)

    def close(self) -> None:
        if self._replica is not None and self._hook is not None:
            self._hook.remove()
            self._replica.close()

    def _offer(self, replica: Replica, target: Path, step: int | None, table: Table | None) -> None:
        """Raises Refused."""
        if table is None:  # it only accumulates gradients
            if replica.is_early and replica.has_changed:
                raise Refused("its weights change without the step of a torch optimizer")
            return
        self._steps += 1
        number = self._steps if step is None else step
        for probe, contents in self.kind.points(table, self._ranks, is_early=replica.is_early):
            point = Point(step=number, target=target, probe=probe, contents=partial(self._checked, target, contents))
            replica.end_update(point if self._knows_its_step(step) else None)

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

    def _stop_if_asked(self, replica: Replica) -> None:
        if stopping.calls() == self._stop_calls:  # otherwise the script asks, and saves by itself
            self._stop_calls += 1
            if stopping.should_stop():
                replica.save_now()
                stopping.leave()

    def _obstacle(self, target: Path, folder: Folder) -> str:
        if not self._has_all_ranks:
            return "not all ranks call rdzv.rescue_point()"
        if exchange.rank() == 0:
            with suppress(OSError):
                folder.write()
        if len(set(self._ranks.values(str(target)))) > 1:
            return "its ranks give different paths to rdzv.rescue_point()"
        own = self.kind.obstacle or obstacle_of(self.kind.model, self.kind.optimizers) or self.kind.in_the_way(target)
        return next(filter(None, self._ranks.values(own or ("" if folder.is_of_this_round() else NOT_SHARED))), "")


_loops: list[Loop] = []


def reach(path: str, state: Any, values: dict[str, Any]) -> None:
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
    store, until = dist.distributed_c10d._get_default_store(), time.monotonic() + MEET_S
    if store.add("rdzv/rescue/ranks", 1) == exchange.size():
        store.compare_set("rdzv/rescue/all", "", "yes")
    while not store.check(["rdzv/rescue/all"]) and time.monotonic() < until:
        time.sleep(0.002)
    return bool(store.compare_set("rdzv/rescue/all", "", "no") == b"yes")
