"""Conversion between the agent's values and the messages of the protocol."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from operator import attrgetter
from typing import Any

import msgspec
from google.protobuf.message import Message
from msgspec import Struct

import rdzv
from rdzv.node.agent.model import (
    AgreedStop,
    Assignment,
    Cause,
    DesiredState,
    Ended,
    Failure,
    JobWork,
    NodeReport,
    Offer,
    Removed,
    Startup,
    Status,
    Waiting,
    Work,
    WorkerGroup,
)
from rdzv.node.cli.node_options import NodeOptions
from rendezvousd.common.calls import NO_LIMIT_MS
from rendezvousd.common.checkpoints import NO_CHECKPOINTS
from rendezvousd.common.explanations import about
from rendezvousd.common.hosts import BadHost, Hosts, LostHost
from rendezvousd.common.model import (
    Grow,
    Hang,
    Health,
    JobWatermark,
    OnDaemonLoss,
    Outcome,
    Rescued,
    RescuePlan,
    WaitReason,
)
from rendezvousd.common.partners import BYSTANDERS_MAX, HEIRS_MAX, Partners, Peer
from rendezvousd.common.paths import Path, Paths
from rendezvousd.common.pauses import NO_PAUSES
from rendezvousd.common.redaction import secret_values, without_values
from rendezvousd.common.releases import RESCUE_WIRE
from rendezvousd.common.services import ServiceHosts
from rendezvousd.common.text import cut, one_line
from rendezvousd.common.trainings import remember
from rendezvousd.common.verdicts import Recap, Resume, RoundVerdict
from rendezvousd.common.vitals import Alert, Vitals
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import (
    DAEMON_LOSS_NUMBERS,
    GROW_NUMBERS,
    OUTCOMES,
    PHASE_NUMBERS,
    WAITS,
    alerts_pb,
    checkpoints_pb,
    decisions_pb,
    description_pb,
    evidence_pb,
    paths_pb,
    pauses_pb,
    read_checkpoints,
    read_decisions,
    read_pauses,
    read_requested_save,
    save_progress_pb,
    unsaved_pb,
    vitals_pb,
)

STARTUP_BYTES = 4096
CHECK_BYTES = 512
NEIGHBOURS_MAX = 8
PORT_MAX = 65535


def _shared(
    value: type[Struct], message: type[Message], *, without: tuple[str, ...] = ()
) -> Callable[[Any], dict[str, Any]]:
    """Return a function that reads the fields that both types have, from an object of either type."""
    names = [
        name for name in value.__struct_fields__ if name in message.DESCRIPTOR.fields_by_name and name not in without
    ]
    read = attrgetter(*names)
    return lambda source: dict(zip(names, read(source), strict=True))


_LISTS = ("services", "scripts", "alike_roles")
_assignment_fields = _shared(Assignment, pb.Assigned, without=_LISTS)
# No daemon needs the other fields back.
_returned_fields = _shared(Assignment, pb.Assigned, without=("notice", "service", *_LISTS))
_watermark_fields = _shared(JobWatermark, pb.JobWatermark)
_failure_fields = _shared(Failure, pb.Failure)
_bad_host_fields = _shared(BadHost, pb.BadHost)
_lost_host_fields = _shared(LostHost, pb.LostHost)
_recap_fields = _shared(Recap, pb.Recap)
_verdict_fields = _shared(RoundVerdict, pb.Verdict, without=("resume",))


@dataclass(frozen=True, slots=True, kw_only=True)
class LauncherIdentity:
    """The identity and options of this launcher: the constant part of every message."""

    run_id: str
    node_uid: str
    node_name: str
    spec: pb.Spec
    submission: str = ""
    exclusive: bool = False  # do not join a job of another submission while it is live
    is_named: bool = True  # the user has given the run id
    has_guessed_endpoint: bool = False


def identity(options: NodeOptions, node_uid: str) -> LauncherIdentity:
    """Return the identity of a node with these options. Both launchers call this once, before they connect."""
    conf = options.rdzv_conf
    spec = pb.Spec(
        min_nodes=options.min_nodes,
        max_nodes=options.max_nodes,
        max_restarts=options.max_restarts,
        slots=options.nproc_per_node,
        role=options.role,
        service=options.service,
        needs=[pb.Need(service=need.service, count=need.count) for need in options.needs],
        node_rank=options.node_rank,
        topology=options.topology,
        node_multiple=options.node_multiple,
        segment_size=options.segment_size,
        dividend=options.dividend,
        stop_grace_ms=round(options.shutdown_timeout_s * 1000),
        on_daemon_loss=DAEMON_LOSS_NUMBERS[OnDaemonLoss(options.on_daemon_loss)],
        grow=GROW_NUMBERS[Grow(conf.grow)],
        timeouts=pb.Timeouts(**conf.timeouts()),
        entry_digest=options.entry_digest,
        host=os.uname().nodename,
        machine="" if options.machine == os.uname().nodename else options.machine,
        version=rdzv.__version__,
        rescue_wire=RESCUE_WIRE if options.rescue else 0,
        in_process=options.recovery == "inprocess",
        ends_with_loss=options.ends_with_loss,
        expected_nodes=options.expected_nodes,
        options=_needs_daemon(options),
        command=None if options.command is None else pb.Command(**asdict(options.command)),
    )
    return LauncherIdentity(
        run_id=options.run_id,
        node_uid=node_uid,
        node_name=options.node_name,
        submission=options.submission,
        exclusive=conf.submission is not None or not options.run_id_given,
        is_named=options.run_id_given,
        has_guessed_endpoint=options.is_default_endpoint,
        spec=spec,
    )


def with_own_run_id(identity: LauncherIdentity) -> LauncherIdentity:
    """Return the identity of a launcher whose first run id belongs to another command."""
    spec = pb.Spec()
    spec.CopyFrom(identity.spec)
    spec.command.own_run_id = ""
    return replace(identity, run_id=identity.spec.command.own_run_id, spec=spec)


def _needs_daemon(options: NodeOptions) -> list[str]:
    """Return the options that an older daemon may not know, and that do less without it.

    Add only a new option. With a released one, launchers would be refused by daemons that have served them.
    """
    found = {
        "--resume-args": bool(options.resume_args) and options.max_nodes > 1,
        "${N/world_size}": options.dividend > 0 and options.min_nodes < options.max_nodes,
    }
    return [name for name, used in found.items() if used]


def node_state(
    identity: LauncherIdentity, report: NodeReport, *, address: str, age_ms: Callable[[Failure], int]
) -> pb.NodeReport:
    """Return a NodeReport message without `stream_no`, `seq` and the fields that only the first message of a stream
    has.

    Other nodes reach this host at `address`. `age_ms` returns how old a failure was when it was first sent.
    """
    state = pb.NodeReport(
        run_id=identity.run_id,
        node_uid=identity.node_uid,
        node_name=identity.node_name,
        submission=identity.submission,
        submission_exclusive=identity.exclusive,
        resumed=report.resumed,
        lease_ms=round(report.lease_s * 1000),
        outcome_seen=report.outcome_seen,
        peers=pb.PeerReplies(reached=report.reached),
        watermark=pb.JobWatermark(**_watermark_fields(report.watermark)),
    )
    if report.observed_term:
        state.observed.CopyFrom(pb.Observed(term=report.observed_term, revision=report.observed_revision))
    if report.worker_group is not None:
        state.worker_group.CopyFrom(_worker_group_pb(report.worker_group, age_ms))
    offer = report.offer
    if offer is not None and offer.port is not None:
        state.offer.CopyFrom(
            pb.Offer(
                offer_id=offer.offer_id,
                after_round_uid=offer.after,
                address=offer.address or address,
                port=offer.port,
                mover_port=offer.mover_port,
            )
        )
        add_survey(state, report)
    if report.health is not None:
        state.health.CopyFrom(_health_pb(report.health))
    if report.leaving is not None:
        state.leaving.CopyFrom(pb.Leaving(reason=report.leaving))
    if report.drain is not None:
        reason, grace_s = report.drain
        state.drain.CopyFrom(pb.Drain(reason=reason, grace_ms=round(grace_s * 1000)))
    if report.worker_group is not None and (promise := report.worker_group.promise) is not None:
        state.stop_promise.CopyFrom(pb.StopPromise(call=promise.call, refusal=promise.refusal))
    if report.work is not None:
        state.work.CopyFrom(_work_pb(report.work))
        if state.worker_group.phase in (pb.FAILED, pb.STOPPING, pb.STOPPED) and state.work.HasField("vitals"):
            # The daemon compares these only in a running round.
            state.work.vitals.ClearField("sums")
            state.work.vitals.ClearField("speeds")
    return state


def add_survey(state: pb.NodeReport, report: NodeReport) -> None:
    """Add the node's description and its paths to a message."""
    if report.description:
        state.description.CopyFrom(description_pb(report.description))
    if report.paths is not None:
        state.paths.CopyFrom(paths_pb(report.paths))


