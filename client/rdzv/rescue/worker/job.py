"""What the launcher knows of this worker's job, beyond its round. It needs no torch."""

from __future__ import annotations

import json
import os
import secrets
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from rdzv.api import worker
from rendezvousd.common.partners import Peer

ASIDE = ".aside"  # ends the name of the folder with a training's rescue that was set aside
POINTS = "points-"  # begins the name of the stem of a sharded loop with `rdzv.rescue_point()`
OUTBOX = f"{POINTS}outbox-"  # the same for rdzv.rescue.worker.drivers.script_checkpoint.outbox


@dataclass(frozen=True, kw_only=True)
class Job:
    uid: str
    launcher: str = ""  # a job that has none of its earlier launchers is a new submission
    directory: str  # of `--rescue-dir`
    owner: Mapping[str, Any] = field(default_factory=dict)  # this and the fields of a `Seeker`: see core/owner.py
    continues: bool = False  # the scheduler may have run this lineage before
    trainings: tuple[Path, ...]  # the stems that earlier rounds have used
    run_id: str = ""
    command: str = ""  # the script and its arguments, without secrets
    adopted: tuple[str, ...] = ()  # the uids of the jobs that `--rescue-from` continues
    interval_s: float | None = 0.0  # of `--rescue-interval`; None: auto
    write_interval_s: float | None = None  # of `--rescue-write-interval`; None: auto
    is_inexact: bool = False  # `--rescue-inexact`
    budget: float = 1.0  # of `--rescue-budget`
    lacks_memory: bool = False  # the kernel has killed a worker of this node while its slots were full
    is_known_run: bool = False
    living: tuple[str, ...] = ()
    unread_index: tuple[str, ...] = ()  # the folders of the lineage's index, if the launcher could not read all of it
    patience_s: float = 0.0  # see rdzv.rescue.storage.core.waiting
    must_resume: bool = False  # it fails rather than go on without a step that it cannot read
    takes_latest: bool = False  # `--rescue-from=latest`
    has_new_settings: bool = False  # `--rescue-settings=new`
    export: str = ""  # the folder of `--rescue-export`
    is_try: bool = False  # of an outage, so a failure of this round costs the job nothing
    bucket: str = ""  # takes the snapshots in the place of the folder; see rdzv.rescue.storage.mover
    round: int = 0
    peer: Peer | None = None  # this node's mover, if the other nodes of this round can fetch from it
    has_partner: bool = False
    has_fixed_bandwidth: bool = False  # by `--rescue-bandwidth`
    copy_bytes: int = 0  # that the mover had of other nodes' shards when this worker started

    @property
    def branches(self) -> bool:
        """Whether the job only reads the training of `--rescue-from`; see rdzv.rescue.worker.branching."""
        return self.has_new_settings or bool(self.export)

    @property
    def points(self) -> Path | None:
        return next((it for it in self.trainings if it.name.startswith(POINTS) and it != self.outbox), None)

    @property
    def outbox(self) -> Path | None:
        return next((it for it in self.trainings if it.name.startswith(OUTBOX)), None)


_FIELDS = frozenset(it.name for it in fields(Job))


def present() -> Job:
    given = json.loads(os.environ.get(worker.RESCUE_JOB) or "{}")
    found = {name: value for name, value in given.items() if name in _FIELDS}
    found |= {name: tuple(found.get(name, ())) for name in ("adopted", "living", "unread_index")}
    found |= {
        "uid": os.environ.get(worker.JOB_UID, ""),
        "directory": given.get("dir", ""),
        "trainings": in_use(map(Path, given.get("trainings", ()))),
        "run_id": given.get("run_id") or os.environ.get("TORCHELASTIC_RUN_ID", ""),
        "command": given.get("command_line", ""),
        "peer": Peer(**given["peer"]) if given.get("peer") else None,
    }
    return Job(**found)


def in_use(trainings: Iterable[Path]) -> tuple[Path, ...]:
    """Return the stems without those whose place a rescue has taken that was set aside; see places/disk.py."""
    stems = list(trainings)
    replaced = {folder.with_suffix("") for stem in stems for folder in stem.parents if folder.suffix == ASIDE}
    return tuple(stem for stem in stems if stem not in replaced)


def tag_of(launcher: str) -> str:
    """Return seven hex digits for the temporary files of a node's workers. Their launcher removes what they leave."""
    return f"{zlib.crc32(launcher.encode() or secrets.token_bytes()):08x}"[:7]
