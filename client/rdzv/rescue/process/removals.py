"""Let a repeated step remove a file that its first pass has removed already.

A script's list of its checkpoints goes back with the saved step, and the disk does not. Its rotation would then fail in
each resumed round.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from rdzv.compat import frames
from rdzv.observer import policy
from rdzv.rescue import launcher_link
from rdzv.rescue.torch_hooks import TorchHooks

LATE_STEPS = 4  # that may follow an interval before its snapshot is whole
GONE = "a repeated step removes a file that is gone already, which counts as no error"
_REMOVING = ((os, "remove"), (os, "unlink"), (Path, "unlink"), (shutil, "rmtree"))


def allow_repeats(stack: ExitStack, step: Callable[[], int | None], last_unsaved: int, saved_state: bytes) -> None:
    """Until `stack` closes, ignore that the script removes a missing file which the last round may have removed.

    That holds up to about the step `last_unsaved`. A lost host costs more steps, so it also holds for a name in the
    `saved_state`. `step` returns the step in progress, or None during the resume.
    """
    excused: set[Path] = set()

    def is_repeat(path: Path) -> bool:
        if path in excused or os.path.lexists(path) or not path.parent.is_dir():
            return False
        return (step() or 0) <= last_unsaved + LATE_STEPS or os.fsencode(path.name) in saved_state

    def remove(stock: Callable[..., None], /, *args: Any, **named: Any) -> None:
        try:
            stock(*args, **named)
        except FileNotFoundError:
            is_of_script = not policy.is_library(frames.module_of(frames.caller(2)))
            if not (is_of_script and args and is_repeat(path := Path(os.fsdecode(args[0])))):
                raise
            excused.add(path)
            launcher_link.say_once(GONE)

    hooks = TorchHooks(stack)
    for owner, name in _REMOVING:
        hooks.replace(owner, name, remove)
