"""`rdzv.publish()`: write a result that no other process sees unless it is complete and its round still runs.

NCCL's calls return before the GPU has done them. If their communicator is aborted, the GPU goes on with incomplete
data, and no error follows. A checkpoint of such data looks like any other one.
"""

from __future__ import annotations

import glob
import os
import secrets
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Protocol

from rendezvousd.common.whole_files import replacing

ABANDONED_S = 3600.0  # without a write


class FollowedRound(Protocol):
    """The round of `rdzv.rounds()` in this process."""

    @property
    def is_broken(self) -> bool: ...

    def check(self) -> None:
        """Raise RoundBroken if it is over."""


_round: FollowedRound | None = None  # inside `with world.process_group()`
_thread = 0


def follow(round_: FollowedRound | None) -> None:
    """Begin or end the block of a round, in the thread that trains."""
    global _round, _thread
    _round, _thread = round_, threading.get_ident()
    if round_ is not None:
        _guard_torch_save()


@cache
def _guard_torch_save() -> None:
    """torch.save waits for the GPU while it holds the GIL, so no thread could abort a collective. Before that it asks
    its registered functions where each storage is. This one waits without the GIL, and has no answer."""

    def tag(_: object) -> None:
        if _round is not None and _thread == threading.get_ident() and wait_for_gpu():
            _round.check()

    import torch

    torch.serialization.register_package(-1, tag, lambda *_: None)


os.register_at_fork(after_in_child=lambda: follow(None))


def wait_for_gpu() -> bool:
    """Wait until the GPU has done all work of this thread so far. Return False if this process uses none."""
    cuda = sys.modules.get("torch.cuda")
    if cuda is None or not cuda.is_initialized() or cuda.is_current_stream_capturing():
        return False
    cuda.current_stream().synchronize()
    return True


def confirm() -> None:
    """Return when the results of all collectives so far are complete. Raises RoundBroken if some may not be."""
    wait_for_gpu()
    if _round is not None:
        _round.check()


def is_confirmed() -> bool:
    """Return whether the results of all collectives so far are complete. This waits for them."""
    wait_for_gpu()
    return _round is None or not _round.is_broken


@contextmanager
def publish(path: str | os.PathLike[str]) -> Iterator[Path]:
    """Yield a temporary path beside `path`, and rename it to `path` at the end of the `with` block.

        with rdzv.publish("checkpoint.pt") as temporary:
            torch.save(weights, temporary)

    Before and after the block it waits for the GPU, and raises RoundBroken if the round of `rdzv.rounds()` is over.
    After any exception `path` is as before. The block may write a file, or a directory if `path` does not exist.
    """
    target = Path(path)
    confirm()
    target.parent.mkdir(parents=True, exist_ok=True)
    # In a hidden folder, so the file can have its own name: some writers choose their format by it.
    folder = target.parent / f".{target.name}.{secrets.token_hex(4)}.tmp"
    folder.mkdir()
    try:
        _remove_abandoned(target, folder.stat().st_mtime)
        with replacing(target, temporary := folder / target.name):
            yield temporary
            if not temporary.exists():
                raise FileNotFoundError(f"rdzv.publish: the block has not written {temporary}")
            for written in (*temporary.rglob("*"), temporary):
                flush(written)
            confirm()
            keep_modes(target, temporary)
        flush(target.parent)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def keep_modes(old: Path, new: Path) -> None:
    """Give a file, or a folder and all in it, the modes of those that they will replace."""
    for it in (*new.rglob("*"), new):
        with suppress(OSError):  # it replaces none, or the file system has no modes
            if (replaced := old / it.relative_to(new)).is_dir() == it.is_dir() and not it.is_symlink():
                shutil.copymode(replaced, it)


def _remove_abandoned(target: Path, now: float) -> None:
    """Remove what killed processes have left of this result. `now`: by the clock of their file system."""
    for folder in target.parent.glob(f".{glob.escape(target.name)}.{'[0-9a-f]' * 8}.tmp"):
        with suppress(OSError):  # another process removes it too
            if max(it.stat().st_mtime for it in (folder, *folder.rglob("*"))) < now - ABANDONED_S:
                shutil.rmtree(folder)


def flush(path: Path) -> None:
    """Write a file, or the names in a folder, to its disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if path.is_dir():
            with suppress(OSError):  # some network file systems cannot
                os.fsync(descriptor)
        else:
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
