"""What a job knows of the checkpoints that its script saves, and when a planned change waits for the next one.

The daemon and each node keep a `Checkpoints`, and merge the other side's into it. So a spare gets it from the daemon,
and a new daemon from the nodes. The protocol has a message with the name of each class.
"""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.common.text import age_text, one_line

KEPT = 8  # checkpoints of a job
PATH_CHARS = 4096


class Checkpoint(Struct, frozen=True, kw_only=True):
    """One that a worker of this job has saved."""

    path: str
    round: int = 0
    mark: int = 0  # grows with the steps of that round
    step: int | None = None  # of the training; None: unknown
    unix_s: int = 0  # by the clock of its node, for people
    interval_s: int = 0  # since the checkpoint before it, or since the first step of its round


class Checkpoints(Struct, frozen=True, kw_only=True):
    saved: tuple[Checkpoint, ...] = ()  # the newest first
    opened_round: int = 0  # the last one whose workers have loaded the newest checkpoint, or any if it is guarded
    resume_round: int = 0  # the last one for which the first node has searched --checkpoint-dir
    resume_path: str = ""  # what it has found; empty: nothing

    @property
    def newest(self) -> Checkpoint | None:
        return self.saved[0] if self.saved else None

    def merge(self, other: Checkpoints) -> Checkpoints:
        """Return what both know. Of two reports of the same save, that of `self` stays."""
        if other in (self, NO_CHECKPOINTS):
            return self
        by_path: dict[str, Checkpoint] = {}
        for saved in sorted((*self.saved, *other.saved), key=lambda saved: (-saved.round, -saved.mark)):
            by_path.setdefault(saved.path, saved)
        resume = other if other.resume_round > self.resume_round else self
        return Checkpoints(
            saved=tuple(by_path.values())[:KEPT],
            opened_round=max(self.opened_round, other.opened_round),
            resume_round=resume.resume_round,
            resume_path=resume.resume_path,
        )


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


def comes_too_late(interval_s: float | None, unsaved_s: float, wait_s: float) -> bool:
    """Return whether a stop that may wait for `wait_s` will see no save. `interval_s`: None if none was seen yet."""
    return wait_s <= 0 or (interval_s is not None and interval_s - unsaved_s > wait_s)


def describe(path: str, step: int | None, age_s: float) -> str:
    """Return "out/last.pt of step 200, saved 40 s ago"."""
    of_step = "" if step is None else f" of step {step}"
    return f"{one_line(path)}{of_step}, saved {age_text(max(0.0, age_s))} ago"
