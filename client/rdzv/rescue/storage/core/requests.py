"""Whether a call of `train()` or `fit()` resumes from something else than its script has asked for. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple


@dataclass(frozen=True, kw_only=True)
class Asked:
    """The checkpoint that the script has given to its trainer."""

    path: str | None = None  # None: it starts afresh, or has found none
    step: int = -1  # -1: none, or an incomplete one
    written_ns: int = 0
    is_newest: bool = False  # it has asked for the newest one of the folder
    is_origin: bool = False  # this training began with the same request, earlier in this job
    place: str = ""  # the folder of which it has asked for the newest one; empty: the training has only one


@dataclass(frozen=True, kw_only=True)
class Saved:
    """A rescue of this training, or the last regular checkpoint that it has written."""

    path: str
    step: int
    written_ns: int
    is_rescue: bool
    is_of_this_job: bool
    is_final: bool = False  # the training has ended there
    is_finite: bool = True
    place: str = ""  # the folder of this training's checkpoints
    unsaved_steps: int = 0  # that may have followed a rescue, by `--rescue-interval`
    is_exact: bool = True  # this round would repeat those steps with the same result

    @property
    def reach(self) -> int:
        """The last step whose checkpoint it wins over. A checkpoint may lack the optimizer or the random state."""
        return self.step + self.unsaved_steps + 1 if self.unsaved_steps and self.is_of_this_job else self.step


class LostBest(NamedTuple):
    """The best model of a training, whose checkpoint has been replaced or removed."""

    path: str
    step: int
    has_copy: bool  # the training has kept the weights with which it has ended

    def spoils(self, saved: Saved) -> bool:
        """Return whether a resume from this state would end with other weights. A rescue repeats its own save."""
        if saved.is_final:
            return not self.has_copy
        return saved.step > self.step if saved.is_rescue else saved.step >= self.step


def choose(asked: Asked, saved: Sequence[Saved]) -> Saved | None:
    """Return what a recognised training resumes from, after the search on rank 0. None: what its script asks for."""
    if any(it.path == asked.path and not it.is_finite for it in saved):
        asked = replace(asked, step=-1, written_ns=0)  # any finite state is better
    elif any(state.path == asked.path for state in saved):  # a recorded checkpoint has the optimizer
        saved = [state if state.is_exact else replace(state, unsaved_steps=0) for state in saved]
    usable = [it for it in saved if it.is_finite and _is_wanted(asked, it) and _is_newer(it, asked)]
    best = max(usable, key=lambda it: (it.reach, it.is_rescue), default=None)
    return None if best is not None and best.path == asked.path else best


def rescue_among(rescues: Sequence[Saved]) -> Saved | None:
    """Return the one that stands for a training that has both a survivor's file and a snapshot, or either."""
    return max(reversed(rescues), key=lambda rescue: (rescue.is_of_this_job, rescue.step), default=None)


def would_lose(furthest: int | None, asked: Asked, chosen: Saved | None) -> bool:
    """Return whether another job's training has a step that this one neither uses nor has passed.

    The job then begins a new training beside it.
    """
    if furthest is None or (chosen is not None and chosen.is_rescue):
        return False
    return furthest > (asked.step if chosen is None else chosen.step)


def has_gone_back(asked: Asked, saved: Sequence[Saved]) -> bool:
    """Return whether the script has chosen an earlier state on purpose. Its job's rescue is then void."""
    rescue = unused(asked, saved)
    return rescue is not None and rescue.is_of_this_job


def unused(asked: Asked, saved: Sequence[Saved]) -> Saved | None:
    """Return a rescue that is left aside only because the script has not asked for it."""
    return next((it for it in saved if it.is_rescue and not _is_wanted(asked, it)), None)


def not_finite(asked: Asked, saved: Sequence[Saved], chosen: Saved | None) -> Saved | None:
    """Return the newest checkpoint that would be the choice if its weights were finite."""
    step = asked.step if chosen is None else chosen.step + 1
    bad = [
        it for it in saved if not it.is_finite and it.step >= step and (_is_wanted(asked, it) or it.path == asked.path)
    ]
    return max(bad, key=lambda it: it.step, default=None)


def _is_wanted(asked: Asked, it: Saved) -> bool:
    """Return whether `choose` may use a state. Within a job, a repeated first request is no choice of the script."""
    is_newest = asked.is_newest and asked.place in ("", it.place)
    return is_newest or (it.is_of_this_job and (asked.path is None or asked.is_origin))


def _is_newer(it: Saved, asked: Asked) -> bool:
    """Return whether `choose` prefers a state to the script's checkpoint."""
    if it.is_of_this_job:  # the script's newest checkpoint may be that of its next training
        return it.is_final or it.reach >= asked.step
    return it.step >= asked.step and it.written_ns >= asked.written_ns  # or a job in between has started afresh
