"""What nodes report of workers that may hang. See Hang in rendezvous.proto."""

from __future__ import annotations

from itertools import islice

from rendezvousd.core.hang import Collective, Hang, WorkerEvidence
from rendezvousd.v1 import rendezvous_pb2 as pb

# A launcher sends less. The evidence names a worker for people, so more is cut, not refused.
WORKERS_MAX = 4096
FRAMES_MAX = 16
COLLECTIVES_MAX = 64
TEXT_MAX = 256  # characters of a frame, and of a name
NUMBER_MAX = 2**31 - 1  # of a rank, and of a pid
DURATION_MAX_MS = COLLECTIVE_MAX = 2**53


def read_hang(it: pb.Hang) -> Hang:
    return Hang(
        suspected=it.suspected,
        check=min(it.check, NUMBER_MAX),
        no_progress=it.no_progress,
        workers=tuple(_worker(worker) for worker in islice(it.workers, WORKERS_MAX)),
    )


def _worker(it: pb.WorkerEvidence) -> WorkerEvidence:
    return WorkerEvidence(
        rank=min(it.rank, NUMBER_MAX),
        local_rank=min(it.local_rank, NUMBER_MAX),
        pid=min(it.pid, NUMBER_MAX),
        idle_s=min(it.idle_ms, DURATION_MAX_MS) / 1000,
        limit_s=min(it.limit_ms, DURATION_MAX_MS) / 1000,
        process_state=_text(it.process_state),
        moves_data=it.moves_data,
        stack=tuple(_text(frame) for frame in islice(it.stack, FRAMES_MAX)),
        collectives=tuple(_collective(call) for call in islice(it.collectives, COLLECTIVES_MAX)),
        answers=it.answers,
        no_stack=_text(it.no_stack),
        is_awaited=it.is_awaited,
        steps=min(it.steps, COLLECTIVE_MAX),
    )


def _collective(it: pb.Collective) -> Collective:
    number = min(it.number, COLLECTIVE_MAX)
    return Collective(group=_text(it.group), number=number, name=_text(it.name), pending=it.pending)


def _text(text: str) -> str:
    return " ".join(text[:TEXT_MAX].splitlines())
