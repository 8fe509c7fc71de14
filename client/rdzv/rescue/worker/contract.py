"""Whether a training resumes from its saved step, or `--rescue` steps aside. Pure, and without torch.

A restart runs the script from its first line, on a disk that has moved on. A resume restores only memory. So it needs
the files and the data that the saved step has had, and nothing repairs those. See docs/rescue/overview.md.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

OWN_PATH = "Give the set-up another path, or let it keep a file that exists"
PUT_BACK = "Put that file back, or touch it to resume without it"
AT_THE_END = "Write that file at the end of the epoch"
OWN_FOLDER = "Give each training its own folder, and change no file of an earlier one"
SAME_ITEMS = "Give rdzv.epochs() the same items in each start"
SAME_DATA = "Pass each training its settings as arguments, and seed its data"
SEED = "If the script draws without a seed on purpose, --rescue-inexact trains on"
SAME_STEPS = "Keep what the steps change in the rdzv.State, and add no mask, hook or module during the training"
OWN_VERSION = "Give each version of that file its own name, or keep its content in a variable"
IN_VARIABLE = "Keep the rows that the script needs in a variable. --rescue-inexact would train on"
OWN_NUMBER = "Name each file by its step or its epoch, and not by what the folder has"
WAIT = "Let the training wait for that write, or save with torch.distributed.checkpoint.async_save"
SAME_NAME = "Give the file a fixed name, and make its folder before the training"
SHARED_FOLDER = "Write it to storage that outlives the host. --rescue-inexact would train on without it"
SAME_FOLDER = "Give the script the same output folder in each start"
OWN_CHECKPOINTS = "Rely on the trainer's own checkpoints, and report this as a bug of rendezvousd"


class Doubt(Enum):
    """NAME.cause stores these values."""

    STEP = "step"  # a repeated step or its data differs
    SPLIT = "split"
    POSITION = "position"
    LOST_FILE = "lost file"
    LOST_FOLDER = "lost folder"
    EARLY_READ = "early read"  # by a repeated step
    LATE_READ = "late read"  # after those, so the script's checkpoints have moved on too
    REPEATED_ROWS = "repeated rows"  # each restart adds more of them


class Reason(NamedTuple):
    """Why the job must not resume. `cause` and `fix` are sentences without their full stop."""

    doubt: Doubt
    cause: str
    fix: str
    file: str = ""

    @property
    def key(self) -> str:
        """The same for one cause in two rounds. The names of a script's files may have a step or a rank."""
        return f"{self.doubt.value}:{re.sub(r'[0-9]+', '', self.file)}"


class Outcome(Enum):
    TRAINS_ON = auto()
    STEPS_ASIDE = auto()
    ENDS_LATE = auto()
    ENDS_AGAIN = auto()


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
    listed_too_new: str = ""  # the same for a file that it finds in a folder, before it names another one
    read_late: str = ""  # the same after the repeated steps
    read_emptied: str = ""  # a log that lacks rows since a restart
    read_repeated: str = ""  # a log to which the repeated steps have appended their rows twice
    renamed: Compared = field(default_factory=Compared)  # a file of the training, and the name that the set-up gives it
    uncopied: str = ""  # why a new output folder lacks files of the training
    unfinished: str = ""  # a file that a thread was writing when a round ended, and that no step would write again
    gone: str = ""  # a file of the training whose folder has vanished, as with the disk of a host
    other_subset: str = ""  # the variable of one with other members, in a script that has loaded no checkpoint
    difference: str = ""  # a sentence about a repeated step, or about its data
    has_ended: bool = False  # the training had finished, and only repeats its last steps
    epoch_item: Compared = field(default_factory=Compared)
    place: Compared = field(default_factory=Compared)  # of a trainer in its data
    is_alike: bool = True  # it has the size, the settings and the data of the saved step


def decide(facts: Facts) -> Reason | None:
    """Return why the job must not resume. None: these facts let it.

    Rule "Step aside": A training resumes only if its files, its data and its repeated steps are as the saved step has
    had them. Otherwise the workers end before they do harm, and the whole script runs without any earlier rescue.
    Why: Scripts that look the same need opposite repairs, and a start from the first line is what torchrun does.
    Checked in tests/rescue/unit/worker/test_contract.py.
    """
    return _about_losses(facts) or _about_reads(facts) or _about_data(facts)


