"""Find what a trainer could resume from, and let all ranks agree on it.

rdzv.rescue.storage.core decides which training this is, and which of its states it gets. Rank 0 collects the facts,
because a file server may show others an older state. A search changes no saved step before `_begin`, so it can be
repeated while a place does not answer.
"""

from __future__ import annotations

import os
import secrets
import shlex
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from rdzv.api.checkpoints import latest
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import migrations, recalling
from rdzv.rescue.storage.core import recognition, requests, settings, waiting
from rdzv.rescue.storage.core.entries import Answer, Doubt
from rdzv.rescue.storage.core.index import Index
from rdzv.rescue.storage.core.lengths import LENGTH
from rdzv.rescue.storage.core.owner import Kin, Owner
from rdzv.rescue.storage.core.recognition import Identity, Match
from rdzv.rescue.storage.core.requests import Asked, Saved
from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.storage.places import disk, moves, place, privacy
from rdzv.rescue.storage.places.folder import HIDDEN, Folder
from rdzv.rescue.worker import candidates, earlier_jobs, job, launcher_link, messages, records_search, stepping_aside
from rdzv.rescue.worker.check import records
from rdzv.rescue.worker.check.stale_steps import take_stale_value
from rdzv.rescue.worker.files import places
from rdzv.rescue.worker.files.patience import Patience
from rdzv.rescue.worker.identity import deletion
from rdzv.rescue.worker.identity.record import write_now
from rdzv.rescue.worker.records_search import Records
from rdzv.rescue.worker.stores.slots import bringing
from rdzv.rescue.worker.stores.slots.filler import Start
from rdzv.rescue.worker.stores.slots.finding import Resumed, Search
from rdzv.rescue.worker.stores.slots.later import Later
from rdzv.state import exchange, meanwhile
from rdzv.state.exchange import Exchange
from rendezvousd.common.text import listed

NEW_SETTINGS = "--rescue-settings=new continues a named rescue with another rate, schedule or length"
SPANS_MAX = 64
FILE_CLOCK_NS = 10_000_000  # the times of files come from a coarse clock, which is behind by up to this much


@dataclass
class _Earlier:
    """The trainings that this process has begun. Only rank 0 notes them."""

    stems: list[Path] = field(default_factory=list)
    trained: list[Path] = field(default_factory=list)  # the stems of those that no earlier round had finished
    identities: list[Identity] = field(default_factory=list)  # also of those without a folder
    only_read: list[Path] = field(default_factory=list)  # see `note_look`. All ranks note these
    has_repeated: bool = False  # one of them had ended, and its end was not saved


_earlier = _Earlier()


@dataclass(frozen=True, kw_only=True)
class Request:
    """What a script has asked for."""

    path: str | None  # a checkpoint
    asks_newest: bool
    advice: str  # how it would ask for the newest one
    output: Path = Path()  # its folder
    home: Path = Path()  # the folder beside which our files are: `output`, or one that contains it
    old_name: str = ""  # of this training; see `migrations.next_name`
    place: str = ""  # the folder of its checkpoints, if trainings with one output folder can have different ones
    loaded_weights: Sequence[str] = ()  # see `Description`


@dataclass(frozen=True, kw_only=True)
class Chosen:
    folder: Folder | None  # None: not all nodes can write to any place
    is_local: bool = False  # each node has that folder on its own disk
    owner: str = ""
    checkpoint: str | None = None  # a regular one
    has_rescue: bool = False
    has_snapshot: bool = False  # that rescue is one
    is_exact: bool = True  # False: the script is another one, and has asked for this state
    stale_value: str = ""  # a value whose first change the rescue may lack
    is_void: bool = False  # the script has gone back on purpose
    is_changed: bool = False  # the script or its settings, so an earlier job's records of steps prove nothing
    is_alike: bool = False  # it has the settings and the data of its rescue
    estimates: Mapping[str, int] = field(default_factory=dict)  # see `Match`
    has_ended: bool = False  # the training had ended at that rescue, or in the unsaved steps after it
    has_later: bool = False  # its run has gone on to another training
    former_folders: tuple[str, ...] = ()  # see rdzv.rescue.storage.places.moves
    former_output: str = ""  # of the round whose state it continues, if that was another folder
    later: Later = field(default_factory=Later)
    record: Mapping[str, Any] | None = None  # its `Index`
    search: Search | None = None  # of a sharded training; its snapshot stands for the rescue

    def start(self, *, resumes: bool) -> Start:
        """Return what the slots begin with. `resumes`: the training takes its rescue, and no state of its script."""
        start = Start() if self.search is None else self.search.start(resumes=resumes and self.has_snapshot)
        return replace(start, later=self.later, is_repeat=resumes and self.has_ended and self.later.has_begun)


