"""Find the trainings that a job continues. Each launcher does so at its start, and rank 0 tries again if that fails."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core import entries, index, owner
from rdzv.rescue.storage.core.entries import Answer, Doubt
from rdzv.rescue.storage.core.owner import Kin, Listed, Owner, Seeker
from rdzv.rescue.storage.mover_calls import StoredTraining, key_of
from rdzv.rescue.storage.places import claims, moves, place
from rdzv.rescue.storage.places.disk import Disk
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Damaged, Folder
from rdzv.rescue.storage.places.lineages import Lineage
from rdzv.rescue.worker import job
from rdzv.state.errors import Refused


class Earlier(NamedTuple):
    trainings: list[str]
    is_known_run: bool
    doubts: list[Doubt]
    lines: list[str]
    rows: list[Listed]  # of all run ids


def seeker_of(present: job.Job) -> Seeker:
    """Return a worker's job."""
    return Seeker(
        owner=Owner.of({**present.owner, "job": present.uid}),
        continues=present.continues,
        takes_latest=present.takes_latest,
        is_known_run=present.is_known_run,
        adopted=present.adopted,
        living=present.living,
    )


def kin_of(present: job.Job, stem: Path, record: Mapping[str, Any]) -> Kin:
    """Return what a training is to a worker's job. Rank 0 asks this of each record before it recognises one."""
    is_inside = bool(present.directory) and stem.is_relative_to(present.directory)
    return owner.kin_of(
        seeker_of(present),
        Owner.of(record),
        is_listed=stem in present.trainings,
        is_inside=is_inside,
        is_moved=moves.FORMER in record,
    )


def in_bucket(bucket: str, read: Callable[[], list[StoredTraining]]) -> Answer[list[Listed]]:
    def rows() -> list[Listed]:
        return [Listed(os.fsdecode(row.stem), row.job, row.run, row.renewed_at) for row in read()]

    return place.ask(f"look for the rescues of earlier jobs in {bucket}", rows)


def of_lineage(seeker: Seeker, folders: Sequence[str], bucket: Answer[list[Listed]]) -> Earlier:
    """Return the trainings that a job's lineage leaves to it. Each launcher calls this at its start."""
    lineage = Lineage(seeker.owner, folders)
    answers = [*lineage.read(), bucket]
    doubts = [answer.doubt for answer in answers if answer.doubt is not None]
    index = [row for answer in answers for row in answer.value or ()]
    found = owner.recall(seeker.owner.run, index, is_partial=bool(doubts), living=seeker.living)
    lines = [f"{path} is damaged, so the rescues that it lists may not be found" for path in lineage.damaged]
    lines += [f"this folder is a copy, and the rescue {stem} has not come with it" for stem in lineage.uncopied]
    return Earlier(found.trainings, found.is_known_run, doubts, lines, index)


def with_claims(index: Sequence[Listed]) -> list[Listed]:
    """Return the rows with the signs of life in their folders. A folder that does not answer shows none."""
    claimed: dict[str, float] = {}

    def read() -> None:
        for training in sorted({row.training for row in index} - {""}):
            with suppress(OSError):
                claimed[training] = claims.renewed_at(Folder(Path(training)))

    with suppress(OSError):
        place.within(place.PROBE_S, read)
    return [row._replace(renewed_at=max(row.renewed_at, claimed.get(row.training, 0.0))) for row in index]


def of_named(training: str, say: Callable[[str], None]) -> dict[str, str]:
    """See `owner.adopted`. Raises OSError."""
    claim = claims.claim_of(Folder(Path(training)))
    stems = _with_companions(training, [] if claim is None else claim.trainings)
    records = {stem: record for stem in stems if (record := record_of(Folder(Path(stem)), say))}
    return owner.adopted(training, records, key_of(training))


def _with_companions(training: str, claimed: list[str]) -> list[str]:
    """Return the trainings of a named one's last job. Those of a copy must have come with it."""
    if training in claimed:
        return claimed
    former = [moves.place_of(Path(stem)) for stem in claimed if key_of(stem) == key_of(training)]
    moved = [stem for stem in moves.relocated(claimed, former, moves.place_of(Path(training))) if stem not in claimed]
    return moved if training in moved else [training]


def record_of(folder: Folder, say: Callable[[str], None]) -> dict[str, Any]:
    """Return the index of a training. That of a snapshot stands in for a damaged or missing one. Raises OSError."""
    record = {}
    line = ""
    try:
        record = folder.load()
    except Damaged as why:
        line = f"cannot use {folder.file('.json')}: {why}"
    if index.is_whole(record):
        return record
    training = str(folder.stem)
    in_use = entries.shards_in_use(Disk().entries(training))
    for shard in sorted(in_use, key=lambda shard: (shard.name, 0 in shard.ranks), reverse=True):
        with suppress(Refused):
            found = moves.follow(Files(training).index_in(shard), folder.stem)
            if line:
                say(f"{line}. The copy in the snapshot of step {shard.name.step} replaces it")
            return found
    if line and folder.state_bytes():
        say(f"{line}. So its saved steps are not used")
    return record
