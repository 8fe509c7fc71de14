"""Whether a training resumes from its saved step, or `--rescue` steps aside. Pure, and without torch.

A restart runs the script from its first line, on a disk that has moved on. A resume restores only memory. So it needs
the files and the data that the saved step has had, and nothing repairs those. See docs/concepts/rescue.md.
"""

from __future__ import annotations

import os
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

OWN_PATH = "Give the set-up another path, or let it keep a file that exists"
PUT_BACK = "Put that file back, or touch it to resume without it"
AT_THE_END = "Save at the end of the epoch"
OWN_FOLDER = "Give each training its own folder, and change no file of an earlier one"
SAME_ITEMS = "Give rdzv.epochs() the same items in each start"
SAME_DATA = "Pass each training its settings as arguments, and seed its data"
SEED_SPLIT = "Give the split a seed. --rescue-inexact would resume"
OWN_VERSION = "Give each version of that file its own name, or keep its content in a variable"
SAME_NAME = "Give the file a fixed name, and put the time into the name of its folder"
OWN_CHECKPOINTS = "Rely on the trainer's own checkpoints, and report this as a bug of rendezvousd"


class Reason(NamedTuple):
    """Why the job steps aside. Both are sentences without their full stop."""

    cause: str
    fix: str


@dataclass(frozen=True)
class Compared:
    """A text for people, as the saved step has it and as it is now."""

    saved: str = ""
    present: str = ""

    @property
    def differs(self) -> bool:
        """A saved step may lack it."""
        return bool(self.saved) and self.saved != self.present


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What is known of a resume at one moment. A caller leaves out what it cannot know yet."""

    changed_by_set_up: str = ""  # a file that the training has written before its saved step
    changed_before: str = ""  # the same for the set-up of an earlier start, whose change is still there
    changed_at_top: str = ""  # the same for the lines of an epoch that a resume runs again
    changed_later: str = ""  # the same for a later training of the script, or the lines before that one
    read_too_new: str = ""  # a file that a repeated step reads, and that an earlier round has written after that step
    renamed: Compared = field(default_factory=Compared)  # a file of the training, and the name that the set-up gives it
    other_subset: str = ""  # the variable of one with other members, in a script that has loaded no checkpoint
    has_ended: bool = False  # the training had finished, and only repeats its last steps
    has_other_batch: bool = False  # in such a step
    is_seeded: bool = False
    epoch_item: Compared = field(default_factory=Compared)
    place: Compared = field(default_factory=Compared)  # of a trainer in its data
    is_alike: bool = True  # it has the size, the settings and the data of the saved step


def decide(facts: Facts) -> Reason | None:
    """Return why the job steps aside. None: these facts let it resume.

    Rule "Step aside": A training resumes only if the script has left its files and its data as the saved step has had
    them. Otherwise the workers end before they do harm, and the whole script runs without any earlier rescue.
    Why: Scripts that look the same need opposite repairs, and a start from the first line is what torchrun does.
    Checked in tests/rescue/unit/worker/test_contract.py.
    """
    return _about_files(facts) or _about_data(facts)


def _about_files(facts: Facts) -> Reason | None:
    if facts.changed_by_set_up:
        cause = f"the script changes {facts.changed_by_set_up} before a training that has written this file"
        return Reason(cause, OWN_PATH)
    if facts.changed_before:
        return Reason(f"an earlier start has changed {facts.changed_before}, which the training wrote", PUT_BACK)
    if facts.changed_at_top:
        cause = f"the top of an epoch changes {facts.changed_at_top}, and would do so with later weights"
        return Reason(cause, AT_THE_END)
    if facts.changed_later and facts.has_ended:
        return Reason(f"the script has changed {facts.changed_later} after the training that wrote it", OWN_FOLDER)
    if facts.read_too_new:
        cause = f"a repeated step reads {facts.read_too_new}, which an earlier round has written after the saved step"
        return Reason(cause, OWN_VERSION)
    if facts.renamed.differs:
        cause = f"the training has written {facts.renamed.saved}, which the script now calls {facts.renamed.present}"
        return Reason(cause, SAME_NAME)
    return None


def _about_data(facts: Facts) -> Reason | None:
    if facts.other_subset:
        return Reason(f"the script has split its data again, and `{facts.other_subset}` has other rows", SEED_SPLIT)
    if facts.epoch_item.differs:
        cause = f"the epoch to resume was {facts.epoch_item.saved}, and is now {facts.epoch_item.present}"
        return Reason(cause, SAME_ITEMS)
    if facts.has_other_batch and facts.has_ended and facts.is_seeded and facts.is_alike:
        return Reason("this training looks like a finished one, but has another batch", SAME_DATA)
    if facts.place.differs and facts.is_alike:
        cause = f"the trainer has come back to {facts.place.present}, and not to {facts.place.saved}"
        return Reason(cause, OWN_CHECKPOINTS)
    return None


def first_changed(files: Iterable[str], changed: Container[str]) -> str:
    """Return the first of these absolute paths that is changed by itself or with a folder. Empty: none is."""
    for file in files:
        path = file
        while path not in changed and path != (parent := os.path.dirname(path)):
            path = parent
        if path in changed:
            return file
    return ""
