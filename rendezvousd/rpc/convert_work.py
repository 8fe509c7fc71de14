"""Convert the `Work` of a node's report to the value of the core, and limit each of its fields."""

from __future__ import annotations

import functools

from msgspec.structs import replace

from rendezvousd.common import trainings
from rendezvousd.common.model import LateSeat, Rescue, Rescued, RescueState
from rendezvousd.common.program import Program
from rendezvousd.common.services import ServiceState
from rendezvousd.common.values import DIVIDEND_MAX
from rendezvousd.common.verdicts import Recap
from rendezvousd.common.vitals import ALERTS_MAX, Alert, Quiet, RankSpeed, RefusedUpdate, ReplicaSum, Stall, Vitals
from rendezvousd.core.persistence.memo import from_memo
from rendezvousd.core.work import DiagnosisWork, FailuresWork, Reached, RescueWork, ScalingWork, StatusWork, Work
from rendezvousd.rpc.bounds import DURATION_MAX_S, NUMBER_MAX, SLOTS_MAX, bounded_struct, cut
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import read_checkpoints, read_decisions, read_pauses, read_save_progress, read_unsaved

RESCUE_BYTES = 1024  # it has a path
BUSY_BYTES = 256
LINEAGE_BYTES = 128
WORK_BYTES = 4096  # the same
_IDLE = Work()


def read_work(it: pb.Work) -> Work:
    """Return the values of a message. Numbers that no worker can report are cut, not refused."""
    if not it.ByteSize():
        return _IDLE
    common = pb.Work()
    common.CopyFrom(it)
    common.ClearField("recap")
    common.ClearField("vitals")
    data = common.SerializeToString()
    work = _cached_work(data) if len(data) <= WORK_BYTES else _common_work(common)
    if it.HasField("recap"):
        work = replace(work, for_failures=replace(work.for_failures, recap=_recap(it.recap)))
    if it.vitals.ByteSize():
        work = replace(work, for_diagnosis=replace(work.for_diagnosis, vitals=_vitals(it.vitals)))
    return work


@functools.lru_cache(maxsize=256)
def _cached_work(data: bytes) -> Work:
    return _common_work(pb.Work.FromString(data))


def _common_work(it: pb.Work) -> Work:
    """Return the work without its recap and its vitals. The rest is mostly the same on all nodes of a job."""
    reached = Reached(min(it.reached.round, NUMBER_MAX), True, min(it.reached.step, NUMBER_MAX))
    back = min(it.went_back.from_step, NUMBER_MAX), min(it.went_back.to_step, NUMBER_MAX)
    sizes = it.world_sizes.multiple_of, it.world_sizes.divisor_of, it.world_sizes.refused
    return Work(
        holds_state=it.holds_state,
        has_shards=it.has_shards,
        service=bounded_struct(ServiceState, it.service) if it.HasField("service") else None,
        late_seat=_late_seat(it.late_seat) if it.HasField("late_seat") else None,
        started_nodes=it.started_nodes,
        program=bounded_struct(Program, it.program) if it.HasField("program") else None,
        has_link=it.has_link,
        for_scaling=ScalingWork(
            answers=it.answers,
            busy=cut(it.busy, BUSY_BYTES, one_line=True),
            saves=it.saves,
            follows_trainers=it.follows_trainers,
            world_sizes=sizes if 0 < sizes[0] <= sizes[1] <= DIVIDEND_MAX else None,
            decisions=read_decisions(it.decisions) if it.HasField("decisions") else _IDLE.for_scaling.decisions,
            checkpoints=read_checkpoints(it.checkpoints)
            if it.HasField("checkpoints")
            else _IDLE.for_scaling.checkpoints,
            unsaved=read_unsaved(it),
            is_saving=it.is_saving,
            save_progress=read_save_progress(it.save_progress),
        ),
        for_status=StatusWork(
            reached=reached if it.HasField("reached") else None,
            went_back=back if it.HasField("went_back") else None,
            not_resumed=cut(it.not_resumed, RESCUE_BYTES, one_line=True),
            duties=it.duties,
        ),
        for_rescue=RescueWork(
            rescue=Rescue(
                state=RescueState(it.rescue.state) if 0 <= it.rescue.state <= max(RescueState) else RescueState.NONE,
                step=min(it.rescue.step, NUMBER_MAX),
                text=cut(it.rescue.text, RESCUE_BYTES, one_line=True),
                is_local=it.rescue.is_local,
            ),
            trainings=trainings.remember((), it.trainings[-trainings.COUNT_MAX :]) if it.trainings else (),
            rescue_from=cut(it.rescue_from, trainings.PATH_BYTES_MAX, one_line=True),
            lineage=cut(it.lineage, LINEAGE_BYTES, one_line=True),
            continues=it.continues,
            rescued=Rescued(
                saved=it.rescued.saved,
                step=min(it.rescued.step, NUMBER_MAX),
                why_not=cut(it.rescued.why_not, RESCUE_BYTES, one_line=True),
                was_tried=it.rescued.was_tried,
            ),
            snapshot_nodes=it.snapshot_nodes,
            ended_round=min(it.ended_round, NUMBER_MAX),
        ),
        for_failures=FailuresWork(
            memo=from_memo(it.memo),
            begun_round=min(it.begun_round, NUMBER_MAX),
            pauses=read_pauses(it.pauses) if it.HasField("pauses") else _IDLE.for_failures.pauses,
            late_round=min(it.late_round, NUMBER_MAX),
        ),
        for_diagnosis=DiagnosisWork(alerts=tuple(bounded_struct(Alert, alert) for alert in it.alerts[:ALERTS_MAX])),
    )


