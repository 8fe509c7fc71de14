"""The end of life of rescues whose job has not succeeded. All calls block.

A few launchers of a job renew NAME.job beside each of its trainings. It shows whether the job lives, and what it runs.
Files without one are of an earlier release, and are only named.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from rdzv.rescue.files.folder import HIDDEN, Folder
from rendezvousd.common.text import one_line, size_text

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
                (new := folder.file(f".job-{secrets.token_hex(4)}")).write_text(json.dumps(asdict(claim)))
                new.replace(folder.file(".job"))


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
    """Return the line about what a job leaves, if anything."""
    if not (sizes := {it: size for it in _folders(trainings) if (size := it.state_bytes())}):
        return []
    last = list(sizes)[-1]
    line = f"{size_text(sum(sizes.values()))} stay in {', '.join({str(it.stem.parent): 0 for it in sizes})}"
    if last.has_own_state():
        line += f"; to go on from there, run the command again with --rescue-from={shlex.quote(str(last.stem))}"
    return [one_line(line)]


def sweep(claim: JobClaim, *, has_succeeded: bool, spared: Sequence[str] = ()) -> list[str]:
    """Remove the files of dead jobs that this one has replaced, or that have expired. Return lines about the others.

    `claim` must just have been renewed, because the time of its file stands for the clock of the file server.
    """
    own, lines = _folders(claim.trainings), []
    replaced = [_course(it) for it in own if "identity" in it.read() and (has_succeeded or it.state_bytes())]
    for place, mine in {it.stem.parent: it for it in own}.items():
        left = removed = 0
        stems = {str(it.with_suffix("")) for it in place.glob("*.json")}.difference(claim.trainings, spared)
        for folder in _folders(sorted(stems)):
            with suppress(OSError):
                other = _claim_of(folder)
                age_s = mine.file(".job").stat().st_mtime - folder.file(".job" if other else ".json").stat().st_mtime
                is_dead = other is not None and (other.has_left or age_s > DEAD_S)
                is_replaced = other is not None and other.command == claim.command and _course(folder) in replaced
                is_useless = is_replaced or age_s > KEPT_DAYS * 86400
                if is_dead and is_useless and not os.path.lexists(folder.file(".before")):  # that is the script's
                    removed += folder.state_bytes()
                    folder.remove()
                else:
                    left += folder.state_bytes()
        lines += [f"{size_text(removed)} of replaced or expired rescues are removed from {place}"] * bool(removed)
        lines += [f"{place} has {size_text(left)} of rescues of other jobs"] * bool(left)
    return list(map(one_line, lines))


def _course(folder: Folder) -> object:
    """Return what shapes a training. One command may run different ones, by its environment."""
    identity = folder.read().get("identity", {})
    is_seeded = "seeds" in identity.get("details", ())  # otherwise each job begins with other weights
    return [identity.get(it) for it in ("shapes", "layers", "order", "settings", "details", *["weights"] * is_seeded)]


def _folders(trainings: Sequence[str]) -> list[Folder]:
    """Another node may name any path, so only a record of ours proves that the files there are rescues."""
    return [it for it in map(Folder, map(Path, trainings)) if it.read()]


def _claim_of(folder: Folder) -> JobClaim | None:
    with suppress(OSError, ValueError, TypeError):
        claim = JobClaim(**json.loads(folder.file(".job").read_bytes()))
        return claim if claim.version == 1 else None
    return None
