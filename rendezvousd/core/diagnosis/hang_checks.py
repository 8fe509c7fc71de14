"""A round in which workers make no progress is checked, and broken if they hang (Hang).

    a node suspects a hang → all nodes are asked what their workers do → all have replied, or 3 s → the cause

A node is asked by the number of the check in its desired state, and replies by returning this number in its report. No
worker is stopped before the check has ended, because a stopped worker is no evidence.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import LOADER
from rendezvousd.common.model import HUNG, NO_PROGRESS, Hang, WorkerEvidence
from rendezvousd.common.text import NAMES_MAX
from rendezvousd.core.diagnosis import alerts, culprit_excuses, places, quiet, stalls
from rendezvousd.core.diagnosis.hang_culprit import STOPPED, Culprit, find_culprit, is_complete
from rendezvousd.core.exit_text import OPTIONS
from rendezvousd.core.failures import pauses
from rendezvousd.core.job import Job
from rendezvousd.core.membership.breaking import add_cause
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.node import Failure, Node, NodeUid, WorkerGroupStatus
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.round import HangCheck, Round

REPLIES_S = 3.0  # for all replies. A node needs about a second.
AGAIN_S = 5.0  # until the next check, if the reason was no hang
AGAIN_MAX_S = 30.0  # the same, after a long wait for a worker in a phase
# A worker that reads or writes files has this many times a limit of the user. A checkpoint can take long.
PATIENCE = 3


def apply(job: Job, node: Node, worker_group: WorkerGroupStatus, now: float) -> Job:
    """Handle the hang evidence in a member's `worker_group`: count it as a reply to the open hang check, or begin a
    check if the member suspects a hang."""
    round_, hang = job.running, worker_group.hang
    if round_ is None or hang is None:
        return job
    check = round_.hang_check
    if check.due_at is not None and hang.check == check.number:
        check = replace(check, replies=check.replies.set(node.uid, None))
    elif hang.suspected and check.due_at is None and check.next_at is None:
        # An earlier leader may have made a check with the number that the node returns.
        check = HangCheck(number=max(check.number, hang.check) + 1, due_at=now + REPLIES_S)
    else:
        return job
    return replace(job, round=replace(round_, hang_check=check))


def request(job: Job, now: float) -> Job:
    """Begin a hang check of the running round, which asks all members for the stacks of their workers, unless one is
    open. It breaks no round without a hang."""
    round_ = job.running
    if round_ is None or round_.hang_check.due_at is not None:
        return job
    check = HangCheck(number=round_.hang_check.number + 1, due_at=now + REPLIES_S)
    return replace(job, round=replace(round_, hang_check=check))


def due_at(job: Job) -> float | None:
    """Return when the open hang check stops waiting for replies, or else when the next one begins. None: none is open
    or planned."""
    if job.running is None:
        return None
    check = job.running.hang_check
    return check.due_at if check.due_at is not None else check.next_at


def settle(job: Job, now: float) -> Job:
    """End the open hang check once all members have replied or its time is over, which may break the round. Begin a
    planned check when it is due.

    Rule "Hang": If a worker makes no progress for longer than its limit, all nodes are asked what their workers do.
    Unless they wait for a worker in a phase or with work, the round breaks after the replies, or after 3 s, and uses a
    restart.
    Why: In a hang all ranks have the same step, and only all of them together show which one is the reason.
    Checked in tests/daemon/unit/core/diagnosis/test_hangs.py.

    For example, rank 2 is stuck in its data loader, and the other ranks wait in an all-reduce. The round breaks with
    rank 2 as its cause.
    """
    round_ = job.running
    if round_ is None or (at := due_at(job)) is None:
        return job
    check = round_.hang_check
    if check.due_at is None:
        if now < at:
            return job
        after = HangCheck(number=check.number)
        if any(hang.suspected for hang in _hangs(job, round_).values()):
            after = HangCheck(number=check.number + 1, due_at=now + REPLIES_S, awaited=check.awaited)
        return replace(job, round=replace(round_, hang_check=after))
    if now < at and len(check.replies) < len(round_.seats):
        return job
    return _end(job, round_, now)


def _end(job: Job, round_: Round, now: float) -> Job:
    """Evaluate the replies to a hang check. If workers are beyond their limit without an excuse, break the round and
    blame the culprit. Otherwise plan another check."""
    check = round_.hang_check
    found = evidence(job, round_)
    workers = [worker for worker, _ in found.values()]
    job = quiet.name_places(job, round_, workers)
    job = stalls.name_places(job, round_, workers, now)
    overdue = max((it.idle_s / it.limit_s for it in workers if it.limit_s), default=0.0)
    if overdue >= 1 and (excused := _excused(check, workers, now)) is not None:
        return replace(job, round=replace(round_, hang_check=excused))
    culprit = find_culprit(workers) if overdue >= 1 else None
    if culprit is None or (overdue < PATIENCE and culprit.workers and all(it.moves_data for it in culprit.workers)):
        later = HangCheck(number=check.number, next_at=now + AGAIN_S)
        return replace(job, round=replace(round_, hang_check=later))
    if not culprit.workers and not check.is_second and not is_complete(workers):
        second = HangCheck(number=check.number + 1, due_at=now + REPLIES_S, is_second=True, awaited=check.awaited)
        return replace(job, round=replace(round_, hang_check=second))
    idle_s = max(it.idle_s for it in workers if it.limit_s)
    cause = hung(culprit, {rank: seat for rank, (_, seat) in found.items()}, f"no progress for {idle_s:.0f} s", now)
    if places.differ(workers):
        cause = replace(cause, note=places.describe(workers, round_.world_size))
    if cause.failure is not None and any(hang.no_progress for hang in _hangs(job, round_).values()):
        failure = replace(cause.failure, kind=NO_PROGRESS)
        cause = replace(cause, failure=failure, text=f"{cause.text}{OPTIONS[NO_PROGRESS]}")
    if (loads := next((it for it in culprit.workers or workers if it.loader_pid), None)) is not None:
        job = alerts.add(job, LOADER, f"{alerts.named(round_, [loads.rank])} gets no batch from {loads.place}")
    with_work = [worker for worker in workers if worker.works]
    job = pauses.note_hang(job, round_, [*with_work, *(culprit.workers or workers)])
    return add_cause(job, cause, now)


def _excused(check: HangCheck, workers: list[WorkerEvidence], now: float) -> HangCheck | None:
    """Return a later hang check if the workers without progress may only be waiting for one that is busy in a long
    phase. None: nothing excuses them."""
    before = culprit_excuses.of_this_wait(workers, check.awaited, now)
    workers = culprit_excuses.with_missing(workers, before, now)
    seen = culprit_excuses.remember(workers, before, now)
    left_s = culprit_excuses.excuse_s(workers, before, seen)
    if left_s is None or any(it.process_state == STOPPED for it in workers):
        return None
    pause_s = min(max(AGAIN_S, max(it.idle_s for it in workers) / 4), AGAIN_MAX_S, left_s)
    return HangCheck(number=check.number, next_at=now + pause_s, awaited=seen)


def _hangs(job: Job, round_: Round) -> dict[NodeUid, Hang]:
    """Return by node uid the hang evidence that the members of `round_` have last reported."""
    nodes = [node for seat in round_.seats if (node := job.nodes.get(seat.uid)) is not None]
    groups = {node.uid: node.worker_group for node in nodes if node.worker_group is not None}
    return {uid: it.hang for uid, it in groups.items() if it.hang is not None and it.round_uid == round_.uid}


def evidence(job: Job, round_: Round) -> dict[int, tuple[WorkerEvidence, Seat]]:
    """Return by rank each worker's evidence from the last hang check, and the seat of its node. A worker whose node has
    not replied gets empty evidence, and nodes that have ended are left out."""
    found, hangs = {}, _hangs(job, round_)
    for seat in round_.seats:
        if seat.uid in round_.ends:
            continue  # its workers have succeeded
        hang = hangs.get(seat.uid)
        if hang is not None and hang.check == round_.hang_check.number:
            workers = hang.workers
        else:
            workers = tuple(WorkerEvidence(rank=seat.first_rank + it, local_rank=it) for it in range(seat.slots))
        found.update({it.rank: (it, seat) for it in workers})
    return found


def hung(culprit: Culprit, seats: dict[int, Seat], lasted: str, now: float, *, works: bool = False) -> Cause:
    """Return the `Cause` for a round that breaks because `culprit` hangs. It names a node and a failure only if a
    single worker is to blame. `seats`: by rank. `lasted`: how the hang has shown itself, such as "no progress for 120
    s". `works`: the culprit was only late, because it was still working."""
    if not culprit.workers:
        return Cause(kind=CauseKind.WORKER_HUNG, at=now, text=f"{lasted}: {culprit.why}")
    named = [f"rank {it.rank} on {seats[it.rank].name}" for it in culprit.workers[:NAMES_MAX]]
    if more := len(culprit.workers) - NAMES_MAX:
        named += [f"{more} more"] if more > 0 else []
    names = named[0] if len(named) == 1 else f"{', '.join(named[:-1])} and {named[-1]}"
    first = culprit.workers[0]
    place = f" at {first.place}" if first.place else ""
    one, several = ("was still working", "were still working") if works else ("hangs", "hang")
    text = f"{names} {one if len(named) == 1 else several}{place}: {lasted}; {culprit.why}"
    if len(culprit.workers) > 1:
        return Cause(kind=CauseKind.WORKER_HUNG, at=now, text=text)
    seat = seats[first.rank]
    stack = "\n".join(reversed(first.stack))  # as in a traceback
    failure = Failure(rank=first.rank, local_rank=first.local_rank, pid=first.pid, text=stack, kind=HUNG)
    return Cause(kind=CauseKind.WORKER_HUNG, at=now, text=text, uid=seat.uid, name=seat.name, failure=failure)
