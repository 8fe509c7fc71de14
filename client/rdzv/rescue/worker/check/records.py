"""The records of a worker's last steps. They are in a file in memory that its launcher holds, so they outlive it."""

from __future__ import annotations

import json
import os
import zlib
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rdzv.api.links.link import inherited
from rdzv.bare.wire import RESCUE_RECORDS
from rdzv.compat.swallowed import suppress

TRAININGS, STEPS, RECORD_BYTES = 251, 4, 4096  # only the pages that are written take memory
CHANGES_BYTES = 4096  # the `changes` follow all records


@dataclass(kw_only=True)
class StepRecord:
    """The batch, loss and gradients of one rank in one step, as a few numbers."""

    training: str  # see `Folder.stem`
    rounds: list[str]  # the uids of its own round, and of the one whose state that has resumed from
    rank: int
    size: int
    step: int
    has_updated: bool = False
    paused_in: int = 0  # the last step that has also saved, evaluated or ended an epoch
    values: dict[str, list[Any]] = field(default_factory=dict)  # sketches by name, in the order of the step
    batches: dict[str, str] = field(default_factory=dict)  # only the records of earlier releases have these
    changes: dict[str, Any] = field(default_factory=dict)  # see rdzv.rescue.worker.check.carried


class Texts(NamedTuple):
    """A record as its file has it."""

    record: bytes
    changes: bytes


_brought: dict[str, list[StepRecord]] = {}  # by training


def of_this_worker() -> int | None:
    """Return the descriptor of the file. None: the launcher has passed none."""
    if (fd := inherited(os.environ.get(RESCUE_RECORDS, ""))) is not None:
        os.set_inheritable(fd, False)
    return fd


def write(fd: int, record: StepRecord, skipped: int = 0) -> None:
    """One call replaces the record, so a kill cannot tear it.

    `skipped`: the earlier steps of its round that have no record. So the file always has the newest records.
    """
    if len(text := json.dumps(vars(record) | {"changes": {}}).encode()) < RECORD_BYTES:
        os.pwrite(fd, text + b"\0", _offset(_place(fd, record.training), record.step - skipped))


def write_changes(fd: int, record: StepRecord, skipped: int = 0) -> None:
    if len(text := json.dumps([_identity(record), record.changes]).encode()) < CHANGES_BYTES:
        os.pwrite(fd, text + b"\0", _offset_of_changes(_place(fd, record.training), record.step - skipped))


def read(training: str) -> list[StepRecord]:
    """Return those of this training that earlier workers have left here, and those of this rank that were brought."""
    fd = of_this_worker()
    found = [*_brought.get(training, ()), *([] if fd is None else read_from(fd, training))]
    return list({(*record.rounds, record.rank, record.step): record for record in found}.values())


def add_brought(training: str, found: list[StepRecord]) -> None:
    """Add records from a mover. They may be of another node, or older than those in the file."""
    _brought[training] = [*found, *_brought.get(training, ())]


def forget_brought(training: str) -> None:
    _brought.pop(training, None)


def read_from(fd: int, training: str) -> list[StepRecord]:
    found = map(parse, texts_in(fd, training))
    return [record for record in found if record is not None and record.training == training]


def texts_in(fd: int, training: str) -> list[Texts]:
    """Return what the places of this training have. In a full file, they may be those of another one."""
    with suppress(OSError):
        place = _place(fd, training)
        steps = _texts_at(fd, _offset(place, 0), RECORD_BYTES)
        changes = _texts_at(fd, _offset_of_changes(place, 0), CHANGES_BYTES)
        return list(map(Texts, steps, changes))
    return []


def parse(texts: Texts) -> StepRecord | None:
    """Return None for an empty or damaged record."""
    record = None
    with suppress(ValueError, TypeError):
        record = StepRecord(**json.loads(texts.record))
        identity, changes = json.loads(texts.changes)
        if identity == _identity(record):
            record.changes = changes
    return record


def _texts_at(fd: int, offset: int, size: int) -> list[bytes]:
    data = os.pread(fd, STEPS * size, offset)
    return [data[at : at + size].partition(b"\0")[0] for at in range(0, STEPS * size, size)]


def _identity(record: StepRecord) -> list[object]:
    return [record.training, record.rounds, record.step]


def _offset_of_changes(place: int, step: int) -> int:
    return TRAININGS * STEPS * RECORD_BYTES + _offset(place, step) // RECORD_BYTES * CHANGES_BYTES


def _offset(place: int, step: int) -> int:
    return (place * STEPS + step % STEPS) * RECORD_BYTES


def _place(fd: int, training: str) -> int:
    """Return the first place from that of its checksum on that has its records, or none.

    In a full file, a new training replaces the records of an earlier one.
    """
    first = zlib.crc32(os.fsencode(training)) % TRAININGS
    head = json.dumps({"training": training}).removesuffix("}").encode()  # each of its records begins with this
    for distance in range(TRAININGS):
        place = (first + distance) % TRAININGS
        heads = [os.pread(fd, len(head), _offset(place, step)) for step in range(STEPS)]
        if head in heads or not any(found.startswith(b"{") for found in heads):
            return place
    return first
