"""If collectives time out, the root cause is the worker that has not entered them (Timeout).

That worker is still alive, and only its victims fail. Before a node stops its workers after such a failure, it reports
which of them wait, as it would for a hang check. No check has asked for this evidence, so its number is UNASKED.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.hang import Culprit
from rendezvousd.core.model import Job
from rendezvousd.core.rules.hangs import hung

UNASKED = 0


def blame(job: Job) -> Job:
    """Return the job with the cause of its broken round replaced, if the ends of all members show a better one."""
    round_ = job.round
    if round_ is None or job.ending is not None or not job.cause_open or len(round_.ends) < len(round_.seats):
        return job
    failure = round_.causes[0].failure
    if failure is None or not failure.likely_secondary or job.peer_check.round_uid == round_.uid:
        return job
    groups = ((seat, job.nodes[seat.uid].worker_group) for seat in round_.seats if seat.uid in job.nodes)
    found = [
        (worker, seat)
        for seat, group in groups
        if group is not None and group.round_uid == round_.uid and group.hang is not None
        for worker in (group.hang.workers if group.hang.check == UNASKED else ())
    ]
    calls = [call for worker, _ in found for call in worker.collectives if call.name]
    if not calls:
        return job
    first = min(calls, key=lambda call: call.number)
    waiting = sum(bool(worker.collectives) for worker, _ in found)
    absent = tuple(worker for worker, _ in found if not worker.collectives)
    # Without a line of its own, a worker may only have had no time to print one.
    if sum(not it.answers for it in absent) > waiting:
        absent = tuple(it for it in absent if it.answers)
    lasted = f"NCCL's timeout in {first.name} {first.number}"
    if not absent:
        note = f"{lasted}; it is not known which worker is the reason"
        return replace(job, round=replace(round_, causes=(replace(round_.causes[0], note=note), *round_.causes[1:])))
    why = f"{waiting} other{'s' if waiting > 1 else ''} had entered it"
    if not absent[0].stack and absent[0].no_stack:
        why += f"; {absent[0].no_stack}"
    cause = hung(Culprit(absent, why), {worker.rank: seat for worker, seat in found}, lasted, round_.causes[0].at)
    return replace(job, round=replace(round_, causes=(cause,)))
