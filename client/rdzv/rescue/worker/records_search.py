"""Collect the records of the trainings that a new one could continue, from all places that answer."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import mover_calls, posting, recalling
from rdzv.rescue.storage.core import entries, index
from rdzv.rescue.storage.core.entries import Answer, Doubt
from rdzv.rescue.storage.core.owner import Kin, Listed
from rdzv.rescue.storage.core.recognition import Identity, Known
from rdzv.rescue.storage.places import disk, place
from rdzv.rescue.storage.places.folder import Folder, stamp_of, stems_in
from rdzv.rescue.worker import job
from rdzv.rescue.worker.files import places
from rdzv.rescue.worker.files.places import Absent
from rdzv.rescue.worker.stores.slots import bringing, remote
from rdzv.state import exchange, meanwhile
from rdzv.state.exchange import Exchange


@dataclass(kw_only=True)
class Records:
    """The result of a search on one rank. Only rank 0 has any records."""

    present: job.Job  # with the trainings that its launcher could not list
    away: Absent
    by_stem: dict[Path, dict[str, Any]] = field(default_factory=dict)
    own_places: set[Path] = field(default_factory=set)  # those of the training's output folder
    old_names: dict[Path, str] = field(default_factory=dict)  # of output folders; see `places.copied_along`
    doubts: list[Doubt] = field(default_factory=list)

    def places_of(self, output: Path) -> list[Path | None]:
        return places.places_of(output, self.away, old_name=self.old_names.get(output, ""))

    def kin_of(self, stem: Path) -> Kin:
        return recalling.kin_of(self.present, stem, self.by_stem[stem])

    def is_named(self, stem: Path) -> bool:
        return mover_calls.key_of(str(stem)) == self.present.owner.get("named")

    def known(self, launchers: Collection[str]) -> list[Known]:
        """Return the records as the core needs them. `launchers`: those of this round."""
        found = []
        for stem in self.by_stem:
            with suppress(KeyError, TypeError):  # it has no identity, like that of a rescue point
                found.append(self._known(stem, launchers))
        if any(known.is_blind and known.is_of_this_job and not known.is_begun for known in found):
            return [
                replace(known, step=self._step(Path(known.name))) if known.is_of_this_job else known for known in found
            ]
        return found

    def _known(self, stem: Path, launchers: Collection[str]) -> Known:
        record = self.by_stem[stem]
        folder = self.away.folder(stem)
        kin = self.kin_of(stem)
        has_file = os.path.exists(folder.file(".pt"))
        return Known(
            name=str(stem),
            identity=Identity.of(record),
            is_of_this_job=kin.goes_on,
            is_of_this_submission=not set(launchers).isdisjoint(record["launchers"]),
            is_named=kin is Kin.NAMED,
            is_named_itself=self.is_named(stem),
            is_begun=kin is Kin.OWN,
            has_ended=record.get("has_ended", False),
            final_weights=record.get("final_weights", ()),
            earlier_weights=_earlier_weights(record),
            has_rescue=has_file or os.path.exists(folder.file(".shards")),
            has_state=has_file or "has_shards" in record or bool(record.get("checkpoints")),
            written_ns=(stamp_of(folder.file(".json")) or [record.get("used_ns", 0)])[0],
            used_ns=record.get("used_ns", 0),
            is_blind=record.get("is_blind", False),
            has_twin=record.get("has_twin", False),
        )

    def _step(self, stem: Path) -> int:
        on_disk = self.away.ask(stem, partial(disk.step_of, Folder(stem)))
        stored = remote.in_bucket(str(stem))
        self.doubts += filter(None, (on_disk.doubt, stored.doubt))
        best = entries.best(entries.entries_of(stored.value or ()))
        return max(-1 if on_disk.value is None else on_disk.value, -1 if best is None else best.name.step)


def search(ranks: Exchange, outputs: Sequence[Path], used: Collection[Path], say: Callable[[str], None]) -> Records:
    """Read the records that the job lists, and those in the places of these output folders. All ranks call this.

    `used`: on rank 0, the trainings that this process has run already.
    """
    found = Records(present=job.present(), away=places.probe())
    posting.settle()
    with meanwhile.voting(ranks.any):
        if exchange.rank() == 0 and found.present.unread_index:
            _recall_again(found, say)
        old_names = {it: _old_name(found, it, say) for it in set(outputs)} if exchange.rank() == 0 else {}
    # A script may make up another output folder on each rank.
    found.old_names = dict(zip(outputs, ranks.of_rank_0([old_names.get(it, "") for it in outputs]), strict=True))
    names = set(map(_name_in_all_copies, used))
    listed = [stem for stem in found.present.trainings if _name_in_all_copies(stem) not in names]
    found.doubts += bringing.bring(ranks, listed, found.away)
    for stem in _stems(found, outputs) if exchange.rank() == 0 else ():
        if _name_in_all_copies(stem) in names:
            continue
        answer = found.away.ask(stem, partial(recalling.record_of, Folder(stem), say))
        found.by_stem[stem] = index.newest([answer.value or {}, bringing.indexes.get(stem, {})])
        if answer.doubt is not None and not index.is_whole(found.by_stem[stem]):
            if stem in found.present.trainings or found.present.continues:
                found.doubts.append(answer.doubt)
            else:
                say(answer.doubt.line)
    _drop_originals(found)
    found.by_stem = {stem: record for stem, record in found.by_stem.items() if not disk.is_left_aside(stem, record)}
    return found


def _old_name(found: Records, output: Path, say: Callable[[str], None]) -> str:
    answer = places.copied_along(output, found.away)
    if answer.doubt is not None and not answer.doubt.is_definite:
        if found.present.continues:
            found.doubts.append(answer.doubt)
        else:
            say(answer.doubt.line)
    return answer.value or ""


def _earlier_weights(record: dict[str, Any]) -> list[str]:
    last_point = record.get("last_point", sys.maxsize)
    return [weights for weights, step in record.get("saves", {}).items() if step <= last_point < sys.maxsize]


def _name_in_all_copies(stem: Path) -> str:
    """Only a random name shows a copy. Trainings in different folders may share a `migrations.next_name`."""
    return mover_calls.key_of(str(stem)) if stem.name.isalnum() else str(stem)


def _drop_originals(found: Records) -> None:
    """A copy has the name of its original. Keep the one that the job has begun or named, or has beside its output."""

    def closeness(stem: Path) -> tuple[bool, ...]:
        kin = found.kin_of(stem)
        is_named = kin is Kin.NAMED and stem in found.present.trainings
        is_whole = "identity" in found.by_stem[stem]  # a place that the ranks have only tried may keep a stub
        return is_whole, kin is Kin.OWN, is_named, stem.parent in found.own_places

    closest = {_name_in_all_copies(stem): stem for stem in sorted(found.by_stem, key=closeness)}
    found.by_stem = {stem: record for stem, record in found.by_stem.items() if stem in closest.values()}


def _recall_again(found: Records, say: Callable[[str], None]) -> None:
    present = found.present
    stored = Answer[list[Listed]]()
    if present.bucket:
        read = partial(remote.call, mover_calls.Recall(), stall_s=mover_calls.LISTING_S)
        stored = recalling.in_bucket(present.bucket, read)
    earlier = recalling.of_lineage(recalling.seeker_of(present), present.unread_index, stored)
    trainings = job.in_use(dict.fromkeys([*map(Path, earlier.trainings), *present.trainings]))
    found.present = replace(present, trainings=trainings, is_known_run=earlier.is_known_run)
    found.doubts += earlier.doubts
    for line in earlier.lines:
        say(line)


def _stems(found: Records, outputs: Iterable[Path]) -> tuple[Path, ...]:
    stems = set(found.present.trainings)
    found.own_places = {folder for output in outputs for folder in found.places_of(output) if folder}
    for folder in found.own_places:
        answer = place.ask(f"read {folder}", partial(stems_in, folder))
        stems.update(answer.value or ())
        if answer.doubt is not None and not answer.doubt.is_definite and found.present.continues:
            found.doubts.append(answer.doubt)
    return job.in_use(sorted(stems))
