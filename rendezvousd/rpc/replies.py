"""Convert the values of the core to messages for nodes and operators."""

from __future__ import annotations

from itertools import groupby

from msgspec import to_builtins
from msgspec.structs import asdict

from rendezvousd.common.checkpoints import NO_CHECKPOINTS
from rendezvousd.common.hosts import Hosts
from rendezvousd.common.model import JobWatermark
from rendezvousd.common.pauses import NO_PAUSES
from rendezvousd.core.assignment import Assigned, DesiredState, Waiting, link
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.failures import peers, verdicts
from rendezvousd.core.identity import programs
from rendezvousd.core.job import Job
from rendezvousd.core.membership import readiness
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.node import Departure, Failure
from rendezvousd.core.membership.state import Ending, Seat
from rendezvousd.core.rescue import shards
from rendezvousd.core.round import Round
from rendezvousd.core.scaling import save_requests, saves, sizes
from rendezvousd.core.status import notifier
from rendezvousd.core.status.explain import getting_ready
from rendezvousd.core.status.going_back import went_back
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import (
    OUTCOME_NUMBERS,
    WAIT_NUMBERS,
    alerts_pb,
    checkpoints_pb,
    decisions_pb,
    pauses_pb,
    requested_save_pb,
)

CAUSES = {kind: pb.CauseKind.Value(kind.name) for kind in CauseKind}

U32_MAX = 2**32 - 1


def watermark_pb(watermark: JobWatermark, job_uid: str) -> pb.JobWatermark:
    return pb.JobWatermark(**asdict(watermark) | {"job_uid": job_uid})


def cause_pb(cause: Cause, *, final: bool) -> pb.BreakCause:
    kind = CAUSES[cause.kind]
    message = pb.BreakCause(kind=kind, node_uid=cause.uid, node_name=cause.name, text=cause.line, final=final)
    if cause.failure is not None:
        message.failure.CopyFrom(_failure_pb(cause.failure))
    return message


def last_cause_pb(job: Job) -> pb.BreakCause | None:
    """Return why the last broken round broke. None if no round has broken."""
    if job.round is not None and job.round.cause is not None:
        return cause_pb(job.round.cause, final=job.round.final)
    return None if job.last_cause is None else cause_pb(job.last_cause, final=True)


def _failure_pb(failure: Failure) -> pb.Failure:
    return pb.Failure(
        rank=failure.rank,
        local_rank=failure.local_rank,
        exit_code=failure.exit_code,
        signal=failure.signal,
        text=failure.text,
        age_ms=int(failure.age_s * 1000),
        likely_secondary=failure.likely_secondary,
        kind=failure.kind,
        at_start=failure.at_start,
        pid=failure.pid,
        ended_unix_ms=failure.ended_unix_ms,
    )


def ended_pb(ending: Ending) -> pb.Ended:
    message = pb.Ended(outcome=OUTCOME_NUMBERS[ending.outcome], exit_code=ending.exit_code, may_exit=ending.may_exit)
    if ending.cause is not None:
        message.root_cause.CopyFrom(cause_pb(ending.cause, final=True))
    return message


def status_pb(desired_state: DesiredState, max_restarts: int, generation: str) -> pb.DesiredState:
    """Return a DesiredState that has only the status of this node."""
    match desired_state:
        case Assigned():
            message = pb.DesiredState(assigned=_round_pb(desired_state.round, max_restarts, generation))
            set_seat(message.assigned, desired_state.round, desired_state.seat)
            return message
        case Waiting():
            return pb.DesiredState(waiting=waiting_pb(desired_state))
        case Ending():
            return pb.DesiredState(ended=ended_pb(desired_state))
        case Departure():
            return pb.DesiredState(
                removed=pb.Removed(by=desired_state.by, reason=desired_state.reason, exit_code=desired_state.exit_code)
            )


def waiting_pb(waiting: Waiting) -> pb.Waiting:
    left_ms = 0 if waiting.left_s is None else min(max(1, int(waiting.left_s * 1000)), U32_MAX)
    return pb.Waiting(reason=WAIT_NUMBERS[waiting.reason], left_ms=left_ms)


def _round_pb(round_: Round, max_restarts: int, generation: str) -> pb.Assigned:
    """Return the part of an assignment that all members share."""
    return pb.Assigned(
        round=round_.number,
        round_uid=round_.uid,
        world_size=round_.world_size,
        restart_count=round_.restart_count,
        max_restarts=max_restarts,
        master_addr=round_.master.address,
        master_port=round_.master.port,
        master_offer_id=round_.master.offer_id,
        store_generation=generation,
        notice=round_.notice,
        host_seat=round_.host_seat,
        same_training=round_.same_training,
        elastic_nodes=round_.elastic_nodes,
        scripts=round_.scripts,
        alike_roles=round_.alike_roles,
        services=[
            pb.ServiceHosts(service=service, hosts=[seat.address for seat in seats])
            for service, seats in groupby(round_.services, lambda seat: seat.role)
        ],
    )


