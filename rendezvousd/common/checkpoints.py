"""What a job knows of the checkpoints that its script saves, and when a planned change waits for the next one.

The daemon and each node keep a `Checkpoints`, and merge the other side's into it. So a spare gets it from the daemon,
and a new daemon from the nodes. The protocol has a message with the name of each class.
"""

from __future__ import annotations

import re
from itertools import combinations

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.durations import age_text
from rendezvousd.common.text import one_line

KEPT = 20  # saves of a job
SERIES_KEPT = 4  # of those that ranks have loaded
PATH_CHARS = 4096
_RANK = re.compile(r"((?<![a-z])rank[-_=]?)\d+")
_DATED = re.compile(r".*(\d\d[-_:]\d\d[-_:]\d\d|(?<!\d)(20\d{6}[-_T]?\d{4,6}|1\d{9})(?!\d))[^/]*(?=/|$)")
_DIGITS = re.compile(r"\d+")


class Checkpoint(Struct, frozen=True, kw_only=True):
    """One save of this job. The file of one rank stands for those of all."""

    path: str  # it may have surrogates, as from os.fsdecode
    round: int = 0
    mark: int = 0  # grows with the steps of that round
    step: int | None = None  # of the training; None: unknown
    unix_s: int = 0  # by the clock of its node, for people
    interval_s: int = 0  # since the checkpoint before it, or since the first step of its round
    world_size: int = 0  # 0: unknown, and so are the flags
    is_torn: bool = False  # a rank has not finished it
    lacks_optimizer: bool = False
    is_spare: bool = False  # it is saved beside the regular ones, such as the best one
    is_shard: bool = False  # it needs the files of other ranks

    @property
    def is_trained(self) -> bool:
        """Whether the job has saved it after a step. The steps of some scripts show only in their saves."""
        return self.mark > 0 or (bool(self.step) and not self.is_spare)

    @property
    def worth(self) -> tuple[bool, bool, bool]:
        """A save with a greater value beats a newer one."""
        return self.is_trained, not self.is_spare, not self.lacks_optimizer


class Checkpoints(Struct, frozen=True, kw_only=True):
    """The record of a job's saves."""

    saved: tuple[Checkpoint, ...] = ()  # the newest first
    opened_round: int = 0  # the last one whose workers have loaded the newest checkpoint, or any if it is guarded
    resume_round: int = 0  # the last one for which the first node has searched --checkpoint-dir
    resume_path: str = ""  # what it has found; empty: nothing
    resume_is_file: bool = False
    resume_origin: str = ""  # for people: the other job that has saved it
    loaded: tuple[Checkpoint, ...] = ()  # by ranks that then trained: the least and the greatest step of each series

    @property
    def newest(self) -> Checkpoint | None:
        """The whole save from which the job would resume."""
        return _best(self.saved)

    def merge(self, other: Checkpoints) -> Checkpoints:
        """Return what both know. Of two reports of the same save, that of `self` stays, unless the other one shows that
        it is torn."""
        if other in (self, NO_CHECKPOINTS):
            return self
        by_path: dict[str, Checkpoint] = {}
        for saved in sorted((*self.saved, *other.saved), key=lambda it: (-it.round, -it.mark)):
            first = by_path.setdefault(key := _RANK.sub(r"\1", saved.path), saved)
            if (first.round, first.mark) == (saved.round, saved.mark) and _corrects(saved, first):
                by_path[key] = saved
        kept = tuple(by_path.values())
        if len(kept) > KEPT:  # weights that are saved in each step must not displace the state
            best = _best(kept)
            kept = kept[:KEPT] if best is None or best in kept[:KEPT] else (*kept[: KEPT - 1], best)
        apart = {saved for pair in scattered(kept) for saved in pair}
        resume = max(self, other, key=lambda it: (it.resume_round, it.resume_is_file, bool(it.resume_origin)))
        return replace(
            resume,
            saved=tuple(replace(saved, is_torn=True) if saved in apart else saved for saved in kept),
            opened_round=max(self.opened_round, other.opened_round),
            loaded=_extremes((*self.loaded, *other.loaded)),
        )


def _corrects(report: Checkpoint, known: Checkpoint) -> bool:
    """Compare two reports of one save. A peer of release 0.13 drops the flags, a script may try a failed save again,
    and a node may see only the weights."""
    if not (report.world_size and known.world_size):
        return bool(report.world_size)
    if report.path == known.path and report.is_torn != known.is_torn and report.unix_s != known.unix_s:
        return report.unix_s > known.unix_s
    return (report.is_torn, known.lacks_optimizer) > (known.is_torn, report.lacks_optimizer)


