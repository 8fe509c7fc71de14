"""Bring the small records of the job's trainings to the nodes that have their ranks in this round.

A training is recognised by a record on the disk of rank 0, so this comes before any search.
"""

from __future__ import annotations

import itertools
import json
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec import convert, to_builtins

from rdzv.compat.swallowed import suppress
from rdzv.rescue import job, launcher_link
from rdzv.rescue.catalogue import mover_calls
from rdzv.rescue.catalogue.core import choice
from rdzv.rescue.catalogue.core.label import Label
from rdzv.rescue.catalogue.mover_calls import FetchRecords, FetchStoredRecords, RecordsLabel, key_of, keyed
from rdzv.rescue.catalogue.places import privacy, small_files
from rdzv.rescue.catalogue.places.folder import Folder
from rdzv.rescue.check import records
from rdzv.rescue.files import places
from rdzv.rescue.stores.slots import remote
from rdzv.state import exchange
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange
from rendezvousd.common.whole_files import write_whole

_calls = itertools.count()  # of this process


def bring_records(ranks: Exchange) -> None:
    """All ranks call this before they read a training's folder. Only the first call of a round brings any.

    `ranks` gets only values that JSON can hold. Records that cannot be fetched are missing, as without a partner.
    """
    present = job.present()
    stems = {} if next(_calls) else {key_of(str(stem)): stem for stem in present.trainings}
    holdings = remote.survey() if stems else []
    held = [[to_builtins(label), remote.peer_to_fields(found.peer)] for found in holdings for label in found.records]
    with suppress(Refused):
        for fields, sources in ranks.judged(held, _best_records):
            label = convert(fields, RecordsLabel)
            if label.training in stems:
                _from_peers(stems[label.training], label, sources)
    if present.bucket and exchange.rank() == 0:
        for stem in stems.values():
            _record_from_bucket(stem)


def from_bucket(shard: Label) -> None:
    """Restore this rank's own records from beside its shard. Raises Refused and OSError."""
    _restore(Path(shard.training), _stored_with(shard), of_node=False, of_rank=True)


def _best_records(rows: list[Any]) -> list[list[Any]]:
    """Return for each rank the newest records of each training, with the movers that have them."""
    sources: dict[RecordsLabel, list[Any]] = {}
    for fields, peer in (entry for row in rows for entry in row):
        sources.setdefault(convert(fields, RecordsLabel), []).append(peer)
    best: list[dict[str, RecordsLabel]] = [{} for _ in rows]
    for label in sorted(sources, key=lambda label: label.worth):
        for of_rank in best[label.ranks.start : label.ranks.stop]:
            of_rank[label.training] = label
    return [[[to_builtins(label), sources[label]] for label in of_rank.values()] for of_rank in best]


def _from_peers(stem: Path, label: RecordsLabel, sources: list[Any]) -> None:
    """The node that has made these records keeps its files, which may be newer."""
    present = job.present()
    is_foreign = label.launcher != present.launcher
    for peer in sorted(filter(None, map(remote.peer_from_fields, sources)), key=lambda peer: peer != present.peer):
        with suppress(Refused, OSError):
            contents = remote.call(FetchRecords(source=peer, records=label, rank=exchange.rank()))
            _restore(stem, contents, of_node=is_foreign and places.is_first_on_node(), of_rank=is_foreign)
            return


def _record_from_bucket(stem: Path) -> None:
    """Restore the record of a training, unless this disk has that of rank 0.

    Of two equal trainings, the one whose record is newer counts. A file system's own times are too coarse for that.
    """
    if Folder(stem).read().keys() & {"identity", "saved_after"}:
        return
    stored = remote.in_bucket(str(stem))
    newest = choice.newest_complete(stored)
    shards = [shard for shard in stored if 0 in shard.ranks and newest is not None]
    for shard in sorted(shards, key=lambda shard: shard.name, reverse=True):
        try:
            _restore(stem, _stored_with(shard), of_node=True, of_rank=False)
            os.utime(Folder(stem).file(".json"), ns=(time.time_ns(), time.time_ns()))
        except (Refused, OSError) as error:
            launcher_link.not_resumed(f"cannot restore {stem}.json from {job.present().bucket}: {reason(error)}")
        else:
            return


def _stored_with(shard: Label) -> dict[str, bytes]:
    return remote.call(FetchStoredRecords(keyed(shard)), stall_s=mover_calls.TRANSFER_S)


def _restore(stem: Path, contents: Mapping[str, bytes], *, of_node: bool, of_rank: bool) -> None:
    """Take the records of this rank's steps, and write the files of its node, its own, or both. Raises OSError."""
    rank = exchange.rank()
    for ending, content in contents.items():
        is_wanted = of_node if small_files.is_of_node(ending) else of_rank
        if ending == small_files.STEPS.format(rank=rank):
            with suppress(ValueError, TypeError):
                records.add_brought(str(stem), [records.StepRecord(**fields) for fields in json.loads(content)])
        elif is_wanted and small_files.is_needed_by(ending, [rank]):
            privacy.make(stem.parent)
            write_whole(Folder(stem).file(ending), content)