def _partners(given: pb.Partners) -> Partners:
    def peer(found: pb.Peer) -> Peer:
        return Peer(node_name=one_line(found.node_name), address=one_line(found.address), port=found.port)

    return Partners(
        key=given.key,
        own=peer(given.own),
        partner=peer(given.partner) if given.HasField("partner") else None,
        holder=peer(given.holder) if given.HasField("holder") else None,
        orphan=peer(given.orphan) if given.HasField("orphan") else None,
        bystanders=tuple(map(peer, given.bystanders[:BYSTANDERS_MAX])),
        heirs=tuple(map(peer, given.heirs[:HEIRS_MAX])),
    )


def _paths(it: pb.Paths) -> Paths:
    """Return the paths of another node. The daemon has not checked them."""
    paths = (
        Path(
            library=path.library,
            interface=one_line(path.interface),
            address=path.address,
            port=path.port,
            is_chosen=path.is_chosen,
        )
        for path in it.paths
        if 0 < path.port <= PORT_MAX and path.address.isprintable()
    )
    return Paths(node_name=one_line(it.node_name), key=it.key, paths=tuple(paths))


def _work_pb(work: Work) -> pb.Work:
    member, stake, rescuing, returned = work.member, work.at_stake, work.rescuing, work.returned
    reached, back, sizes, rescue = stake.reached, stake.went_back, rescuing.world_sizes, rescuing.rescue
    return pb.Work(
        answers=stake.answers,
        busy=stake.busy,
        saves=stake.saves,
        holds_state=stake.holds_state,
        world_sizes=None
        if sizes is None
        else pb.WorldSizes(multiple_of=sizes[0], divisor_of=sizes[1], refused=sizes[2]),
        reached=None if reached is None else pb.Reached(round=reached[0], step=reached[1]),
        went_back=None if back is None else pb.WentBack(from_step=back[0], to_step=back[1]),
        rescue=pb.Rescue(
            state=pb.Rescue.State.ValueType(rescue.state), step=rescue.step, text=rescue.text, is_local=rescue.is_local
        )
        if rescue.state
        else None,
        has_shards=rescuing.has_shards,
        service=None if member.service is None else pb.ServiceState(**msgspec.structs.asdict(member.service)),
        late_seat=None if member.late_seat is None else pb.LateSeat(**msgspec.structs.asdict(member.late_seat)),
        trainings=returned.trainings,
        lineage=rescuing.lineage,
        rescue_from=rescuing.rescue_from,
        continues=rescuing.continues,
        rescued=None if rescuing.rescued == Rescued() else pb.Rescued(**msgspec.structs.asdict(rescuing.rescued)),
        not_resumed=rescuing.not_resumed,
        recap=None if work.recap is None else _recap_pb(work.recap),
        memo=returned.memo,
        pauses=None if returned.pauses == NO_PAUSES else pauses_pb(returned.pauses),
        checkpoints=None if returned.checkpoints == NO_CHECKPOINTS else checkpoints_pb(returned.checkpoints),
        unsaved=unsaved_pb(stake.unsaved),
        is_saving=stake.is_saving,
        save_progress=save_progress_pb(stake.save_progress),
        begun_round=work.begun_round,
        duties=member.duties,
        snapshot_nodes=rescuing.snapshot_nodes,
        started_nodes=member.started_nodes,
        decisions=decisions_pb(returned.decisions) if returned.decisions.number else None,
        alerts=alerts_pb(work.alerts),
        vitals=None if work.vitals == Vitals() else vitals_pb(work.vitals),
        ended_round=rescuing.ended_round,
        program=None if member.program is None else pb.Program(**msgspec.structs.asdict(member.program)),
        late_round=returned.late_round,
        has_link=member.has_link,
        follows_trainers=member.follows_trainers,
    )


