"""Print why a round broke, once for each cause."""

from __future__ import annotations

from rdzv.node.agent import messages
from rdzv.node.agent.failures import verdicts
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import DEPARTURES, Cause, DesiredState, WorkerGroup
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import HOPELESS, NOT_FINITE, SPAWN

CAUSE_S = 1.0  # for the cause to settle: nodes report their failures one after the other
# Longer if the job may end with this failure, which then has one line for both; and if a worker failed that is probably
# the victim of another failure.
UNSETTLED_S = 5.0


def while_waiting(agent: Agent, desired_state: DesiredState, old: DesiredState | None) -> Step:
    """Print why this node's last round broke, after a reply that lets the node wait. Without a cause, print that a new
    daemon does not know the round. `old`: the reply before."""
    cause, worker_group = desired_state.cause, agent.worker_group
    if worker_group is None:
        return agent, []
    if cause is None or not cause.text:
        unknown_round = (
            old is not None and old.active_round_uid == worker_group.round_uid and old.term != desired_state.term
        )
        logged = unknown_round and not agent.is_current
        seat = worker_group.assignment
        line = LogLine(Topic.CAUSE, messages.unknown_round(seat), kind=LineKind.BREAK, round=seat.round)
        return agent, [line] if logged else []
    return _print_cause(agent, worker_group, cause) if _is_about(desired_state, worker_group) else (agent, [])


def with_seat(agent: Agent, desired_state: DesiredState) -> Step:
    """Print why this node's last round broke, if a reply already brings the next seat. The node then never had to wait,
    so `while_waiting` has not printed it."""
    worker_group, cause = agent.worker_group, desired_state.cause
    if worker_group is None or cause is None or not cause.text or not _is_about(desired_state, worker_group):
        return agent, []
    return _print_cause(agent, worker_group, cause)


def _is_about(desired_state: DesiredState, worker_group: WorkerGroup) -> bool:
    """Return whether `desired_state.cause` explains the end of the round of `worker_group`. While a round is active,
    the cause belongs to the round before it.

    Example: a node of round 3 returns while round 4 runs, and the cause is about its round. During round 5 it is not.
    """
    runs = bool(desired_state.active_round_uid)
    return worker_group.assignment.round == desired_state.watermark.round - runs


def _print_cause(agent: Agent, worker_group: WorkerGroup, cause: Cause) -> Step:
    """Print "round N is over" with `cause`, once for each round and again if its text has changed.

    The console holds the line back for a moment, because a better root cause may replace it.
    """
    if agent.printed.cause == (worker_group.round_uid, cause.text):
        return agent, []
    if worker_group.verdict.is_try and not cause.final:
        return agent, []  # a try has one line, which ends with the verdict
    seat, failure = worker_group.assignment, cause.failure
    after_s = CAUSE_S
    if (
        failure is not None
        and failure.kind != SPAWN
        and (
            failure.kind in (*HOPELESS, NOT_FINITE)
            or seat.restart_count >= seat.max_restarts
            or (failure.victim and not cause.final)
        )
    ):
        after_s = UNSETTLED_S
    if worker_group.verdict.is_try:
        after_s = 0.0
    kind = LineKind.PEER_LEFT if cause.kind in DEPARTURES else LineKind.BREAK
    is_repeated = verdicts.is_repeated_try(agent)
    logged = LogLine(Topic.CAUSE, messages.broke(seat, cause), cause, after_s, is_repeated, kind=kind, round=seat.round)
    return agent.with_printed(cause=(worker_group.round_uid, cause.text)), [logged]


def name_failure(agent: Agent, _: float) -> Step:
    """Print once which worker of this node has failed, while no daemon answers and can name the root cause. A secondary
    failure is not printed, because it would mislead."""
    group = agent.worker_group
    if agent.away is None or group is None or agent.printed.cause[0] == group.round_uid:
        return agent, []
    failure = next((failure for failure in group.failures if not failure.victim), None)
    if failure is None:
        return agent, []
    text = messages.failed_without_daemon(group.assignment, failure)
    return agent.with_printed(cause=(group.round_uid, text)), [LogLine(Topic.WARN, text)]
