"""Find the checkpoints among the files that a worker has written, and the fault of one that it cannot load.

The launcher calls this in a thread, because each function blocks. It reads at most the outline of a file.
"""

from __future__ import annotations

import os
import re
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import deepspeed, files, layouts, megatron, names
from rdzv.api.checkpoints.files import Incomplete

DEPTH = 3  # of a file below its checkpoint, as in checkpoint-5/global_step5/mp_rank_00_model_states.pt
ENTRIES_MAX = 2000  # in which a renamed file is searched
OUTLINE_BYTES_MAX = 16 << 20  # a larger pickle holds arrays, and would take the launcher's memory
_SIDE_FILE = re.compile(r"pred|cache|embed|feat|logit|sample|output|result|metric|score|eval|activation")


class Written(NamedTuple):
    """A file that a call has written, or the folder of a sharded save."""

    path: str
    inode: int = 0
    folder_inode: int = 0
    is_sharded: bool = False


class Found(NamedTuple):
    checkpoints: tuple[str, ...] = ()
    is_unfinished: bool = False  # a name is still temporary, or a layout lacks its last file
    step: int | None = None  # by the name of the first checkpoint


def inspect(written: Sequence[Written]) -> Found:
    """Return what the files of one save are by now."""
    checkpoints: dict[Path, None] = {}
    loose: list[Path] = []
    is_unfinished = False
    for file in written:
        with suppress(OSError, ValueError):
            for path in _present_names(file):
                folder = folder_of(path)
                if names.is_temporary(path.name) or (_is_staging(path.parent) and folder != path):
                    is_unfinished = True
                elif folder is None:
                    loose.append(path)
                elif (file.is_sharded and folder == path) or _is_finished(folder):
                    checkpoints[folder] = None
                else:
                    is_unfinished = True
    checkpoints |= dict.fromkeys(_checkpoints_among(list(dict.fromkeys(loose))))
    counters = names.counters(next(iter(checkpoints)).name) if checkpoints else {}
    step = next((counters[kind] for kind in ("step", "iter", "iteration") if kind in counters), None)
    return Found(tuple(map(str, checkpoints)), is_unfinished, step)


def folder_of(path: Path) -> Path | None:
    """Return the folder of a known layout that is this path, or has it. None: the file stands alone."""
    found = None
    for folder in islice((path, *path.parents), DEPTH + 1):
        if _has_layout(folder):
            found = folder
        elif found is not None or (folder != path and not folder.name.startswith("mp_rank")):
            break
    return found


def fault_of(checkpoint: Path) -> str:
    """Return why this checkpoint cannot be loaded. Empty: it is whole. Raises OSError."""
    try:
        if checkpoint.is_dir():
            layouts.verify(layouts.identify(checkpoint), None)
        elif checkpoint.suffix == ".safetensors":
            files.check_safetensors(checkpoint)
        else:
            _outline(checkpoint)
    except Incomplete as error:
        return str(error)
    except FileNotFoundError as error:
        return f"{Path(error.filename).name} is missing"
    return ""


def _has_layout(folder: Path) -> bool:
    if not folder.is_dir():
        return False
    has_shards = (folder / ".metadata").is_file() or (folder / "__0_0.distcp").exists()
    has_states = (folder / layouts.ACCELERATE_STATE).is_file() or deepspeed.model_file(folder) is not None
    return has_shards or has_states or _is_named_layout(folder) or megatron.iteration(folder) > 0


def _is_named_layout(folder: Path) -> bool:
    """A script's own folders may have Trainer's names, so a file of Transformers or Accelerate must be there too."""
    if folder.suffix == ".ckpt":
        return folder.is_dir()
    if not re.fullmatch(r"checkpoint[-_]\d+", folder.name):
        return False
    signs = ("training_args.bin", layouts.TRAINER_STATE, "model.safetensors", "pytorch_model_fsdp_0", "optimizer.bin")
    return any((folder / name).exists() for name in (*signs, "adapter_config.json", "rng_state_0.pth"))


def _is_finished(folder: Path) -> bool:
    """Only the last file is checked. Each node of a job asks, and a sharded checkpoint has files of each."""
    try:
        layouts.identify(folder)
    except (Incomplete, FileNotFoundError):
        return False
    tag = deepspeed.latest_tag(folder.parent) if deepspeed.model_file(folder) is not None else None
    return tag in (None, folder)


def _is_staging(folder: Path) -> bool:
    """Return whether the folder will be renamed. A script may well keep its checkpoints in /tmp/tmp_x or in .cache."""
    name = folder.name
    return names.is_temporary(name) and names.is_checkpoint(re.sub(r"^\.?tmp|tmp$", "", name).strip("-_."))


def _present_names(file: Written) -> list[Path]:
    """Return the names that the file has now, after a rename of itself or of its folder."""
    if not file.path:
        return []
    path = Path(file.path)
    if path.exists():
        return [path] if path.is_file() or path.is_dir() else []  # a read from a pipe would take the script's data
    if not path.parent.is_dir():
        return [folder / path.name for folder in _with_inode(path.parent.parent, file.folder_inode)]
    return list(_with_inode(path.parent, file.inode)) or list(_with_inode(path.parent.parent, file.inode))


def _with_inode(folder: Path, inode: int) -> Iterator[Path]:
    with os.scandir(folder) as entries:
        for entry in islice(entries, ENTRIES_MAX):
            with suppress(FileNotFoundError):
                if entry.stat(follow_symlinks=False).st_ino == inode:
                    yield Path(entry.path)


def _checkpoints_among(paths: list[Path]) -> list[Path]:
    """A state to resume from has that of an optimizer, in its own file or in one beside it. Without one, the name must
    show a checkpoint, and the content must not be a bare tensor."""
    outlines = {}
    for path in paths:
        with suppress(OSError, Incomplete):  # the next save may have begun
            outlines[path] = None if path.suffix == ".safetensors" else _outline(path)
    has_companion = any(files.attribute(outline, "param_groups") is not None for outline in outlines.values())
    found = []
    for path in paths:
        outline, stem = outlines.get(path), names.stem(path.name) or path.stem
        is_side_file = names.is_best(stem) or _SIDE_FILE.search(stem.lower()) or files.keys(outline) == frozenset()
        is_named = path.suffix == ".ckpt" or (names.is_checkpoint(stem) and not stem.isdecimal())
        if files.has_optimizer(outline) or (not is_side_file and (is_named or has_companion)):
            found.append(path)
    return sorted(found, key=lambda path: (names.is_best(path.name), names.is_companion(path.name), path.name))


def _outline(path: Path) -> object:
    """Return what `files.read_torch` does. None: it is too large to read."""
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        if any(entry.file_size > OUTLINE_BYTES_MAX for entry in archive.infolist() if entry.filename.endswith(".pkl")):
            return None
    return files.read_torch(path)