def outcome(reason: Reason, *, is_inexact: bool, has_checkpoint: bool, earlier: Container[str] = ()) -> Outcome:
    """Return what follows from a reason. `earlier` has the keys of those for which the job has stepped aside.

    Rule "No way out": The job ends in place of stepping aside if a plain start would meet the same wrong file, or if
    it would begin at its first step for the second time.
    Why: The first would succeed with a wrong result, and the second would repeat all steps after each failure.
    Checked in tests/rescue/unit/worker/test_contract.py.
    """
    if is_inexact and reason.doubt not in (Doubt.LOST_FILE, Doubt.POSITION):
        return Outcome.TRAINS_ON
    if reason.doubt is Doubt.REPEATED_ROWS or (reason.doubt is Doubt.LATE_READ and has_checkpoint):
        return Outcome.ENDS_LATE
    return Outcome.ENDS_AGAIN if reason.key in earlier and not has_checkpoint else Outcome.STEPS_ASIDE


def _about_losses(facts: Facts) -> Reason | None:
    lost = partial(Reason, Doubt.LOST_FILE)
    if file := facts.changed_by_set_up:
        return lost(f"the script changes {file} before a training that has written this file", OWN_PATH, file)
    if file := facts.changed_before:
        return lost(f"an earlier start has changed {file}, which the training wrote", PUT_BACK, file)
    if file := facts.changed_at_top:
        return lost(f"the top of an epoch changes {file}, and would do so again in its middle", AT_THE_END, file)
    if (file := facts.changed_later) and facts.has_ended:
        return lost(f"the script has changed {file} after the training that wrote it", OWN_FOLDER, file)
    if facts.renamed.differs:
        cause = f"the training has written {facts.renamed.saved}, which the script now calls {facts.renamed.present}"
        return lost(cause, SAME_NAME, facts.renamed.saved)
    if file := facts.unfinished:
        return lost(f"a thread was still writing {file} when the round ended", WAIT, file)
    if facts.uncopied:
        return lost(f"the new output folder lacks files of the training: {facts.uncopied}", SAME_FOLDER)
    if file := facts.gone:
        return Reason(Doubt.LOST_FOLDER, f"the training has written {file}, whose folder is gone", SHARED_FOLDER, file)
    return None


def _about_reads(facts: Facts) -> Reason | None:
    too_new = "which an earlier round has written after the saved step"
    if file := facts.read_too_new:
        return Reason(Doubt.EARLY_READ, f"a repeated step reads {file}, {too_new}", OWN_VERSION, file)
    if file := facts.listed_too_new:
        return Reason(Doubt.EARLY_READ, f"a repeated step lists the folder of {file}, {too_new}", OWN_NUMBER, file)
    if file := facts.read_late:
        return Reason(Doubt.LATE_READ, f"the script reads {file}, {too_new}", OWN_VERSION, file)
    if file := facts.read_emptied:
        return Reason(Doubt.LATE_READ, f"the script reads {file}, whose rows a restart has changed", IN_VARIABLE, file)
    if file := facts.read_repeated:
        return Reason(Doubt.REPEATED_ROWS, f"the script reads {file}, which has some rows twice", IN_VARIABLE, file)
    return None


def _about_data(facts: Facts) -> Reason | None:
    if facts.other_subset:
        cause = f"the script has split its data again, and `{facts.other_subset}` has other rows"
        return Reason(Doubt.SPLIT, cause, f"Give the split a seed. {SEED}")
    if facts.epoch_item.differs:
        cause = f"the epoch to resume was {facts.epoch_item.saved}, and is now {facts.epoch_item.present}"
        return Reason(Doubt.POSITION, cause, SAME_ITEMS)
    if facts.place.differs and facts.is_alike:
        cause = f"the trainer has come back to {facts.place.present}, and not to {facts.place.saved}"
        return Reason(Doubt.POSITION, cause, OWN_CHECKPOINTS)
    if facts.difference and facts.has_ended:  # it may be another training, so no option lets it take those weights
        return Reason(Doubt.POSITION, "this training looks like a finished one, but has another batch", SAME_DATA)
    return Reason(Doubt.STEP, facts.difference, f"{SAME_STEPS}. {SEED}") if facts.difference else None


def first_changed(files: Iterable[str], changed: Container[str]) -> str:
    """Return the first of these absolute paths that is changed by itself or with a folder. Empty: none is."""
    for file in files:
        path = file
        while path not in changed and path != (parent := os.path.dirname(path)):
            path = parent
        if path in changed:
            return file
    return ""
