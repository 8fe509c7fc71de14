"""Recognise workers that fail at their start, in a job that has trained before.

rendezvousd.core.failures.ruling decides what follows from that.
"""

from __future__ import annotations

import re
import zlib

from msgspec import Struct
from msgspec.structs import replace

from rdzv.node.agent.model import Failure, WorkerGroup
from rendezvousd.common.model import SPAWN
from rendezvousd.common.resumes import may_follow_from_resume
from rendezvousd.common.verdicts import RoundVerdict, error_of, has_trained

# For a script that reports no steps:
START_S = 60.0  # a later failure is not at the start
NOISE_S = 2.0
_FRAME = re.compile(r'File ".*", line \d+')


class Starts(Struct, frozen=True, kw_only=True):
    """How far the earlier workers of this node have got. `is_at_start` compares a failure with it, to recognise a host
    on which workers no longer start."""

    has_steps: bool = False
    sound_s: float | None = None  # the longest round without steps that has trained; None: there was none
    traceback: int = 0  # a digest of the exception that has ended the last round that has trained; 0: none has
    survivors: frozenset[int] = frozenset()  # local ranks that have entered the present round without a start

    def after(self, group: WorkerGroup, verdict: RoundVerdict) -> Starts:
        """Return the record updated with the finished round of `group`: whether it has made steps, how long it has
        trained without any, and which exception has ended it."""
        if group.started_at is None or group.stop_at is None:
            return self
        ran_s = group.stop_at - group.started_at
        was_ended_from_outside = verdict.round == group.assignment.round and not verdict.error and not verdict.was_free
        own = [failure for failure in group.failures if not failure.victim and _is_by_itself(failure)]
        traceback = _traceback_of(own[0]) if own else 0
        if group.step is not None:
            return replace(self, has_steps=True, traceback=traceback)
        if has_trained(ran_s, has_step=False, reports_steps=self.has_steps) or (was_ended_from_outside and not own):
            return replace(self, sound_s=max(ran_s, self.sound_s or 0.0), traceback=traceback)
        return self

    def is_at_start(self, group: WorkerGroup, failure: Failure, *, could_not_start: bool) -> bool:
        """Return whether `failure` is a worker's own error before its first step, at a point that earlier workers of
        the job have passed. That hints at the host, and not at the script.

        `could_not_start`: the job knows that of this host, perhaps from an earlier launcher.
        """
        if (
            failure.victim
            or not _is_by_itself(failure)
            or group.step is not None
            or failure.local_rank in self.survivors
        ):
            return False
        if self.traceback and self.traceback == _traceback_of(failure):
            return False  # the script has resumed from its checkpoint just before its bug
        ran_s = 0.0 if group.started_at is None else failure.ended_at - group.started_at
        if self.has_steps or group.after_step is not None:
            return True
        return ran_s < START_S and (could_not_start or (self.sound_s is not None and ran_s < self.sound_s + NOISE_S))


def _is_by_itself(failure: Failure) -> bool:
    return failure.kind == SPAWN or may_follow_from_resume(failure.kind, failure.signal)


def _traceback_of(failure: Failure) -> int:
    frames = " ".join(_FRAME.findall(failure.text))
    return zlib.crc32(frames.encode(errors="replace"), error_of(failure.text)) if frames else 0
