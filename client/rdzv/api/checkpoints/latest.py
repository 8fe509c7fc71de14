"""Choose the checkpoint to resume from."""

from __future__ import annotations

import heapq
import logging
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from itertools import islice, pairwise
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import kinds, layouts, listing, names, placeholder
from rdzv.api.checkpoints.files import Incomplete
from rdzv.api.checkpoints.kinds import Kind, Saved
from rdzv.api.checkpoints.layouts import Checkpoint, LostRandomState, Overwritten
from rdzv.api.checkpoints.names import Ambiguous
from rendezvousd.common.text import listed

log = logging.getLogger("rdzv.checkpoints.latest")

UNKNOWN_MAX = 20  # each of these files is opened
NEWEST = 16  # of each series are opened, and more only if as many are incomplete

_searched: set[str] = set()


class Search(NamedTuple):
    """Who searches for a checkpoint."""

    world_size: int = 0  # 0: unknown
    on_warning: Callable[[str], None] | None = None
    may_repair: bool = True  # it removes the truncated random states of the checkpoint that it returns
    own: Collection[Path] = ()  # below the directory: what this job has saved, or another one with its command
    foreign: Collection[Path] = ()  # what jobs with other commands have saved
    needs_path: bool = True  # False: any file of the save will do

    def warn(self, text: str) -> None:
        if self.on_warning is not None:
            self.on_warning(text)

    def skip(self, path: Path, error: Exception) -> None:
        reason = f"{Path(error.filename).name} is missing" if isinstance(error, FileNotFoundError) else error
        self.warn(f"skipping the incomplete checkpoint {path}: {reason}")


def latest_checkpoint(directory: str | os.PathLike[str]) -> str | None:
    """Return the path of the newest complete checkpoint in a directory, or None if there is none.

    It knows the checkpoints of Transformers' Trainer, Lightning, Accelerate, DeepSpeed, Megatron-LM, torchtitan, timm,
    torch.distributed.checkpoint and torch.save. A save with the state of an optimizer beats one without. It logs a
    warning for each one that it skips, and for anything else that looks like a newer one. The directory need not exist,
    and the path of one checkpoint is accepted too.

    Raises ValueError for a URL, and OSError if a file cannot be read, because ranks must not choose differently.
    Raises RuntimeError if the choice would be a guess, or the only checkpoint may be a mixture of two saves.
    """
    text = os.fspath(directory)
    if not text or "://" in text:
        raise ValueError(f"rdzv.latest_checkpoint needs a path on a mounted file system, not {text!r}")
    root = Path(text).expanduser()
    _searched.add(os.path.realpath(root))
    warn = _log if os.environ.get("LOCAL_RANK", "0") == "0" else None  # one worker logs for its node
    newest = choose(root, Search(int(os.environ.get("WORLD_SIZE") or 0), warn))
    return None if newest is None else str(newest.path)


def choose(root: Path, search: Search) -> Checkpoint | None:
    """Return the newest complete checkpoint. It raises what `latest_checkpoint` does."""
    limit = NEWEST
    while True:
        skipped: list[str] = []
        near = listing.candidates(root, limit)
        own = [] if root in near else listing.of_series(search.own, root, limit)
        paths = [*near, *(path for path in own if path in search.own or path not in search.foreign)]
        paths = listing.with_own_layouts(paths, root, [*search.own, *search.foreign])
        evaluated = kinds.evaluate(listing.read(paths))
        attempt = search._replace(on_warning=skipped.append, own=frozenset(own))
        for path, fault in evaluated.faults.items():
            if kinds.has_known_name(path) or path in own or isinstance(fault, Overwritten):
                attempt.skip(path, fault)
        newest = _best(root, evaluated, attempt)
        if len(skipped) < limit:
            break
        limit = 4 * len(skipped)
    for text in skipped[:UNKNOWN_MAX]:
        search.warn(text)
    if search.on_warning is not None and root not in near:
        _name_others(root, evaluated, newest, search)
    if newest is None:
        return None
    if newest.path != root and not kinds.has_known_name(newest.path) and newest.path not in own:
        search.warn(f"the search for a checkpoint takes {newest.path}, because it has the state of an optimizer")
    if 0 < (ranks := layouts.random_states(newest.path)) < search.world_size:
        search.warn(f"resuming from {newest.path} with other random numbers: it has no random_states_{ranks}.pkl")
    return newest


def was_searched(directory: Path) -> bool:
    """Return whether this process has asked for the newest checkpoint there. A rescue then counts as one."""
    return os.path.realpath(directory) in _searched


