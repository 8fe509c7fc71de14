"""Turn the messages of a worker into facts for the agent, which imports nothing of rdzv.rescue."""

from __future__ import annotations

from msgspec import convert

from rdzv.node.agent import facts
from rdzv.rescue.worker import messages
from rendezvousd.common.alert_kinds import RESUME_DIFFERS
from rendezvousd.common.vitals import RefusedUpdate, ReplicaSum


def fact_of(message: messages.Message, round_uid: str, local_rank: int) -> facts.Fact | None:
    """Return the fact of a message. None: no decision depends on it."""
    match message:
        case messages.Snapshots() | messages.SnapshotsEnd() | messages.Checked():
            return None
        case messages.Continues() | messages.Exported():
            return None
        case messages.Refuses():
            return facts.LeaveRequested(signal=0, reason=message.why, refused=True)
        case messages.Uses():
            return facts.TrainingUsed(message.training, is_read_next=message.is_read_next)
        case messages.Alert():
            return facts.Alerted(message.kind, message.line)
        case messages.Differs():
            return facts.Alerted(RESUME_DIFFERS, message.line)
        case messages.ReplicaSum():
            return facts.Measured(round_uid, convert(vars(message), ReplicaSum))
        case messages.RefusedUpdate():
            return facts.Measured(round_uid, convert(vars(message), RefusedUpdate), message.line)
        case messages.Victim():
            return facts.CollectiveFailed(round_uid=round_uid, local_rank=local_rank, text=message.traceback, kind="")
        case _:
            body = messages.encode(message)
            word = facts.RescueWord(body["is"])
            return facts.RescueNews(
                round_uid=round_uid, local_rank=local_rank, word=word, number=body["number"], text=body["text"]
            )