def set_seat(assigned: pb.Assigned, round_: Round, seat: Seat) -> None:
    """Set the fields of an assignment that differ between members."""
    assigned.group_rank, assigned.first_rank, assigned.slots = seat.group_rank, seat.first_rank, seat.slots
    assigned.role_first_rank, assigned.role_world_size = seat.role_first_rank, seat.role_world_size
    is_service = seat.group_rank >= len(round_.seats)
    assigned.group_size = len(round_.index) if is_service else len(round_.seats)
    assigned.service = seat.role if is_service else ""


def add_work(message: pb.DesiredState, job: Job) -> None:
    """Add what all nodes must know of the job's work."""
    if job.scaling.change is not None:
        message.work.asks = True
    if (order := save_requests.order_of(job)) is not None:
        message.work.requested_save.CopyFrom(requested_save_pb(order))
    if job.counts.holders:
        message.work.state_is_held = True
    if (reached := job.status.reached) is not None:
        message.work.reached.CopyFrom(pb.Reached(round=reached.round, step=reached.step))
    _add_texts(message, job)
    if (plan := job.rescue.plan) is not None:  # also in the next round, for nodes that had no part in it
        message.work.rescue.CopyFrom(
            pb.RescuePlan(
                round_uid=plan.round_uid, writer_uid=plan.writer, outcome=plan.outcome, saved=plan.saved, step=plan.step
            )
        )
    if job.counts.undecided or job.counts.finishing:
        message.work.can_rescue = True
    if job.rescue.ended_round:
        message.work.ended_round = job.rescue.ended_round
    if job.rescue.trainings:
        message.work.trainings.extend(job.rescue.trainings)


def _add_texts(message: pb.DesiredState, job: Job) -> None:
    if text := saves.awaited(job):
        message.work.awaits_save = text
    if text := went_back(job):
        message.work.went_back = text
    if job.ending is not None and (text := sizes.describe(job)):
        message.work.sizes = text


def add_unity(message: pb.DesiredState, job: Job) -> None:
    """Add what nodes need to run one program in one round."""
    if job.failures.late_round:
        message.work.late_round = job.failures.late_round
    if programs.are_compared(job):
        message.work.compares_scripts = True
    if paths := link(job):
        message.work.link.MergeFromString(paths)


def add_verdict(message: pb.DesiredState, job: Job) -> None:
    """Add what nodes keep for the next daemon, and whether a save moves."""
    if job.scaling.decisions.number:
        message.work.decisions.CopyFrom(decisions_pb(job.scaling.decisions))
    if job.failures.pauses != NO_PAUSES:
        message.work.pauses.CopyFrom(pauses_pb(job.failures.pauses))
    if job.scaling.checkpoints != NO_CHECKPOINTS:
        message.work.checkpoints.CopyFrom(checkpoints_pb(job.scaling.checkpoints))
    if saves.save_moves(job):
        message.work.save_moves = True
    if job.failures.streak.round:
        message.work.verdict.CopyFrom(pb.Verdict(**asdict(verdicts.for_nodes(job))))


def add_hosts(message: pb.DesiredState, job: Job, now: float) -> None:
    if shards.lacks_nodes(job):
        message.work.lacks_nodes = True
    if (hosts := notifier.for_nodes(job, now)) != Hosts():
        message.work.hosts.CopyFrom(pb.Hosts(**to_builtins(hosts)))


def add_alerts(message: pb.DesiredState, job: Job) -> None:
    """Add the job's alerts, and what nodes must know to raise or to heal one."""
    if job.diagnosis.alerts:
        message.work.alerts.extend(alerts_pb(alerts.to_print(job)))
    if job.running is not None and job.running.done:
        message.work.has_finished_node = True
    if text := getting_ready(job):
        message.work.getting_ready = text
    if text := readiness.awaited(job):
        message.work.awaited_services = text


def add_check(message: pb.DesiredState, job: Job) -> None:
    """Add the job's check to a message, if it has one."""
    if (wanted := peers.wanted(job)) is not None:
        nodes, offers = wanted
        message.peer_check.node_uids.extend(nodes)
        for offer in offers:
            message.peer_check.offers.add(offer_id=offer.offer_id, address=offer.address, port=offer.port)
        if job.failures.peer_check.library:
            message.peer_check.library = job.failures.peer_check.library
            check = job.failures.peer_check
            for node in filter(None, map(job.nodes.get, {*check.members, *check.apart})):
                if node.offer is not None and node.paths:
                    message.peer_check.paths[node.offer.offer_id].MergeFromString(node.paths)