def _recap_pb(recap: Recap) -> pb.Recap:
    timeout_ms = None if recap.outage_timeout_s is None else round(recap.outage_timeout_s * 1000)
    return pb.Recap(**_recap_fields(recap), ran_ms=round(recap.ran_s * 1000), outage_timeout_ms=timeout_ms)


def _verdict(verdict: pb.Verdict) -> RoundVerdict:
    resume = Resume(verdict.resume) if 0 <= verdict.resume <= max(Resume) else Resume.USUAL
    return RoundVerdict(**_verdict_fields(verdict), resume=resume)


def _hosts(hosts: pb.Hosts) -> Hosts:
    return Hosts(
        bad=tuple(BadHost(**_bad_host_fields(host)) for host in hosts.bad),
        cleared=tuple(hosts.cleared),
        notifier_uid=hosts.notifier_uid,
        has_others=hosts.has_others,
        lost=tuple(LostHost(**_lost_host_fields(host)) for host in hosts.lost),
        outage=hosts.outage,
        silent=tuple(hosts.silent),
    )


def _job_work(work: pb.JobWork) -> JobWork:
    reached = (work.reached.round, work.reached.step) if work.HasField("reached") else None
    it = work.rescue
    plan = RescuePlan(round_uid=it.round_uid, writer=it.writer_uid, outcome=it.outcome, saved=it.saved, step=it.step)
    return JobWork(
        asks=work.asks,
        state_is_held=work.state_is_held,
        reached=reached,
        went_back=work.went_back,
        sizes=work.sizes,
        rescue=plan if work.HasField("rescue") else None,
        can_rescue=work.can_rescue,
        lacks_nodes=work.lacks_nodes,
        store_kept_s=math.inf if work.store_kept_ms == NO_LIMIT_MS else work.store_kept_ms / 1000,
        pauses=read_pauses(work.pauses),
        checkpoints=read_checkpoints(work.checkpoints),
        awaits_save=one_line(work.awaits_save),
        save_moves=work.save_moves,
        requested_save=read_requested_save(work),
        verdict=_verdict(work.verdict),
        hosts=_hosts(work.hosts),
        decisions=read_decisions(work.decisions),
        alerts=tuple(Alert(alert.kind, alert.text, alert.round) for alert in work.alerts),
        has_finished_node=work.has_finished_node,
        getting_ready=work.getting_ready,
        awaited_services=work.awaited_services,
        ended_round=work.ended_round,
        late_round=work.late_round,
        compares_scripts=work.compares_scripts,
        link=_paths(work.link) if work.HasField("link") else None,
        trainings=remember((), work.trainings),
    )


