"""The lines about the rescues that stay when a job has not succeeded. All calls block."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from rdzv.node import messages
from rdzv.rescue.storage.places import disk
from rdzv.rescue.storage.places.folder import HIDDEN, Folder
from rdzv.rescue.worker import job
from rdzv.rescue.worker.files import ended_launches
from rendezvousd.common.folder_tree import mounts
from rendezvousd.common.text import one_line, size_text

ONLY_LOOKED = "this job has trained no new step, so the saved steps stay"


def is_on_a_mount_point() -> bool:
    """Return whether a job has left rescues at the top of a volume, which may be this job's output folder."""
    tops = (point for point, kind in mounts() if kind != "autofs")  # a look would mount these
    return any(os.path.isdir(os.path.join(it, HIDDEN)) for it in tops)


def describe(trainings: Sequence[str], *, is_job_over: bool = True, has_hint: bool = True) -> list[str]:
    """Return the lines about what a job leaves, if anything. The last one has its furthest rescue.

    `has_hint` is False if the bucket's line names the place to continue from, which new hosts can read too.
    """
    used = [Folder(stem) for stem in job.in_use(map(Path, trainings))]
    if not (sizes := {it: size for it in used if it.read() and (size := it.state_bytes())}):
        return []
    last = list(sizes)[-1]
    lines = [f"{size_text(sum(sizes.values()))} stay in {', '.join({str(it.stem.parent): 0 for it in sizes})}"]
    hint = partial(messages.how_to_continue, is_job_over=is_job_over, is_local=bool(last.read().get("is_local")))
    if has_hint and last.has_own_state():
        lines[0] += f"; {hint(str(last.stem))}"
    if has_hint and disk.has_further_aside(last) and not disk.is_left_aside(last.stem, last.read()):
        lines.append(f"step {disk.furthest_step(last)} is set aside; {hint(str(disk.aside_of(last).stem))}")
    return list(map(one_line, lines))


def end_launches(path: str, warn: Callable[[str], None], *, has_succeeded: bool) -> None:
    """Remove the rescues of the launches that `path` lists if the command of `--wrap` has succeeded, or name them."""
    for launch in ended_launches.read(path):
        if has_succeeded:
            launch.remove()
        elif places := launch.places():
            warn(f"the end of a finished launch stays in {', '.join(places)}, so that a requeue need not repeat it")
