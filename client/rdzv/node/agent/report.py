"""Build the report of a node: membership's part, and what each other folder adds to it."""

from __future__ import annotations

import zlib

from msgspec.structs import replace

from rdzv.node.agent.failures.gate_state import unreaped
from rdzv.node.agent.failures.hardware import GPU
from rdzv.node.agent.membership import contact
from rdzv.node.agent.model import AtStake, LoopPhase, MemberInfo, NodeReport, Rescuing, WatchReason, Work, WorkerGroup
from rdzv.node.agent.persistence import copies
from rdzv.node.agent.state import Agent
from rdzv.node.agent.work import checkpoints
from rendezvousd.common.checkpoints import SaveProgress
from rendezvousd.common.hosts import REPORTS_END, RUNS_COMMAND, WRITES_FILE
from rendezvousd.common.model import Health, LateSeat, WorkerGroupPhase
from rendezvousd.common.services import ServiceState
from rendezvousd.common.verdicts import Recap


def report(agent: Agent) -> NodeReport:
    """Return the node's whole state for the daemon. Each heartbeat sends the latest one."""
    return replace(
        contact.report(agent, withholds_offer=agent.is_checking),
        health=_health(agent) if agent.has_checks or agent.failures.gate.unreaped or agent.config.listing else None,
        reached=agent.failures.reached,
        description=agent.diagnosis.survey.description,
        paths=agent.diagnosis.survey.paths,
        work=_work(agent) if agent.config.watches_work else None,
    )


def _work(agent: Agent) -> Work:
    """Return the `Work` of the report. A node that has had no seat yet has no workers to describe."""
    group, config = agent.worker_group, agent.config
    work = Work(member=_member(agent), returned=copies.returned(agent), alerts=agent.diagnosis.alerts)
    rescuing = Rescuing(lineage=config.lineage, continues=config.continues)
    if group is None:
        return replace(work, rescuing=replace(rescuing, snapshot_nodes=config.snapshot_nodes))
    rescuing = replace(
        rescuing,
        rescue=agent.rescue.report,
        has_shards=agent.trials.has_shards,
        rescued=agent.rescue.rescued,
        not_resumed=agent.rescue.not_resumed,
        rescue_from="" if group.assignment.group_rank else agent.trials.rescue_from,
        world_sizes=group.world_sizes,
        ended_round=agent.work.ended_round,
    )
    return replace(
        work,
        at_stake=_at_stake(agent, group),
        rescuing=rescuing,
        vitals=group.vitals,
        begun_round=group.assignment.round if group.has_begun and agent.hosts.bad else 0,
        # A success can end the job before the processes that the workers have left are gone.
        recap=_recap(agent, group) if group.terminated or group.phase is WorkerGroupPhase.SUCCEEDED else None,
    )


def _member(agent: Agent) -> MemberInfo:
    """Return what the daemon needs to seat this node, and to choose the node that reports the job's events."""
    group, config = agent.worker_group, agent.config
    duties = RUNS_COMMAND * bool(config.on_event) + WRITES_FILE * bool(config.bad_hosts_file)
    if agent.leaving is not None and agent.hosts.notifier_uid == config.node_uid and not agent.hosts.has_others:
        duties |= REPORTS_END
    service = None
    if config.service:
        seen = ServiceState() if group is None else replace(group.service, round=group.assignment.round)
        service = replace(seen, has_check=config.has_ready_check)
    return MemberInfo(
        program=agent.program,
        has_link=config.has_link,
        follows_trainers=config.follows_trainers,
        service=service,
        late_seat=_late_seat(agent) if config.late_seats and agent.no_processes and not agent.is_current else None,
        started_nodes=config.started_nodes if group is None else 0,
        duties=duties,
    )


def _at_stake(agent: Agent, group: WorkerGroup) -> AtStake:
    """Return what the workers of `group` would lose in a stop now, and which steps they have reached or lost."""
    answers, waits = (
        group.watched is WatchReason.ANSWER,
        agent.inprocess.held_stop is not None and agent.inprocess.held_stop.is_overdue,
    )
    # A worker that has left its loop cannot go on in another round, and would begin its training again.
    busy = group.busy or ("a worker has left its loop",) * (LoopPhase.DONE in agent.inprocess.loops.values())
    return AtStake(
        answers=answers,
        busy=agent.rescue.busy or (busy[0] if busy and (answers or waits) else ""),
        saves=group.saves,
        unsaved=agent.work.saves.unsaved if agent.trains_plainly and not group.terminated else None,
        save_progress=agent.work.saves.progress if agent.work.saves.round_uid == group.round_uid else SaveProgress(),
        is_saving=checkpoints.needs_peers(agent, group),
        holds_state=agent.inprocess.held_stop is None
        and agent.holds_state,  # by then it is reported with the end of the stop
        reached=agent.work.reached_step,
        went_back=group.went_back,
    )


def _recap(agent: Agent, group: WorkerGroup) -> Recap:
    number, step = (agent.work.reached_step or (0, 0)) if group.terminated else (group.assignment.round, group.step)
    ran_s = 0.0 if group.started_at is None or group.stop_at is None else group.stop_at - group.started_at
    return Recap(
        ran_s=max(0.0, ran_s),
        step=step if number == group.assignment.round else None,
        # Nodes may have mounted its folder at different paths.
        training=zlib.crc32(agent.trials.training.rpartition("/")[2].encode(errors="replace")),
        has_resumed=bool(agent.rescue.resumed) and not group.is_probe,
        unfit=agent.rescue.unfit,
        is_stranded=group.is_stranded,
        late_error=group.late_error,
        counted_step=group.counted_step,
        counts_from_round=group.counts_from_round,
        resize_cost_s=group.resize_cost_s,
        blames_slots=group.blames_slots,
        no_progress_restarts=min(agent.config.no_progress_restarts, 2**32 - 1),
        outage_timeout_s=agent.config.outage_timeout_s,
    )


def _late_seat(agent: Agent) -> LateSeat | None:
    if agent.lacks_workers:
        return None if agent.inprocess.set_up.is_off else agent.inprocess.set_up.failed or LateSeat()
    return LateSeat(is_ready=True) if agent.inprocess.set_up.uid else None


def _health(agent: Agent) -> Health:
    gate = agent.failures.gate
    return Health(
        findings=(*gate.findings, *([unreaped(gate.unreaped)] if gate.unreaped else [])),
        warning="; ".join(filter(None, (*gate.warnings, agent.config.listing))),
        is_checking=agent.is_checking,
        limit_s=agent.config.check_limit_s,
        event=gate.event,
        is_fault=gate.is_fault and GPU in agent.config.enforced_checks,
        domain=gate.domain if agent.config.reports_domain else "",
        is_degraded=bool(agent.config.listing) or (bool(gate.doubts) and GPU in agent.config.enforced_checks),
    )
