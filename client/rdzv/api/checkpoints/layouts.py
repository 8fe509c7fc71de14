"""The files that each framework writes for a checkpoint, and their order.

All of them write in place, and into an existing folder if there is one. The file that is written last is therefore
necessary, but not sufficient.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from rdzv.api.checkpoints import deepspeed, files, megatron, names
from rdzv.api.checkpoints.files import Incomplete, attribute

TRAINER_STATE = "trainer_state.json"
ACCELERATE_STATE = "random_states_0.pkl"
# The file that is written last by Trainer, torch.distributed.checkpoint, Accelerate and DeepSpeed.
LAST_FILES = (TRAINER_STATE, ".metadata", ACCELERATE_STATE, deepspeed.LATEST)
_WEIGHTS = re.compile(r"(adapter_|pytorch_)?model\.(safetensors|bin)(\.index\.json)?|pytorch_model_fsdp.*|latest")
# Files that are written before the last one, and again in each save.
_REWRITTEN = re.compile(r".*(\.distcp|_states\.pt)|(pytorch_)?(model|optimizer)(_fsdp)?(_\d+)?\.(safetensors|bin)")
# The keys under which scripts save their position. A step may count within its epoch, so the epoch is first.
_POSITION = {
    "epoch": ("epoch",),
    "step": ("global_step", "global_steps", "step", "steps", "iter_num", "iteration", "iter"),
}


class Overwritten(Incomplete):
    """The files of a checkpoint are whole, but may belong to different steps."""


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint whose last file exists."""

    path: Path
    last_file: Path
    written_ns: int
    counters: dict[str, int]  # in its name, such as the step; the most significant one is first
    position: dict[str, int]  # in its content: the epoch and the step, as far as it has them
    keys: frozenset[object] | None = None  # of the dictionary in its file; None: unknown
    has_optimizer: bool = False


@dataclass(frozen=True)
class LostRandomState:
    """Trainer can resume without these files, but their ranks then draw other random numbers."""

    paths: list[Path]
    save_steps: int


def is_candidate(path: Path) -> bool:
    """Return whether this entry of a directory is a checkpoint, or the beginning of one."""
    if names.is_temporary(path.name):
        return False
    if path.suffix == ".ckpt" or names.is_numbered(path.name):
        return path.suffix == ".ckpt" or path.is_dir()
    if path.is_dir():
        return any((path / name).is_file() for name in LAST_FILES[1:]) or deepspeed.model_file(path) is not None
    stem = names.stem(path.name)
    if stem is None or names.is_part(stem):
        return False
    try:
        if path.name.endswith(".tar") and not path.name.endswith((".pth.tar", ".pt.tar")):
            return names.is_checkpoint(stem) and files.read_torch(path) is not None  # or it is a real archive
        return names.is_checkpoint(stem) or files.has_optimizer(files.read_torch(path))
    except (Incomplete, FileNotFoundError):
        return False


def identify(path: Path) -> Checkpoint:
    """Return the checkpoint at this path. It reads at most one file. Raises Incomplete, OSError."""
    last_file, counters = _last_file(path), names.counters(path.name)
    position: dict[str, int] = {}
    content = None
    if last_file.name not in (*LAST_FILES, megatron.TRACKER):
        content = files.read_torch(last_file)
        for kind, keys in _POSITION.items():
            numbers = [it for key in keys if type(it := attribute(content, key)) is int]
            position |= {kind: numbers[0]} if numbers else {}
        if attribute(content, "pytorch-lightning_version") is not None:
            if attribute(content, "lr_schedulers") is None:
                raise Incomplete("it has only weights")
            counters = position = {"step": position.get("step", 0)}
    return Checkpoint(
        path,
        last_file,
        last_file.stat().st_mtime_ns,
        counters,
        position,
        files.keys(content),
        files.has_optimizer(content),
    )


def _last_file(path: Path) -> Path:
    if not path.is_dir():
        return path
    if (tracked := megatron.tracked(path.parent)) is not None:
        if megatron.iteration(path) > megatron.iteration(tracked):
            raise Incomplete(f"{megatron.TRACKER} names {tracked.name}")
        if path == tracked and any(path.iterdir()):
            return path.parent / megatron.TRACKER
    if (model := deepspeed.model_file(path)) is not None:
        return path.parent / deepspeed.LATEST if deepspeed.latest_tag(path.parent) == path else model
    last: tuple[str, ...] = LAST_FILES
    if path.suffix == ".ckpt":  # Lightning writes meta.pt after the shards
        last = ("meta.pt", deepspeed.LATEST)
    elif (path / "training_args.bin").exists():
        last = (TRAINER_STATE,)
    for name in last:
        if (path / name).is_file():
            return path / name
    raise Incomplete(
        f"it has no {last[0]}" if last is not LAST_FILES else "its save did not finish, or its layout is unknown"
    )


def verify(checkpoint: Checkpoint, before: Checkpoint | None, world_size: int = 0) -> LostRandomState | None:
    """Check all files of a checkpoint. `before`: the next older one. `world_size`: of the round that will load it.
    Raises Incomplete, OSError."""
    folder = checkpoint.path
    if not folder.is_dir():
        _verify_companions(folder)
        return None
    paths = list(_walk(folder))
    if (folder / deepspeed.LATEST).is_file() or deepspeed.model_file(folder) is not None:
        tag = deepspeed.latest_tag(folder) or folder
        deepspeed.check_tag(tag)
        paths = [it for it in paths if it.parent == tag or it.parent == folder or not deepspeed.model_file(it.parent)]
    if checkpoint.last_file.name == TRAINER_STATE:
        return _verify_trainer(folder, paths)
    _check_all(paths)
    if checkpoint.last_file.name == "meta.pt":
        (folder / ".metadata").stat()
    if checkpoint.last_file.name == ACCELERATE_STATE:
        _verify_accelerate(folder, before, world_size)
    # A folder with the step in its name holds one step only. Times do not count there, because a copy changes them.
    if not names.counters(folder.resolve().name) and not checkpoint.last_file.name.endswith("_states.pt"):
        _check_times(checkpoint, paths)
    return None


