"""Explain a worker that could not resume, and a save that has found no space. torch's errors name no file."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import files, latest, layouts, names
from rdzv.compat.swallowed import suppress
from rdzv.node.agent.diagnosis import symptoms
from rdzv.node.agent.facts import LoadFault
from rdzv.node.agent.work.save_watch import News
from rendezvousd.common.text import headline, one_line

_MISFITS = ("in loading state_dict for", "loaded state dict")  # of a module, and of an optimizer


class FailedLoad(NamedTuple):
    kind: LoadFault
    text: str  # it names no rank, so that it is equal in each round


def may_be(error: str, loads: Sequence[News], known: Sequence[str] = ()) -> bool:
    """Return whether `find` could explain this last output of a worker, without access to files."""
    return bool(loads or _named_in(error, known))


def find(error: str, loads: Sequence[News], world_size: int, known: Sequence[str] = ()) -> FailedLoad | None:
    """Return the fault of the file over which a worker has failed. None: it had another reason. Blocks, and raises
    OSError. `error`: its last output. `loads`: its last news of loads. `known`: the checkpoints of its job."""
    failed = next((load for load in reversed(loads) if load.error and _is_cause(load, error)), None)
    if failed is None and loads and any(words in headline(error) for words in _MISFITS):
        checkpoint = _checkpoint_of(loads[-1].path)
        return FailedLoad(
            LoadFault.REFUSED, f"the resume fails: {checkpoint} does not fit the script's model or optimizer"
        )
    path = _named_in(error, known) if failed is None else failed.path
    if not path:
        return None
    if not (checkpoint := _checkpoint_of(path)).exists():
        return _lacking(checkpoint, known)
    if (failed is not None or checkpoint.is_dir()) and (why := _fault_of(checkpoint)):
        return FailedLoad(
            LoadFault.TORN, f"the resume fails: {checkpoint} is incomplete ({why}){_last_whole(checkpoint, world_size)}"
        )
    if not os.path.exists(path):
        return _lacking(Path(path).absolute(), (*known, str(checkpoint)))
    if failed is None:
        return None
    kind = LoadFault.MAY_PASS if failed.may_pass else LoadFault.REFUSED
    return FailedLoad(kind, f"the resume fails: the load of {path} raises {failed.error}")


def _lacking(file: Path, known: Sequence[str]) -> FailedLoad | None:
    """Return the fault of a missing file, if it belongs to a checkpoint whose folder exists."""
    if not file.parent.is_dir() or not (_belongs(str(file), known) or names.is_step_folder(file.parent.name)):
        return None
    return FailedLoad(LoadFault.TORN, f"the resume fails: {file.parent} has no {file.name}, which the checkpoint needs")


def _belongs(path: str, known: Sequence[str]) -> bool:
    own = Path(names.without_ranks(os.path.abspath(path)))
    return any(own.is_relative_to(names.without_ranks(checkpoint)) for checkpoint in known)


def _fault_of(checkpoint: Path) -> str:
    """Return why this checkpoint cannot be loaded. Empty: it is whole. Raises OSError."""
    try:
        if checkpoint.is_dir():
            layouts.verify(layouts.identify(checkpoint), None)
        else:
            files.read_content(checkpoint)
    except files.Incomplete as error:
        return str(error)
    except FileNotFoundError as error:
        return f"{Path(error.filename).name} is missing"
    return ""


def of_full_disk(news: News, node_name: str) -> str:
    """Return the line about a save that has failed for lack of space."""
    why = "the disk quota is used up" if news.lack == errno.EDQUOT else "its disk is full"
    return f"the save of {one_line(news.path) or 'a file'} on {node_name} has failed: {why}"


def _is_cause(load: News, error: str) -> bool:
    """A script may catch the error of a load, and fail later for another reason."""
    kind, _, message = load.error.partition(": ")
    return kind in error and message[:40] in error


def _named_in(error: str, known: Sequence[str]) -> str:
    """Return the checkpoint, or the file of one, that the error names as missing. Empty: it names none."""
    path = symptoms.missing_checkpoint(error) or symptoms.missing_file(error)
    is_named = any(names.is_checkpoint(part) for part in Path(path).parts[-3:])
    return path if is_named or (path and _belongs(path, known)) else ""


def _checkpoint_of(path: str) -> Path:
    file = Path(path).absolute()
    if (folder := layouts.folder_of(file)) is not None:
        return folder
    return file.parent if file.name in layouts.LAST_FILES and names.is_numbered(file.parent.name) else file


def _last_whole(torn: Path, world_size: int) -> str:
    with suppress(OSError, RuntimeError):
        whole = latest.choose(torn.parent, latest.Search(world_size, may_repair=False))
        if whole is not None and whole.path != torn:
            return f", and the last whole checkpoint is {whole.path}"
        return ", and its folder has no whole checkpoint"
    return ""
