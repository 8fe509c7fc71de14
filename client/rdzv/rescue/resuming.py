"""Find what a trainer could resume from, and let all ranks agree on the result of rdzv.rescue.choice."""

from __future__ import annotations

import codecs
import io
import os
import pickle
import re
from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO

import torch

from rdzv import worker
from rdzv.checkpoints import latest, layouts
from rdzv.checkpoints.files import Incomplete
from rdzv.publishing import flush
from rdzv.rescue import choice, launcher
from rdzv.rescue.choice import Asked, Saved
from rdzv.rescue.folder import Folder
from rdzv.state import exchange
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange

FORMAT = "rdzv.rescue"  # the key of the version
VERSION = 2


@dataclass(frozen=True, kw_only=True)
class Chosen:
    is_shared: bool  # all nodes see the folder
    checkpoint: str | None = None  # a regular one
    rescue: dict[str, Any] | None = None  # its tensors are mapped


def header(step: int, *, is_final: bool, place: str = "") -> dict[str, Any]:
    """Return the keys by which a rescue is chosen."""
    return {FORMAT: VERSION, "job": os.environ[worker.JOB_UID], "step": step, "is_final": is_final, "place": place}


def record(folder: Folder, **fields: Any) -> None:
    """Change the record of a training, on rank 0."""
    with suppress(OSError):  # the job then goes back further, and a full disk has its own error
        if folder.is_of_this_round():
            folder.write(**folder.read() | fields)


def agree(
    folder: Folder, ranks: Exchange, asked: str | None, *, asks_newest: bool, advice: str, place: str = ""
) -> Chosen:
    """Return what this training resumes from. Rank 0 decides, because a file server may show others an older state.

    `place`: the folder of its checkpoints, if trainings with different ones can have the same `folder`.
    """
    decision = _decide(folder, asked, asks_newest, place) if exchange.rank() == 0 else None
    chosen, unused = ranks.values(decision)[0]
    if not all(ranks.values(folder.is_of_this_round())):
        return Chosen(is_shared=False, checkpoint=asked)
    if unused is not None:
        does = f"has chosen {asked}" if asked else "starts afresh"
        launcher.log_on_rank_0(
            f"the script {does}, so the rescue of step {unused.step} in {unused.path} is not used; {advice}"
        )
        if unused.is_of_this_job and exchange.rank() == 0:  # it has gone back on purpose, and those steps are void
            Path(unused.path).unlink(missing_ok=True)
    if chosen is None:
        return Chosen(is_shared=True, checkpoint=asked)
    if not chosen.is_rescue:
        launcher.log_on_rank_0(f"resuming from {chosen.path}, the last checkpoint of this training")
        return Chosen(is_shared=True, checkpoint=chosen.path)
    launcher.log_on_rank_0(f"resuming from the rescue of step {chosen.step}")
    launcher.send("resumes", text=str(folder.stem))
    return Chosen(is_shared=True, rescue=_load(folder))


def _decide(folder: Folder, path: str | None, asks_newest: bool, place: str) -> tuple[Saved | None, Saved | None]:
    """Return the results of `choose` and `unused`, and begin this round's record."""
    old, path = folder.read(), None if path is None else os.path.abspath(path)
    is_same_job = old.get("job") == os.environ[worker.JOB_UID]
    saved = [it for it in (_rescue(folder), _checkpoint(old, is_same_job=is_same_job)) if it is not None]
    origin = old.get("origin") if is_same_job else path
    asked = _asked(folder.stem.parent.parent, path, asks_newest, is_origin=path == origin) if saved else Asked()
    if asks_newest:
        asked = replace(asked, place=place)
    chosen = choice.choose(asked, saved)
    goes_on = chosen is not None or any(it.path == path for it in saved)
    with suppress(OSError):  # then no rank sees the record
        folder.write(**{**(old if goes_on else {}), "origin": origin})
        if chosen is not None and chosen.is_rescue:  # so that it can be dropped, also if the folder is a copy
            folder.write(".wrote", path=chosen.path, written_ns=chosen.written_ns)
    return chosen, choice.unused(asked, saved)


