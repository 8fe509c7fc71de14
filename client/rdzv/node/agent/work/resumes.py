"""The texts about the checkpoint for `--resume-args`, and about ranks that disagree on one. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from rendezvousd.common.checkpoints import Checkpoints, scattered, unequal_loads
from rendezvousd.common.text import listed, one_line

PLACE, FOLDER = "{}", "{folder}"


def differences(known: Checkpoints) -> dict[object, str]:
    """Return the alerts about ranks that disagree, by a key that is equal for one fault."""
    found: dict[object, str] = {}
    if (loads := unequal_loads(known)) is not None:
        paths = " and from ".join(one_line(load.path) for load in loads)
        found["loads", loads[0].round] = (
            f"the ranks of round {loads[0].round} have resumed from different steps: from {paths}. Let all nodes share "
            "one folder, and one rank choose the checkpoint"
        )
    for one, other in scattered(known.saved)[:1]:
        found["saves", one.round] = (
            f"the ranks have saved the shards of one step under different folders, so this is no checkpoint: "
            f"{one_line(one.path)} and {one_line(other.path)}. Let one rank name the folder"
        )
    return found


def outside(path: str, folder: str) -> str:
    return f"--resume-args cannot resume from {one_line(path)}, which is not in --checkpoint-dir={one_line(folder)}"


def without_own_folder(path: str) -> str:
    return (
        f"--resume-args has no path for {PLACE}, because the save with {one_line(path)} has several files and no "
        f"folder of its own. Save each step into its own folder, or let the script find its files, with {FOLDER} or "
        "without a path"
    )


def origin(run_id: str, words: Sequence[str], own_words: Sequence[str], *, is_same_command: bool) -> str:
    """Return which other job has saved a checkpoint. The words are those of each job's script and arguments."""
    if is_same_command:
        return f"an earlier job, {one_line(run_id)}, with the same command"
    theirs, ours = _arguments(words), _arguments(own_words)
    had, has = [it for it in theirs if it not in ours], [it for it in ours if it not in theirs]
    parts = [
        f"{verb} {listed(found, 6, separator=' ')}" for verb, found in (("it had", had), ("this one has", has)) if found
    ]
    how = ", and ".join(parts) or "it had another working directory, or another hidden argument"
    return one_line(f"another job, {run_id}: {how}")


def _arguments(words: Sequence[str]) -> list[str]:
    """Join each option with its value."""
    found: list[str] = []
    for before, word in zip(("", *words), words, strict=False):
        if before.startswith("-") and "=" not in before and not word.startswith("--") and found[-1] == before:
            found[-1] += f" {word}"
        else:
            found.append(word)
    return found
