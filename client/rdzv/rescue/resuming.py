"""Find what a trainer could resume from, and let all ranks agree on it.

identity/recognition.py decides which training this is, and identity/choice.py which of its states it gets. Rank 0
collects the facts for both, because a file server may show others an older state.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rdzv.checkpoints import latest, layouts
from rdzv.checkpoints.files import Incomplete
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue import earlier_jobs, job, kept, launcher_link, messages
from rdzv.rescue.catalogue.core import recognition, requests
from rdzv.rescue.catalogue.core.recognition import Identity, Known, Match
from rdzv.rescue.catalogue.core.requests import Asked, Saved
from rdzv.rescue.catalogue.places import privacy
from rdzv.rescue.catalogue.places.folder import HIDDEN, Folder, stamp_of
from rdzv.rescue.check.stale_steps import take_stale_value
from rdzv.rescue.files import places, reading
from rdzv.rescue.identity import deletion
from rdzv.rescue.identity.record import checkpoints_in
from rdzv.rescue.saved_step import SavedStep
from rdzv.rescue.stores.slots.bringing import bring_records
from rdzv.rescue.stores.slots.finding import Resumed, Search
from rdzv.state import exchange
from rdzv.state.errors import reason
from rdzv.state.exchange import Exchange

_used: list[Path] = []  # the stems of this process's trainings, on rank 0
_trained: list[Path] = []  # those of them that no earlier round had finished


@dataclass(frozen=True, kw_only=True)
class Request:
    """What a script has asked for."""

    path: str | None  # a checkpoint
    asks_newest: bool
    advice: str  # how it would ask for the newest one
    output: Path  # its folder
    home: Path  # the folder beside which our files are: `output`, or one that contains it
    old_name: str  # of this training in release 0.4
    place: str = ""  # the folder of its checkpoints, if trainings with one output folder can have different ones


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
    is_declined: bool = False  # the folder has a rescue of another job that is not used, so it must stay as it is
    is_void: bool = False  # the script has gone back on purpose
    search: Search | None = None  # of a sharded training; its snapshot stands for the rescue


@dataclass(frozen=True, kw_only=True)
class _Found:
    """What rank 0 has recognised."""

    identity: Identity
    asked: Asked
    stem: Path | None = None  # None: it is a new training
    fields: dict[str, Any]
    match: Match
    others: Sequence[Path] = ()  # the trainings of other jobs that `--rescue-from` would continue


def agree(ranks: Exchange, request: Request, identify: Callable[[], Identity]) -> Chosen:
    """Return what this training resumes from. Only rank 0 calls `identify`."""
    if launcher_link.is_probe():
        return Chosen(folder=None, checkpoint=request.path)
    bring_records(ranks)
    launchers = list[str]()  # on rank 0

    def note_launchers(of_ranks: list[str]) -> list[None]:
        launchers.extend(sorted(set(of_ranks)))
        return [None] * len(of_ranks)

    ranks.judged(job.present().launcher, note_launchers)
    found = _recognise(request, identify(), launchers) if exchange.rank() == 0 else None
    chosen = _agree_on(ranks, request, found, launchers)
    if chosen.is_declined:
        chosen = _agree_on(ranks, request, found and replace(found, stem=None, fields={}), launchers)
    return chosen


def _agree_on(ranks: Exchange, request: Request, found: _Found | None, launchers: Sequence[str]) -> Chosen:
    """Agree on the folder of this training, and choose one of its states. Only rank 0 has `found`."""
    told = None
    if found is not None:
        told = (
            found.stem,
            secrets.token_hex(6),
            list(found.fields),
            found.stem is None or found.match.is_own,
            _can_spread(found),
        )
    told = ranks.of_rank_0(told)
    assert told is not None
    known, name, fields, is_own, can_spread = told
    has_shards, is_local, were_dropped = (it in fields for it in ("has_shards", "is_local", "is_refused"))
    stems = [None if it is None else it / name for it in places.places_of(request.home)]
    folder = None
    if known is not None and not is_local:  # another node may have mounted its place elsewhere
        mine = next((it for it in stems if it is not None and it.parent.name == known.parent.name), None)
        folder = places.agree(ranks, [mine if found is None else known], takes_rank_0s=True)
        is_local = folder is None and can_spread
    if is_local:
        folder = places.agree_on_own_disks(ranks, [known])
    if folder is None:
        folder = places.agree(ranks, stems, takes_rank_0s=True)
        found = found and replace(found, stem=None, fields={})
        if is_local := folder is None:
            folder = places.agree_on_own_disks(ranks, stems)
    if folder is None:
        return Chosen(folder=None, checkpoint=request.path)
    if is_own:
        launcher_link.send(messages.Uses(str(folder.stem), is_read_next=True))
    search = Search(str(folder.stem), ranks, is_local=is_local, were_dropped=were_dropped) if has_shards else None
    snapshot = None if search is None else search.newest
    chosen = ranks.of_rank_0(None if found is None else _decide(folder, request, found, launchers, snapshot))
    assert chosen is not None
    if not is_own and not chosen.is_declined:
        launcher_link.send(messages.Uses(str(folder.stem), is_read_next=True))
    if search is not None and chosen.is_void:
        search.void()
    return replace(chosen, folder=folder, is_local=is_local, search=search)


def _can_spread(found: _Found) -> bool:
    """Return whether a training can go on if its nodes now share no folder, as when a second node joins."""
    present = job.present()
    was_alone = present.peer is not None and len(found.fields.get("launchers", ())) == 1
    return "has_shards" in found.fields and found.match.is_own and (was_alone or bool(present.bucket))


def _recognise(request: Request, identity: Identity, launchers: Sequence[str]) -> _Found:
    _require_folders()
    for stem in _used:  # the script has given up one that it has not finished
        if (fields := Folder(stem).read()) and not fields.get("has_ended"):
            with suppress(OSError):
                Folder(stem).write(**fields | {"has_ended": True})
    records = {stem: Folder(stem).read() for stem in _stems(request) if stem not in _used}
    records = {stem: it for stem, it in records.items() if not _is_deleted(stem, it, identity)}
    old = Folder(Path(os.path.realpath(request.output), HIDDEN, request.old_name))
    is_old = old.stem not in _used and "identity" not in old.read() and (old.read() or old.file(".pt").exists())
    is_old = is_old and not privacy.is_of_stranger(old.stem.parent)
    asked = _asked(request, is_needed=bool(records or is_old))
    known = [it for stem, fields in records.items() if (it := _known(stem, fields, launchers)) is not None]
    if _trained:  # the script is past all that it had finished, so it has skipped these
        known = [it for it in known if not (it.has_ended and it.is_of_this_job)]
        # It has also trained on from these weights, so an interrupted training that began with them is behind it.
        passed = {Folder(it).read().get("identity", {}).get("weights") for it in _trained} - {identity.weights, ""}
        known = [it for it in known if it.identity.weights not in passed]
    match = recognition.recognise(identity, known, asks_newest=asked.is_newest)
    earlier = (it for it in known if not it.is_of_this_submission and not it.is_named)
    others = [Path(it.name) for it in earlier if recognition.could_continue(identity, it)]
    if match.is_same and match.known is not None:
        stem = Path(match.known.name)
        return _Found(identity=identity, asked=asked, stem=stem, fields=records[stem], match=match, others=others)
    if is_old:
        match = Match(known=None, is_same=True, is_own=job.present().has_written(old.read()))
        return _Found(identity=identity, asked=asked, stem=old.stem, fields=old.read(), match=match)
    return _Found(identity=identity, asked=asked, fields={}, match=match, others=others)


def _require_folders() -> None:
    """Raises OSError if the file server of the job's rescues is away, and the job can wait for it."""
    present = job.present()
    for stem in present.trainings if present.is_try else ():
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            Folder(stem).file(".json").read_bytes()


