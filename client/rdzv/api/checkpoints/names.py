"""What the name of a file or folder shows about a checkpoint. Pure."""

from __future__ import annotations

import re

TORCH_SUFFIXES = (".pth.tar", ".pt.tar", ".pt", ".pth", ".tar", ".ckpt")
_COUNTER = r"(epoch|step|iter|iteration|checkpoint|ckpt|^)[-_=]?(\d+)"
_TEMPORARY = re.compile(r"^\.|^tmp[-_.]|[-_.]tmp($|\.)|^lost\+found$")
_CHECKPOINT_WORDS = {"checkpoint", "ckpt", "chkpt", "snapshot", "last", "latest", "resume"}
_COMPANION_WORDS = {"optim", "optimizer", "opt", "scheduler", "scaler"}
_AVERAGE_WORDS = {"ema", "swa", "avg", "average", "averaged"}
_START_WORDS = {"pretrain", "pretrained", "init", "initial"}
_MID_EPOCH = re.compile(r"recovery-\d+-\d+")  # timm would resume from it as if its epoch had ended
_DATA = re.compile(r"pred|embed|feat|logit|sample|activation|cache")
_RESULT = re.compile(r"output|result|metric|score|eval")  # as the name of a folder, these may have checkpoints
_SHARD = re.compile(r"(?<![a-z])(rank|shard)[-_=]?\d+|\d+-of-\d+")
_RANK = re.compile(r"((?<![a-z])rank[-_=]?)\d+")
# The folder of a checkpoint may be the script's output folder, where it writes logs and settings.
_TEXT = re.compile(r"(\.(log|out|txt|csv|jsonl|ya?ml|md|py)|(args|arguments|config|params|results)\.json)$")
# Frameworks put their checkpoints into these folders, below the one that the script names.
CONTAINER = re.compile(r"checkpoints?|ckpts?|lightning_logs|recipe_state")
VERSION = re.compile(r"version_(\d+)")  # Lightning makes one for each run, and so for each round


class Ambiguous(RuntimeError):
    """There is a checkpoint, but any choice would be a guess. The text names the candidates."""


def is_temporary(name: str) -> bool:
    return _TEMPORARY.search(name) is not None


def stem(name: str) -> str | None:
    """Return the name without its suffix. None: torch.save is not used with this one."""
    return next((name.removesuffix(it) for it in TORCH_SUFFIXES if name.endswith(it)), None)


def _words(name: str) -> set[str]:
    return set(re.findall(r"[a-z]+", name.lower()))


def counters(name: str) -> dict[str, int]:
    """Return the numbers in a name, such as its step, by their kind. The most significant one is first."""
    found = re.findall(_COUNTER, name.lower()) or re.findall(r"^(model|snapshot|chkpt|state)[-_](\d+)\b", name.lower())
    return {kind: int(number) for kind, number in found}


def is_numbered(name: str) -> bool:
    """Return whether the name has only counters, like `step-100` or `checkpoint_epoch3`."""
    return re.fullmatch(rf"((checkpoint|ckpt|global)[-_])?({_COUNTER}(?!\d)[-_]?)+", name) is not None


def is_step_folder(name: str) -> bool:
    """Return whether a folder with this name holds one save. A bare number may also name a run."""
    return is_numbered(name) and any(counters(name))


def is_last(name: str) -> bool:
    """Return whether a folder has a name like `last` or `checkpoint-latest`."""
    return bool(_words(name)) and _words(name) <= _CHECKPOINT_WORDS


def is_shard(name: str) -> bool:
    """Return whether this is one of several files or folders for the same step, like `rank3.pt`."""
    return _SHARD.search(name.lower()) is not None


def is_text(path: str) -> bool:
    return _TEXT.search(path) is not None


def is_dump(name: str) -> bool:
    """Return whether no training goes on from a state with this name."""
    has_nan = "nan" in _words(re.sub(r"(=|loss[-_]?)nan", "", name))  # not the value of a metric
    return has_nan or _MID_EPOCH.search(name) is not None