@dataclass(frozen=True, kw_only=True)
class _Found:
    """What rank 0 has recognised."""

    identity: Identity
    asked: Asked
    stem: Path | None = None  # None: it is a new training
    fields: dict[str, Any]
    match: Match
    others: Sequence[Path] = ()  # the trainings of other jobs that `--rescue-from` would continue
    is_blind: bool = False  # see `Known`
    has_lost_record: bool = False  # so it trains again before a later training


class _Told(NamedTuple):
    """What all ranks know of a training that rank 0 has recognised."""

    stem: Path
    fields: Index
    is_own: bool


class _Home(NamedTuple):
    """Where the ranks have the files of a training."""

    folder: Folder | None
    is_local: bool = False
    doubt: Doubt | None = None  # this rank, or any, does not see the files that the last round has had


class _States(NamedTuple):
    """What a training could resume from, and the choice."""

    owner: str
    origin: str | None
    asked: Asked
    saved: list[Saved]
    chosen: Saved | None
    snapshot: Resumed | None
    is_unfit: bool
    lost_best: str  # the path of a best model without which some states are of no use


def agree(ranks: Exchange, request: Request, identify: Callable[[], Identity]) -> Chosen:
    """Return what this training resumes from. All ranks call this before it begins, and rank 0 calls `identify`."""
    if launcher_link.is_probe():
        return Chosen(folder=None, checkpoint=request.path)
    launchers = list[str]()  # on rank 0

    def note_launchers(of_ranks: list[str]) -> list[None]:
        launchers.extend(sorted(set(of_ranks)))
        return [None] * len(of_ranks)

    ranks.judged(job.present().launcher, note_launchers)
    identity = identify() if exchange.rank() == 0 else None
    patience = Patience(ranks)
    chosen = patience.search(lambda: _Attempt(ranks, request, launchers, patience).run(identity))
    if identity is not None:
        _earlier.identities.append(identity)
    return chosen


def may_have_step() -> bool:
    """Return on rank 0 whether a training that this process has yet to reach may have a saved step."""
    present = job.present()
    is_unreached = any(stem not in _earlier.stems for stem in present.trainings)
    return is_unreached or bool(present.adopted or present.unread_index)


def has_begun(stems: Sequence[Path]) -> bool:
    """Return on rank 0 whether this process has run one of these trainings."""
    return any(stem in _earlier.stems for stem in stems)


def note_look(stem: Path) -> None:
    """The script has left the unfinished training of another job without a new step, so that has not ended."""
    _earlier.only_read.append(stem)


def has_looked() -> bool:
    return bool(_earlier.only_read)


