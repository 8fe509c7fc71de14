"""Choose the checkpoint to resume from."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from pathlib import Path

from rdzv.checkpoints import layouts
from rdzv.checkpoints.files import Incomplete
from rdzv.checkpoints.layouts import Checkpoint, LostRandomState, Overwritten

log = logging.getLogger(__name__)


def latest_checkpoint(directory: str | os.PathLike[str]) -> str | None:
    """Return the path of the newest complete checkpoint in a directory, or None if there is none.

    It knows the checkpoints of Transformers' Trainer, Lightning, torch.distributed.checkpoint and torch.save. It logs a
    warning for each one that it skips. The directory need not exist, and the path of one checkpoint is accepted too.

    Raises ValueError for a URL, and OSError if a file cannot be read, because ranks must not choose differently.
    Raises RuntimeError if the only checkpoint may be a mixture of two saves.
    """
    text = os.fspath(directory)
    if not text or "://" in text:
        raise ValueError(f"rdzv.latest_checkpoint needs a path on a mounted file system, not {text!r}")
    loadable = _loadable(_newest_first(_candidates(Path(text).expanduser())))
    newest, lost = next(loadable, (None, None))
    if newest is not None and lost is not None:
        older = next((checkpoint for checkpoint, lacks in loadable if lacks is None), None)
        newest = _without_random_state(newest, lost, older)
    return None if newest is None else str(newest.path)


def _candidates(path: Path) -> list[Path]:
    try:
        entries = sorted(path.iterdir())
    except FileNotFoundError:
        return []
    except NotADirectoryError:
        return [path]
    is_one = layouts.is_candidate(path) and any((path / name).is_file() for name in layouts.LAST_FILES)
    # Trainer with FSDP, and Lightning with DeepSpeed, have folders inside a checkpoint that look like checkpoints.
    if is_one and (path.suffix == ".ckpt" or path.name.startswith("checkpoint-")):
        return [path]
    return [entry for entry in entries if layouts.is_candidate(entry)] or ([path] if is_one else [])


def _newest_first(paths: list[Path]) -> list[Checkpoint]:
    """Sort by step. Use the time of writing only if steps are equal or unknown, because a copy changes it."""
    found = []
    for path in paths:
        try:
            found.append(layouts.identify(path))
        except (Incomplete, FileNotFoundError) as error:
            _skip(path, error)
    comparable = len({tuple(it.counters) for it in found}) == 1
    return sorted(found, key=lambda it: ([*it.counters.values()] if comparable else [], it.written_ns), reverse=True)


def _loadable(checkpoints: list[Checkpoint]) -> Iterator[tuple[Checkpoint, LostRandomState | None]]:
    mixed, found = None, False
    for checkpoint in checkpoints:
        try:
            lost = layouts.verify(checkpoint)
        except (Incomplete, FileNotFoundError) as error:
            _skip(checkpoint.path, error)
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


def _without_random_state(newest: Checkpoint, lost: LostRandomState, older: Checkpoint | None) -> Checkpoint | None:
    """Repeat at most one interval between saves to get the random numbers of an undisturbed run.

    Trainer may have removed the checkpoint before the newest one already (save_total_limit).
    """
    reason = f"{lost.paths[0].name} is missing or truncated"
    step = newest.counters.get("checkpoint", 0)
    if step == lost.save_steps if older is None else step - older.counters.get("checkpoint", 0) <= lost.save_steps:
        _skip(newest.path, Incomplete(reason))
        return older
    for path in lost.paths:  # Trainer accepts a missing file, and fails on a truncated one
        if path.exists():
            path.unlink(missing_ok=True)
    _warn(f"resuming from {newest.path} with other random numbers: {reason}")
    return newest


def _skip(path: Path, error: Exception) -> None:
    reason = f"{Path(error.filename).name} is missing" if isinstance(error, FileNotFoundError) else error
    _warn(f"skipping the incomplete checkpoint {path}: {reason}")


def _warn(text: str) -> None:
    if os.environ.get("LOCAL_RANK", "0") == "0":
        log.warning("rdzv: %s", text)
