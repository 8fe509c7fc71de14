"""What a node does about workers that may hang. The daemon decides whether they do."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.diagnosis.hang_limits import HangLimits, WorkerReading
from rdzv.node.agent.facts import EvidenceCollected, HangSuspected
from rdzv.node.agent.failures import verdicts
from rdzv.node.agent.model import WORKER_HUNG, Assignment, WorkerGroup
from rdzv.node.agent.orders import CollectEvidence
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import Hang

# To stop workers that hang. A Python signal handler never runs inside a collective, so more time does not help.
HUNG_GRACE_S = 1.0


def with_hang(agent: Agent, worker_group: WorkerGroup, fact: HangSuspected | EvidenceCollected) -> WorkerGroup:
    """Return `worker_group` with an updated `hang`, for the next report: whether a worker is beyond its limit, or the
    evidence that the daemon has asked for."""
    hang = worker_group.hang if worker_group.hang is not None else Hang()
    if isinstance(fact, HangSuspected):
        return replace(worker_group, hang=replace(hang, suspected=fact.suspected))
    stuck = verdicts.is_stuck(agent, fact.step)
    return replace(worker_group, hang=replace(hang, check=fact.check, workers=fact.workers, no_progress=stuck))


def collect_evidence(agent: Agent, now: float) -> Step:
    """Order `CollectEvidence`, which reads the stacks and collectives of the running workers, once for each hang check
    of the daemon."""
    worker_group, desired_state = agent.worker_group, agent.desired_state
    if worker_group is None or desired_state is None or not agent.is_current or worker_group.stop_at is not None:
        return agent, []
    check = worker_group.round_uid, desired_state.hang_check
    if not desired_state.hang_check or check == agent.diagnosis.hang_checked:
        return agent, []
    return agent.with_diagnosis(hang_checked=check), [CollectEvidence(round_uid=check[0], check=check[1])]


def stop_grace_s(agent: Agent) -> float:
    """Return the seconds between SIGTERM and SIGKILL for this node's workers: `--shutdown-timeout`, or at most
    HUNG_GRACE_S if their round has ended in a hang."""
    grace_s = agent.config.stop_grace_s
    return min(HUNG_GRACE_S, grace_s) if agent.break_kind == WORKER_HUNG else grace_s


def latest_seat(agent: Agent, group: WorkerGroup) -> Assignment:
    """Return the daemon's newest `Assignment` for the round of `group`, or else the one with which it began.

    They differ if an operator has changed `--max-restarts` during the round.
    """
    status = agent.desired_state.status if agent.desired_state is not None else None
    return status if isinstance(status, Assignment) and status.round_uid == group.round_uid else group.assignment


def only_warns(limits: HangLimits, seat: Assignment, reading: WorkerReading) -> bool:
    """Return whether a worker that is beyond its limit gets only a warning.

    That is so if the limit is the default of `--rescue` and no restart is left, because a limit that no user has chosen
    must not end a job.
    """
    is_chosen = not limits.for_rescue or reading.starts or reading.sleeps or (reading.is_left and limits.exit_s)
    return not is_chosen and seat.restart_count >= seat.max_restarts
