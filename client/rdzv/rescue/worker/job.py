"""What the launcher knows of this worker's job, beyond its round. It needs no torch."""

from __future__ import annotations

import json
import os
import secrets
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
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
    launcher: str  # a job that has none of its earlier launchers is a new submission
    directory: str  # of `--rescue-dir`
    owner: Mapping[str, Any]  # see rdzv.rescue.storage.core.owner for this and the fields of a `Seeker`
    continues: bool  # the scheduler may have run this lineage before
    trainings: tuple[Path, ...]  # the stems that earlier rounds have used
    run_id: str = ""
    command: str = ""  # the script and its arguments, without secrets
    adopted: tuple[str, ...] = ()  # the uids of the jobs that `--rescue-from` continues
    interval_s: float | None = 0.0  # of `--rescue-interval`; None: auto. A launcher before 0.9 expects each step
    write_interval_s: float | None = None  # of `--rescue-write-interval`; None: auto
    is_inexact: bool = False  # `--rescue-inexact`
    budget: float = 1.0  # of `--rescue-budget`
    lacks_memory: bool = False  # the kernel has killed a worker of this node while its slots were full
    is_known_run: bool = False
    living: tuple[str, ...] = ()
    unread_index: tuple[str, ...] = ()  # the folders of the lineage's index, if the launcher could not read all of it
    patience_s: float = 0.0  # see rdzv.rescue.storage.core.waiting
    must_resume: bool = False  # it fails rather than go on without a step that it cannot read
    has_clerk: bool = False  # the mover takes errands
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


def present() -> Job:
    given = json.loads(os.environ.get(worker.RESCUE_JOB) or "{}")
    return Job(
        uid=os.environ.get(worker.JOB_UID, ""),
        launcher=given.get("launcher", ""),
        directory=given.get("dir", ""),
        owner=given.get("owner", given),  # a launcher before release 0.9 has two of its fields
        continues=given.get("continues", False),
        trainings=in_use(map(Path, given.get("trainings", ()))),
        run_id=given.get("run_id") or os.environ.get("TORCHELASTIC_RUN_ID", ""),
        command=given.get("command_line", ""),
        adopted=tuple(given.get("adopted", ())),
        interval_s=given.get("interval_s", 0.0),
        write_interval_s=given.get("write_interval_s"),
        is_inexact=given.get("is_inexact", False),
        budget=given.get("budget", 1.0),
        lacks_memory=given.get("lacks_memory", False),
        is_known_run=given.get("is_known_run", False),
        living=tuple(given.get("living", ())),
        unread_index=tuple(given.get("unread_index", ())),
        patience_s=given.get("patience_s", 0.0),
        must_resume=given.get("must_resume", False),
        has_clerk=given.get("has_clerk", False),
        takes_latest=given.get("takes_latest", False),
        has_new_settings=given.get("has_new_settings", False),
        export=given.get("export", ""),
        is_try=given.get("is_try", False),
        bucket=given.get("bucket", ""),
        round=given.get("round", 0),
        peer=Peer(**given["peer"]) if given.get("peer") else None,
        has_partner=given.get("has_partner", False),
        has_fixed_bandwidth=given.get("has_fixed_bandwidth", False),
        copy_bytes=given.get("copy_bytes", 0),
    )


def in_use(trainings: Iterable[Path]) -> tuple[Path, ...]:
    """Return the stems without those whose place a rescue has taken that was set aside; see places/disk.py."""
    stems = list(trainings)
    replaced = {folder.with_suffix("") for stem in stems for folder in stem.parents if folder.suffix == ASIDE}
    return tuple(stem for stem in stems if stem not in replaced)


def tag_of(launcher: str) -> str:
    """Return seven hex digits for the temporary files of a node's workers. Their launcher removes what they leave."""
    return f"{zlib.crc32(launcher.encode() or secrets.token_bytes()):08x}"[:7]
