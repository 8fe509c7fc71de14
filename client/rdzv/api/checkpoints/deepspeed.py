"""The folder that DeepSpeed's `save_checkpoint` writes for one tag.

Each rank writes its own files. Afterwards rank 0 writes the tag's name into the file `latest` beside the folder.
"""

from __future__ import annotations

import re
from pathlib import Path

from rdzv.api.checkpoints import files
from rdzv.api.checkpoints.files import Incomplete, attribute

LATEST = "latest"
TAG_BYTES = 256  # at most, as the name of a folder
_MODEL = re.compile(r"(zero_pp_rank_\d+_)?mp_rank_(\d+)_model_states\.pt")
_OPTIMIZER = re.compile(r"(?:bf16_)?zero_pp_rank_(\d+)_mp_rank_(\d+)_optim_states\.pt")


def model_file(folder: Path) -> Path | None:
    """Return the first file with the state of the model. None: the folder is no tag."""
    return min((it for it in folder.glob("*_model_states.pt") if _MODEL.fullmatch(it.name)), default=None)


def is_tag_file(path: Path) -> bool:
    """A script may give the same name to its whole state."""
    return path.name == LATEST and path.is_file() and path.stat().st_size <= TAG_BYTES


def latest_tag(directory: Path) -> Path | None:
    """Return the folder that `latest` names. None: there is no such file, or it is empty."""
    latest = directory / LATEST
    name = latest.read_text(errors="replace").strip() if is_tag_file(latest) else ""
    return directory / name if name and "\0" not in name else None


def check_tag(folder: Path) -> None:
    """Check that each rank has begun its files. Raises Incomplete, OSError."""
    if (first := model_file(folder)) is None:
        raise Incomplete(f"{folder.name} has no state of the model")
    state, names = files.read_torch(first), [it.name for it in folder.iterdir()]
    models = [found for name in names if (found := _MODEL.fullmatch(name))]
    optimizers = [name for name in names if _OPTIMIZER.fullmatch(name)]
    replicas, parts = attribute(state, "dp_world_size"), attribute(state, "mp_world_size")
    # The state has neither the number of pipeline stages nor that of experts.
    if not isinstance(replicas, int) or any(name.startswith(("layer_", "expp_")) for name in names):
        if not _was_finished(folder, first):
            raise Incomplete(f"`{LATEST}` does not show that the save of {folder.name} has finished")
        return
    parts = max(parts if isinstance(parts, int) else 1, len({found[2] for found in models}))
    if len(models) < (expected := parts * (replicas if models[0][1] else 1)):
        raise Incomplete(f"{folder.name} has the model of {len(models)} of {expected} ranks")
    if (optimizers or attribute(state, "param_shapes") is not None) and len(optimizers) < replicas * parts:
        raise Incomplete(f"{folder.name} has the optimizer of {len(optimizers)} of {replicas * parts} ranks")


def _was_finished(folder: Path, model: Path) -> bool:
    """Return whether `latest` names this tag, or one of a later step."""
    if (tag := latest_tag(folder.parent)) == folder:
        return True
    other = model_file(tag) if tag is not None else None
    steps = [attribute(files.read_torch(it), "global_steps") for it in (model, other) if it is not None]
    return len(steps) == 2 and all(isinstance(it, int) for it in steps) and steps[0] < steps[1]
