"""The limits that excuse a broken rule. Each counts only if the user has seen its line."""

import re
from typing import NamedTuple


class Excuse(NamedTuple):
    name: str
    rules: tuple[str, ...]
    circumstance: str  # that the problem must have; empty: none
    line: str
    manual: str


LOSS = ("repeats", "only copy")
SET_UP = "rescue/rules.md#a-set-up-that-differs"
EXCUSES = (
    Excuse("lost files", LOSS, "empty_rescue_folder", "went back", "rescue/overview.md#the-files"),
    Excuse(
        "lost end", LOSS, "finished before its files were lost", "no files of this one", "rescue/overview.md#the-files"
    ),
    Excuse(
        "lost removal",
        ("restarts", "repeats"),
        "empty_rescue_folder",
        "(?s)unlink.*FileNotFoundError.*the rescue is set aside",
        "rescue/overview.md#the-files",
    ),
    Excuse(
        "cut data",
        LOSS,
        "cuts its data",
        "the script has cut its data at its checkpoint",
        "rescue/own-loop.md#your-own-checkpoints",
    ),
    Excuse("damaged file", LOSS, "damage_rescue", "cannot read|is not used", "rescue/overview.md#the-files"),
    Excuse("finished otherwise", LOSS, "finished with another set-up", "it has another folder|max_steps is", SET_UP),
    Excuse("two differences", LOSS, "another folder and length", "max_steps is", SET_UP),
    Excuse(
        "unlisted run",
        LOSS,
        "killed in another folder",
        "to continue it, add",
        "rescue/continue-or-export.md#continue-a-job",
    ),
    Excuse(
        "unfinished step",
        ("repeats",),
        "stopped before a later line",
        "resuming from the snapshot",
        "rescue/snapshots.md#a-script-that-stops-by-itself",
    ),
    Excuse(
        "suspected rescue",
        ("repeats a bug",),
        "first met in a resume",
        "the rescue is taken back",
        "rescue/rules.md#if-a-resumed-round-fails",
    ),
    Excuse(
        "resized epoch",
        ("other samples",),
        "",
        "may repeat or leave out some samples",
        "concepts/elastic-jobs.md#jobs-that-change-their-size",
    ),
)


def excuse_for(problem):
    for excuse in EXCUSES:
        applies = problem.rule in excuse.rules and excuse.circumstance in {"", *problem.circumstances}
        if applies and re.search(excuse.line, problem.console):
            return excuse
    return None
