"""`rdzv.rescue_point()`. It imports torch and the rest of this package only under `--rescue`."""

from __future__ import annotations

import os
from typing import Any

from rdzv.rescue import link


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
    if link.is_open():
        from rdzv.rescue import loop

        loop.reach(os.fspath(path), state, values)