def _is_deleted(stem: Path, fields: dict[str, Any], identity: Identity) -> bool:
    """Return whether an earlier job's training has gone with its output folder, and say so."""
    if job.present().has_written(fields) or fields.get("identity", {}).get("output") != identity.output:
        return False
    if "is_deleted" not in fields and deletion.is_deleted(stem.parent, fields):
        fields["is_deleted"] = True  # the new training writes checkpoints at the same paths
        with suppress(OSError):
            Folder(stem).write(**fields)
        if Folder(stem).state_bytes():
            launcher_link.log_on_rank_0(
                f"{identity.output} was deleted or has lost its checkpoints, so its earlier rescue is not used; "
                f"--rescue-from={stem} would use it"
            )
    return "is_deleted" in fields


def _stems(request: Request) -> Iterable[Path]:
    """Yield the trainings in the places of this folder, and those that earlier rounds of the job have used."""
    folders = {*places.places_of(request.home), *places.places_of(request.output)}
    found = set(job.present().trainings)
    for folder in filter(None, folders):
        with suppress(OSError):
            found |= {it.with_suffix("") for it in folder.glob("*.json")}
    return job.in_use(sorted(found))


def _known(stem: Path, fields: dict[str, Any], launchers: Sequence[str]) -> Known | None:
    try:
        return Known(
            name=str(stem),
            identity=Identity(**fields["identity"]),
            is_of_this_job=job.present().has_written(fields),
            is_of_this_submission=not set(launchers).isdisjoint(fields["launchers"]),
            is_named=fields.get("job") in job.present().adopted,
            has_ended=fields.get("has_ended", False),
            final_weights=fields.get("final_weights", ()),
            has_rescue=Folder(stem).file(".pt").exists() or Folder(stem).file(".shards").exists(),
            written_ns=Folder(stem).file(".json").stat().st_mtime_ns,
            has_state=Folder(stem).file(".pt").exists() or "has_shards" in fields or bool(checkpoints_in(fields)),
        )
    except (KeyError, TypeError, OSError):  # it is that of a loop, of release 0.4, or damaged
        log_swallowed()
        return None


