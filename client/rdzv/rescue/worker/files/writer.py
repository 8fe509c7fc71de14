"""Write the files of a rescue, and publish them only if they are whole and finite."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from rdzv.api.publishing import flush
from rdzv.compat import native, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places import quota
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import launcher_link, messages
from rdzv.state.errors import Hopeless, Refused
from rdzv.state.snapshot import Snapshot
from rdzv.state.tensors import is_finite, leaves
from rendezvousd.common.text import size_text

REPORT_S = 0.2  # between two reports of the progress


@dataclass(frozen=True)
class Contents:
    """What a rescue writes.

    `files` has a value for `torch.save` by name in a folder, or by "" for one file.
    """

    files: Mapping[str, Any]
    finite: Any  # the part whose tensors must be finite. A mask or a best loss need not be
    check: Callable[[Path], object] = id  # raises Refused for what was written
    facts: Mapping[str, Any] = field(default_factory=dict)  # for its record
    spare: int = 0  # bytes that the disk must still have afterwards


def who() -> str:
    """Return this worker's name. The script may have destroyed its process group."""
    return f"rank {os.environ.get('RANK', 0)}"


class WithoutCollectives(torch_private.DispatchMode):  # type: ignore[misc]  # it has no types here
    """A block in which a collective raises an exception.

    For hooks of the script, which expect that all ranks call them. A collective of one rank would meet another one
    of its peers, or wait for ever. Raises Refused instead, in this thread only.
    """

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise Refused("a hook of its checkpoints has a collective, which a survivor cannot make")
        return func(*args, **kwargs or {})


def write(folder: Folder, target: Path, snapshot: Snapshot[Contents]) -> str:
    """Write a rescue, and return a line about it. Raises Refused, and the errors of the file system."""
    began_at, step, contents = time.monotonic(), snapshot.step, snapshot.read()
    dense = (it for it in leaves(dict(contents.files)) if it.layout == torch.strided)
    total = sum({it.untyped_storage().data_ptr(): it.nbytes for it in dense}.values())
    with folder.publish(target, **{"step": step, **contents.facts}) as temporary, _with_checksums():
        if contents.spare and total + contents.spare > (free := quota.free_bytes(temporary.parent)):
            needed = f"{size_text(total)} beside {size_text(contents.spare)} for the script's own files"
            raise Hopeless(f"it needs {needed}, and the disk of {target} has {size_text(free)} left")
        paths = {temporary / name: value for name, value in contents.files.items()}
        with _flushing(list(paths), f"{who()} rescues step {step}", total):
            for path, value in paths.items():
                path.parent.mkdir(exist_ok=True)
                _save(value, path)
            if not all(map(is_finite, leaves(contents.finite))):  # only now, while the disk works
                raise Hopeless(f"the state of step {step} is not finite")
            snapshot.verify()
            contents.check(temporary)
        for path in {*paths, temporary}:
            flush(path)
    return f"{who()} has rescued step {step}: {size_text(total)} in {time.monotonic() - began_at:.1f} s, to {target}"


def _save(value: Any, path: Path) -> None:
    """No estimate of the room refuses a rescue. It only explains torch's error, which names no cause."""
    try:
        torch.save(value, path)
    except RuntimeError as error:
        if quota.may_explain(str(error)) and (free := quota.free_bytes(path.parent)) < quota.PROBE_BYTES:
            raise Hopeless(f"its write has failed, and its disk has {size_text(free)} left") from error
        raise


@contextmanager
def _with_checksums() -> Iterator[None]:
    """A script can turn them off since torch 2.6."""
    is_off = not getattr(torch.serialization, "get_crc32_options", lambda: True)()
    if is_off:
        torch.serialization.set_crc32_options(True)
    try:
        yield
    finally:
        if is_off:
            torch.serialization.set_crc32_options(False)


@contextmanager
def _flushing(paths: list[Path], doing: str, total: int) -> Iterator[None]:
    """Report the progress, and let the disk begin while the files grow.

    Each file is opened once, and not synced: an object store behind FUSE would upload all of it at each sync or close.
    """
    is_done = threading.Event()

    def follow() -> None:
        reported, growing, finished = -1, None, 0
        left = list(paths)
        with ExitStack() as stack:
            while True:
                with suppress(OSError):
                    while left and left[0].exists():  # torch.save writes one after the other
                        finished += 0 if growing is None else os.fstat(growing.fileno()).st_size
                        growing = None
                        stack.close()
                        growing = stack.enter_context(left.pop(0).open("rb", buffering=0))
                    written = finished + (0 if growing is None else os.fstat(growing.fileno()).st_size)
                    if written > reported:
                        reported = written
                        line = f"{doing}: {size_text(min(written, total))} of {size_text(total)}"
                        launcher_link.send(messages.Writes(written, line))
                        if growing is not None:
                            native.start_writing(growing.fileno())
                if is_done.wait(REPORT_S):
                    return

    thread = threading.Thread(target=follow, name="rdzv-rescue-flush", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