class _Attempt:
    """One search. Only rank 0 has an `Identity`, a `_Found` and `_States`."""

    def __init__(self, ranks: Exchange, request: Request, launchers: Sequence[str], patience: Patience) -> None:
        self._ranks = ranks
        self._request = request
        self._launchers = launchers
        self._patience = patience
        self._records = records_search.search(ranks, (request.home, request.output), _earlier.stems, patience.say)
        self._places = self._records.places_of(request.home)

    def run(self, identity: Identity | None) -> Chosen:
        with meanwhile.voting(self._ranks.any):
            found = None if identity is None else _recognise(self._request, identity, self._records, self._launchers)
        told = doubt = None
        if found is not None:
            doubt = waiting.about_records(self._records.doubts, found.match, has_trained=bool(_earlier.trained))
        self._patience.weigh(doubt)
        if found is not None and found.stem is not None:
            told = _Told(found.stem, cast(Index, found.fields), found.match.is_own)
        told = self._ranks.of_rank_0(told)
        chosen = None if told is None else self._continue(told, found)
        return chosen or self._begin_new(found)

    def _begin_new(self, found: _Found | None) -> Chosen:
        name = self._ranks.of_rank_0(secrets.token_hex(6))
        stems = [None if folder is None else folder / name for folder in self._places]
        directory = Path(job.present().directory)
        if doubt := self._records.away.doubt_about(directory):
            places.name_unusable(directory, doubt.line)
        home = _Home(places.agree(self._ranks, stems, takes_rank_0s=True))
        if home.folder is None:
            home = _Home(places.agree_on_own_disks(self._ranks, stems), is_local=True)
        if home.folder is None:
            return Chosen(folder=None, checkpoint=self._request.path)
        launcher_link.send(messages.Uses(str(home.folder.stem), is_read_next=True))
        states = None
        if found is not None:
            found = replace(found, stem=None, fields={})
            states = _states(None, found, None)
        return self._begin(home, found, states, None)

    def _continue(self, told: _Told, found: _Found | None) -> Chosen | None:
        """Return None if the files of this training must stay as they are, so that a new one begins beside them."""
        home = self._rejoin(told)
        is_in_doubt = self._ranks.any(home.doubt)
        search = None
        if home.folder is not None and told.is_own:
            launcher_link.send(messages.Uses(str(home.folder.stem), is_read_next=True))
        if home.folder is not None and told.fields.get("has_shards", False):
            search = Search(
                str(home.folder.stem),
                self._ranks,
                is_local=home.is_local,
                were_dropped=told.fields.get("is_refused", False) or is_in_doubt,
                patience=self._patience if told.is_own else None,
                away=self._records.away,
                may_be_dropped=True,
            )
        snapshot = None if search is None else search.newest
        if home.folder is None or (is_in_doubt and snapshot is None):
            self._patience.weigh(home.doubt if told.is_own else None)
            return None
        states = Answer[_States | None]()
        if found is not None:
            read = partial(_states, None if is_in_doubt else home.folder, found, snapshot)
            states = place.ask(f"read {home.folder.stem.parent}", read)
        self._patience.weigh(states.doubt if told.is_own else None)
        if self._ranks.of_rank_0(states.value is None):
            return None
        if not told.is_own:
            launcher_link.send(messages.Uses(str(home.folder.stem), is_read_next=True))
        return self._begin(home, found, states.value, search)

    def _rejoin(self, told: _Told) -> _Home:
        """A training whose nodes no longer all see its folder goes on if its snapshot can be had from elsewhere."""
        away = self._records.away
        is_local = told.fields.get("is_local", False)
        # Another node may have mounted its place elsewhere.
        same = (folder / told.stem.name for folder in self._places if folder and folder.name == told.stem.parent.name)
        mine = told.stem if exchange.rank() == 0 else next(same, None)
        if self._ranks.any(away.doubt_about(told.stem)):
            stem = told.stem if mine is None or is_local or away.folder(told.stem).read() else mine
            return _Home(away.folder(stem) if told.is_own else None, is_local, away.doubt_about(stem))
        may_be_shared = not is_local or told.fields.get("was_shared", False)
        if may_be_shared and (folder := places.agree(self._ranks, [mine], takes_rank_0s=True)):
            return _Home(folder)
        doubt = Doubt(f"not all nodes see the files in {told.stem.parent}")
        if is_local or (told.is_own and told.fields.get("has_shards", False)):
            if (folder := places.agree_on_own_disks(self._ranks, [told.stem])) is None:
                return _Home(None, doubt=doubt)
        else:
            folder = None
        was_alone = len(told.fields.get("launchers", ())) < 2
        is_expected = not may_be_shared or was_alone or self._ranks.any(job.present().bucket)
        return _Home(folder, is_local=True, doubt=None if is_expected else doubt)

    def _begin(self, home: _Home, found: _Found | None, states: _States | None, search: Search | None) -> Chosen:
        """Print the choice, and begin this round's record."""
        assert home.folder is not None
        chosen = None
        if found is not None and states is not None:
            found = replace(found, is_blind=found.is_blind or self._patience.is_blind)
            chosen = self._with_later(_announce(home.folder, self._request, found, states), found)
            former = found.fields.get("identity", {}).get("output", found.identity.output)
            if states.chosen is not None and former != found.identity.output:
                chosen = replace(chosen, former_output=former)
            if found.stem is not None and found.match.estimates:
                chosen = replace(chosen, estimates=found.match.estimates)
                found = replace(found, identity=found.identity.with_estimates(chosen.estimates))
            chosen = replace(chosen, record=_first_record(home, self._request, found, states, self._launchers))
        chosen = self._ranks.of_rank_0(chosen)
        assert chosen is not None
        if search is not None:
            search.is_blind = self._patience.is_blind
            if chosen.is_void:
                search.void()
        if chosen.is_changed:
            records.forget_brought(str(home.folder.stem))
        elif chosen.has_rescue and not chosen.has_snapshot:
            bringing.beside_rescue(home.folder)
        return replace(chosen, folder=home.folder, is_local=home.is_local, search=search)

    def _with_later(self, chosen: Chosen, found: _Found) -> Chosen:
        """Add the trainings of the job that this process has yet to reach."""
        stems = [stem for stem in self._records.present.trainings if stem not in _earlier.stems]
        recorded = [stem for stem, fields in self._records.by_stem.items() if fields and stem not in _earlier.stems]
        kins = [self._records.kin_of(stem) for stem in recorded] if found.fields.get("has_ended") else []
        later = Later(keys=tuple(key_of(str(stem)) for stem in (*stems, *recorded)), has_begun=Kin.OWN in kins)
        return replace(chosen, later=later, has_later=any(kin.goes_on for kin in kins))


