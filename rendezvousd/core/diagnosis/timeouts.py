"""If collectives time out, the root cause is the worker that has not entered them (Timeout).

That worker is still alive, and only its victims fail. Before a node stops its workers after such a failure, it reports
which of them wait, as it would for a hang check. No check has asked for this evidence, so its number is UNASKED.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import UNNAMED, WorkerEvidence
from rendezvousd.common.stacks import raised_in
from rendezvousd.core.diagnosis import places
from rendezvousd.core.diagnosis.hang_checks import hung
from rendezvousd.core.diagnosis.hang_culprit import Culprit
from rendezvousd.core.exit_text import timeout_in
from rendezvousd.core.job import Examined, Job
from rendezvousd.core.round import Round

UNASKED = 0
OPTION = "--collective-timeout"


def examine(job: Job, round_: Round, _now: float) -> Examined:
    """Blame the worker that has not entered a collective in which the others have timed out.

    Rule "Timeout": If a timeout of NCCL, gloo or the store breaks a round, each node reports which workers had entered
    the collective. The root cause is a worker that had not, and it says where each rank was. If that worker
    computed or moved data, the cause names the option that gives it more time.
    Why: That worker is still alive, and only its victims fail.
    Checked in tests/daemon/unit/core/failures/test_health.py.

    Since torch 2.15 the lines of NCCL's backend do not name the collective. If several workers have printed no line,
    they are named only if they are at the same place. The same holds for workers outside of any collective after a
    timeout of gloo or of `init_process_group`. If all ranks have entered the collective, stacks cannot show the cause,
    because each rank waits wherever it next reads a result from its GPU.

    For example, ranks 0 to 2 time out in an all-reduce while rank 3 still reads a file. The root cause is a hang of
    rank 3.
    """
    failure = round_.causes[0].failure
    if failure is None or not failure.likely_secondary or job.failures.peer_check.round_uid == round_.uid:
        return job, None
    groups = ((seat, job.nodes[seat.uid].worker_group) for seat in round_.seats if seat.uid in job.nodes)
    found = [
        (worker, seat)
        for seat, group in groups
        if group is not None and group.round_uid == round_.uid and group.hang is not None
        for worker in (group.hang.workers if group.hang.check == UNASKED else ())
    ]
    workers = [worker for worker, _ in found]
    if calls := [call for worker in workers for call in worker.collectives if call.name]:
        first = min(calls, key=lambda call: call.number)
        lasted, culprit = f"NCCL's timeout in {first.name} {first.number}", _by_lines(workers)
    elif lasted := timeout_in(failure.text):
        culprit = _by_stacks(workers)
    else:
        return job, None
    workers = _with_victims(workers, round_)
    works = bool(culprit.workers) and all(it.computes or it.moves_data for it in culprit.workers)
    where = places.describe(workers, round_.world_size, "" if works else OPTION)
    if not culprit.workers:
        unknown = "" if places.show_different_calls(workers) else "it is not known which worker is the reason"
        note = "; ".join(filter(None, (lasted, unknown, where)))
        return job, (replace(round_.causes[0], note=note), *round_.causes[1:])
    if not culprit.workers[0].stack and culprit.workers[0].no_stack:
        culprit = replace(culprit, why=f"{culprit.why}; {culprit.workers[0].no_stack}")
    if works:
        culprit = replace(culprit, why=f"{culprit.why}; if that work needs this long, raise {OPTION}")
    cause = hung(culprit, {worker.rank: seat for worker, seat in found}, lasted, round_.causes[0].at, works=works)
    return job, (replace(cause, note=where),)


def _with_victims(workers: list[WorkerEvidence], round_: Round) -> list[WorkerEvidence]:
    """Add evidence to `workers` for ranks that have already died of the timeout, taken from the tracebacks in
    `round_.causes`. Their nodes could report no stacks."""
    known = {worker.rank: worker for worker in workers}
    for failure in (cause.failure for cause in round_.causes):
        if failure is not None and failure.rank not in known and (stack := raised_in(failure.text)):
            known[failure.rank] = WorkerEvidence(rank=failure.rank, stack=stack, collectives=(UNNAMED,))
    return list(known.values())


def _by_lines(workers: list[WorkerEvidence]) -> Culprit:
    """After a timeout of NCCL, blame the workers that had no pending collective, by the line that torch prints on each
    rank."""
    waiting = sum(it.waits for it in workers)
    absent = tuple(it for it in workers if not it.waits)
    # Without a line of its own, a worker may only have had no time to print one.
    if sum(not it.answers for it in absent) > waiting:
        absent = tuple(it for it in absent if it.answers)
    timed_out = {(call.name, call.number) for it in workers for call in it.collectives if call.name}
    what = "it" if len(timed_out) == 1 else "this or another collective"  # each process group has its own numbers
    return Culprit(absent, f"{waiting} other{'s' if waiting > 1 else ''} had entered {what}")


def _by_stacks(workers: list[WorkerEvidence]) -> Culprit:
    """After a timeout of gloo or of the store, blame the workers whose stacks are outside any collective. If they are
    at different places, one may be a victim that handles its exception, so none is blamed."""
    absent = tuple(it for it in workers if not it.waits)
    is_clear = len(absent) == 1 or all(it.place and it.place == absent[0].place for it in absent)
    return Culprit(absent if is_clear else (), "others waited in a collective")
