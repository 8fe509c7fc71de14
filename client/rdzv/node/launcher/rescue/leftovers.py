"""The end of life of rescues whose job has not succeeded. All calls block.

A few launchers of a job renew NAME.job beside each of its trainings. It shows whether the job lives, and what it runs.
Files without one are of an earlier release, and are only named.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.rescue import job, kept
from rdzv.rescue.catalogue.core.owner import course_of
from rdzv.rescue.catalogue.places.folder import HIDDEN, Folder
from rdzv.rescue.files import ended_launches
from rendezvousd.common.text import one_line, size_text
from rendezvousd.common.whole_files import write_whole

RENEW_S = 30.0
DEAD_S = 600.0  # without a renewal
KEPT_DAYS = 30


@dataclass(frozen=True, kw_only=True)
class JobClaim:
    """The content of NAME.job."""

    version: int = 1
    command: str  # a digest, which includes the run id and the scheduler's job if there are any
    trainings: list[str]
    has_left: bool = False  # if the job goes on, another launcher soon takes this back


def renew(claim: JobClaim) -> None:
    for folder in _folders(claim.trainings):
        with suppress(OSError):  # on a full disk, the time alone shows that the job lives
            os.utime(folder.file(".job"))
        with suppress(OSError):
            if _claim_of(folder) != claim:
                write_whole(folder.file(".job"), json.dumps(asdict(claim)).encode())


def of_same_job(training: str) -> dict[str, str]:
    """Return the trainings of the job that has last used this one, each with the uid in its record."""
    claim = _claim_of(Folder(Path(training)))
    names = claim.trainings if claim is not None and training in claim.trainings else [training]
    return {str(it.stem): it.read().get("job", "") for it in _folders(names)}


def is_on_a_mount_point() -> bool:
    """Return whether a job has left rescues at the top of a volume, which may be this job's output folder."""
    rows = (it.split() for it in Path("/proc/self/mounts").read_bytes().splitlines())
    tops = (it[1] for it in rows if it[2] != b"autofs")  # a look would mount these
    paths = (re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), it) for it in tops)
    return any(os.path.isdir(os.path.join(os.fsdecode(it), HIDDEN)) for it in paths)


def describe(trainings: Sequence[str]) -> list[str]:
    """Return the lines about what a job leaves, if anything. The last one has its furthest rescue."""
    used = [str(stem) for stem in job.in_use(map(Path, trainings))]
    if not (sizes := {it: size for it in _folders(used) if (size := it.state_bytes())}):
        return []
    last = list(sizes)[-1]
    lines = [f"{size_text(sum(sizes.values()))} stay in {', '.join({str(it.stem.parent): 0 for it in sizes})}"]
    if last.has_own_state():
        lines[0] += f"; {_how_to_continue(last)}"
    if kept.has_further_aside(last):
        lines.append(f"step {kept.furthest_step(last)} is set aside; {_how_to_continue(kept.aside_of(last))}")
    return list(map(one_line, lines))


def _how_to_continue(folder: Folder) -> str:
    return f"to go on from there, run the command again with --rescue-from={shlex.quote(str(folder.stem))}"


def end_launches(path: str, warn: Callable[[str], None], *, has_succeeded: bool) -> None:
    """Remove the rescues of the launches that `path` lists if the command of `--wrap` has succeeded, or name them."""
    for launch in ended_launches.read(path):
        if has_succeeded:
            launch.remove()
        elif places := launch.places():
            warn(f"the end of a finished launch stays in {', '.join(places)}, so that a requeue need not repeat it")


def is_unused(folder: Folder, job_uid: str) -> bool:
    """Return whether a job was given this interrupted training, as by `--rescue-from`, and has not continued it."""
    record = folder.read()
    is_interrupted = "identity" in record and not record.get("has_ended")
    is_continued = job_uid in (record.get("job"), kept.aside_of(folder).read().get("job"))
    return is_interrupted and not is_continued and bool(folder.state_bytes())


def sweep(claim: JobClaim, *, has_succeeded: bool, spared: Sequence[str] = ()) -> list[str]:
    """Remove the files of dead jobs that this one has passed, or that have expired. Return a line for each removal,
    and one about the others.

    Rule "Saved steps stay": Only the success or a later step of the same training deletes a saved step, apart from the
    limits on age and disk. A run with other settings or another script passes none.
    Why: A command that is repeated by mistake must not cost the steps of its last run.
    Checked in tests/unit/rescue/identity/test_leftovers.py.

    `claim` must just have been renewed, because the time of its file stands for the clock of the file server.
    """
    own = _folders(claim.trainings)
    lines = []
    for place, mine in {it.stem.parent: it for it in own}.items():
        left = 0
        stems = {str(it.with_suffix("")) for it in place.glob("*.json")}.difference(claim.trainings, spared)
        for folder in _folders(sorted(stems)):
            with suppress(OSError):
                size = folder.state_bytes()
                if why := _why_useless(folder, claim, mine, has_succeeded=has_succeeded):
                    folder.remove()
                    lines += [f"the rescue {folder.stem} ({size_text(size)}) is removed: {why}"] if size else []
                else:
                    left += size
        if left:
            lines.append(f"{place} has {size_text(left)} of rescues of other jobs")
    return list(map(one_line, lines))


def _why_useless(folder: Folder, claim: JobClaim, mine: Folder, *, has_succeeded: bool) -> str:
    """Return why the files of another job can go. Empty: they stay. Raises OSError."""
    other = _claim_of(folder)
    if other is None or os.path.lexists(folder.file(".before")):  # that is the script's
        return ""
    age_s = mine.file(".job").stat().st_mtime - folder.file(".job").stat().st_mtime
    if not other.has_left and age_s <= DEAD_S:
        return ""
    if age_s > KEPT_DAYS * 86400:
        return f"no job has used it for {KEPT_DAYS} days"
    same = [it for it in _folders(claim.trainings) if "identity" in it.read() and _course(it) == _course(folder)]
    if other.command != claim.command or not same:
        return ""
    if has_succeeded:
        return "its training has now succeeded"
    reached = max((found.step for found in map(kept.step_in, same) if found is not None), default=0)
    step = kept.furthest_step(folder)
    is_passed = not folder.state_bytes() if step is None else reached > step
    return "this job has saved a later step" if is_passed else ""


def _course(folder: Folder) -> object:
    return course_of(folder.read().get("identity", {}))


def _folders(trainings: Sequence[str]) -> list[Folder]:
    """Another node may name any path, so only a record of ours proves that the files there are rescues."""
    return [it for it in map(Folder, map(Path, trainings)) if it.read()]


def _claim_of(folder: Folder) -> JobClaim | None:
    with suppress(OSError, ValueError, TypeError):
        claim = JobClaim(**json.loads(folder.file(".job").read_bytes()))
        return claim if claim.version == 1 else None
    return None
