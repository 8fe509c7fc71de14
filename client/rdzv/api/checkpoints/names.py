"""What the name of a file or folder shows about a checkpoint. Pure."""

from __future__ import annotations

import re

TORCH_SUFFIXES = (".pth.tar", ".pt.tar", ".pt", ".pth", ".tar", ".ckpt")
_COUNTER = r"(epoch|step|iter|iteration|checkpoint|ckpt|^)[-_=]?(\d+)"
_TEMPORARY = re.compile(r"^\.|^tmp[-_.]|[-_.]tmp($|\.)|^lost\+found$")
_CHECKPOINT_WORDS = {"checkpoint", "ckpt", "chkpt", "snapshot", "last", "latest", "resume"}
_COMPANION_WORDS = {"optim", "optimizer", "opt", "scheduler", "scaler"}
# These hold a part of a state. timm resumes its "recovery" files as if their epoch had ended.
_PART_WORDS = _COMPANION_WORDS | {"rank", "shard", "ema", "rng", "recovery"}
# Frameworks put their checkpoints into these folders, below the one that the script names.
CONTAINER = re.compile(r"checkpoints?|ckpts?|lightning_logs")
VERSION = re.compile(r"version_(\d+)")  # Lightning makes one for each run, and so for each round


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


def is_part(name: str) -> bool:
    return not _PART_WORDS.isdisjoint(_words(name))


def is_recovery(name: str) -> bool:
    return "recovery" in _words(name)


def is_best(name: str) -> bool:
    return "best" in _words(name)


def is_checkpoint(name: str) -> bool:
    """Return whether scripts give this name to what they resume from. `name` has no suffix."""
    has_counter = is_numbered(name) or any(counters(name))  # not a name that only begins with a number
    is_named = has_counter or not _CHECKPOINT_WORDS.isdisjoint(_words(name))
    return is_named and not is_part(name) and not is_best(name)


def is_plain(name: str) -> bool:
    """Return whether nothing but a checkpoint has this name. Other names need evidence from the content."""
    return name.endswith(".ckpt") or is_numbered(stem(name) or name)


def is_companion(name: str) -> bool:
    """Return whether a file like `optim_2000.pt` belongs to another one with the same number."""
    return not _COMPANION_WORDS.isdisjoint(_words(name))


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
