"""Report the vitals of this node's workers, and print each alert once. The daemon compares the vitals of all nodes."""

from __future__ import annotations

import re

from msgspec.structs import replace

from rdzv.node.agent.console import waits
from rdzv.node.agent.facts import Alerted, AtRisk, ChaosFault, Measured, Stalled
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.alert_kinds import (
    BAD_NODE,
    HEALED,
    LOST_ROWS,
    LOST_STEPS,
    NEW_FOLDER,
    NO_STEP_AFTER_GROWTH,
    RESUME_DIFFERS,
    SILENCE_OVER,
    STALL_OVER,
    WEIGHTS,
)
from rendezvousd.common.model import NOT_FINITE
from rendezvousd.common.text import cut, one_line
from rendezvousd.common.vitals import ALERT_BYTES, ALERTS_MAX, Alert, RefusedUpdate, ReplicaSum

PRINTED_MAX = 64


def alerted(agent: Agent, fact: Alerted) -> Agent:
    """Add an alert that this node has found to `diagnosis.alerts`, so that it is reported and printed. A second one of
    the same kind in the same round is dropped."""
    number = agent.worker_group.assignment.round if agent.worker_group is not None else 0
    if any((it.kind, it.round) == (fact.kind, number) for it in agent.diagnosis.alerts_printed):
        return agent
    text = cut(one_line(fact.text), ALERT_BYTES - 64).replace("\n", " ")  # the daemon must return it unchanged
    return agent.with_diagnosis(alerts=(*agent.diagnosis.alerts, Alert(fact.kind, text, number))[-ALERTS_MAX:])


def follow(agent: Agent, _: float) -> Step:
    """Print each alert of the job or of this node that is not printed yet, and stop reporting the node's own alerts
    once the daemon has returned them."""
    of_job = agent.desired_state.work.alerts if agent.desired_state is not None else ()
    if not of_job and not agent.diagnosis.alerts:
        return agent, []
    new = [it for it in dict.fromkeys((*of_job, *agent.diagnosis.alerts)) if it not in agent.diagnosis.alerts_printed]
    own, printed = (
        tuple(it for it in agent.diagnosis.alerts if it not in of_job),
        (*agent.diagnosis.alerts_printed, *new)[-PRINTED_MAX:],
    )
    lines: list[Order] = [
        LogLine(
            Topic.NEWS if it.kind in (HEALED, SILENCE_OVER, STALL_OVER) else Topic.WARN,
            _text_of(agent, it),
            kind=LineKind.OF_JOB,
        )
        for it in new
        if _concerns(agent, it)
    ]
    return agent.with_diagnosis(alerts=own, alerts_printed=printed), lines


def _concerns(agent: Agent, alert: Alert) -> bool:
    """Return whether this node prints `alert`. The end of a silence or a stall is printed only by the members of that
    round, and a spare prints only its own alerts. The kills of a self-test say nothing about a host."""
    if alert.kind == BAD_NODE and agent.config.self_test:
        return False
    if alert.kind in (SILENCE_OVER, STALL_OVER):
        return _was_member(agent, alert)
    return alert in agent.diagnosis.alerts or not waits.is_planned_spare(agent)


def _text_of(agent: Agent, alert: Alert) -> str:
    """Return the text to print for `alert`.

    An alert about a bad host ends with that host's last fault. A member of that round has printed the fault already, so
    it is cut off there.
    """
    repeated = next((host.fault_chars for host in agent.hosts.bad if host.text == alert.text), 0)
    return alert.text[:-repeated] if repeated and _was_member(agent, alert) else alert.text


def _was_member(agent: Agent, alert: Alert) -> bool:
    return agent.worker_group is not None and agent.worker_group.assignment.round == alert.round


def reservation(agent: Agent) -> str:
    """Return the ", but ..." that follows "job succeeded" after alerts that put the result in doubt, such as lost steps
    or a resume that differs. Empty: there were none."""
    last = agent.watermark.round
    found = (
        it
        for it in agent.diagnosis.alerts_printed
        if it.kind in (RESUME_DIFFERS, NO_STEP_AFTER_GROWTH) or (it.kind, it.round) == (WEIGHTS, last)
    )
    folders = [it for it in agent.diagnosis.alerts_printed if it.kind == NEW_FOLDER]
    logs = [it for it in agent.diagnosis.alerts_printed if it.kind == LOST_ROWS]
    texts = [it.text for it in (*list(found)[:1], *folders[-1:], *logs[-1:])] + lost_steps(agent)
    return f", but {'; '.join(texts)}" if texts else ""


def lost_steps(agent: Agent) -> list[str]:
    """Return the text of the last alert that a restart has lost steps, as a list of at most one line."""
    return [alert.text for alert in agent.diagnosis.alerts_printed if alert.kind == LOST_STEPS][-1:]


def retried_step(agent: Agent) -> int:
    """Return the step at which an update with NaN or infinity has broken the last round, and which the job now tries
    again. 0: that round had another cause."""
    cause = agent.desired_state.cause if agent.desired_state is not None else None
    if cause is None or cause.failure is None or cause.failure.kind != NOT_FINITE:
        return 0
    return int(found[1]) if (found := re.match(r"step (\d{1,18}) ", cause.text)) else 0


def measured(group: WorkerGroup, fact: Measured) -> WorkerGroup:
    """Store a new measurement in `group.vitals`, for the next report. Checksums of the weights are held back until all
    workers of the node have sent that of the same step."""
    vitals, value = group.vitals, fact.value
    if isinstance(value, ReplicaSum):
        sums = (*(it for it in group.sums if it.rank != value.rank), value)
        is_whole = sum(it.step == value.step for it in sums) == group.assignment.slots
        return replace(group, sums=(), vitals=replace(vitals, sums=sums)) if is_whole else replace(group, sums=sums)
    if isinstance(value, RefusedUpdate):
        return replace(group, vitals=replace(vitals, refused=(*vitals.refused, value)))
    if isinstance(value, AtRisk):
        return replace(group, vitals=replace(vitals, is_at_risk=value.applies))
    if isinstance(value, Stalled):
        return replace(group, vitals=replace(vitals, stall=value.stall))
    if isinstance(value, ChaosFault):
        return replace(group, vitals=replace(vitals, has_chaos=True))
    if isinstance(value, tuple):
        return replace(group, vitals=replace(vitals, speeds=value))
    return replace(group, vitals=replace(vitals, quiet=value))
