"""`rdzv.epochs()`, `rdzv.batches()` and `rdzv.rescue_point()`. They import the rest only under `--rescue`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar

from rdzv.compat import frames

if TYPE_CHECKING:
    from rdzv.declared import State

T = TypeVar("T")


def epochs(state: State, iterable: Iterable[T], /) -> Iterable[T]:
    """Return the epochs of a training. Without `rdzvrun --rescue`, this is `iterable` itself.

        for epoch in rdzv.epochs(state, range(90)):
            for i, batch in rdzv.batches(state, loader):
                ...

    After a failure, it begins with the epoch of the rescue. All ranks call it. Raises TypeError if `state` is no
    `rdzv.State`.
    """
    _require_state(state, "epochs")
    from rdzv.rescue.worker import launcher_link

    if not launcher_link.is_open():
        return iterable
    from rdzv.rescue.worker.drivers.loop import calls

    return calls.Epochs(state, iterable, frames.caller())


def batches(state: State, iterable: Iterable[T], /) -> Iterator[tuple[int, T]]:
    """Return the batches of a training with their indexes. Without `rdzvrun --rescue`, this is `enumerate(iterable)`.

    After a failure, it begins with the batch after a finished step. `state`, the loop's variables and the random state
    of each rank are as they were there. A loop by steps needs no `rdzv.epochs()`, and passes `range(n)` or an endless
    loader.

    All ranks call it. Unless the script does these itself, it also reports progress, and in a drain it saves and raises
    SystemExit(0). Raises TypeError if `state` is no `rdzv.State`.
    """
    _require_state(state, "batches")
    from rdzv.rescue.worker import launcher_link

    if not launcher_link.is_open():
        launcher_link.name_spawned_rank()
        return enumerate(iterable)
    from rdzv.rescue.worker.drivers.loop import calls

    return calls.batches(state, iterable, frames.caller())


def _require_state(state: object, call: str) -> None:
    from rdzv.declared import State

    if not isinstance(state, State):
        raise TypeError(f"rdzv.{call}() needs an rdzv.State as its first argument, got {type(state).__name__}")


def rescue_point(path: str | os.PathLike[str], state: Any = None, /, **values: Any) -> None:
    """Say what a checkpoint of the step that has just finished is. Without `rdzvrun --rescue`, this does nothing.

        rdzv.rescue_point("ckpt.pt", model=model, optimizer=optimizer, step=step + 1)

    All ranks call it in each step, after the optimizer and its scheduler. If the round breaks, one survivor replaces
    `path` with `torch.save` of this dictionary, which has `state_dict()` in place of each value with that method. The
    script's own code resumes from it. So the values must be the same on all ranks.

    With an `rdzv.State` as `state`, the file is that of `state.save(path)`. With an `accelerate.Accelerator`, the
    folder is that of `accelerator.save_state(path)`. `step` is then only for the console.

    For a sharded model, `state` is the dictionary of `dcp.save`, or an Accelerator with FSDP2 or DeepSpeed. Each rank
    then copies its shard in each step, and the next round's `dcp.load` or `load_state` of `path` reads that copy.

    Unless the script does these itself, it also reports progress, and in a drain it saves and raises SystemExit(0).
    Raises TypeError if `state` is something else, or if there is no value.
    """
    from rdzv.rescue.worker import launcher_link

    if not launcher_link.is_open():
        launcher_link.name_spawned_rank()
        return
    from rdzv.rescue.frameworks import points
    from rdzv.rescue.worker.drivers.loop import calls
    from rdzv.rescue.worker.drivers.script_checkpoint import driver

    if calls.is_followed():
        points.name_both_calls()
    elif not launcher_link.is_probe():
        driver.reach(os.fspath(path), state, values, lambda: points.checkpoint_of(state, values))
