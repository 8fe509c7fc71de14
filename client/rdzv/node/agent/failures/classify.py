"""Turn the end or the error of a worker into a `Failure`. The daemon decides by its `kind` what the failure costs."""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent.facts import CollectiveFailed, LoadFault, Measured, SpawnFailed, WorkerEnded
from rdzv.node.agent.failures import bad_host, first_failure, verdicts
from rdzv.node.agent.membership import workers
from rdzv.node.agent.model import CHOSEN, WORKER_HUNG, Failure, WorkerGroup
from rdzv.node.agent.state import Agent
from rdzv.node.agent.work import checkpoints
from rendezvousd.common.exit_codes import BAD_NUMBERS
from rendezvousd.common.model import ALONE, NO_PROGRESS, NOT_FINITE, OOM, PRELOAD
from rendezvousd.common.text import cut, exception_at
from rendezvousd.common.verdicts import error_of
from rendezvousd.common.vitals import RefusedUpdate

# Bytes of one failure's text. With the note that cut() adds, this is below the daemon's own limit of 8 KiB.
TEXT_MAX = 8128


def of_end(agent: Agent, group: WorkerGroup, fact: WorkerEnded) -> Failure:
    """Return the `Failure` of a worker that has ended by itself with an error or a signal.

    Its kind is PRELOAD if a fork or the compile cache may have caused it, and NO_PROGRESS if it is the last failure
    that `--no-progress-restarts` allows. `at_start` is set if earlier workers of the job have got further.
    """
    verdict = group.verdict
    is_same_error = verdict.error == error_of(fact.text, fact.exit_code, fact.signal)
    is_expected = bool(agent.rescue.unfit) or (is_same_error and (verdict.is_try or group.is_probe))
    is_expected = is_expected or fact.load_fault is LoadFault.TORN
    is_suspect = agent.preload.learned_imports.may_have_caused(fact) or agent.preload.taken_files.may_have_caused(
        fact, group
    )
    kind = PRELOAD if fact.is_late or (is_suspect and not is_expected) else fact.kind
    failure = Failure(
        rank=group.assignment.first_rank + fact.local_rank,
        local_rank=fact.local_rank,
        exit_code=fact.exit_code,
        signal=fact.signal,
        text=cut(agent.preload.learned_imports.text_of(fact), TEXT_MAX),
        ended_at=fact.at,
        victim=fact.victim,
        kind=kind or (ALONE if fact.victim and group.finished else ""),
        pid=fact.pid,
        ended_unix_s=fact.unix_s,
        preceding=fact.preceding,
    )
    if not agent.rescue.resumed and _is_at_start(agent, group, failure):
        failure = replace(failure, at_start=True)
    if fact.victim or kind:  # the failure of a victim shows nothing about progress, and must not become the root cause
        return failure
    is_stuck = verdicts.is_stuck(replace(agent, worker_group=group), fact.step, failure)
    return replace(failure, kind=NO_PROGRESS) if is_stuck or checkpoints.cannot_resume(agent, group, fact) else failure


def after_stop(group: WorkerGroup, fact: WorkerEnded) -> WorkerGroup:
    """Keep a digest of the first exception that a worker raises after the order to stop, as `late_error`.

    It is no failure. But if it equals the root cause, the daemon learns that the node which failed first is not at
    fault.
    """
    has_raised = not fact.victim and not group.late_error and exception_at(fact.text) is not None
    return replace(group, late_error=error_of(fact.text)) if has_raised else group


def spawn_failed(agent: Agent, worker_group: WorkerGroup, fact: SpawnFailed, now: float) -> WorkerGroup:
    if worker_group.stop_at is not None:
        return worker_group  # the stop was ordered before
    failure = worker_group.failure(fact.local_rank, cut(fact.text, TEXT_MAX), now, fact.kind)
    return workers.failed(worker_group, replace(failure, at_start=_is_at_start(agent, worker_group, failure)))


def collective_failed(worker_group: WorkerGroup, fact: CollectiveFailed, now: float) -> WorkerGroup:
    if worker_group.stop_at is not None or worker_group.terminated:
        return worker_group
    failure = worker_group.failure(fact.local_rank, cut(fact.text, TEXT_MAX), now, fact.kind, victim=True)
    return workers.failed(worker_group, failure)


def refused_update(group: WorkerGroup, fact: Measured, now: float) -> WorkerGroup:
    """Fail the group with NOT_FINITE if `fact` reports that a worker has refused an update with NaN or infinity. The
    worker stays alive for the rescue."""
    it = fact.value
    if not isinstance(it, RefusedUpdate) or group.stop_at is not None or group.terminated:
        return group
    local_rank = it.rank - group.assignment.first_rank
    failure = group.failure(local_rank, cut(fact.text, TEXT_MAX), now, NOT_FINITE, victim=not it.is_origin)
    return workers.failed(group, replace(failure, exit_code=BAD_NUMBERS))


def has_used_up_grace(agent: Agent, group: WorkerGroup, fact: WorkerEnded) -> bool:
    """Return whether this worker was killed because it did not stop within `--shutdown-timeout`, which deserves a
    warning. Waits before the stop count towards that time."""
    if fact.signal != signal.SIGKILL or group.stop_at is None or fact.local_rank in group.ended:
        return False
    if agent.skips_grace or group.lease_expired or agent.break_kind == WORKER_HUNG or fact.kind == OOM:
        return False
    grace_s = agent.config.stop_grace_s
    before_s = grace_s / 2 if agent.break_kind in CHOSEN else min(first_failure.WAIT_S, grace_s / 4)
    return fact.at >= group.stop_at + grace_s - before_s


def _is_at_start(agent: Agent, group: WorkerGroup, failure: Failure) -> bool:
    return agent.failures.starts.is_at_start(group, failure, could_not_start=bad_host.cannot_start(agent))