def _asked(output: Path, path: str | None, asks_newest: bool, *, is_origin: bool) -> Asked:
    if path is None:
        return Asked(is_newest=asks_newest or latest.was_searched(output), is_origin=is_origin)
    step, written_ns = _step(path), 0
    with suppress(OSError):
        written_ns = os.stat(path).st_mtime_ns
    if not asks_newest and Path(path).resolve().is_relative_to(output.resolve()):
        newest = latest.latest_checkpoint(output) if step >= 0 else None
        asks_newest = newest is None or step >= _step(newest)
    return Asked(path=path, step=step, written_ns=written_ns, is_newest=asks_newest, is_origin=is_origin)


def _step(path: str) -> int:
    """Return the step of a regular checkpoint; -1: it is not complete."""
    try:
        found = layouts.identify(Path(path))
        layouts.verify(found, None)
    except (Incomplete, OSError):
        return -1
    return found.position.get("step", max(found.counters.values(), default=0))


def _checkpoint(old: dict[str, Any], *, is_same_job: bool) -> Saved | None:
    path = old.get("checkpoint")
    if not isinstance(path, str) or (step := _step(path)) < 0:
        return None
    written_ns, place = os.stat(path).st_mtime_ns, os.path.dirname(path)
    return Saved(path=path, step=step, written_ns=written_ns, is_rescue=False, is_of_this_job=is_same_job, place=place)


def _rescue(folder: Folder) -> Saved | None:
    path = folder.file(".pt")
    try:
        written_ns, saved = path.stat().st_mtime_ns, _load(folder)
        is_own, step, is_final = saved["job"] == os.environ[worker.JOB_UID], int(saved["step"]), saved["is_final"]
    except (FileNotFoundError, NotADirectoryError):
        return None
    except Exception as error:  # noqa: BLE001  a damaged archive raises many kinds
        launcher.log_on_rank_0(f"cannot read the rescue {path}, so it is not used: {reason(error)}")
        return None
    return Saved(
        path=str(path),
        step=step,
        written_ns=written_ns,
        is_rescue=True,
        is_of_this_job=is_own,
        is_final=is_final,
        place=saved.get("place", ""),
    )


def _load(folder: Folder) -> dict[str, Any]:
    saved: dict[str, Any] = _read(folder.file(".pt"), mmap=True)
    if saved[FORMAT] > VERSION:
        raise ValueError(f"it has version {saved[FORMAT]} of the format, and this rendezvousd reads {VERSION}")
    return saved


def keep_end(folder: Folder, end: dict[str, Any]) -> None:
    """Write what a trainer has made of its last step, on rank 0. Raises OSError."""
    if folder.is_of_this_round():
        torch.save(end, new := folder.file(".end.new"))
        flush(new)
        new.replace(folder.file(".end"))


def read_end(folder: Folder, ranks: Exchange) -> dict[str, Any] | None:
    """Return the value of `keep_end`, on all ranks. None: the round broke before it was written."""
    return _read(folder.file(".end"), mmap=True) if ranks.values(folder.file(".end").exists())[0] else None


def _read(file: Path | BinaryIO, *, mmap: bool = False) -> Any:
    """Load tensors and plain values only. No script has named this file, so it must not be able to run code."""
    torch.serialization.add_safe_globals([codecs.encode])  # for bytes; torch 2.4 does not have it
    try:
        return torch.load(file, map_location="cpu", mmap=mmap, weights_only=True)
    except pickle.UnpicklingError as error:
        kind = found[1] if (found := re.search(r"GLOBAL ([\w.]+)", str(error))) else "an object"
        raise Refused(f"its state has {kind}, which torch.load(weights_only=True) refuses") from error


def check_file(path: Path) -> None:
    """Raise Refused if the next round could not read this rescue."""
    _read(path, mmap=True)


def check_readable(value: Any) -> None:
    """Raise Refused if a rescue with this value could not be read."""
    torch.save(_without_tensors(value), file := io.BytesIO())
    file.seek(0)
    _read(file)


def _without_tensors(value: Any) -> Any:
    if type(value) in (dict, OrderedDict):
        return {key: _without_tensors(it) for key, it in value.items()}
    if type(value) in (list, tuple):
        return list(map(_without_tensors, value))
    return None if isinstance(value, torch.Tensor) else value
