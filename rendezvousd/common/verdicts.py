"""What a node reports of a round that is over, and what the daemon concludes for the next one.

The protocol has a message with the name of each class. rendezvousd.core.failures.verdicts has the decisions.
"""

from __future__ import annotations

import enum
import re
import zlib

from msgspec import Struct

from rendezvousd.common.text import exception_at, headline

# An error is known by the first words of its exception. Later ones often name sizes, files or hosts.
ERROR_WORDS = 6
HANG = 1  # the error of all workers that hang
AUTO_SHARE = 0.1  # of the time that the job has trained
AUTO_MIN_S = 30.0  # a shorter timeout is none, so a job that is being debugged fails at once
AUTO_MAX_S = 600.0
# A round that has run this long is past its set-up, and past what a resume could break at once.
LONG_ROUND_S = 300.0
# torch has two texts for one kill, and chance decides between them.
_DEAD_LOADER = re.compile(r"DataLoader worker \(pid.*\) (is killed by signal: Killed|exited unexpectedly)")


class Recap(Struct, frozen=True, kw_only=True):
    """How far the workers of one node have got in a round. It is reported once they have ended."""

    ran_s: float = 0.0
    step: int | None = None  # the last finished one; None: they have reported none
    counted_step: int = 0  # without `step`: the same by the optimizer's own count; 0: none is known
    counts_from_round: bool = False  # the optimizer has no count, so `counted_step` has the steps of this round
    training: int = 0  # a digest of the training that the step belongs to
    has_resumed: bool = False  # from a rescue, or from a checkpoint that the script has not chosen
    unfit: str = ""  # why they cannot go on from their rescue
    is_stranded: bool = False  # the node has a saved step that it cannot hand over
    outage_timeout_s: float | None = None  # None: auto
    late_error: int = 0  # by `error_of`: a worker's own exception, if it has ended after the order to stop
    no_progress_restarts: int = 0  # 0: no limit
    resize_cost_s: int = 0  # of training that a round of another size would lose; 0: the snapshot fits any size
    blames_slots: bool = False  # the slots of `--rescue` may be why a worker was killed, and are freed now


class Resume(enum.IntEnum):
    """What the next round does with the job's rescue. The numbers are those of the protocol."""

    USUAL = 0
    PROBE = 1  # it starts without the rescue, and ends at its first update
    RETRY = 2  # it resumes once more, after a probe that has trained
    SET_ASIDE = 3
    TAKE_BACK = 4  # it resumes from the rescue that was set aside


class RoundVerdict(Struct, frozen=True, kw_only=True):
    """What follows from the end of a round."""

    round: int = 0  # 0: there is no verdict
    error: int = 0  # that has ended it, by `error_of`; 0: no worker has failed by itself
    was_free: bool = False  # it counts neither as a restart, nor as lack of progress
    is_try: bool = False  # the next round is a try of an outage, so a failure without a new step is free
    is_suspected: bool = False  # the rescue may be the reason for `error`
    resume: Resume = Resume.USUAL
    why: str = ""  # the reason for `resume`, for people
    drops_record: bool = False  # with SET_ASIDE: the script then chooses its checkpoint itself
    has_aside: bool = False  # a rescue that was set aside is further than the training
    memo: bytes = b""  # the daemon's own state, which nodes return to the next daemon


def automatic_timeout_s(trained_s: float) -> float:
    """Return the default of --outage-timeout for a job that has trained this long."""
    share_s = AUTO_SHARE * trained_s
    return min(share_s, AUTO_MAX_S) if share_s >= AUTO_MIN_S else 0.0


def has_trained(ran_s: float, *, has_step: bool, reports_steps: bool) -> bool:
    """Return whether a round has trained. It must have finished a step, or have run long if the script reports none."""
    return has_step or (not reports_steps and ran_s >= LONG_ROUND_S)


def error_words(text: str) -> list[str]:
    """Return the words that two failures with this last output have in common if they are the same."""
    if _DEAD_LOADER.search(headline(text)):
        return ["RuntimeError:", "DataLoader", "worker"]
    words = [word for word in headline(text).split() if not re.search(r"\d", word)]
    return words[:ERROR_WORDS]


def error_of(text: str, exit_code: int = 1, signal: int = 0) -> int:
    """Return a number above 0 that is equal for two failures with the same error. `text`: a worker's last output."""
    words = error_words(text)
    if exception_at(text) is None:
        # A crash leaves whatever line the script has printed last.
        words = [f"signal {signal}"] if signal else [f"code {exit_code}", *words]
    return max(HANG + 1, zlib.crc32(" ".join(words).encode(errors="replace")))