def _recognise(request: Request, identity: Identity, found: Records, launchers: Sequence[str]) -> _Found:
    """Decide which recorded training this is, if any. Rank 0 calls this first in each attempt."""
    for folder in map(found.away.folder, _earlier.stems):  # the script has given up one that it has not finished
        if folder.stem not in _earlier.only_read and (fields := folder.read()) and not fields.get("has_ended"):
            write_now(folder, fields, has_ended=True)
    found.by_stem = {stem: fields for stem, fields in found.by_stem.items() if not _is_deleted(stem, found, identity)}
    if found.present.branches:  # it takes over neither its source nor the branch of another try
        own = [stem for stem in found.by_stem if found.kin_of(stem).goes_on and not found.is_named(stem)]
        found.by_stem = {stem: found.by_stem[stem] for stem in own}
    old = Folder(Path(os.path.realpath(request.output), HIDDEN, request.old_name))
    is_old = old.stem not in _earlier.stems and migrations.is_known_by_name(old.read(), old.file(".pt"))
    is_old = is_old and not privacy.is_of_stranger(old.stem.parent)
    asked = _asked(request, is_needed=bool(found.by_stem or is_old))
    found.by_stem = {stem: it for stem, it in found.by_stem.items() if not _is_abandoned(stem, found, request, asked)}
    began_with = [found.away.folder(stem).read().get("identity", {}).get("weights") for stem in _earlier.trained]
    recorded = found.known(launchers)
    known = recognition.not_passed(identity, recorded, began_with)
    within = [training for training in known if found.kin_of(Path(training.name)) is not Kin.ELSEWHERE]
    match = recognition.recognise(identity, within, asks_newest=asked.is_newest)
    of_other_jobs = (it for it in known if not it.is_of_this_submission and not it.is_named)
    others = [Path(it.name) for it in of_other_jobs if recognition.could_continue(identity, it)]
    new = _Found(identity=identity, asked=asked, fields={}, match=match, others=others, is_blind=bool(found.doubts))
    if match.is_same and match.known is not None:
        stem = Path(match.known.name)
        return replace(new, stem=stem, fields=found.by_stem[stem], is_blind=False)
    if is_old:
        match = Match(known=None, is_same=True, is_own=recalling.kin_of(found.present, old.stem, old.read()).goes_on)
        return _Found(identity=identity, asked=asked, stem=old.stem, fields=old.read(), match=match)
    return replace(new, has_lost_record=recognition.has_lost_record(identity, recorded))


def _is_deleted(stem: Path, found: Records, identity: Identity) -> bool:
    """Return whether an earlier job's training has gone with its output folder, and say so."""
    fields = found.by_stem[stem]
    if found.kin_of(stem) is not Kin.OTHER or fields.get("identity", {}).get("output") != identity.output:
        return False
    if "is_deleted" not in fields and deletion.is_deleted(stem.parent, fields):
        fields |= write_now(Folder(stem), fields, is_deleted=True)  # the new training saves at the same paths
        with suppress(OSError):
            if Folder(stem).state_bytes():
                launcher_link.log_on_rank_0(
                    f"{identity.output} was deleted or has lost its checkpoints, so its earlier rescue is not used; "
                    f"--rescue-from={stem} would use it"
                )
    return "is_deleted" in fields