def _decide(
    folder: Folder, request: Request, found: _Found, launchers: Sequence[str], snapshot: Resumed | None
) -> Chosen:
    """Choose a state, say so, and begin this round's record."""
    old, is_own = found.fields, found.match.is_own and found.stem is not None
    owner = old.get("owner", old.get("job", "")) if is_own else secrets.token_hex(8)
    origin = old.get("origin") if is_own else found.asked.path
    asked = replace(found.asked, is_origin=found.asked.path == origin)
    rescues = [*_rescue(folder, owner), *([] if snapshot is None else _snapshot(snapshot, owner, old))]
    rescues = sorted(rescues, key=lambda it: (it.is_of_this_job, it.step))[-1:]  # a training may change its store
    is_unfit, stale_value = (
        _take_unfit(folder, step := rescues[0].step if rescues else None),
        take_stale_value(folder, step),
    )
    rescues = [] if is_unfit else rescues
    snapshot = None if any(it.path.endswith(".pt") for it in rescues) else snapshot
    chosen = requests.choose(asked, saved := [*rescues, *_checkpoints(old, is_own=is_own)])
    if chosen is not None and chosen.is_rescue and not _is_whole(folder):
        chosen = requests.choose(asked, saved := saved[1:])
    if found.stem is not None and not is_own and _would_lose_rescue(folder, asked, chosen):
        return Chosen(folder=None, is_declined=True)
    _used.append(folder.stem)
    if not (is_own and old.get("has_ended")):
        _trained.append(folder.stem)
    _explain_new(folder, request, found)
    _explain(request, found, asked, saved, chosen, snapshot)
    unused = requests.unused(asked, saved)
    has_gone_back = unused is not None and unused.is_of_this_job  # on purpose
    if has_gone_back and snapshot is None:
        with suppress(OSError):
            kept.set_aside(folder)
    goes_on = chosen is not None or any(it.path == asked.path for it in saved)
    fields = {"identity": found.identity.to_json(), "owner": owner, "origin": origin, "launchers": launchers}
    fields |= {"token": folder.read().get("token", "")}
    fields |= {"job": job.present().uid, "lineage": job.present().lineage, "chain": job.present().chain}
    fields |= {"births": deletion.births([folder.stem.parent, request.home, request.output])}
    fields |= {"resumed": chosen.step if chosen is not None and job.present().is_try else None}
    old.pop("is_deleted", None)
    if old.pop("is_refused", False):
        launcher_link.send(messages.NotResumed("--rescue could not save this training, as the last round has printed"))
    fields |= {"has_shards": True} if "has_shards" in old else {}
    with suppress(OSError):
        has_ended = chosen is not None and chosen.is_final
        folder.write(**(old if goes_on else {}) | fields | {"has_ended": has_ended})
        if chosen is not None and chosen.is_rescue and snapshot is None:  # so that it can be dropped, also from a copy
            folder.note_rescue(Path(chosen.path), step=chosen.step)
    if chosen is not None and chosen.is_rescue:
        rescue = Chosen(
            folder=None, owner=owner, has_rescue=True, has_snapshot=snapshot is not None, stale_value=stale_value
        )
        return replace(rescue, is_exact=is_own or not found.match.difference)
    is_void = is_unfit or has_gone_back
    return Chosen(folder=None, owner=owner, checkpoint=request.path if chosen is None else chosen.path, is_void=is_void)


