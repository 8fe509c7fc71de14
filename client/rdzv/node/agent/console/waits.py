"""The line about why a node waits, and how long that must last to be worth a line in a log. Pure.

Each fault has its short waits, and a spare sees those of all faults. A terminal shows them in its status line.
"""

from __future__ import annotations

from rdzv.node.agent import messages
from rdzv.node.agent.failures import bad_host
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import Assignment, DesiredState, Waiting
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.agent.state import Agent
from rendezvousd.common.explanations import About
from rendezvousd.common.model import WaitReason

ROUTINE_S = 10.0  # for workers to stop or to save, and for nodes to get ready
EARLY_S = 15.0  # a node may be this much earlier than the host of its daemon
BYSTANDER_S = 60.0  # for what a spare sees of the job's faults
_SPARE = "this node waits as a spare"


def without_cause(desired: DesiredState, *, is_known: bool) -> str:
    """Return the daemon's explanation of a wait, without its ending that repeats why the last round broke.

    That ending stays only if the cause is final and this node has not printed it (`is_known`).
    """
    at = desired.cause_at
    is_final = desired.cause is None or desired.cause.final
    return desired.explain[:at] if at and (is_known or not is_final) else desired.explain


def stands_by(agent: Agent, desired: DesiredState) -> bool:
    """Return whether the node counts as a spare after `desired`. It becomes one when the daemon reports that the job is
    full, and stays one until it gets a seat."""
    if isinstance(desired.status, Waiting) and desired.about is About.NO_ROOM:
        return True
    return agent.printed.stands_by and not isinstance(desired.status, Assignment)


def is_planned_spare(agent: Agent) -> bool:
    """Return whether this node is a spare that has never had a seat, and whose host is not suspected. It does not print
    the job's alerts, because the members do."""
    return agent.printed.stands_by and agent.worker_group is None and bad_host.own_verdict(agent) is None


def for_workers(agent: Agent, now: float) -> LogLine | None:
    """Return the console line that counts down to SIGKILL while this node's workers are being stopped. None: no stop is
    under way."""
    group = agent.worker_group
    if group is None or group.stop_at is None or group.terminated:
        return None
    return LogLine(Topic.WAIT, messages.stopping(group.stop_at + agent.config.stop_grace_s - now), after_s=ROUTINE_S)


def for_daemon(agent: Agent, error: str, left_s: float) -> LogLine:
    """Return the console line "waiting for a daemon" for a node without workers, with the last `error` and the time
    left. It says who should host the daemon only if the node has never had one and has waited for a while."""
    is_late = agent.config.join_timeout_s - left_s >= min(EARLY_S, agent.config.join_timeout_s / 2)
    hint = agent.config.host_hint if agent.desired_state is None and is_late else ""
    return LogLine(
        Topic.WAIT, messages.no_daemon(error, left_s, hint), after_s=BYSTANDER_S if agent.printed.stands_by else 0.0
    )


def for_seat(agent: Agent, status: Waiting, desired: DesiredState, now: float) -> LogLine:
    """Return the console line that explains why the node has no seat, from the daemon's `status` and explanation.

    It also sets how long the wait must last before a log gets the line.
    """
    stopping = for_workers(agent, now)
    if stopping is not None:
        return stopping
    group = agent.worker_group
    cause_known = group is not None and agent.printed.cause[0] == group.round_uid
    text = messages.waiting(status, without_cause(desired, is_known=cause_known), desired.about)
    kind = desired.about
    if agent.worker_group is None and kind in (About.NO_ROOM, About.BEHIND_JOB):
        text += _how_to_end_job(agent)
    if kind is About.NO_ROOM:
        return _of_spare(agent, text)
    if kind is About.OWN_UNFIT:
        return LogLine(Topic.WAIT, text, key=f"unfit after round {_last_round(agent)}")
    trains_on = status.reason is WaitReason.RECOVERING and not agent.no_processes
    is_paused = group is not None and kind is About.OUTAGE
    after_s = _quiet_s(agent, status, kind)
    return LogLine(Topic.WAIT, text, after_s=after_s, is_repeated=is_paused or trains_on, kind=LineKind.OF_JOB)


def _how_to_end_job(agent: Agent) -> str:
    desired, config = agent.desired_state, agent.config
    if desired is None:
        return ""
    host = "" if config.daemon_moves else desired.hosted_by
    return messages.how_to_end_job(desired.run_id or config.run_id, config.endpoints, host)


def _of_spare(agent: Agent, text: str) -> LogLine:
    """Return the waiting line of a spare, or that of a node which is passed over because its host may be bad.

    Its `key` lets a log print it once for each round of this node, although the daemon's `text` keeps changing.
    """
    last_round = _last_round(agent)
    verdict = bad_host.own_verdict(agent)
    if verdict is None:
        return LogLine(Topic.WAIT, text, key=f"spare after round {last_round}", kind=LineKind.SPARE, for_job=_SPARE)
    text = messages.passed_over(is_confirmed=verdict.is_confirmed)
    return LogLine(Topic.WAIT, text, key=f"suspect after round {last_round}", kind=LineKind.SPARE)


def _last_round(agent: Agent) -> int:
    return 0 if agent.worker_group is None else agent.worker_group.assignment.round


def _quiet_s(agent: Agent, status: Waiting, kind: About) -> float:
    if kind is About.ALL_LOST:  # no member is left to print it
        return 0.0
    if agent.printed.stands_by and status.reason not in (WaitReason.GROWING, WaitReason.COOLDOWN):
        return BYSTANDER_S
    return ROUTINE_S if status.reason is WaitReason.RECOVERING or kind is About.ROUTINE else 0.0
