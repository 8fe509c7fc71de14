"""Act on the outcome that rdzv.rescue.worker.contract gives a doubt. rdzv.node.agent.rescue goes on from there.

NAME.cause has the reason for which the job has stepped aside from that training.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from rdzv.api.worker import REHEARSAL
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.errands import Put
from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.storage.places.folder import Folder, of_this_round
from rdzv.rescue.worker import contract, job, launcher_link, messages
from rdzv.rescue.worker.contract import Doubt, Facts, Outcome
from rendezvousd.common.alert_kinds import STEPS_ASIDE
from rendezvousd.common.text_tags import STEPPING_ASIDE

_ENDS = {
    Outcome.ENDS_LATE: "A restart without the snapshot would not give the right result either",
    Outcome.ENDS_AGAIN: "The job has stepped aside for that before, and the script has loaded no checkpoint",
}


class Resumed(NamedTuple):
    """The training that a doubt is about."""

    stem: Path
    step: int
    call: str  # the same for this training in each start of the script
    has_checkpoint: bool  # the script has loaded one


def require(facts: Facts, resumed: Resumed) -> None:
    """Return only if a training may go on from its saved step. Any rank may call this by itself, in any thread."""
    if (reason := contract.decide(facts)) is None:
        return
    # Each rehearsal is inexact, because it compares the steps by itself.
    is_inexact = job.present().is_inexact and (reason.doubt is Doubt.STEP or REHEARSAL not in os.environ)
    earlier = {cause.get("key", "") for cause in _earlier_causes()}
    outcome = contract.outcome(reason, is_inexact=is_inexact, has_checkpoint=resumed.has_checkpoint, earlier=earlier)
    if outcome is Outcome.TRAINS_ON:
        launcher_link.send(messages.Differs(reason.cause))
        return
    place = named(resumed.stem) if job.present().bucket else resumed.stem.parent
    advice = f"{reason.fix}. The snapshot of step {resumed.step} stays in {place}"
    if outcome in _ENDS:
        _end_job(reason.cause, f"{_ENDS[outcome]}. {advice}")
    late = [resumed.call, reason.cause] if reason.doubt is Doubt.LATE_READ else None
    write_record(resumed.stem, ".cause", {"key": reason.key, "late": late})
    launcher_link.alert(STEPS_ASIDE, f"{STEPPING_ASIDE}{reason.cause}. {advice}")
    launcher_link.send(messages.Unfit(f"{STEPPING_ASIDE}{reason.cause}"))
    launcher_link.end_worker("this worker ends, because its script must not resume")


def refuse_checkpoint(call: str) -> None:
    """End the job if it has stepped aside from this training so late that the script's checkpoint is in doubt too."""
    for cause in _earlier_causes():
        if cause["job"] == job.present().uid and cause.get("late") and cause["late"][0] == call:
            _end_job(cause["late"][1], f"The script has loaded a checkpoint since. {_ENDS[Outcome.ENDS_LATE]}")


def write_record(stem: Path, ending: str, fields: dict[str, Any]) -> None:
    """Replace a file of a training, and wait for that."""
    posting.post(Put(os.fsencode(stem), ending, json.dumps(of_this_round(fields)).encode()))
    posting.settle()


def _earlier_causes() -> Iterator[dict[str, Any]]:
    for folder in map(Folder, job.present().trainings):
        if (cause := folder.read(".cause")) and folder.read().get("is_aside"):
            yield cause


def _end_job(cause: str, more: str) -> NoReturn:
    launcher_link.alert(STEPS_ASIDE, f"--rescue ends the job: {cause}. {more}")
    launcher_link.send(messages.InDoubt(cause))
    launcher_link.wait_for_stop()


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