def _would_lose_rescue(folder: Folder, asked: Asked, chosen: Saved | None) -> bool:
    """Return whether the folder of another job has a step that this one neither uses nor has passed."""
    if chosen is not None and chosen.is_rescue:
        return False
    furthest = kept.furthest_step(folder)
    return furthest is not None and furthest > (asked.step if chosen is None else chosen.step)


def unfit(stem: Path, why: str, *, is_own: bool) -> RuntimeError:
    """Return the error of a worker that cannot go on from a rescue. `is_own`: the launchers then set that aside."""
    if is_own:
        launcher_link.send(messages.Unfit(why))
    advice = "The next round goes on without it" if is_own else "Remove it to go on without it"
    return RuntimeError(f"rdzv: cannot resume from {stem}: {why}. {advice}")


def _take_unfit(folder: Folder, step: int | None) -> bool:
    """Release 0.6 has marked such a rescue with a file."""
    with suppress(OSError, ValueError):
        is_unfit = folder.file(".unfit").read_text() == f"{job.present().uid} {step}"
        folder.file(".unfit").unlink()
        if is_unfit:
            launcher_link.not_resumed(f"the rescue of step {step} did not fit in the last round, so it is not used")
            folder.drop()
        return is_unfit
    return False


def _does(request: Request) -> str:
    return f"has chosen {request.path}" if request.path else "starts afresh"


def _explain_new(folder: Folder, request: Request, found: _Found) -> None:
    """Name the rescue beside which a new training begins, if there is one."""
    if found.stem is not None:
        return
    match = found.match
    does = _does(request)
    is_edited = match.difference == recognition.EDITED
    advice = "" if found.asked.is_newest else request.advice
    if earlier_jobs.name_furthest(found.others, folder, f"was edited and {does}" if is_edited else does, advice):
        return
    if match.known is not None and (match.known.is_of_this_job or match.known.has_rescue):
        why = match.difference or "it is of another job, or of another part of the script"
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
        differs = f". The rescue's values count where the script's differ: {match.difference}" * bool(match.difference)
        kind, source = ("rescue", "") if snapshot is None else ("snapshot", f" {snapshot.source}")
        launcher_link.log_on_rank_0(f"resuming from the {kind} of step {chosen.step}{source}{end}{differs}")


