"""The files that each framework writes for a checkpoint, and their order.

All of them write in place, and into an existing folder if there is one. The file that is written last is therefore
necessary, but not sufficient.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from rdzv.checkpoints import files
from rdzv.checkpoints.files import Incomplete, attribute

TRAINER_STATE = "trainer_state.json"
# The file that is written last by Trainer, torch.distributed.checkpoint, Accelerate and DeepSpeed.
LAST_FILES = (TRAINER_STATE, ".metadata", "random_states_0.pkl", "latest")
_COUNTER = r"(epoch|step|iter|iteration|checkpoint|ckpt|^)[-_=]?(\d+)"
_TEMPORARY = re.compile(r"^\.|^tmp[-_.]|[-_.]tmp$")
_WEIGHTS = re.compile(r"(adapter_|pytorch_)?model\.(safetensors|bin)(\.index\.json)?|pytorch_model_fsdp.*|latest")


class Overwritten(Incomplete):
    """The files of a checkpoint are whole, but may belong to different steps."""


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint whose last file exists."""

    path: Path
    last_file: Path
    written_ns: int
    counters: dict[str, int]  # such as the step; the most significant one is first


@dataclass(frozen=True)
class LostRandomState:
    """Trainer can resume without these files, but their ranks then draw other random numbers."""

    paths: list[Path]
    save_steps: int


def is_candidate(path: Path) -> bool:
    """Return whether this entry of a directory is a checkpoint, or the beginning of one."""
    if _TEMPORARY.search(path.name) or path.name == "lost+found":
        return False
    if path.suffix == ".ckpt":
        return True
    if path.is_dir():
        return _is_numbered(path.name) or any((path / name).is_file() for name in LAST_FILES[1:])
    return path.suffix in (".pt", ".pth") and _is_numbered(path.stem)


def _is_numbered(name: str) -> bool:
    return re.fullmatch(rf"((checkpoint|ckpt|global)[-_])?({_COUNTER}(?!\d)[-_]?)+", name) is not None


def _counters(path: Path) -> dict[str, int]:
    return {name: int(number) for name, number in re.findall(_COUNTER, path.name)}


def identify(path: Path) -> Checkpoint:
    """Return the checkpoint at this path. It reads at most one file. Raises Incomplete, OSError."""
    last_file, counters = _last_file(path), _counters(path)
    if last_file.name not in LAST_FILES:
        content = files.read_torch(last_file)
        if attribute(content, "pytorch-lightning_version") is not None:
            if attribute(content, "lr_schedulers") is None:
                raise Incomplete("it has only weights")
            counters = {"step": attribute(content, "global_step") or 0}
    return Checkpoint(path, last_file, last_file.stat().st_mtime_ns, counters)


def _last_file(path: Path) -> Path:
    if not path.is_dir():
        return path
    names: tuple[str, ...] = LAST_FILES
    if path.suffix == ".ckpt":  # Lightning writes meta.pt after the shards
        names = ("meta.pt", "latest")
    elif (path / "training_args.bin").exists():
        names = (TRAINER_STATE,)
    for name in names:
        if (path / name).is_file():
            return path / name
    raise Incomplete("its save did not finish" if names is LAST_FILES else f"it has no {names[0]}")


def verify(checkpoint: Checkpoint) -> LostRandomState | None:
    """Check all files of a checkpoint. Raises Incomplete, OSError."""
    folder = checkpoint.path
    if not folder.is_dir():
        return None
    paths = list(_walk(folder))
    if checkpoint.last_file.name == TRAINER_STATE:
        return _verify_trainer(folder, paths)
    _check_all(paths)
    if checkpoint.last_file.name == "meta.pt":
        (folder / ".metadata").stat()
    # A folder with the step in its name holds one step only. Times do not count there, because a copy changes them.
    if not _counters(folder.resolve()):
        for path in paths:
            if path.name.endswith((".distcp", "_states.pt")) and path.stat().st_mtime_ns > checkpoint.written_ns:
                raise Overwritten(f"{path.name} is newer than {checkpoint.last_file.name}")
    return None


def _walk(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        yield path
        if path.is_dir() and not path.is_symlink():
            yield from _walk(path)


def _check_all(paths: list[Path]) -> None:
    shard_folders = {path.parent for path in paths if path.suffix == ".distcp"}
    for path in sorted({*paths, *(folder / ".metadata" for folder in shard_folders)}):
        if not path.is_dir():
            files.check(path)


def _verify_trainer(folder: Path, paths: list[Path]) -> LostRandomState | None:
    state = files.read_json(folder / TRAINER_STATE)
    random_states = [path for path in paths if path.name.startswith("rng_state")]
    _check_all([path for path in paths if not path.name.startswith("rng_state")])
    names = {path.name for path in paths}
    # A kill while Trainer removes an old checkpoint leaves any subset of its files.
    if not any(map(_WEIGHTS.fullmatch, names)):
        raise Incomplete("it has no weights")
    # Trainer does not save its arguments with sharded weights.
    arguments = files.read_torch(folder / "training_args.bin") if "training_args.bin" in names else None
    if attribute(arguments, "save_only_model"):
        return None
    if "latest" not in names and not ("scheduler.pt" in names and any("optimizer" in name for name in names)):
        raise Incomplete("it lacks the state of the optimizer or the scheduler")

    # Each rank writes its own random state, and rank 0 does not wait for that. The number of ranks is that of the round
    # that saved, which can differ from the current one.
    ranks = attribute(attribute(arguments, "distributed_state"), "num_processes")
    expected = set(random_states)
    if ranks and not attribute(arguments, "save_on_each_node"):
        expected |= {folder / ("rng_state.pth" if ranks == 1 else f"rng_state_{rank}.pth") for rank in range(ranks)}
    lost = [path for path in sorted(expected) if not _is_whole(path)]
    return LostRandomState(lost, attribute(state, "save_steps") or 0) if lost else None


def _is_whole(path: Path) -> bool:
    try:
        files.check(path)
    except (Incomplete, FileNotFoundError):
        return False
    return True
