"""`rdzv.rescue_point()`. It imports torch and the rest of rdzv.rescue only under `--rescue`."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

from rdzv.rescue import launcher

if TYPE_CHECKING:
    from rdzv.rescue.loop_formats import Format


def rescue_point(path: str | os.PathLike[str], state: Any = None, /, **values: Any) -> None:
    """Say what a checkpoint of the step that has just finished is. Without `rdzvrun --rescue`, this does nothing.

        rdzv.rescue_point("ckpt.pt", model=model, optimizer=optimizer, step=step + 1)

    All ranks call it in each step, after the optimizer and its scheduler. If the round breaks, one survivor replaces
    `path` with `torch.save` of this dictionary, which has `state_dict()` in place of each value with that method. The
    script's own code resumes from it. So the values must be the same on all ranks.

    With an `rdzv.State` as `state`, the file is that of `state.save(path)`. With an `accelerate.Accelerator`, the
    folder is that of `accelerator.save_state(path)`. `step` is then only for the console.

    Unless the script does these itself, it also reports progress, and in a drain it saves and raises SystemExit(0).
    Raises TypeError if `state` is something else, or if there is no value.
    """
    if launcher.is_open():
        from rdzv.rescue import loop

        loop.reach(os.fspath(path), state, values, _format_of)


def _format_of(state: Any, values: dict[str, Any]) -> Format:
    """Raises TypeError."""
    from rdzv.integrations.accelerate.rescue import OfAccelerator
    from rdzv.rescue.loop_formats import Format, OfState
    from rdzv.state.snapshot import source_of

    if state is None and values:
        return Format(state, values)
    if values.keys() <= {"step"}:
        if isinstance(state, getattr(sys.modules.get("accelerate"), "Accelerator", ())):
            return OfAccelerator(state, values)
        if (source := source_of(state)) is not None:
            return OfState(state, values, source)
    raise TypeError("rdzv.rescue_point() needs values by name, or else an rdzv.State or an Accelerator after its path")
