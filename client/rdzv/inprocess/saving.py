"""`state.save()` and `state.restore()`: a checkpoint with everything that a recovery inside the process keeps."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from rdzv.api.publishing import publish
from rdzv.api.reporting import phase
from rdzv.inprocess import own
from rdzv.inprocess.group import default_device
from rdzv.inprocess.tracker import Tracker
from rdzv.inprocess.undo import SmallValues
from rdzv.state import generators
from rdzv.state.exchange import Gather
from rdzv.state.nccl import confirm_collectives
from rdzv.state.values import has_state_dict, read_content

FORMAT = "rdzv.State"  # the key of the version
VERSION = 1


def save(tracker: Tracker, path: str | os.PathLike[str]) -> None:
    """See State.save."""
    rank, size, gather = _group(tracker, "save")
    tracker.assume_own_buffers(size)
    with phase("checkpoint"):
        present = SmallValues(tracker.shared(), None)
        if tracker.mark is not None:
            tracker.mark.put_back(tracker.holder)
        try:
            ranks = gather((tracker.copy(), tracker.digests()))
            if rank == 0:
                tracker.lint.compare([digests for _, digests in ranks])
                values = {name: it for name, it in tracker.shared().items() if name not in tracker.remade.names}
                read = {name: read_content(value) for name, value in values.items()}
                saved = _file_of(read, tracker.describe(), [copy for copy, _ in ranks])
                with publish(path) as temporary:
                    torch.save(saved, temporary)
        finally:
            if tracker.mark is not None:
                present.put_back(tracker.holder)
        gather(None)  # the file exists on return, and no collective of the next step waits for it


def _file_of(read: Mapping[str, Any], layout: dict[str, Any], copies: Sequence[Any]) -> dict[str, Any]:
    """Return what the file has. `read`: the contents of the values that all ranks share."""
    values = {name: it for name, it in read.items() if name != "step"}
    return {FORMAT: VERSION, "step": read["step"], "values": values, "layout": layout, "ranks": list(copies)}


class StateSource:
    """A State as an rdzv.state.snapshot.Source. With it, a rescue writes the same file as `save`."""

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker

    def obstacle(self) -> str:
        return "its state has values of state.load()" if self._tracker.remade.names else ""

    def shared_state(self) -> dict[str, Any]:
        if self._tracker.undo is not None:
            raise RuntimeError("rdzv.rescue_point() is called inside world.step(): call it between two steps")
        return self._tracker.shared()

    def rank_state(self) -> dict[str, bytes]:
        self._tracker.assume_own_buffers(dist.get_world_size() if dist.is_initialized() else 1)
        return self._tracker.own.read() | own.random_items(generators.read(), None)

    def record(self) -> Callable[[Mapping[str, Any], Sequence[Any]], dict[str, Any]]:
        describe = self._tracker.record_layout()
        return lambda read, copies: _file_of(read, describe(), copies)


def restore(tracker: Tracker, path: str | os.PathLike[str]) -> int:
    """See State.restore."""
    rank, size, gather = _group(tracker, "restore")
    with phase("checkpoint"):
        step = _read(path, mmap=True)["step"] if os.path.exists(path) else None
        if len(steps := set(gather(step))) > 1:
            found = ", ".join(sorted("no file" if it is None else f"step {it}" for it in steps))
            raise ValueError(f"{path} differs between the ranks ({found}): use a file system that all nodes share")
        if step is None or (step <= tracker.holder["step"] and not tracker.remade.is_loading):
            return 0 if step is None and tracker.remade.is_loading else int(tracker.holder["step"])
        saved = _read(path, mmap=False)
        if missing := sorted(
            it for it in _objects(tracker) - {*saved["values"], *own.part(saved["ranks"][0], own.VALUE)}
        ):
            raise ValueError(f"{path} has no state.{missing[0]}: add this value to the state after restore()")
        tracker.guard.is_whole = False
        tracker.put({**saved["values"], "step": saved["step"]}, saved["layout"], on_all_ranks=True)
        tracker.own.adopt(list(own.part(saved["ranks"][0], own.VALUE)))
        tracker.take_over(saved["ranks"], rank, size)
        tracker.keep_table(saved["ranks"])
        tracker.guard.is_whole = True
        tracker.join_group(tracker.exchange)
    return int(saved["step"])


def _objects(tracker: Tracker) -> set[str]:
    """Return the names of the values that would silently keep their first contents."""
    values = tracker.values()
    return {name for name in values.keys() - tracker.remade.names if has_state_dict(values[name])}


def _read(path: str | os.PathLike[str], *, mmap: bool) -> dict[str, Any]:
    try:
        # A state may have any object that pickle can copy.
        saved = torch.load(os.fspath(path), map_location="cpu", weights_only=False, mmap=mmap)
    except (RuntimeError, pickle.UnpicklingError, EOFError) as error:
        raise ValueError(f"{path} is not a checkpoint of state.save(): {error}") from error
    if not isinstance(saved, dict) or FORMAT not in saved:
        raise ValueError(f"{path} is not a checkpoint of state.save()")
    if saved[FORMAT] > VERSION:
        raise ValueError(
            f"{path} has version {saved[FORMAT]} of the format: upgrade rendezvousd, which reads {VERSION}"
        )
    return saved


def _group(tracker: Tracker, call: str) -> tuple[int, int, Callable[[Any], list[Any]]]:
    """Return the rank, the world size, and a function that all-gathers objects."""
    if tracker.undo is not None:
        raise RuntimeError(f"state.{call}() is called inside world.step(): call it between two steps")
    if dist.is_initialized():
        gather = Gather(default_device(), partial(confirm_collectives, tracker.check))
        return dist.get_rank(), dist.get_world_size(), lambda it: list(map(pickle.loads, gather(pickle.dumps(it))))
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise RuntimeError(f"state.{call}() needs all ranks: call it inside `with world.process_group(...)`")
    return 0, 1, lambda it: [it]
