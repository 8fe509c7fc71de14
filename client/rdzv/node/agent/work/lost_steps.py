"""Notice by the optimizers' own counts that a restart has lost steps, in a script that reports none. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from rdzv.node.agent.work.going_back import REPEATED_STEPS


class OptimizerCount(Struct, frozen=True, kw_only=True):
    """The step count that one optimizer of a worker keeps in its own state, at the beginning of a round and at its
    latest update."""

    digest: int  # of its class and the shapes of its parameters
    began: int  # before the round
    reached: int


def alert(
    number: int,
    before: Sequence[OptimizerCount],
    after: Sequence[OptimizerCount],
    saved_step: int | None = None,
    *,
    has_resume_args: bool = False,
) -> str:
    """Return an alert if the optimizers of round `number` have begun at a lower count (`after`) than those of the round
    before had reached (`before`). Empty: the round has resumed as well as it could, or the optimizers cannot be
    matched. `saved_step`: of the job's newest checkpoint; None: it has none, or the step is unknown.

    A script may save only some of its optimizers, so the one that has kept the most counts.
    """
    digests = {count.digest for count in before}
    if not digests or digests != {count.digest for count in after}:
        return ""
    began, reached = max(count.began for count in after), max(count.reached for count in before)
    newest = max(count.began for count in before) if saved_step is None else saved_step
    if began >= reached - REPEATED_STEPS or (began > 0 and began >= newest - REPEATED_STEPS):
        return ""
    text = f"round {number} went back from step {reached} to step {began} of the optimizer"
    if began:
        return f"{text}, although the job had a checkpoint of step {newest}"
    cure = "load a checkpoint with its state in the script, or give --resume-args or --rescue"
    if has_resume_args:
        cure = "save its state into --checkpoint-dir, and load it in the script"
    return f"{text}, which begins again; to resume, {cure}"