def _check_times(checkpoint: Checkpoint, paths: list[Path]) -> None:
    newer = [it.name for it in paths if it.stat().st_mtime_ns > checkpoint.written_ns]
    for name in filter(_REWRITTEN.fullmatch, newer):
        if not (_WEIGHTS.fullmatch(name) and "config.json" in newer):  # `save_pretrained` into the same folder
            raise Overwritten(f"{name} is newer than {checkpoint.last_file.name}")


def _verify_companions(path: Path) -> None:
    """A script that writes several files for a step, like `model_2000.pt` and `optim_2000.pt`, can be killed between
    them. A series belongs to this one if it has each of its earlier steps, or if its name shows that."""
    if names.is_plain(path.name) or (own := names.series(path.name)) is None:
        return
    found: dict[str, dict[int, Path]] = defaultdict(dict)
    for other in sorted(path.parent.iterdir()):
        if (of := names.series(other.name)) is not None and not names.is_best(other.name):
            found[of[0]][of[1]] = other
    earlier = {number for number in found[own[0]] if number < own[1]}
    for series, steps in found.items():
        if series != own[0] and (names.is_companion(series) or (earlier and earlier <= steps.keys())):
            if own[1] in steps:
                files.read_torch(steps[own[1]])
            elif min(steps) < own[1]:
                raise Incomplete(f"earlier steps have {series}, and this one does not")


def without_side_files(found: list[Checkpoint]) -> list[Checkpoint]:
    """Leave out the files whose names prove little, unless their content is like that of the other checkpoints. Scripts
    also save weights alone, predictions, and the model that they began with."""
    named = [it for it in found if it.path.is_dir() or has_known_name(it)]
    # A whole state counts only if the script writes it during the series of the others. It may have begun with it.
    others_ns = sorted(it.written_ns for it in named if not it.has_optimizer)
    has_whole_state = len(others_ns) > 1 and any(it.has_optimizer and it.written_ns > others_ns[-2] for it in named)

    def is_sure(it: Checkpoint) -> bool:
        """A script may write `epoch_3.pt` with only the weights beside `last.pt`."""
        may_be_whole = it.keys is None or bool(it.position) or not has_whole_state
        return it.path.is_dir() or it.has_optimizer or (names.is_plain(it.path.name) and may_be_whole)

    sure = list(filter(is_sure, named))

    def is_alike(it: Checkpoint) -> bool:
        return it.keys != frozenset() and (
            not sure or any(it.keys and other.keys and other.keys <= it.keys for other in sure)
        )

    return [it for it in named if it in sure or is_alike(it)] or [it for it in found if it.has_optimizer]


def has_known_name(checkpoint: Checkpoint) -> bool:
    """Return whether a file is a checkpoint by its name, and not only by its content."""
    name = checkpoint.path.name
    return names.is_plain(name) or names.is_checkpoint(names.stem(name) or "")


def random_states(folder: Path) -> int:
    """Return the number of ranks that have written to a folder of Accelerate. 0: it is another one."""
    return len(list(folder.glob("random_states_*.pkl")))


def _verify_accelerate(folder: Path, before: Checkpoint | None, world_size: int) -> None:
    """Each rank writes its random state last. No file has the number of ranks, so a smaller one than in the checkpoint
    before counts as a loss, unless the job has this size now."""
    if not any(_WEIGHTS.fullmatch(it.name) for it in folder.iterdir()):
        raise Incomplete("it has no weights")
    ranks = max(random_states(folder), _sharding_ranks(folder))
    if before is not None and ranks != world_size:
        ranks = max(ranks, random_states(before.path))
    for rank in range(ranks):
        (folder / f"random_states_{rank}.pkl").stat()


def _sharding_ranks(folder: Path) -> int:
    """Return the number of ranks that have written the shards of FSDP. 0: there are none."""
    found = (re.fullmatch(r"__(\d+)_\d+\.distcp", it.name) for it in folder.glob("*/*.distcp"))
    return max((int(it[1]) + 1 for it in found if it), default=0)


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
    rng_states = [path for path in paths if path.name.startswith("rng_state")]
    _check_all([path for path in paths if not path.name.startswith("rng_state")])
    present = {path.name for path in paths}
    if "checkpoint-is-incomplete.txt" in present:
        raise Incomplete("Trainer's save on SIGTERM did not finish")
    # A kill while Trainer removes an old checkpoint leaves any subset of its files.
    if not any(map(_WEIGHTS.fullmatch, present)):
        raise Incomplete("it has no weights")
    # Trainer does not save its arguments with sharded weights.
    arguments = files.read_torch(folder / "training_args.bin") if "training_args.bin" in present else None
    if attribute(arguments, "save_only_model"):
        return None
    if "latest" not in present and not ("scheduler.pt" in present and any("optimizer" in name for name in present)):
        raise Incomplete("it lacks the state of the optimizer or the scheduler")

    # Each rank writes its own random state, and rank 0 does not wait for that. The number of ranks is that of the round
    # that saved, which can differ from the current one.
    ranks = attribute(attribute(arguments, "distributed_state"), "num_processes") or _sharding_ranks(folder)
    expected = set(rng_states)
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
