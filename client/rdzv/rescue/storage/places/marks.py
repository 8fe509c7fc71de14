"""Which snapshots in a bucket are out of use. Pure. A bucket cannot move files, so empty ones mark them.

KEY/SNAPSHOT/dropped-JOB   this job has set the snapshot aside
KEY/SNAPSHOT/back-JOB      and has failed before it has reached that step again, so it has taken the snapshot back
KEY/SNAPSHOT/dropped-void  the script has gone back on purpose
"""

from __future__ import annotations

import re
from collections.abc import Collection

from rdzv.rescue.storage.core.entries import State

DROPPED = "dropped-"
BACK = "back-"
VOID = "void"


def snapshot_of(name: str) -> str:
    return name.split("/")[1]


def mark_of(state: State, job: str) -> str:
    return {State.IN_USE: BACK + job, State.ASIDE: DROPPED + job, State.VOID: DROPPED + VOID}[state]


def states(names: Collection[str], job: str) -> dict[str, State]:
    """Return the state of each snapshot among the files of one training, as this job sees it."""
    own_marks = {name for name in names if name.endswith(f"/{DROPPED}{job}")}
    found = dict.fromkeys(map(snapshot_of, names), State.VOID)
    found |= dict.fromkeys(map(snapshot_of, _in_use(set(names) - own_marks)), State.ASIDE)
    return found | dict.fromkeys(map(snapshot_of, _in_use(names)), State.IN_USE)


def _in_use(names: Collection[str]) -> list[str]:
    """Return those files of one training from which a job may resume.

    A snapshot that was taken back also hides the earlier steps, which the job has made again in later rounds.
    """
    undone = {name.replace(f"/{BACK}", f"/{DROPPED}") for name in names if f"/{BACK}" in name}
    dropped = {snapshot_of(name) for name in names if f"/{DROPPED}" in name and name not in undone}
    first_step = max((_step_of(name) for name in undone if snapshot_of(name) not in dropped), default=0)
    return [name for name in names if snapshot_of(name) not in dropped and _step_of(name) >= first_step]


def _step_of(name: str) -> int:
    found = re.search(r"-step-(\d{1,18})-", snapshot_of(name))
    return 0 if found is None else int(found[1])