def _best(root: Path, evaluated: kinds.Evaluated, search: Search) -> Checkpoint | None:
    """Return the newest whole save of the best kind. Raises Ambiguous, OSError."""
    saves = {saved.path: saved for saved in evaluated.saves}
    for group in _by_worth(root, evaluated.saves, search):
        loadable = _loadable(_newest_first(group), search)
        newest, lost = next(loadable, (None, None))
        if newest is not None and lost is not None:
            older = next((checkpoint for checkpoint, lacks in loadable if lacks is None), None)
            newest = _without_random_state(newest, lost, older, search)
        if newest is not None:
            if search.needs_path and newest.path != root:
                _require_one(root, saves[newest.path], group, search)
            return newest
        for path, fault in evaluated.faults.items():
            if isinstance(fault, Overwritten):
                raise Ambiguous(f"{path} is a mixture of two saves, and there is no other checkpoint: {fault}")
    return None


def _is_own(found: Checkpoint, search: Search) -> bool:
    return any(path in search.own for path in (found.path, found.path.parent, *found.parts))


def _is_in_run(root: Path, found: Checkpoint) -> bool:
    """Return whether a save is in a folder like `3`, which may name a run of a sweep instead of a step."""
    folder = found.path if found.parts and found.path not in found.parts else found.path.parent
    return folder != root and folder.name.isdecimal() and found.position.get("step") != int(folder.name)


def _by_worth(root: Path, saves: list[Saved], search: Search) -> Iterator[list[Checkpoint]]:
    """Yield the saves in groups, each of which counts only if the earlier ones have no whole one."""
    of: dict[Kind, list[Checkpoint]] = defaultdict(list)
    for kind, found, _ in saves:
        is_own = _is_own(found, search)
        is_neighbour = _is_in_run(root, found) and not {found.path, *found.parts}.isdisjoint(search.foreign)
        if found.path == root and root.is_file():
            of[Kind.STATE if kind > Kind.PART else kind].append(found)
        elif is_own or (kind > Kind.LOOSE and not is_neighbour):
            of[kind].append(found)
    named = [it for it in of[Kind.STATE] if kinds.has_known_name(it.path) or _is_own(it, search)]
    # A script may have begun with a state that has any name.
    began_ns = min(it.written_ns for it in of[Kind.WEIGHTS]) if len(of[Kind.WEIGHTS]) > 1 else 0
    unnamed = [it for it in of[Kind.STATE] if it not in named]
    yield named
    yield [it for it in unnamed if it.written_ns >= began_ns]
    plain = [it for it in of[Kind.WEIGHTS] if names.is_plain(it.path.name)]
    forms = {frozenset(it.content.keys or ()) for it in plain}
    yield [it for it in of[Kind.WEIGHTS] if not plain or any(form <= set(it.content.keys or ()) for form in forms)]
    yield of[Kind.SPARE] + [it for it in unnamed if it.written_ns < began_ns]
    yield [it for it in of[Kind.LOOSE] if not names.is_best(it.path.name)]
    yield [it for it in of[Kind.LOOSE] if names.is_best(it.path.name)]


def _require_one(root: Path, chosen: Saved, group: list[Checkpoint], search: Search) -> None:
    """Raise Ambiguous if the path of `chosen` would be a guess."""
    found = chosen.checkpoint
    if chosen.lacks_path_at(search.world_size):
        paths = listed([str(path) for path in found.parts or (found.path,)])
        raise Ambiguous(f"the newest save has a file for each rank or model, and no folder of its own: {paths}")
    last = max(group, key=lambda it: it.written_ns)
    is_other_series = all(it.counters and not names.is_plain(it.path.name) for it in (found, last)) and (
        names.run_words(found.path.name) != names.run_words(last.path.name)
    )
    is_behind = (last.position, [*last.counters.values()]) != (found.position, [*found.counters.values()])
    if (
        is_other_series
        and is_behind
        and _newest_first([last, found])[0] is found
        and last.written_ns > found.written_ns
    ):
        raise Ambiguous(f"{found.path} has the greater step, but {last.path} of another series was written later")
    if _is_in_run(root, found) and not _is_own(found, search):
        runs = sorted({str(it.path) for it in group if _is_in_run(root, it)})
        raise Ambiguous(f"the number of a folder may name a run or a step: {listed(runs)}")


