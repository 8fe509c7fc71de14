"""Begin a new training from the step of `--rescue-from`, for `--rescue-settings=new` and `--rescue-export`.

The named training is the *source*, and is only read. The new one is its *branch*, with its own record and steps. A
round reads the source until the branch has a saved step.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rdzv.rescue.storage.core import recognition, settings, waiting
from rdzv.rescue.storage.core.recognition import Identity
from rdzv.rescue.storage.core.settings import Change
from rdzv.rescue.storage.places import moves
from rdzv.rescue.storage.places.folder import NO_PLACE, Folder
from rdzv.rescue.worker import candidates, job, launcher_link, messages, records_search, resuming
from rdzv.rescue.worker.check.stale_steps import stale_value_of
from rdzv.rescue.worker.files.patience import Patience
from rdzv.rescue.worker.records_search import Records
from rdzv.rescue.worker.restore import ResumedStep
from rdzv.rescue.worker.resuming import Chosen, Request
from rdzv.rescue.worker.stores.slots.finding import Search
from rdzv.state import exchange, meanwhile
from rdzv.state.exchange import Exchange

OLD_FORMAT = "the rescue is of an old release. Save a new step first, with --rescue --rescue-settings=saved"
SOURCE = "source"  # the field of a branch's record
_INHERITED = ("at_begin", "saves", "taken", "best")


@dataclass(frozen=True, kw_only=True)
class Source:
    """The named training, for a round that resumes from it."""

    step: ResumedStep
    record: dict[str, Any]
    changes: list[Change]


@dataclass(frozen=True, kw_only=True)
class _Named:
    """What rank 0 has found out about the named training."""

    identity: Identity  # of the present training
    stem: Path
    record: dict[str, Any]
    difference: str  # empty: the present training continues it
    has_branch: bool


def agree(ranks: Exchange, request: Request, identify: Callable[[], Identity]) -> tuple[Chosen, Source | None]:
    """Do what `resuming.agree` does. This never returns if the job cannot do what its option asks for."""
    if not job.present().branches or launcher_link.is_probe():
        return resuming.agree(ranks, request, identify), None
    identity = identify() if exchange.rank() == 0 else None
    patience = Patience(ranks)
    named = patience.search(lambda: _find(ranks, request, identity, patience))
    if named.difference:
        chosen = resuming.agree(ranks, request, lambda: named.identity)
        if not (chosen.has_rescue or named.has_branch):
            launcher_link.refuse(f"this is another training than that of {named.stem}: {named.difference}")
        return chosen, None
    # The script's checkpoints have the old settings, or those of another try.
    chosen = resuming.agree(ranks, replace(request, path=None, asks_newest=False, old_name=""), lambda: named.identity)
    launcher_link.send(messages.Continues(str(named.stem)))
    launcher_link.note_branch()
    if chosen.has_rescue:
        return chosen, None
    step = patience.search(lambda: _read(ranks, named, patience))
    if chosen.checkpoint and ranks.any(exchange.rank() == 0 and candidates.step_of(chosen.checkpoint) > step.step):
        return chosen, None
    return _branch(ranks, replace(chosen, checkpoint=None), named, step)


def _find(ranks: Exchange, request: Request, identity: Identity | None, patience: Patience) -> _Named:
    found = records_search.search(ranks, (request.home, request.output), (), patience.say)
    named = None if identity is None else _recognise(found, request, identity)
    patience.weigh(waiting.that_matters(found.doubts) if named is not None and not named.record else None)
    of_rank_0: _Named | None = ranks.of_rank_0(named)
    assert of_rank_0 is not None
    return of_rank_0


def _recognise(found: Records, request: Request, identity: Identity) -> _Named:
    stem = next(filter(found.is_named, found.by_stem), Path(found.present.owner["named"]))
    record = found.by_stem.get(stem, {})
    branches = [other for other, fields in found.by_stem.items() if fields.get(SOURCE) == stem.name]
    branches = [other for other in branches if found.kin_of(other).goes_on]
    known = [training for training in found.known(()) if training.is_of_this_job]
    if found.present.export:
        match = recognition.recognise(identity, known, asks_newest=False)
    else:
        match = settings.recognise_changed(identity, known)
    is_source = match.is_same and match.known is not None and Path(match.known.name) in (stem, *branches)
    if not record:
        difference = "its record cannot be read"
    elif "identity" not in record:  # only its name shows which training it is
        difference = "" if stem.name == request.old_name else "it has another model or other data"
    elif match.known is None:
        difference = "its model has other shapes"
    elif is_source and not resuming.has_begun(branches):
        difference = ""
    elif match.is_same:
        difference = "it comes earlier in the script, and must keep its settings"
    else:
        difference = match.difference
    return _Named(identity=identity, stem=stem, record=record, difference=difference, has_branch=bool(branches))


def _read(ranks: Exchange, named: _Named, patience: Patience) -> ResumedStep:
    folder = Folder(named.stem)
    snapshot = None
    if "has_shards" in named.record:
        is_local = "is_local" in named.record
        snapshot = Search(str(named.stem), ranks, is_local=is_local, patience=patience, uses_slots=False).newest
    with meanwhile.voting(ranks.any):
        in_file = candidates.rescue(folder, "") if exchange.rank() == 0 else []
        is_further = bool(in_file) and (snapshot is None or in_file[0].step > snapshot.name.step)
        takes_file = is_further and candidates.is_whole(folder)
    if ranks.of_rank_0(takes_file):
        return ResumedStep.in_file(folder.file(".pt"))
    if snapshot is None:
        launcher_link.refuse(f"{named.stem} has no whole step that {exchange.size()} workers can read")
    return ResumedStep.in_snapshot(snapshot)


def _branch(ranks: Exchange, chosen: Chosen, named: _Named, step: ResumedStep) -> tuple[Chosen, Source]:
    if chosen.folder is None:
        launcher_link.refuse(NO_PLACE)
    changes = []
    if not job.present().export:
        if step.has_old_format or "identity" not in named.record:
            launcher_link.refuse(OLD_FORMAT)
        old = Identity.of(named.record)
        if why := settings.obstacle(old, named.identity, step.step):
            launcher_link.refuse(why)
        changes = settings.changes_between(old, named.identity)
    launcher_link.log_on_rank_0(f"resuming from step {step.step} of {named.stem}, which stays as it is")
    inherited = {key: named.record[key] for key in _INHERITED if key in named.record}
    stale_value = stale_value_of(Folder(named.stem), step.step) if exchange.rank() == 0 else ""
    chosen = replace(
        chosen,
        record={**(chosen.record or {}), **inherited, SOURCE: named.stem.name},
        is_exact=False,
        stale_value=ranks.of_rank_0(stale_value),
        former_folders=tuple(named.record.get(moves.FORMER, ())),
    )
    return chosen, Source(step=replace(step, is_final=False), record=named.record, changes=changes)