def _is_abandoned(stem: Path, found: Records, request: Request, asked: Asked) -> bool:
    """Return whether a person has gone back to an older checkpoint of an earlier job's training, and say so."""
    fields = found.by_stem[stem]
    if found.kin_of(stem) not in (Kin.CONTINUED, Kin.OTHER) or fields.get("has_ended"):
        return False
    if "is_abandoned" not in fields and (newest := deletion.lost_newest(fields, asked, request.loaded_weights)):
        fields |= write_now(found.away.folder(stem), fields, is_abandoned=True)  # the script will save that one again
        launcher_link.not_resumed(
            f"{stepping_aside.shown(newest)} is gone, so the job goes back to the older checkpoint that the script has "
            f"chosen; --rescue-from={shlex.quote(stepping_aside.named(stem))} would use the rescue"
        )
    return "is_abandoned" in fields


def _states(folder: Folder | None, found: _Found, snapshot: Resumed | None) -> _States | None:
    """Choose among the rescue and the checkpoints of the recognised training, on rank 0 after the search.

    Return None if this job would lose a step of another one. Without a `folder`, no file counts. Raises OSError.
    """
    old = found.fields
    is_own = found.match.is_own and found.stem is not None
    owner = old.get("owner", old.get("job", "")) if is_own else secrets.token_hex(8)
    origin = old.get("origin") if is_own else found.asked.path
    asked = replace(found.asked, is_origin=found.asked.path == origin)
    in_file = [] if folder is None else candidates.rescue(folder, owner)
    in_snapshot = [] if snapshot is None else candidates.snapshot(snapshot, owner, old, has_files=folder is not None)
    rescue = requests.rescue_among([*in_file, *in_snapshot])
    snapshot = None if rescue in in_file else snapshot
    if rescue is not None and moves.FORMER in old:
        rescue = replace(rescue, place=moves.relocated(rescue.place, old[moves.FORMER], old[moves.FOLDER]))
    is_unfit = folder is not None and _take_unfit(folder, None if rescue is None else rescue.step)
    checkpoints = candidates.checkpoints(old, is_own=is_own)
    lost = None if folder is None else candidates.lost_best(folder, old, follows_repetition=_earlier.has_repeated)
    spoiled = [state for state in (rescue, *checkpoints) if state and lost and lost.spoils(state)]
    checkpoints = [state for state in checkpoints if state not in spoiled]
    is_unfit |= rescue in spoiled
    saved = checkpoints if rescue is None or is_unfit else [rescue, *checkpoints]
    chosen = requests.choose(asked, saved)
    if folder is not None and chosen is not None and chosen.is_rescue and not candidates.is_whole(folder):
        saved = checkpoints
        chosen = requests.choose(asked, saved)
    if folder is not None and not is_own and requests.would_lose(disk.furthest_step(folder), asked, chosen):
        return None
    lost_best = lost.path if lost and spoiled else ""
    return _States(owner, origin, asked, saved, chosen, snapshot, is_unfit, lost_best)


def _announce(folder: Folder, request: Request, found: _Found, states: _States) -> Chosen:
    """Print the choice of `_states`, and set aside what the script has gone back from. Only rank 0 calls this."""
    chosen = states.chosen
    is_own = found.match.is_own and found.stem is not None
    _earlier.stems.append(folder.stem)
    if not (is_own and found.fields.get("has_ended")):
        _earlier.trained.append(folder.stem)
    elif chosen is None or not chosen.is_final:
        _earlier.has_repeated = True
    if states.lost_best:
        launcher_link.not_resumed(
            f"the best model of this training, {states.lost_best}, has been replaced since, so its steps are repeated"
        )
    _explain_new(folder, request, found)
    _explain(request, found, states.asked, states.saved, chosen, states.snapshot)
    stale_value = take_stale_value(folder, None if chosen is None else chosen.step)
    has_gone_back = requests.has_gone_back(states.asked, states.saved)
    if (has_gone_back and states.snapshot is None) or (states.lost_best and states.is_unfit):
        with suppress(OSError):
            disk.move_rescue_aside(folder)
    if chosen is None or not chosen.is_rescue:
        checkpoint = request.path if chosen is None else chosen.path
        return Chosen(folder=None, owner=states.owner, checkpoint=checkpoint, is_void=states.is_unfit or has_gone_back)
    return Chosen(
        folder=None,
        owner=states.owner,
        has_rescue=True,
        has_snapshot=states.snapshot is not None,
        stale_value=stale_value,
        has_ended=chosen.is_final,
        former_folders=tuple(found.fields.get(moves.FORMER, ())),
        is_exact=is_own or not found.match.difference,
        is_changed=bool(found.match.difference),
        is_alike=recognition.is_alike(found.identity, found.match),
    )


