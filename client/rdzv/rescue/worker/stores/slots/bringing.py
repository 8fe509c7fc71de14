"""Bring the indexes of the job's trainings to rank 0, and the records for the check of a resume to their ranks."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from msgspec import convert, to_builtins

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import mover_calls, recalling
from rdzv.rescue.storage.core import choice, index
from rdzv.rescue.storage.core.choice import Offered
from rdzv.rescue.storage.core.entries import Answer, Doubt
from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.storage.mover_calls import FetchRecords, FetchStoredRecords, Holding, RecordsLabel, key_of, keyed
from rdzv.rescue.storage.places import moves, slots
from rdzv.rescue.storage.places.body import Body
from rdzv.rescue.storage.places.bundle import DOUBTS, STEPS
from rdzv.rescue.storage.places.folder import Folder, parse
from rdzv.rescue.storage.places.place import ask
from rdzv.rescue.worker import job
from rdzv.rescue.worker.check import records
from rdzv.rescue.worker.files import places
from rdzv.rescue.worker.files.places import Absent
from rdzv.rescue.worker.launcher_link import log
from rdzv.rescue.worker.stores.slots import remote
from rdzv.state import exchange, meanwhile
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange

indexes: dict[Path, dict[str, Any]] = {}  # on rank 0: the newest that this round has found of each training
beside_shards: dict[str, dict[str, bytes]] = {}  # by training and ending; see rdzv.rescue.worker.formats.side_files


def bring(ranks: Exchange, trainings: Sequence[Path], away: Absent) -> list[Doubt]:
    """Fill `indexes`, and return on rank 0 what may hide one. All ranks call this before a search. It writes nothing.

    `ranks` gets only values that JSON can hold.
    """
    stems = list(map(Path, ranks.of_rank_0([str(stem) for stem in trainings if stem not in indexes])))
    if not stems:
        return []
    with meanwhile.voting(ranks.any):
        holdings = remote.survey()
        answers = [_copies_here(stem, holdings, away) for stem in stems]
    own = [index.newest(answer.value or {} for answer in row) for row in answers]
    sends = ranks.judged(list(map(index.recency, own)), _holders_of_newest)
    sent: list[Any] = [[number, own[number]] for number in sends]
    doubts: list[Doubt] = []
    for number, found in ranks.judged(sent, lambda rows: [list(chain(*rows))] + [[]] * (len(rows) - 1)):
        if index.is_whole(found):
            indexes[stems[number]] = moves.follow(found, stems[number])
        else:
            doubts += filter(None, (answer.doubt for answer in answers[number]))
    _from_peers(ranks, stems, holdings)
    return doubts


def take(training: str, contents: dict[str, bytes]) -> None:
    """Keep the records that have come with a saved step."""
    kept = beside_shards.setdefault(training, {})
    doubts = doubts_about(training) + contents.get(DOUBTS, b"")  # a mover may have later ones than the bucket
    kept.update({**contents, DOUBTS: doubts})
    with suppress(KeyError, ValueError, TypeError):
        found = json.loads(contents[STEPS.format(rank=exchange.rank())])
        records.add_brought(training, [records.StepRecord(**fields) for fields in found])


def doubts_about(training: str) -> bytes:
    """Return the lines of NAME.doubts that this rank has got with its records."""
    return beside_shards.get(training, {}).get(DOUBTS, b"")


def beside_rescue(folder: Folder) -> None:
    """Take the records of steps that an earlier job has left beside a survivor's file."""
    ending = STEPS.format(rank=exchange.rank())
    with suppress(OSError):
        take(str(folder.stem), {ending: folder.file(ending).read_bytes()})


def stored_with(shard: Label) -> dict[str, bytes]:
    """Return the records beside a shard in the bucket. Raises Refused."""
    return remote.call(FetchStoredRecords(keyed(shard)), stall_s=mover_calls.TRANSFER_S)


def _copies_here(stem: Path, holdings: Sequence[Holding], away: Absent) -> list[Answer[dict[str, Any]]]:
    """Read an index from this rank's folder, slots and mover. Rank 0 asks the bucket if these have none."""
    key = key_of(str(stem))
    doing = f"read the index of {stem}"
    found = []
    if places.is_first_on_node():
        found.append(away.ask(stem, partial(recalling.record_of, Folder(stem), log.debug)))
    held = [Body.in_file(slot.fd, shard) for slot in slots.of_this_worker() if (shard := slot.label())]
    found += [ask(doing, body.index) for body in held if key_of(body.label.training) == key]
    offers = [Offered(shard, holding.peer) for holding in holdings for shard in holding.shards]
    if offers := [offer for offer in offers if offer.shard.training == key and 0 in offer.shard.ranks]:
        newest = max(offers, key=lambda offer: offer.shard.name)
        found.append(ask(doing, lambda: remote.FetchedImage(newest, is_whole=False).body().index()))
    if exchange.rank() == 0 and not any(index.is_whole(answer.value or {}) for answer in found):
        found += _in_bucket(stem)
    return found


def _in_bucket(stem: Path) -> Iterator[Answer[dict[str, Any]]]:
    def read(shard: Label) -> dict[str, Any]:
        return parse(stored_with(shard).get(".json", b""))

    stored = remote.in_bucket(str(stem))
    yield Answer(doubt=stored.doubt)
    shards = stored.value if stored.value and choice.newest_complete(stored.value) else []
    for shard in sorted((shard for shard in shards if 0 in shard.ranks), key=lambda shard: shard.name, reverse=True):
        yield (answer := ask(f"read the index of {stem} in {job.present().bucket}", partial(read, shard)))
        if answer.value:
            return


def _holders_of_newest(rows: list[Any]) -> list[list[int]]:
    """Return for each rank the numbers of the indexes that it sends."""
    holders = [column.index(max(column)) for column in zip(*rows, strict=True)]
    return [[number for number, holder in enumerate(holders) if holder == rank] for rank in range(len(rows))]


def _from_peers(ranks: Exchange, stems: Sequence[Path], holdings: Sequence[Holding]) -> None:
    trainings = {key_of(str(stem)): str(stem) for stem in stems}
    held = [[to_builtins(label), remote.peer_to_fields(found.peer)] for found in holdings for label in found.records]
    best = []
    with suppress(Refused):
        best = ranks.judged(held, _best_records)
    with meanwhile.voting(ranks.any):
        for fields, sources in best:
            label = convert(fields, RecordsLabel)
            peers = filter(None, map(remote.peer_from_fields, sources)) if label.training in trainings else ()
            for peer in sorted(peers, key=lambda peer: peer != job.present().peer):
                with suppress(Refused):  # the resume then prints that it is not checked
                    request = FetchRecords(source=peer, records=label, rank=exchange.rank())
                    take(trainings[label.training], remote.call(request))
                    break


def _best_records(rows: list[Any]) -> list[list[Any]]:
    """Return for each rank the newest records of each training, with the movers that have them."""
    sources: dict[RecordsLabel, list[Any]] = {}
    for fields, peer in (entry for row in rows for entry in row):
        sources.setdefault(convert(fields, RecordsLabel), []).append(peer)
    best: list[dict[str, RecordsLabel]] = [{} for _ in rows]
    for label in sorted(sources, key=lambda label: label.round):
        for of_rank in best[label.ranks.start : label.ranks.stop]:
            of_rank[label.training] = label
    return [[[to_builtins(label), sources[label]] for label in of_rank.values()] for of_rank in best]
