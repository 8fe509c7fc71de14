"""What nodes report of the work of their workers, and what they are sent. See Work in rendezvous.proto."""

from __future__ import annotations

from rendezvousd.core.model import Job
from rendezvousd.core.rules.work import went_back
from rendezvousd.core.work import Reached, Work
from rendezvousd.rpc.convert import NUMBER_MAX, cut
from rendezvousd.v1 import rendezvous_pb2 as pb

BUSY_BYTES = 256
DIVISOR_OF_MAX = 1 << 24  # the core lists its divisors
_IDLE = Work()


def read_work(it: pb.Work) -> Work:
    """Return the values of a message. Numbers that no worker can report are cut, not refused."""
    if not it.ByteSize():
        return _IDLE
    reached = Reached(min(it.reached.round, NUMBER_MAX), True, min(it.reached.step, NUMBER_MAX))
    back = min(it.went_back.from_step, NUMBER_MAX), min(it.went_back.to_step, NUMBER_MAX)
    sizes = it.world_sizes.multiple_of, it.world_sizes.divisor_of, it.world_sizes.refused
    return Work(
        answers=it.answers,
        busy=cut(it.busy, BUSY_BYTES, one_line=True),
        saves=it.saves,
        holds_state=it.holds_state,
        reached=reached if it.HasField("reached") else None,
        went_back=back if it.HasField("went_back") else None,
        world_sizes=sizes if 0 < sizes[0] <= sizes[1] <= DIVISOR_OF_MAX else None,
    )


def add_work(message: pb.DesiredState, job: Job) -> None:
    """Add what all nodes must know of the job's work."""
    if job.work.change is not None:
        message.work.asks = True
    if job.counts.holders:
        message.work.state_is_held = True
    if (reached := job.work.reached) is not None:
        message.work.reached.CopyFrom(pb.Reached(round=reached.round, step=reached.step))
    if text := went_back(job):
        message.work.went_back = text