def _first_record(
    home: _Home, request: Request, found: _Found, states: _States, launchers: Sequence[str]
) -> dict[str, Any]:
    """Return the record of this round, after a try to write it."""
    folder = home.folder
    assert folder is not None
    present = job.present()
    old = found.fields
    chosen = states.chosen
    if "is_refused" in old:
        launcher_link.send(messages.NotResumed("--rescue could not save this training, as the last round has printed"))
    goes_on = chosen is not None or any(saved.path == states.asked.path for saved in states.saved)
    kept = (
        old.keys() - {"is_deleted", "is_abandoned", "is_aside", "is_refused", "is_local"}
        if goes_on
        else old.keys() & {"has_shards", "was_shared"}
    )
    if chosen is None or not chosen.is_final:
        kept -= {"loaded", "results", "last_point", "last_step"}
    owner = recalling.seeker_of(present).owner.succeeding(Owner.of(old), has_resumed=goes_on)
    fields = {key: old[key] for key in kept} | vars(owner)
    rounds, _ = old.get("revision", (0, 0))
    is_blind = found.is_blind or old.get("is_blind", False)
    new = Index(
        revision=[rounds + 1, 0],
        identity=found.identity.to_json(),
        items=[list(item) for item in found.identity.items or ()],
        spans=_with_new_span(fields.get("spans", [])),
        owner=states.owner,
        run_id=present.run_id,
        command_line=present.command,
        origin=states.origin,
        launchers=list(launchers),
        token=folder.token or old.get("token", ""),
        used_ns=time.time_ns(),
        resumed=chosen.step if chosen is not None and present.is_try else None,
        has_ended=chosen is not None and chosen.is_final,
        is_blind=is_blind and not requests.has_gone_back(states.asked, states.saved),
    )
    if recognition.has_twin(found.identity, _earlier.identities):
        new["has_twin"] = True
    if home.is_local:
        new["is_local"] = True
        if home.doubt is not None and "is_local" not in old:
            new["was_shared"] = True
    if not folder.is_away:
        with suppress(OSError):
            new["births"] = deletion.births([folder.stem.parent, request.home, request.output])
            if chosen is not None and chosen.is_rescue and states.snapshot is None:
                folder.note_rescue(Path(chosen.path), step=chosen.step)  # so that it can be dropped, also from a copy
    return write_now(folder, fields, **new)


def _with_new_span(spans: list[list[int]]) -> list[list[int]]:
    """The two oldest ones of a long list become one."""
    if len(spans) >= SPANS_MAX:
        spans = [[spans[0][0], *spans[1][1:]], *spans[2:]]
    return [*spans, [time.time_ns() - FILE_CLOCK_NS]]


def unfit(stem: Path, why: str, *, is_own: bool) -> RuntimeError:
    """Return the error of a worker that cannot go on from a rescue. `is_own`: the launchers then set that aside."""
    if is_own:
        launcher_link.send(messages.Unfit(why))
    advice = "The next round goes on without it" if is_own else "Remove it to go on without it"
    return RuntimeError(f"rdzv: cannot resume from {stem}: {why}. {advice}")


def _take_unfit(folder: Folder, step: int | None) -> bool:
    """Drop the rescue if a file marks it as unfit, and return whether one has."""
    with suppress(OSError, ValueError):
        if is_unfit := migrations.take_unfit(folder.file(""), job.present().uid, step):
            launcher_link.not_resumed(f"the rescue of step {step} did not fit in the last round, so it is not used")
            folder.drop()
        return is_unfit
    return False


def _does(request: Request) -> str:
    return f"has chosen {request.path}" if request.path else "starts afresh"


