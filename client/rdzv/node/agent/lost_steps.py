"""Notice by an optimizer's own count that a restart has lost steps, in a script that reports none. Pure."""

from __future__ import annotations

from msgspec import Struct

from rdzv.node.agent.work import REPEATED_STEPS


class OptimizerCount(Struct, frozen=True, kw_only=True):
    """The own count of a worker's first optimizer in one round."""

    digest: int  # of its class and the shapes of its parameters
    began: int  # before the round
    reached: int


def alert(number: int, before: OptimizerCount | None, after: OptimizerCount) -> str:
    """Return the line about round `number`. Empty: it has lost no steps, or the optimizers cannot be matched."""
    if before is None or before.digest != after.digest or after.began >= before.reached - REPEATED_STEPS:
        return ""
    text = f"round {number} went back from step {before.reached} to step {after.began} of the optimizer"
    if after.began:
        return text
    return f"{text}, which begins again; to resume, load a checkpoint with its state in the script, or give --rescue"
