"""Write the files of a rescue, and publish them only if they are whole and finite."""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from rdzv.publishing import flush
from rdzv.rescue import launcher
from rdzv.rescue.folder import Folder
from rdzv.state.errors import Refused
from rdzv.state.snapshot import Snapshot
from rdzv.state.tensors import is_finite, leaves

REPORT_S = 0.2  # between two reports of the progress
GPU_S = 3.0  # for the kernels of the last update


@dataclass(frozen=True)
class Contents:
    """`files` has a value for `torch.save` by name in a folder, or by "" for one file."""

    files: Mapping[str, Any]
    finite: Any  # the part whose tensors must be finite. A mask or a best loss need not be
    check: Callable[[Path], object] = id  # raises Refused for what was written


def who() -> str:
    """Return this worker's name. The script may have destroyed its process group."""
    return f"rank {os.environ.get('RANK', 0)}"


@contextmanager
def beside_training(device: int | None, update: torch.cuda.Event | None) -> Iterator[None]:
    """Use a new stream once the update is complete, because that of the training may wait in a collective for ever.

    Only copies may run on it: CUDA loads a kernel at its first use, and may wait for all streams then. Raises Refused.
    """
    if device is None:
        yield
        return
    with torch.cuda.device(device), torch.cuda.stream(torch.cuda.Stream(device)):
        until = time.monotonic() + GPU_S
        while update is not None and not update.query():
            if time.monotonic() > until:
                raise Refused("the GPU has not finished the optimizer's step")
            time.sleep(0.005)
        yield


class WithoutCollectives(TorchDispatchMode):  # type: ignore[misc]  # it has no types here
    """For hooks of the script, which expect that all ranks call them. A collective of one rank would meet another one
    of its peers, or wait for ever. Raises Refused instead, in this thread only."""

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise Refused("a hook of its checkpoints has a collective, which a survivor cannot make")
        return func(*args, **kwargs or {})


def write(folder: Folder, target: Path, snapshot: Snapshot[Contents]) -> str:
    """Write a rescue, and return a line about it. Raises Refused, and the errors of the file system."""
    began_at, step, contents = time.monotonic(), snapshot.step, snapshot.read()
    dense = (it for it in leaves(dict(contents.files)) if it.layout == torch.strided)
    total = sum({it.untyped_storage().data_ptr(): it.nbytes for it in dense}.values())
    with folder.publish(target) as temporary:
        if total > (free := shutil.disk_usage(temporary.parent).free):
            raise Refused(f"it needs {_size(total)}, and the disk of {target} has {_size(free)} left")
        paths = {temporary / name: value for name, value in contents.files.items()}
        with _flushing(list(paths), f"{who()} rescues step {step}", total):
            for path, value in paths.items():
                path.parent.mkdir(exist_ok=True)
                torch.save(value, path)
            if not all(map(is_finite, leaves(contents.finite))):  # only now, while the disk works
                raise Refused(f"the state of step {step} is not finite")
            snapshot.verify()
            contents.check(temporary)
        for path in {*paths, temporary}:
            flush(path)
    return f"{who()} has rescued step {step}: {_size(total)} in {time.monotonic() - began_at:.1f} s, to {target}"


@contextmanager
def _flushing(paths: list[Path], doing: str, total: int) -> Iterator[None]:
    """Report the progress, and flush while the files grow. Otherwise the disk would begin only after the last byte."""
    is_done = threading.Event()

    def follow() -> None:
        reported = -1
        while True:
            with suppress(OSError):
                begun = [path for path in paths if path.exists()]
                if (written := sum(path.stat().st_size for path in begun)) > reported:
                    reported = written
                    launcher.send("writes", written, f"{doing}: {_size(min(written, total))} of {_size(total)}")
                    for path in begun[-1:]:
                        flush(path)
            if is_done.wait(REPORT_S):
                return

    thread = threading.Thread(target=follow, name="rdzv-rescue-flush", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def _size(count: int) -> str:
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.1f} MB"