def _recap(recap: pb.Recap) -> Recap:
    timeout_s = min(recap.outage_timeout_ms / 1000, DURATION_MAX_S)
    return Recap(
        ran_s=min(recap.ran_ms / 1000, DURATION_MAX_S),
        step=min(recap.step, NUMBER_MAX) if recap.HasField("step") else None,
        counted_step=min(recap.counted_step, NUMBER_MAX),
        counts_from_round=recap.counts_from_round,
        training=recap.training,
        has_resumed=recap.has_resumed,
        unfit=cut(recap.unfit, RESCUE_BYTES, one_line=True),
        is_stranded=recap.is_stranded,
        late_error=recap.late_error,
        resize_cost_s=recap.resize_cost_s,
        blames_slots=recap.blames_slots,
        no_progress_restarts=recap.no_progress_restarts,
        outage_timeout_s=timeout_s if recap.HasField("outage_timeout_ms") else None,
    )


def _vitals(vitals: pb.Vitals) -> Vitals:
    return Vitals(
        quiet=bounded_struct(Quiet, vitals.quiet) if vitals.HasField("quiet") else None,
        speeds=tuple(bounded_struct(RankSpeed, it) for it in vitals.speeds[:SLOTS_MAX]),
        refused=tuple(bounded_struct(RefusedUpdate, it) for it in vitals.refused[:SLOTS_MAX]),
        sums=tuple(map(_replica_sum, vitals.sums[:SLOTS_MAX])),
        is_at_risk=vitals.is_at_risk,
        stall=bounded_struct(Stall, vitals.stall) if vitals.HasField("stall") else None,
        has_chaos=vitals.has_chaos,
        only_dumps=vitals.only_dumps,
    )


def _replica_sum(it: pb.ReplicaSum) -> ReplicaSum:
    """Each worker has one after each start, and `_bounded` would take several times as long."""
    return ReplicaSum(rank=it.rank, step=min(it.step, NUMBER_MAX), group=it.group, value=it.value, heals=it.heals)


def _late_seat(it: pb.LateSeat) -> LateSeat:
    failure, code = cut(it.failure, RESCUE_BYTES, one_line=True), min(it.exit_code, 255)
    return LateSeat(is_ready=it.is_ready, failure=failure, exit_code=code, restarts_used=it.restarts_used)