def _newest_first(found: list[Checkpoint]) -> list[Checkpoint]:
    """Sort by the steps in names of one form, and then by the steps in the contents. Use the time of writing only if
    these are equal or unknown, because a copy changes it. If contents and times agree, the names do not count, since
    they may be slots that are used in turn."""
    known = [kind for kind in ("stage", "epoch", "step") if all(kind in it.position for it in found)]

    def age(it: Checkpoint) -> tuple[list[int], int, bool]:
        return [it.position[kind] for kind in known], it.written_ns, not names.is_best(it.path.name)

    def place(it: Checkpoint) -> tuple[object, ...]:
        """The content comes first if a name has more than counters: `ckpt_1k` follows `ckpt_500`."""
        return ([] if is_plain else age(it)[0]), [*it.counters.values()], age(it)

    by_content = sorted(found, key=age, reverse=True)
    if all(age(new)[0] > age(old)[0] and new.written_ns > old.written_ns for new, old in pairwise(by_content)):
        return by_content
    series, is_plain = defaultdict(list), all(names.is_plain(it.path.name) for it in found)
    for it in sorted(found, key=place, reverse=True):
        series[tuple(it.counters)].append(it)
    return list(heapq.merge(*(series[form] for form in sorted(series)), key=age, reverse=True))


def _loadable(checkpoints: list[Checkpoint], search: Search) -> Iterator[tuple[Checkpoint, LostRandomState | None]]:
    mixed, found = None, False
    for checkpoint, before in zip(checkpoints, [*checkpoints[1:], None], strict=False):
        try:
            lost = (
                None
                if placeholder.is_offered(checkpoint.path)
                else layouts.verify(checkpoint, before, search.world_size)
            )
        except (Incomplete, FileNotFoundError) as error:
            search.skip(checkpoint.path, error)
            if mixed is None and isinstance(error, Overwritten):
                mixed = checkpoint
        else:
            found = True
            yield checkpoint, lost
    if mixed is not None and not found:  # a run from step 0 would overwrite what may be a good copy
        raise Ambiguous(
            f"{mixed.path} may be a mixture of two saves, and there is no other checkpoint. "
            f"If it is a copy of a complete one, touch {mixed.last_file}. Otherwise remove it."
        )


def _without_random_state(
    newest: Checkpoint, lost: LostRandomState, older: Checkpoint | None, search: Search
) -> Checkpoint | None:
    """Repeat at most one interval between saves to get the random numbers of an undisturbed run.

    Trainer may have removed the checkpoint before the newest one already (save_total_limit).
    """
    reason = f"{lost.paths[0].name} is missing or truncated"
    step = newest.counters.get("checkpoint", 0)
    if step == lost.save_steps if older is None else step - older.counters.get("checkpoint", 0) <= lost.save_steps:
        search.skip(newest.path, Incomplete(reason))
        return older
    for path in lost.paths:  # Trainer accepts a missing file, and fails on a truncated one
        if search.may_repair and path.exists():
            path.unlink(missing_ok=True)
    search.warn(f"resuming from {newest.path} with other random numbers: {reason}")
    return newest


def _name_others(root: Path, evaluated: kinds.Evaluated, chosen: Checkpoint | None, search: Search) -> None:
    """Warn of newer saves that the search has no reason to take."""
    taken = [saved.checkpoint for saved in evaluated.saves if saved.kind > Kind.LOOSE or saved.checkpoint == chosen]
    known = {*evaluated.faults, *search.foreign, *(path for it in taken for path in (it.path, *it.parts))}
    known |= {path.parent for path in known if path.parent != root and names.is_numbered(path.parent.name)}
    with suppress(OSError):
        newer = (path for path in listing.others(root, known) if _is_newer(path, chosen))
        others = kinds.evaluate(listing.read(islice(newer, UNKNOWN_MAX)))
        if paths := [str(saved.path) for saved in others.saves if saved.kind > Kind.PART]:
            result = "finds no checkpoint" if chosen is None else f"finds the checkpoint {chosen.path}"
            search.warn(f"the search {result}, and has no reason to take what may be a newer one: {listed(paths)}")


def _is_newer(path: Path, chosen: Checkpoint | None) -> bool:
    if chosen is None:
        return True
    counters = names.counters(path.name)
    if counters and counters.keys() == chosen.counters.keys() and path.parent in chosen.path.parents[:2]:
        return [*counters.values()] > [*chosen.counters.values()]
    return path.stat().st_mtime_ns > chosen.written_ns


def _log(text: str) -> None:
    log.warning("rdzv: %s", text)
