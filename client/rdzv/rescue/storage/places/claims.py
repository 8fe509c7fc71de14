"""NAME.job shows whether the job of a training lives, and what it runs. A few of its launchers renew it."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.storage.places.place import ABSENT
from rendezvousd.common.whole_files import write_whole


@dataclass(frozen=True, kw_only=True)
class JobClaim:
    """The content of NAME.job."""

    version: int = 1
    command: str  # see `Owner`
    trainings: list[str]
    has_left: bool = False  # if the job goes on, another launcher soon takes this back


def renew(folder: Folder, claim: JobClaim) -> None:
    with suppress(OSError):  # on a full disk, the time alone shows that the job lives
        os.utime(folder.file(".job"))
    with suppress(OSError):
        if claim_of(folder) != claim:
            write_whole(folder.file(".job"), json.dumps(asdict(claim)).encode())


def claim_of(folder: Folder) -> JobClaim | None:
    """Return None if the training has no claim that can be read. Raises OSError."""
    with suppress(*ABSENT, ValueError, TypeError):
        claim = JobClaim(**json.loads(folder.file(".job").read_bytes()))
        return claim if claim.version == 1 else None
    return None


def renewed_at(folder: Folder) -> float:
    """See `Listed.renewed_at`. Raises OSError."""
    claim = claim_of(folder)
    return 0.0 if claim is None or claim.has_left else folder.file(".job").stat().st_mtime