def _explain_new(folder: Folder, request: Request, found: _Found) -> None:
    """Name the rescue beside which a new training begins, if there is one."""
    if found.stem is not None or found.is_blind:
        return
    match = found.match
    does = _does(request)
    is_edited = match.difference == recognition.EDITED
    advice = "" if found.asked.is_newest else request.advice
    is_first = match.known is None and found.identity.order == 1
    others = found.others or (earlier_jobs.missed_by_latest() if is_first else ())
    if earlier_jobs.name_furthest(others, folder, f"was edited and {does}" if is_edited else does, advice):
        return
    if found.has_lost_record:
        launcher_link.not_resumed(f"the job has a later training, but no files of this one, so the script {does}")
    elif match.known is not None and (match.known.is_of_this_job or match.known.has_rescue):
        why = match.difference or "it is of another job, or of another part of the script"
        if not match.known.has_ended and settings.changes_between(match.known.identity, found.identity):
            does += f"; {NEW_SETTINGS}"
        launcher_link.not_resumed(
            f"this is another training than that of {match.known.name}.json: {why}. The script {does}"
        )


def _explain(
    request: Request,
    found: _Found,
    asked: Asked,
    saved: Sequence[Saved],
    chosen: Saved | None,
    snapshot: Resumed | None,
) -> None:
    match = found.match
    does = _does(request)
    if not saved and found.fields.get("job") in job.present().adopted:
        launcher_link.not_resumed(f"the job of --rescue-from has left no usable rescue, so the script {does}")
    if match.is_own and found.fields.get("has_ended") and not (chosen and chosen.is_final):
        launcher_link.not_resumed("this training had ended, but its end is not saved, so steps of it are repeated")
    if (unused := requests.unused(asked, saved)) is not None:
        edited = f"{match.difference}, and " if match.difference else ""
        rescue = f"the rescue of step {unused.step} in {unused.path}"
        advice = request.advice or "--rescue-from would use it"
        launcher_link.not_resumed(f"{edited}the script {does}, so {rescue} is not used; {advice}")
    if (bad := requests.not_finite(asked, saved, chosen)) is not None:
        is_asked = chosen is None and bad.path == asked.path
        launcher_link.not_resumed(
            f"the weights in {bad.path} are not finite" + ", and the script has chosen it" * is_asked
        )
    if chosen is not None and not chosen.is_rescue:
        launcher_link.log_on_rank_0(
            f"resuming from {chosen.path}, the last {'finite ' * bool(bad)}checkpoint of this training"
        )
    elif chosen is not None and not (job.present().is_try and found.fields.get("resumed") == chosen.step):
        end = ", at which this training had ended" * chosen.is_final
        differs = match.difference and (
            f". This run differs from the saved one: {match.difference}. Saved values, such as the optimizer's, "
            f"replace the script's. Other settings, such as a trainer's length, come from the script; {NEW_SETTINGS}"
        )
        kind, source = ("rescue", "") if snapshot is None else ("snapshot", f" {snapshot.source}")
        launcher_link.log_on_rank_0(f"resuming from the {kind} of step {chosen.step}{source}{end}{differs}")
    if chosen is not None and match.is_own and (exempt := recognition.exempt_items(found.identity, match)):
        launcher_link.log_on_rank_0(
            f"the loop's `{exempt[0]}` has another value than at the saved step, and counts as a time or a drawn seed. "
            "If this is another run of a sweep, loop over the names of the runs too"
        )
    if found.stem is not None and match.estimates:
        kept = listed([f"{name} = {value}" for name, value in match.estimates.items()])
        length = found.identity.settings[LENGTH]
        launcher_link.log_on_rank_0(f"the script now sets {LENGTH} to {length}, and the training keeps its {kept}")


def _asked(request: Request, *, is_needed: bool) -> Asked:
    """`is_needed`: there is something else to resume from. Otherwise no checkpoint is read."""
    path, output = None if request.path is None else os.path.abspath(request.path), request.output
    is_newest, folder = request.asks_newest, request.place if request.asks_newest else ""
    if "://" in (request.path or ""):  # its age is unknown, so no rescue of another job counts as newer
        return Asked(path=request.path, written_ns=sys.maxsize, is_newest=is_newest, place=folder)
    if path is None or not is_needed:
        return Asked(path=path, is_newest=is_newest or latest.was_searched(output), place=folder)
    step = candidates.step_of(path)
    if not is_newest and Path(path).resolve().is_relative_to(output.resolve()):
        newest = latest.latest_checkpoint(output) if step >= 0 else None
        is_newest = newest is None or step >= candidates.step_of(newest)
    return Asked(path=path, step=step, written_ns=candidates.written_ns_of(path), is_newest=is_newest, place=folder)
