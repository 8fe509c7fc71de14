"""Choose the checkpoint to resume from."""

from __future__ import annotations

import heapq
import logging
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import islice, pairwise
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import deepspeed, layouts, megatron, names, placeholder, unknown
from rdzv.api.checkpoints.files import Incomplete
from rdzv.api.checkpoints.layouts import Checkpoint, LostRandomState, Overwritten
from rendezvousd.common.text import listed

log = logging.getLogger("rdzv.checkpoints.latest")

UNKNOWN_MAX = 20  # each of these files is opened

_searched: set[str] = set()


class Search(NamedTuple):
    """Who searches for a checkpoint."""

    world_size: int = 0  # 0: unknown
    on_warning: Callable[[str], None] | None = None
    may_repair: bool = True  # it removes the truncated random states of the checkpoint that it returns

    def warn(self, text: str) -> None:
        if self.on_warning is not None:
            self.on_warning(text)

    def skip(self, path: Path, error: Exception) -> None:
        reason = f"{Path(error.filename).name} is missing" if isinstance(error, FileNotFoundError) else error
        self.warn(f"skipping the incomplete checkpoint {path}: {reason}")


def latest_checkpoint(directory: str | os.PathLike[str]) -> str | None:
    """Return the path of the newest complete checkpoint in a directory, or None if there is none.

    It knows the checkpoints of Transformers' Trainer, Lightning, Accelerate, DeepSpeed, Megatron-LM, torchtitan, timm,
    torch.distributed.checkpoint and torch.save. It logs a warning for each one that it skips, and for anything else
    that looks like a newer one. The directory need not exist, and the path of one checkpoint is accepted too.

    Raises ValueError for a URL, and OSError if a file cannot be read, because ranks must not choose differently.
    Raises RuntimeError if the only checkpoint may be a mixture of two saves.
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
    candidates = _candidates(root)
    identified = _identified(candidates, search)
    checkpoints = identified if root in candidates else layouts.without_side_files(identified)
    loadable = _loadable(_newest_first(checkpoints), search)
    newest, lost = next(loadable, (None, None))
    if newest is not None and lost is not None:
        older = next((checkpoint for checkpoint, lacks in loadable if lacks is None), None)
        newest = _without_random_state(newest, lost, older, search)
    if search.on_warning is not None and root not in candidates:
        _name_unknown(root, set(candidates) - {it.path for it in identified if it not in checkpoints}, newest, search)
    if newest is None:
        return None
    if newest.path != root and newest.path.is_file() and not layouts.has_known_name(newest):
        search.warn(f"latest_checkpoint returns {newest.path}, because it has the state of an optimizer")
    if 0 < (ranks := layouts.random_states(newest.path)) < search.world_size:
        search.warn(f"resuming from {newest.path} with other random numbers: it has no random_states_{ranks}.pkl")
    return newest


def was_searched(directory: Path) -> bool:
    """Return whether this process has asked for the newest checkpoint there. A rescue then counts as one."""
    return os.path.realpath(directory) in _searched


def _candidates(path: Path) -> list[Path]:
    try:
        entries = sorted(path.iterdir())
    except FileNotFoundError:
        return []
    except NotADirectoryError:
        return [path]
    if deepspeed.model_file(path) is not None or megatron.tracked(path.parent) == path:
        return [path]
    if (tracked := megatron.tracked(path)) is not None:  # the later ones are named as incomplete
        return [tracked, *(it for it in entries if megatron.iteration(it) > megatron.iteration(tracked))]
    is_one = layouts.is_candidate(path) and any((path / name).is_file() for name in layouts.LAST_FILES)
    # With FSDP or DeepSpeed, a checkpoint has folders inside that look like checkpoints.
    has_inner = path.suffix == ".ckpt" or path.name.startswith("checkpoint-")
    is_state = layouts.random_states(path) and not any(names.is_numbered(it.name) for it in entries)
    if is_one and (has_inner or is_state):
        return [path]
    found = [entry for entry in entries if layouts.is_candidate(entry)]
    if is_one and all(it.is_dir() and deepspeed.model_file(it) and not names.is_numbered(it.name) for it in found):
        return [path]  # DeepSpeed finds a tag without a step by itself
    for inner in [it for it in entries if names.CONTAINER.fullmatch(it.name) and it.is_dir()]:
        found = [it for it in found if it != inner] + _candidates(inner)
    versions = [(int(number[1]), it) for it in entries if (number := names.VERSION.fullmatch(it.name)) and it.is_dir()]
    for _, version in sorted(versions, reverse=True):  # an earlier one may belong to another training
        found += (of_version := _candidates(version))
        if any(map(_is_complete, of_version)):
            break
    return found


def _is_complete(path: Path) -> bool:
    try:
        layouts.verify(layouts.identify(path), None)
    except (Incomplete, FileNotFoundError):
        return False
    return True


def _identified(paths: list[Path], search: Search) -> list[Checkpoint]:
    found = []
    for path in paths:
        try:
            found.append(layouts.identify(path))
        except (Incomplete, FileNotFoundError) as error:
            search.skip(path, error)
    return found


def _newest_first(found: list[Checkpoint]) -> list[Checkpoint]:
    """Sort by the steps in names of one form, and then by the steps in the contents. Use the time of writing only if
    these are equal or unknown, because a copy changes it. If contents and times agree, the names do not count, since
    they may be slots that are used in turn."""
    kinds = [kind for kind in ("epoch", "step") if all(kind in it.position for it in found)]

    def age(it: Checkpoint) -> tuple[list[int], int, bool]:
        return [it.position[kind] for kind in kinds], it.written_ns, not names.is_best(it.path.name)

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
        raise RuntimeError(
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


def _name_unknown(root: Path, known: set[Path], chosen: Checkpoint | None, search: Search) -> None:
    if paths := [str(it) for it in islice(unknown.newer(root, known, chosen), UNKNOWN_MAX)]:
        result = "finds no checkpoint" if chosen is None else f"returns {chosen.path}"
        search.warn(f"latest_checkpoint {result}, and cannot evaluate what may be a newer one: {listed(paths)}")


def _log(text: str) -> None:
    log.warning("rdzv: %s", text)