def desired_state(message: pb.DesiredState, now: float, sent_at: float | None = None) -> DesiredState | None:
    """Return the desired state, or None if this launcher does not understand the message.

    `now` is when the message arrived; failures get a time on this machine's clock from it. `sent_at` is when the
    acknowledged message was sent, if the worker lease is counted from there.
    """
    status = _status(message, now)
    if status is None:
        return None
    return DesiredState(
        term=message.term,
        revision=message.revision,
        daemon_id=message.daemon_id,
        job_uid=message.job_uid,
        active_round_uid=message.active_round_uid,
        watermark=JobWatermark(**_watermark_fields(message.watermark)),
        status=status,
        lease_s=message.lease_ms / 1000,
        sent_at=sent_at,
        cause=_cause(message.break_cause, now) if message.HasField("break_cause") else None,
        explain=message.explain,
        about=about(message.explain_kind),
        cause_at=message.explain_cause_at,
        write_trouble=message.write_trouble,
        run_id=message.run_id,
        hosted_by=message.hosted_by,
        successors=tuple(message.successors),
        hang_check=message.hang_check,
        work=_job_work(message.work),
        checkers=tuple(message.peer_check.node_uids),
        peers=tuple(
            Offer(offer_id=it.offer_id, after="", address=it.address, port=it.port) for it in message.peer_check.offers
        ),
        peer_library=message.peer_check.library,
        peer_paths={offer_id: _paths(it) for offer_id, it in message.peer_check.paths.items()},
        partners=_partners(message.partners) if message.HasField("partners") else None,
        neighbours=tuple(map(_paths, message.neighbours[:NEIGHBOURS_MAX])),
        drain=(message.drain.reason, message.drain.grace_ms / 1000) if message.HasField("drain") else None,
        agreed_stop=AgreedStop(call=message.agreed_stop.call, reason=message.agreed_stop.reason)
        if message.HasField("agreed_stop")
        else None,
    )