def _best(saves: tuple[Checkpoint, ...]) -> Checkpoint | None:
    whole = (it for it in saves if not it.is_torn and not (it.is_spare and it.lacks_optimizer))
    return max(whole, key=lambda it: it.worth, default=None)


def scattered(saves: tuple[Checkpoint, ...]) -> list[tuple[Checkpoint, Checkpoint]]:
    """Return the pairs of shards of one step whose folders differ only in a date or a time.

    Rule "One folder for a step": Shards of one step under different dated folders are no checkpoint.
    Why: Each rank has named the folder by its own clock, and no folder has all shards.
    Checked in tests/daemon/unit/core/scaling/test_saves.py.
    """
    dated = [(it, found[0]) for it in saves if it.is_shard and (found := _DATED.match(_RANK.sub(r"\1", it.path)))]
    return [
        (one, other)
        for (one, folder), (other, other_folder) in combinations(dated, 2)
        if (one.round, one.mark) == (other.round, other.mark)
        and folder != other_folder
        and _DIGITS.sub("", folder) == _DIGITS.sub("", other_folder)
        and (one.mark or one.step == other.step is not None)
    ]


def _extremes(loads: tuple[Checkpoint, ...]) -> tuple[Checkpoint, ...]:
    last = max((it.round for it in loads), default=0)
    series: dict[str, list[Checkpoint]] = {}
    for load in sorted((it for it in loads if it.round == last), key=lambda it: it.step or 0):
        series.setdefault(_DIGITS.sub("", load.path), []).append(load)
    ends = [(found[0], max(found, key=lambda it: it.step or 0)) for _, found in sorted(series.items())]
    ends.sort(key=lambda pair: pair[0] is pair[1])
    return tuple(load for pair in ends[:SERIES_KEPT] for load in dict.fromkeys(pair))


def unequal_loads(known: Checkpoints) -> tuple[Checkpoint, Checkpoint] | None:
    """Return two checkpoints of one series with different steps, from which ranks of one round have trained on. Roles
    with their own series, such as an actor and its critic, may rightly differ."""
    pairs = combinations(known.loaded, 2)
    return next((pair for pair in pairs if len({_DIGITS.sub("", load.path) for load in pair}) == 1), None)


NO_CHECKPOINTS = Checkpoints()


class Unsaved(Struct, frozen=True, kw_only=True):
    """The training that a stop would lose now, as far as one node sees it. Often only one node sees the saves."""

    steps: int = 0
    seconds: int = 0  # since the last checkpoint of this node, or since the first step of its round
    is_saving: bool = False
    is_saved: bool = False  # its workers have just finished a checkpoint
    cannot_wait: bool = False  # for a drain: the script handles SIGTERM, or the node is about to be killed
    stop_s: int = 0  # --shutdown-timeout
    notice_s: int = 0  # until its host is taken away; 0: it has no such notice
    begins_again: bool = False  # its trainer has neither resumed nor saved
    can_save: bool = False  # its workers would follow a RequestedSave
    has_handler: bool = False  # the script handles SIGTERM


class RequestedSave(Struct, frozen=True, kw_only=True):
    """The daemon's request that all workers save a checkpoint of their trainer after the same step."""

    id: int
    call: int = 0  # the greatest one that the members have promised; 0: some have not
    keeps: bool = False  # no later save may remove this checkpoint
    is_over: bool = False
    path: str = ""
    refusal: str = ""  # with `is_over`: why nothing was saved, for people


class SaveProgress(Struct, frozen=True, kw_only=True):
    """How far the workers of one node are in a RequestedSave."""

    id: int = 0
    call: int = 0  # counts the steps at which they can save. None passes this one without the daemon's word
    save_ms: int = 0  # that the last save has taken; 0: unknown
    is_done: bool = False
    path: str = ""
    refusal: str = ""  # why they do not save, for people
    signals: int = 0  # grows when the node wants a RequestedSave


def comes_too_late(interval_s: float | None, unsaved_s: float, wait_s: float) -> bool:
    """Return whether a stop that may wait for `wait_s` will see no save. `interval_s`: None if none was seen yet."""
    return wait_s <= 0 or (interval_s is not None and interval_s - unsaved_s > wait_s)


def describe(path: str, step: int | None, age_s: float) -> str:
    """Return "out/last.pt of step 200, saved 40 s ago"."""
    of_step = "" if step is None else f" of step {step}"
    return f"{one_line(path)}{of_step}, saved {age_text(max(0.0, age_s))} ago"