def is_average(name: str) -> bool:
    return not _AVERAGE_WORDS.isdisjoint(_words(re.sub(r"avg[-_]?\w*(=|loss|reward|acc)", "", name)))  # nor its name


def is_aside(name: str) -> bool:
    """Return whether a state with this name is written beside the regular ones, if the script has others."""
    is_start = not _START_WORDS.isdisjoint(_words(name)) and not counters(name)
    return is_start or is_average(name) or "debug" in _words(name) or (is_best(name) and not name.endswith(".ckpt"))


def is_data(folder: str, name: str) -> bool:
    """Return whether these names are those of predictions, embeddings or a cache."""
    return bool(_DATA.search(f"{folder}/{name}".lower()) or _RESULT.search(name.lower()))


def stage(name: str) -> int | None:
    """Return the number of a part of the training in which the epochs begin again."""
    found = re.search(r"(?<![a-z])(?:stage|phase|fold)[-_=]?(\d+)", name.lower())
    return int(found[1]) if found else None


def number(name: str) -> int | None:
    """Return the number that the files of one save share."""
    found = series(_SHARD.sub("", name.lower()).partition(".safetensors")[0].removesuffix(".bin") + ".pt")
    if found is not None:
        return found[1]
    bare = re.match(r"(\d+)[-_][a-z]|(?:model|opt|optim|optimizer)(\d{3,})\.", name.lower())  # not resnet101.pt
    return None if bare is None else int(bare[1] or bare[2])


def run_words(name: str) -> set[str]:
    """Return the words that distinguish one series of checkpoints from another."""
    return _words(stem(name) or name) - _CHECKPOINT_WORDS - {"epoch", "step", "iter", "iteration", "model"}


def is_best(name: str) -> bool:
    return "best" in _words(name)


def is_checkpoint(name: str) -> bool:
    """Return whether scripts give this name to what they resume from. `name` has no suffix."""
    has_counter = is_numbered(name) or any(counters(name))  # not a name that only begins with a number
    is_named = has_counter or not _CHECKPOINT_WORDS.isdisjoint(_words(name))
    return is_named and not (is_companion(name) or is_shard(name) or is_best(name) or "rng" in _words(name))


def is_plain(name: str) -> bool:
    """Return whether nothing but a checkpoint has this name. Other names need evidence from the content."""
    return name.endswith(".ckpt") or is_numbered(stem(name) or name)


def is_companion(name: str) -> bool:
    """Return whether a file like `optim_2000.pt` belongs to another one with the same number."""
    return not _COMPANION_WORDS.isdisjoint(_words(re.sub(r"opt-[\d.]+[mb]", "", name)))  # OPT is a model


def series(name: str) -> tuple[str, int] | None:
    """Return a file's name with `*` for its first counter, and that counter. None: it has none."""
    found = re.search(r"(?:epoch|step|iter|iteration|checkpoint|ckpt)[-_=]?(\d+)", name) or re.search(
        r"[-_](\d+)", name
    )
    if found is None or stem(name) is None:
        return None
    return f"{name[: found.start(1)]}*{name[found.end(1) :]}", int(found[1])


def without_counters(path: str) -> str:
    """Return the path with `*` for each step or epoch, so that it is equal for the checkpoints of one series."""
    return re.sub(r"((?:epoch|step|iter|iteration|checkpoint|ckpt)[-_=]?)\d+", r"\1*", path)


def pattern(path: str) -> str:
    """Return the path with `*` for each step, epoch and rank."""
    return without_ranks(without_counters(path))


def without_ranks(path: str) -> str:
    return _RANK.sub(r"\1*", path)


def step(path: str) -> int | None:
    """Return the step or the epoch in the last part of a path that names one."""
    for part in reversed(path.split("/")[-3:]):
        if numbers := [number for kind, number in counters(part).items() if kind]:
            return numbers[-1]
    return None
