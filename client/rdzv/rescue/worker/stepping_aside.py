"""End this worker if rdzv.rescue.worker.contract lets the job step aside. rdzv.node.agent.rescue goes on from there."""

from __future__ import annotations

import os
from pathlib import Path

from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.worker import contract, job, launcher_link, messages
from rdzv.rescue.worker.contract import Facts
from rendezvousd.common.verdicts import STEPPING_ASIDE
from rendezvousd.common.vitals import STEPS_ASIDE


def require(facts: Facts, stem: Path, step: int) -> None:
    """Return only if a training may resume from this step. Any rank may call this by itself, in any thread."""
    if (reason := contract.decide(facts)) is None:
        return
    kept = f"The snapshot of step {step} stays in {named(stem) if job.present().bucket else stem.parent}"
    launcher_link.alert(STEPS_ASIDE, f"{STEPPING_ASIDE}{reason.cause}. {reason.fix}. {kept}")
    launcher_link.send(messages.Unfit(f"{STEPPING_ASIDE}{reason.cause}"))
    launcher_link.end_worker("this worker ends, because its script must not resume")


def forecast(facts: Facts) -> str:
    """Return the line for a training whose restart would have these facts. Empty: it would resume."""
    if (reason := contract.decide(facts)) is None:
        return ""
    return f"if a restart does the same, --rescue will step aside: {reason.cause}. {reason.fix}"


def named(stem: Path) -> str:
    """Return the `--rescue-from` of a training."""
    bucket = job.present().bucket
    return f"{bucket}/{key_of(str(stem))}" if bucket else str(stem)


def shown(path: str) -> str:
    """Return a file of the script for people."""
    return path.removeprefix(os.path.join(os.getcwd(), ""))