def _status(message: pb.DesiredState, now: float) -> Status | None:
    match message.WhichOneof("status"):
        case "assigned":
            seat = message.assigned
            return Assignment(
                **_assignment_fields(seat),
                services=tuple(ServiceHosts(each.service, tuple(each.hosts)) for each in seat.services),
                scripts=tuple(seat.scripts),
                alike_roles=tuple(seat.alike_roles),
            )
        case "waiting":
            reason = WAITS.get(message.waiting.reason, WaitReason.UNKNOWN)
            return Waiting(reason=reason, left_s=message.waiting.left_ms / 1000)
        case "ended":
            ended = message.ended
            return Ended(
                outcome=OUTCOMES.get(ended.outcome, Outcome.FAILED),
                exit_code=ended.exit_code,
                cause=_cause(ended.root_cause, now) if ended.HasField("root_cause") else None,
                may_exit=ended.may_exit,
            )
        case "removed":
            removed = message.removed
            return Removed(by=removed.by, reason=removed.reason, exit_code=removed.exit_code)
        case _:
            return None


def _cause(cause: pb.BreakCause, now: float) -> Cause:
    return Cause(
        kind=pb.CauseKind.Name(cause.kind) if cause.kind in pb.CauseKind.values() else str(cause.kind),
        node_uid=cause.node_uid,
        node_name=cause.node_name,
        text=cause.text,
        final=cause.final,
        failure=_failure(cause.failure, now) if cause.HasField("failure") else None,
    )


def _failure(failure: pb.Failure, now: float) -> Failure:
    return Failure(
        **_failure_fields(failure),
        ended_at=now - failure.age_ms / 1000,
        victim=failure.likely_secondary,
        ended_unix_s=failure.ended_unix_ms / 1000,
    )


def _failure_pb(failure: Failure, age_ms: int) -> pb.Failure:
    fields = _failure_fields(failure)
    secrets = secret_values(os.environ)  # only this node knows them
    for name in ("text", "preceding"):
        fields[name] = without_values(fields[name], secrets)
    return pb.Failure(
        **fields,
        age_ms=age_ms,
        likely_secondary=failure.victim,
        ended_unix_ms=round(failure.ended_unix_s * 1000),
    )


def startup_pb(startup: Startup) -> pb.Startup:
    """Return the message, with the slowest packages that fit into the protocol's limit."""
    message = pb.Startup(round=startup.round, learning=startup.learning)
    message.resumed_step = startup.resumed.step
    message.check = cut(startup.resumed.check, CHECK_BYTES)
    message.compared = startup.resumed.compared
    message.differs = startup.resumed.differs
    message.compiled_us = round(startup.compiled_s * 1e6)
    message.has_compile_cache = startup.has_compile_cache
    for name, seconds in startup.phases.items():
        setattr(message, f"{name}_ms", round(seconds * 1000))
    for package, reason, seconds, is_untested in startup.not_preloaded:
        package, reason = (text[:200].encode(errors="replace").decode() for text in (package, reason))
        message.not_preloaded.add(
            package=package, reason=reason, cost_ms=math.ceil(seconds * 1000), is_untested=is_untested
        )
        if message.ByteSize() > STARTUP_BYTES:
            del message.not_preloaded[-1]
            break
    return message


def _worker_group_pb(worker_group: WorkerGroup, age_ms: Callable[[Failure], int]) -> pb.WorkerGroupStatus:
    return pb.WorkerGroupStatus(
        assignment=pb.Assigned(**_returned_fields(worker_group.assignment)),
        phase=PHASE_NUMBERS[worker_group.phase],
        alive=worker_group.alive,
        master_unreachable=worker_group.master_unreachable,
        store_lost=worker_group.store_lost,
        failures=[_failure_pb(failure, age_ms(failure)) for failure in worker_group.failures],
        hang=None if worker_group.hang is None else _hang_pb(worker_group.hang),
    )


def _health_pb(health: Health) -> pb.Health:
    return pb.Health(
        findings=[pb.Finding(check=it.check, text=it.text) for it in health.findings],
        warning=health.warning,
        checking=health.is_checking,
        limit_ms=min(round(health.limit_s * 1000), 2**32 - 1),
        event=health.event,
        fault=health.is_fault,
        domain=health.domain,
        degraded=health.is_degraded,
    )


def _hang_pb(hang: Hang) -> pb.Hang:
    return pb.Hang(
        suspected=hang.suspected, check=hang.check, no_progress=hang.no_progress, workers=map(evidence_pb, hang.workers)
    )
