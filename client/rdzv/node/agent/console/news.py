"""The lines about the daemon's coming and going, about a new seat, and about the launcher's end."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.console import waits
from rdzv.node.agent.diagnosis import vitals
from rdzv.node.agent.failures import verdicts
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.membership import drains, leaving
from rdzv.node.agent.model import Assignment, DesiredState
from rdzv.node.agent.orders import Exit, LogLine, Order, Topic
from rdzv.node.agent.rescue import last_step
from rdzv.node.agent.state import Agent, Step
from rdzv.node.agent.work import checkpoints
from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.common.text_tags import OF_COMMANDS, OF_SUBMISSIONS

AWAY_QUIET_S = 2.0  # a shorter absence of the daemon is not printed


def of_reply(agent: Agent, desired: DesiredState) -> list[Order]:
    """Return the lines about a daemon that has replied: that it is back, which node hosts it, the run id, and that it
    cannot store changes. Call this before the agent has applied the reply."""
    return [*_daemon_news(agent, desired), *_write_trouble(agent.desired_state, desired)]


def _daemon_news(agent: Agent, desired_state: DesiredState) -> list[Order]:
    """Return the lines for a reply that shows something new: the daemon is back, another node hosts it, or the job has
    another run id than the options give."""
    config, old, host = agent.config, agent.desired_state, desired_state.hosted_by
    texts = ["the daemon is back"] if agent.away is not None and agent.away.reported else []
    if host and host != config.node_name and (old is None or old.hosted_by != host):
        texts.append(messages.hosted_by(host))
    lines: list[Order] = [LogLine(Topic.NEWS, text, kind=LineKind.OF_JOB) for text in texts]
    if desired_state.run_id not in ("", config.run_id) and (old is None or old.run_id != desired_state.run_id):
        why = f" (another command runs as {config.run_id})" if config.run_id else ""
        lines.append(LogLine(Topic.NEWS, messages.run_id(desired_state.run_id, why), kind=LineKind.RUN_ID))
    return lines


def _write_trouble(old: DesiredState | None, new: DesiredState) -> list[Order]:
    """Return a warning if `new` reports that the daemon cannot store a change, and the reply before it did not."""
    is_news = new.write_trouble and (old is None or not old.write_trouble)
    return [LogLine(Topic.WARN, messages.cannot_store(new.write_trouble))] if is_news else []


def of_absence(agent: Agent, store_until: float | None, now: float) -> Step:
    """Print what the node does while no daemon answers, unless the absence is shorter than AWAY_QUIET_S.

    A warning is printed once, and sets `away.reported`. `store_until`: how long a node that has succeeded waits for a
    daemon to record that; None: it does not.
    """
    away = agent.away
    assert away is not None
    if agent.succeeded and store_until is not None and now < store_until and not agent.leaving_for_good:
        text = messages.waits_for_record(away.text, store_until - now)
        return agent, [LogLine(Topic.WAIT, text, after_s=waits.ROUTINE_S)]
    if away.reported or now < away.since + AWAY_QUIET_S or agent.leaving_for_good:
        return agent, []
    if agent.no_processes and not agent.succeeded:
        left_s = agent.config.join_timeout_s - (now - max(away.since, agent.idle_at))
        return agent, [waits.for_daemon(agent, away.text, left_s)]
    if agent.succeeded:
        text = messages.away_after_success(away.text)
    elif agent.worker_lease is not None:
        text = messages.away_with_lease(away.text, agent.worker_lease.lease_s)
    elif agent.rescue.goes_on or drains.gate_opens_at(agent) is not None:
        text = messages.away_while_held(away.text)
    else:
        text = messages.away_while_training(away.text, leaving.daemon_loss_timeout_s(agent))
    return replace(agent, away=replace(away, reported=True)), [LogLine(Topic.WARN, text)]


def of_seat(agent: Agent, seat: Assignment, getting_ready: str) -> LogLine:
    """Return the line "round N: ..." for a seat that the node is about to take. `getting_ready`: the daemon's note
    about nodes that will join later."""
    return LogLine(
        Topic.NEWS,
        messages.formed(seat, getting_ready),
        is_repeated=verdicts.is_announced(agent, seat),
        kind=LineKind.ROUND,
        round=seat.round,
        for_job=messages.formed(seat, is_for_job=True),
    )


def warn_of_seat(agent: Agent, seat: Assignment) -> Step:
    """Print the daemon's warnings about the round of `seat`, except those that the round before also had. Remember a
    warning about nodes of different jobs for the last line."""
    notices = dict.fromkeys(seat.notice.splitlines())
    if agent.config.rescue and seat.round == 1 and not seat.max_restarts:
        notices[messages.NO_RESTART] = None
    mixed_jobs = "; ".join(text for text in notices if text.startswith((OF_SUBMISSIONS, OF_COMMANDS)))
    lines: list[Order] = [LogLine(Topic.WARN, text) for text in notices if text not in agent.printed.warned]
    return agent.with_printed(warned=frozenset(notices), mixed_jobs=mixed_jobs or agent.printed.mixed_jobs), lines


def last_line(agent: Agent, exit_: Exit) -> Exit:
    """Return `exit_` with what users must know beside the outcome: alerts that limit a success, failed saves and
    resumes, nodes of different jobs in one round, and a worker that failed before it had saved for a drain."""
    if not exit_.code:
        exit_ = replace(exit_, text=exit_.text + vitals.reservation(agent))
    if exit_.has_failed:
        exit_ = replace(exit_, text="; ".join((exit_.text, *checkpoints.explanations(agent))))
    if exit_.is_outcome and (foreign := checkpoints.foreign_result(agent)):
        exit_ = replace(exit_, text=f"{exit_.text}; {foreign}")
    if exit_.is_outcome and agent.desired_state is not None and (sizes := agent.desired_state.work.sizes):
        exit_ = replace(exit_, text=f"{exit_.text}; {sizes}")
    if exit_.is_outcome and agent.printed.mixed_jobs:
        exit_ = replace(exit_, text=f"{exit_.text}; warning: {agent.printed.mixed_jobs}")
    group = agent.worker_group
    if exit_.code == DRAINED and not exit_.is_outcome and group and group.failures and not last_step.is_rescued(agent):
        exit_ = replace(exit_, text=messages.unsaved(exit_.text, group.failures[0].rank))
    return exit_