def _asked(request: Request, *, is_needed: bool) -> Asked:
    """`is_needed`: there is something else to resume from. Otherwise no checkpoint is read."""
    path, output = None if request.path is None else os.path.abspath(request.path), request.output
    is_newest, place = request.asks_newest, request.place if request.asks_newest else ""
    if "://" in (request.path or ""):  # its age is unknown, so no rescue of another job counts as newer
        return Asked(path=request.path, written_ns=sys.maxsize, is_newest=is_newest, place=place)
    if path is None or not is_needed:
        return Asked(path=path, is_newest=is_newest or latest.was_searched(output), place=place)
    step = _step(path)
    if not is_newest and Path(path).resolve().is_relative_to(output.resolve()):
        newest = latest.latest_checkpoint(output) if step >= 0 else None
        is_newest = newest is None or step >= _step(newest)
    return Asked(path=path, step=step, written_ns=written_ns_of(path), is_newest=is_newest, place=place)


def _step(path: str) -> int:
    """Return the step of a regular checkpoint; -1: it is not complete."""
    try:
        found = layouts.identify(Path(path))
        layouts.verify(found, None)
    except (Incomplete, OSError):
        log_swallowed()
        return -1
    return found.position.get("step", max(found.counters.values(), default=0))


def written_ns_of(path: str) -> int:
    """The time of a folder changes when it is copied, and that of its files need not."""
    try:
        return layouts.identify(Path(path)).written_ns
    except (Incomplete, OSError):
        log_swallowed()
        return 0


def _checkpoints(fields: dict[str, Any], *, is_own: bool) -> list[Saved]:
    """Return the last regular checkpoints, back to the first one that is complete and finite."""
    found = []
    for it in reversed(checkpoints_in(fields)):
        path = it["path"]
        # A file that was written again, and not recorded, may not be finite.
        if (it["stamp"] is None or it["stamp"] == stamp_of(Path(path))) and (step := _step(path)) >= 0:
            known = {"is_of_this_job": is_own, "is_finite": it["is_finite"], "place": os.path.dirname(path)}
            found.append(Saved(path=path, step=step, written_ns=written_ns_of(path), is_rescue=False, **known))
            if it["is_finite"]:
                break
    return found


def _rescue(folder: Folder, owner: str) -> list[Saved]:
    path = folder.file(".pt")
    try:
        written_ns, saved = path.stat().st_mtime_ns, SavedStep.of(reading.load(path))
    except (FileNotFoundError, NotADirectoryError):
        log_swallowed()
        return []
    except Exception as error:  # noqa: BLE001  a damaged archive raises many kinds
        launcher_link.not_resumed(f"cannot read the rescue {path}, so it is not used: {reason(error)}")
        return []
    known: dict[str, Any] = {"is_of_this_job": saved.job == owner, "is_final": saved.is_final, "place": saved.place}
    return [Saved(path=str(path), step=int(saved.step), written_ns=written_ns, is_rescue=True, **known)]


def _snapshot(found: Resumed, owner: str, fields: dict[str, Any]) -> list[Saved]:
    saved, (loaded, written_ns) = SavedStep.of(found.saved), fields.get("loaded") or ("", 0)
    if saved.is_final and loaded and written_ns_of(loaded) != written_ns:
        launcher_link.not_resumed(
            f"this training had ended with the weights in {loaded}, which have been replaced since"
        )
        return []
    is_final = saved.is_final or fields.get("last_point", sys.maxsize) <= saved.step
    known: dict[str, Any] = {"is_of_this_job": saved.job == owner, "is_final": is_final, "place": saved.place}
    return [Saved(path=str(found.files.path), step=saved.step, written_ns=found.written_ns(), is_rescue=True, **known)]


def _is_whole(folder: Folder) -> bool:
    for path in filter(Path.exists, map(folder.file, (".pt", ".end"))):
        try:
            reading.verify(path)
        except Exception as error:  # noqa: BLE001  as above
            launcher_link.not_resumed(f"cannot read the rescue {path}, so it is not used: {reason(error)}")
            return False
    return True
