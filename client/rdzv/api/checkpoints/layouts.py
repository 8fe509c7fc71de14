"""The files that each framework writes for a checkpoint, and their order.

All of them write in place, and into an existing folder if there is one. The file that is written last is therefore
necessary, but not sufficient.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import deepspeed, files, megatron, names
from rdzv.api.checkpoints.content import Content
from rdzv.api.checkpoints.files import Incomplete, attribute

TRAINER_STATE = "trainer_state.json"
ACCELERATE_STATE = "random_states_0.pkl"
# The file that is written last by Trainer, torch.distributed.checkpoint, Accelerate and DeepSpeed.
LAST_FILES = (TRAINER_STATE, ".metadata", "__0.metadata", ACCELERATE_STATE, deepspeed.LATEST)
DEPTH = 3  # of a file below its checkpoint, as in checkpoint-5/global_step5/mp_rank_00_model_states.pt
_WEIGHTS = re.compile(r"(adapter_|pytorch_)?model\.(safetensors|bin)(\.index\.json)?|pytorch_model_fsdp.*|latest")
# Accelerate's other files. A hook may write the weights under any name, as in diffusers.
_BESIDE_WEIGHTS = re.compile(r"(optimizer|scheduler|sampler|scaler|dl_state_dict|random_states|custom_checkpoint).*")
# Files that are written before the last one, and again in each save.
_REWRITTEN = re.compile(r".*(\.distcp|_states\.pt)|(pytorch_)?(model|optimizer)(_fsdp)?(_\d+)?\.(safetensors|bin)")


class Overwritten(Incomplete):
    """The files of a checkpoint are whole, but may belong to different steps."""


@dataclass(frozen=True)
class Checkpoint:
    """A file, or a folder whose last file exists."""

    path: Path
    last_file: Path
    written_ns: int
    counters: dict[str, int]  # in its name, such as the step; the most significant one is first
    position: dict[str, int]  # the stage, the epoch and the step, as far as its content has them
    content: Content = field(default_factory=Content)
    parts: tuple[Path, ...] = ()  # the files of a save that has several, and no row in LAYOUTS


@dataclass(frozen=True)
class LostRandomState:
    """Trainer can resume without these files, but their ranks then draw other random numbers."""

    paths: list[Path]
    save_steps: int


class _Folder(NamedTuple):
    """What the check of a layout gets."""

    path: Path
    entries: list[Path]  # at any depth
    before: Checkpoint | None
    world_size: int


class Layout(NamedTuple):
    name: str
    has_begun: Callable[[Path], bool]  # whether this folder is of this layout, also if its save has not finished
    last_files: tuple[str, ...]  # one of these patterns is written last
    check: Callable[[_Folder], LostRandomState | None]  # raises Incomplete, OSError
    holds_tags: bool = False  # the checkpoints are the folders inside it, unless their names have no step
    # Whether the folder lacks a file that each finished save has. None: no script uses these names for its own layout.
    lacks_file: Callable[[Path], bool] | None = None


def layout_of(folder: Path) -> Layout | None:
    """Return the row of this folder. None: it has none, or this is a file."""
    return next((layout for layout in LAYOUTS if layout.has_begun(folder)), None) if folder.is_dir() else None


def may_be_own(folder: Path) -> bool:
    """Return whether this is either an unfinished save of a framework, or a script's own layout with some of its names.
    It opens no file."""
    layout = layout_of(folder)
    return layout is not None and layout.lacks_file is not None and layout.lacks_file(folder)


def folder_of(path: Path) -> Path | None:
    """Return the folder with a row in LAYOUTS that is this path, or has it. None: the file stands alone."""
    found = None
    for depth, folder in enumerate((path, *path.parents)[: DEPTH + 1]):
        may_be = found is not None or depth < 2 or names.is_numbered(folder.name)
        if may_be and (layout := layout_of(folder)) is not None and not layout.holds_tags:
            found = folder
        elif found is not None:
            break
    return found


def is_last_file(path: Path) -> bool:
    """Return whether this is one of LAST_FILES."""
    return deepspeed.is_tag_file(path) if path.name == deepspeed.LATEST else path.name in LAST_FILES and path.is_file()


def last_file(path: Path) -> Path:
    """Return the file whose existence shows that this save has finished. Raises Incomplete, OSError."""
    if not path.is_dir():
        return path
    if (tracked := megatron.tracked(path.parent)) is not None:
        if megatron.iteration(path) > megatron.iteration(tracked):
            raise Incomplete(f"{megatron.TRACKER} names {tracked.name}")
        if path == tracked and any(path.iterdir()):
            return path.parent / megatron.TRACKER
    if (model := deepspeed.model_file(path)) is not None:
        return path.parent / deepspeed.LATEST if deepspeed.latest_tag(path.parent) == path else model
    if (layout := layout_of(path)) is None:
        raise Incomplete("its save did not finish, or its layout is unknown")
    for pattern in layout.last_files:
        if found := [file for file in path.glob(pattern) if file.is_file()]:
            return max(found, key=lambda file: file.stat().st_mtime_ns)
    if _is_plainly_sharded(path):
        return path / ".metadata"
    raise Incomplete(f"it has no {layout.last_files[0]}")


def _is_plainly_sharded(folder: Path) -> bool:
    """Return whether a script has saved a state with torch.distributed.checkpoint under a name like Lightning's, which
    has its own key for the optimizer, and writes a further file last."""
    if folder.suffix != ".ckpt" or not (folder / ".metadata").is_file() or _has(folder.parent, "*.ckpt/meta.pt"):
        return False
    keys = (folder / ".metadata").read_bytes()
    return b"param_groups" in keys and b"optimizer_0" not in keys


def read_content(path: Path) -> Content:
    """Return what a file holds, or the last file of a folder. Raises Incomplete, OSError."""
    last = last_file(path)
    return Content() if is_last_file(last) or last.name == megatron.TRACKER else files.read_content(last)


def identify(path: Path, content: Content | None = None) -> Checkpoint:
    """Return the checkpoint at this path. It reads one file, unless it gets the `content`. Raises Incomplete,
    OSError."""
    if content is None:
        content = read_content(path)
        if content.is_lightning and not content.has_optimizer:
            raise Incomplete("it has only weights")
    last, counters = last_file(path), names.counters(path.name)
    numbers = {"stage": names.stage(path.name), "epoch": content.epoch, "step": content.step}
    position = {kind: number for kind, number in numbers.items() if number is not None}
    if content.is_lightning:
        counters = position = {"step": content.step or 0}
    return Checkpoint(path, last, last.stat().st_mtime_ns, counters, position, content)


def verify(checkpoint: Checkpoint, before: Checkpoint | None, world_size: int = 0) -> LostRandomState | None:
    """Check all files of a checkpoint. `before`: the next older one. `world_size`: of the round that will load it.
    Raises Incomplete, OSError."""
    folder = checkpoint.path
    if not folder.is_dir():
        _verify_companions(folder)
        return None
    paths = list(_walk(folder))
    if checkpoint.parts or (layout := layout_of(folder)) is None:
        _check_all(list(checkpoint.parts) or paths)
        if before is not None and before.parts and names.counters(folder.name):
            _require_all(folder, list(checkpoint.parts), before.path, list(before.parts), world_size)
        return None
    if deepspeed.is_tag_file(folder / deepspeed.LATEST) or deepspeed.model_file(folder) is not None:
        tag = deepspeed.latest_tag(folder) or folder
        deepspeed.check_tag(tag)
        paths = [it for it in paths if it.parent == tag or it.parent == folder or not deepspeed.model_file(it.parent)]
    lost = layout.check(_Folder(folder, paths, before, world_size))
    # A folder with the step in its name holds one step only. Times do not count there, because a copy changes them.
    is_rewritten = not names.counters(folder.resolve().name) and checkpoint.last_file.name != TRAINER_STATE
    if is_rewritten and not checkpoint.last_file.name.endswith(("_states.pt", "__0.metadata")):
        _check_times(checkpoint, paths)
    return lost


def _require_all(folder: Path, own: list[Path], earlier: Path, others: list[Path], world_size: int) -> None:
    """Check that a folder has what the one before it has. It may have fewer ranks if the job has shrunk to those."""
    if names.without_counters(folder.name) != names.without_counters(earlier.name):
        return
    present = {re.sub(r"\d+", "", name) if not names.is_shard(name) else name for name in _relative(own, folder)}
    shards = Counter(names.pattern(name) for name in present if names.is_shard(name))
    for name in _relative(others, earlier):
        if not names.is_shard(name):
            is_missing = re.sub(r"\d+", "", name) not in present
        else:
            is_missing = name not in present and shards[names.pattern(name)] != (world_size or -1)
        if is_missing:
            raise Incomplete(f"{earlier.name} has {name}, and this one does not")


def _relative(paths: list[Path], folder: Path) -> list[str]:
    return [names.without_counters(str(path.relative_to(folder))) for path in paths if path.is_relative_to(folder)]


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


def random_states(folder: Path) -> int:
    """Return the number of ranks that have written to a folder of Accelerate. 0: it is another one."""
    return len(list(folder.glob("random_states_*.pkl")))


def _check_files(found: _Folder) -> None:
    _check_all(found.entries)


def _check_lightning(found: _Folder) -> None:
    _check_all(found.entries)
    if (found.path / "meta.pt").is_file():
        (found.path / ".metadata").stat()


def _check_shards(found: _Folder) -> None:
    """Without collectives each rank writes its own metadata, and no file has the number of ranks."""
    _check_all(found.entries)
    ranks = len(list(found.path.glob("__*.metadata")))
    if ranks and found.before is not None and ranks != found.world_size:
        ranks = max(ranks, len(list(found.before.path.glob("__*.metadata"))))
    for rank in range(ranks):
        (found.path / f"__{rank}.metadata").stat()


def _check_inner_shards(found: _Folder) -> None:
    _check_all(found.entries)
    if (before := found.before) is not None:
        own, others = (list(folder.glob("*/.metadata")) for folder in (found.path, before.path))
        _require_all(found.path, own, before.path, others, found.world_size)


def _check_accelerate(found: _Folder) -> None:
    """Each rank writes its random state last. No file has the number of ranks, so a smaller one than in the checkpoint
    before counts as a loss, unless the job has this size now."""
    folder, paths, before, world_size = found
    _check_all(paths)
    others = (it for it in paths if not _BESIDE_WEIGHTS.fullmatch(it.name))
    if not any(_WEIGHTS.fullmatch(it.name) or it.suffix in (".safetensors", ".bin", ".pt", ".pth") for it in others):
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
    without_collectives = {path.parent for path in paths if path.suffix == ".metadata"}
    indexes = {
        path.with_name(f"{path.name.rpartition('_')[0] if path.parent in without_collectives else ''}.metadata")
        for path in paths
        if path.suffix == ".distcp"
    }
    for path in sorted({*paths, *indexes}):
        if not path.is_dir():
            files.check(path)


def _check_trainer(found: _Folder) -> LostRandomState | None:
    folder, paths = found.path, found.entries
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


def _has(folder: Path, *patterns: str) -> bool:
    return any(any(folder.glob(pattern)) if "*" in pattern else (folder / pattern).exists() for pattern in patterns)


def _is_of_trainer(folder: Path) -> bool:
    """Its output folder, and that of an exported model, have some of these files too."""
    has_state = _has(folder, "optimizer.pt", "scheduler.pt", deepspeed.LATEST, ".metadata", ACCELERATE_STATE)
    if _has(folder, TRAINER_STATE, "training_args.bin"):
        return has_state or names.is_numbered(folder.name)
    is_named = re.fullmatch(r"checkpoint-\d+", folder.name) is not None
    return is_named and _has(folder, "rng_state_0.pth") and not _has(folder, ACCELERATE_STATE)


def _trainer_lacks_file(folder: Path) -> bool:
    has_others = _has(folder, TRAINER_STATE) and _has(folder, "training_args.bin", "scheduler.pt", deepspeed.LATEST)
    return not has_others or not any(_WEIGHTS.fullmatch(path.name) for path in _walk(folder))


def _is_of_megatron(folder: Path) -> bool:
    is_tracked = megatron.tracked(folder.parent) is not None
    if megatron.iteration(folder):
        return is_tracked or _has(folder, "mp_rank_*")
    return is_tracked and folder.name == "release"


# The first row that fits counts. `last_file` knows the files that Megatron-LM and DeepSpeed write beside a folder.
LAYOUTS = (
    Layout("Megatron-LM", _is_of_megatron, (".metadata",), _check_files),
    Layout("DeepSpeed", lambda it: _has(it, "*mp_rank_*_states.pt"), ("*_model_states.pt",), _check_files),
    Layout(
        "Lightning",
        lambda it: it.suffix == ".ckpt",
        ("meta.pt", deepspeed.LATEST),
        _check_lightning,
        lacks_file=lambda it: not _has(it, "meta.pt", deepspeed.LATEST, "checkpoint", "*.distcp"),
    ),
    Layout("Trainer", _is_of_trainer, (TRAINER_STATE,), _check_trainer, lacks_file=_trainer_lacks_file),
    Layout(
        "torch.distributed.checkpoint",
        lambda it: _has(it, ".metadata", "__0.metadata", "__0_0.distcp"),
        (".metadata", "__0.metadata"),
        _check_shards,
    ),
    Layout(
        "Accelerate",
        lambda it: _has(it, ACCELERATE_STATE, "optimizer.bin", "pytorch_model_fsdp_0"),
        (ACCELERATE_STATE,),
        _check_accelerate,
        lacks_file=lambda it: not _has(it, "random_states_*.pkl", "pytorch_model_fsdp_0"),
    ),
    Layout(
        "DeepSpeed's tags",
        lambda it: deepspeed.is_tag_file(it / deepspeed.LATEST),
        (deepspeed.LATEST,),
        _check_files,
        holds_tags=True,
    ),
    Layout(
        "torch.distributed.checkpoint, in parts",
        lambda it: (
            names.is_step_folder(it.name)
            and any(not names.counters(shard.parent.name) for shard in it.glob("*/__0_0.distcp"))
        ),
        ("*/.metadata",),
        _check_inner_shards,
    ),
)
