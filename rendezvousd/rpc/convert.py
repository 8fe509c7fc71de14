"""Check the reports of nodes, and convert them to the values of the core. spec.py does the same for their options."""

from __future__ import annotations

import functools
from itertools import islice
from typing import TypeVar

from google.protobuf.message import DecodeError
from immutables import Map
from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common import trainings
from rendezvousd.common.model import (
    Collective,
    Finding,
    Hang,
    Health,
    JobUid,
    JobWatermark,
    LateSeat,
    Progress,
    Rescue,
    Rescued,
    RescueState,
    RoundUid,
    Snapshots,
    StopPromise,
    Tally,
    WorkerEvidence,
)
from rendezvousd.common.paths import PATHS_BYTES
from rendezvousd.common.program import Program
from rendezvousd.common.risk import Loss, Risk
from rendezvousd.common.services import ServiceState
from rendezvousd.common.verdicts import Recap
from rendezvousd.common.vitals import (
    ALERT_BYTES,
    ALERTS_MAX,
    Alert,
    Description,
    Quiet,
    RankSpeed,
    RefusedUpdate,
    ReplicaSum,
    Stall,
    Vitals,
)
from rendezvousd.core.errors import BadRequest
from rendezvousd.core.membership.lease_math import LEASE_MAX_S
from rendezvousd.core.membership.node import (
    NO_PROMISE,
    Assignment,
    Drain,
    Failure,
    NodeReport,
    NodeUid,
    Offer,
    WorkerGroupStatus,
)
from rendezvousd.core.persistence.memo import from_memo
from rendezvousd.core.settings import Limits
from rendezvousd.core.work import DiagnosisWork, FailuresWork, Reached, RescueWork, ScalingWork, StatusWork, Work
from rendezvousd.rpc.bounds import (
    COUNT_MAX,
    DURATION_MAX_S,
    NUMBER_MAX,
    SLOTS_MAX,
    check_name,
    check_number,
    check_size,
    choice,
    cut,
)
from rendezvousd.rpc.spec import Specs
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import PHASES, read_checkpoints, read_decisions, read_pause, read_pauses, read_unsaved

S = TypeVar("S", bound=Struct)

# The longest uid. The launcher's have 32 characters.
UID_BYTES = 256
# The longest address. A host name has at most 253 characters.
ADDRESS_BYTES = 256
PRECEDING_BYTES = 1152  # a launcher's 1 KiB, with its note of a cut
NOTICE_BYTES = 8192  # the daemon's own notices name a dozen nodes at most
# Processes of one host: the largest pid of Linux.
PIDS_MAX = 2**22
EXIT_CODE_MAX = 255
SIGNAL_MAX = 127  # the exit code is then 128 and the signal
PORT_MAX = 65535
REPLIES_BYTES = 64 << 10  # about 1,000 replies to a check of peers
# The evidence of one worker. A launcher sends less.
FRAMES_MAX = 16
COLLECTIVES_MAX = 64
FRAME_MAX = 256  # characters of a frame, and of a name
FINDINGS_MAX = 8
CHECK_BYTES = 64
HEALTH_BYTES = 512  # of each text about a node's health
RESCUE_BYTES = 1024  # it has a path
BUSY_BYTES = 256
LINEAGE_BYTES = 128
DIVISOR_OF_MAX = 1 << 24  # the core lists its divisors
# A node with more is parsed in full each time. A launcher sends about 5 KB at most.
PROGRESS_BYTES = 8192
# A launcher sends less: the page that it shares with a worker has 1016 bytes for all facts.
FACTS_MAX = 64
FACT_BYTES = 256  # of a name, and of a value

TRAITS_MAX = 64
TRAIT_BYTES = 128  # of a name, and of a value
DESCRIPTION_BYTES = 4096  # a longer one is not cached
WORK_BYTES = 4096  # the same

_UNKNOWN: Description = frozenset()
_FOR_PEOPLE = frozenset(("startup", "progress"))
_IDLE = Work()


def read_report(state: pb.NodeReport, specs: Specs, limits: Limits, host: str = "", token: str = "") -> NodeReport:
    """Return the node's report, with texts cut to their limits. `host`: the address that the node connects from.
    `token`: the name of its token. Raises BadRequest if a value is invalid."""
    uid, name, submission, outcome_seen = state.node_uid, state.node_name, state.submission, state.outcome_seen
    _check_report(state, limits, f"{name}{submission}{outcome_seen}")
    return NodeReport(
        uid=NodeUid(uid),
        name=name or uid[:8],
        job_spec=specs.job,
        spec=specs.node,
        needs=specs.needs,
        submission=submission,
        exclusive=bool(submission) and state.submission_exclusive,
        entry=specs.entry,
        command=specs.command,
        release=specs.release,
        rescue_wire=specs.rescue_wire,
        in_process=specs.in_process,
        host=host,
        token=token,
        machine=specs.machine,
        resumed=state.resumed,
        uptime_s=state.uptime_ms / 1000,
        lease_s=state.lease_ms / 1000,
        watermark=_shared_watermark(state.watermark.SerializeToString(), limits.nodes_per_job),
        worker_group=_worker_group(state.worker_group, limits) if state.HasField("worker_group") else None,
        offer=_offer(state.offer) if state.HasField("offer") else None,
        leaving=cut(state.leaving.reason, limits.name_bytes, one_line=True) if state.HasField("leaving") else None,
        drain=_drain(state.drain, limits) if state.HasField("drain") else None,
        promise=_promise(state.stop_promise, limits) if state.HasField("stop_promise") else NO_PROMISE,
        reached=_peer_replies(state.peers) if state.HasField("peers") else None,
        work=_work(state.work) if state.HasField("work") else None,
        health=_health(state.health) if state.HasField("health") else None,
        description=_description(state.description) if state.HasField("description") else _UNKNOWN,
        paths=_paths(state.paths) if state.HasField("paths") else b"",
        outcome_seen=outcome_seen,
        unfit=specs.unfit,
    )


def _check_report(state: pb.NodeReport, limits: Limits, texts: str) -> None:
    """Raises BadRequest. `texts`: some of its names together. Usual reports pass all checks at once."""
    run_id, uid, observed = state.run_id, state.node_uid, state.observed
    size = len(f"{run_id}{uid}{texts}{observed.term}".encode())
    fits = size <= limits.run_id_bytes and size <= limits.name_bytes and size <= UID_BYTES
    numbers = observed.revision | state.stream_no | state.uptime_ms
    if run_id and uid and fits and numbers <= NUMBER_MAX and state.lease_ms <= LEASE_MAX_S * 1000:
        return
    check_name("run_id", state.run_id, limits.run_id_bytes, required=True)
    check_name("node_uid", state.node_uid, UID_BYTES, required=True)
    check_name("node_name", state.node_name, limits.name_bytes)
    check_name("submission", state.submission, limits.name_bytes)
    check_name("outcome_seen", state.outcome_seen, UID_BYTES)
    check_name("observed.term", state.observed.term, UID_BYTES)
    check_number("observed.revision", state.observed.revision, NUMBER_MAX)
    check_number("stream_no", state.stream_no, NUMBER_MAX)
    check_number("uptime_ms", state.uptime_ms, NUMBER_MAX)
    check_number("lease_ms", state.lease_ms, int(LEASE_MAX_S * 1000))


def _description(it: pb.Description) -> Description:
    """Return a description. Most nodes of a job report the same one, so it is read once and shared."""
    data = it.SerializeToString()
    return (_cached_description if len(data) <= DESCRIPTION_BYTES else _cached_description.__wrapped__)(data)


@functools.lru_cache(maxsize=256)
def _cached_description(data: bytes) -> Description:
    bounded = functools.partial(cut, limit=TRAIT_BYTES, one_line=True)
    traits = pb.Description.FromString(data).traits[:TRAITS_MAX]
    return frozenset({bounded(it.name): bounded(it.value) for it in traits}.items())


def _paths(it: pb.Paths) -> bytes:
    """Return the message as bytes. Only other nodes read it. Raises BadRequest."""
    data: bytes = it.SerializeToString()
    if len(data) > PATHS_BYTES:
        raise BadRequest(f"paths has {len(data)} bytes, more than {PATHS_BYTES}")
    return data


def _drain(drain: pb.Drain, limits: Limits) -> Drain:
    reason = cut(drain.reason, limits.name_bytes, one_line=True)
    return Drain(reason, min(drain.grace_ms / 1000, DURATION_MAX_S))


def _promise(promise: pb.StopPromise, limits: Limits) -> StopPromise:
    check_number("stop_promise.call", promise.call, NUMBER_MAX)
    return StopPromise(promise.call, cut(promise.refusal, limits.name_bytes, one_line=True))


def _worker_group(worker_group: pb.WorkerGroupStatus, limits: Limits) -> WorkerGroupStatus:
    assigned, failures = worker_group.assignment, worker_group.failures
    check_number("worker_group.alive", worker_group.alive, PIDS_MAX)
    return WorkerGroupStatus(
        round_uid=RoundUid(assigned.round_uid),
        round=assigned.round,
        phase=choice("worker_group.phase", PHASES, worker_group.phase),
        alive=worker_group.alive,
        failures=tuple(_failure(f, limits) for f in failures[: limits.failures_per_node]) if failures else (),
        master_unreachable=worker_group.master_unreachable,
        store_lost=worker_group.store_lost,
        assignment=_assignment(assigned, limits),
        hang=_hang(worker_group.hang) if worker_group.HasField("hang") else None,
    )


def _assignment(assigned: pb.Assigned, limits: Limits) -> Assignment:
    found = Assignment(
        group_rank=assigned.group_rank,
        group_size=assigned.group_size,
        first_rank=assigned.first_rank,
        slots=assigned.slots,
        world_size=assigned.world_size,
        role_first_rank=assigned.role_first_rank,
        role_world_size=assigned.role_world_size,
        restart_count=assigned.restart_count,
        master_addr=assigned.master_addr,
        master_port=assigned.master_port,
        master_offer_id=assigned.master_offer_id,
        host_seat=assigned.host_seat,
    )
    counts = found.first_rank | found.world_size | found.role_first_rank | found.role_world_size | found.host_seat
    is_usual = (
        counts | found.restart_count | assigned.max_restarts | assigned.round <= COUNT_MAX
        and found.group_rank < found.group_size <= limits.nodes_per_job
        and found.slots <= SLOTS_MAX
        and found.master_port <= PORT_MAX
        and assigned.ByteSize() <= min(UID_BYTES, ADDRESS_BYTES)
    )
    if not is_usual:  # 16 calls for each report would cost more than the rest of it
        _check_assignment(assigned, limits)
    return found


def _check_assignment(assigned: pb.Assigned, limits: Limits) -> None:
    check_name("worker_group.assignment.round_uid", assigned.round_uid, UID_BYTES)
    check_number("worker_group.assignment.round", assigned.round, NUMBER_MAX)
    check_size("worker_group.assignment.group_size", assigned.group_size, limits)
    if assigned.group_rank >= max(1, assigned.group_size):
        raise BadRequest(
            f"worker_group.assignment.group_rank: {assigned.group_rank} is not a rank in a group of "
            f"{assigned.group_size} nodes"
        )
    check_number("worker_group.assignment.slots", assigned.slots, SLOTS_MAX)
    check_number("worker_group.assignment.first_rank", assigned.first_rank, COUNT_MAX)
    check_number("worker_group.assignment.world_size", assigned.world_size, COUNT_MAX)
    check_number("worker_group.assignment.role_first_rank", assigned.role_first_rank, COUNT_MAX)
    check_number("worker_group.assignment.role_world_size", assigned.role_world_size, COUNT_MAX)
    check_number("worker_group.assignment.restart_count", assigned.restart_count, COUNT_MAX)
    check_number("worker_group.assignment.max_restarts", assigned.max_restarts, COUNT_MAX)
    check_name("worker_group.assignment.master_addr", assigned.master_addr, ADDRESS_BYTES)
    check_number("worker_group.assignment.master_port", assigned.master_port, PORT_MAX)
    check_name("worker_group.assignment.master_offer_id", assigned.master_offer_id, UID_BYTES)
    check_name("worker_group.assignment.store_generation", assigned.store_generation, UID_BYTES)
    check_name("worker_group.assignment.notice", assigned.notice, NOTICE_BYTES)
    check_name("worker_group.assignment.service", assigned.service, limits.name_bytes)
    for each in assigned.services:
        check_name("worker_group.assignment.services.service", each.service, limits.name_bytes)
        check_name("worker_group.assignment.services.hosts", max(each.hosts, key=len, default=""), ADDRESS_BYTES)
    check_number("worker_group.assignment.host_seat", assigned.host_seat, COUNT_MAX)


def _check_failure(failure: pb.Failure) -> None:
    check_number("worker_group.failures.rank", failure.rank, COUNT_MAX)
    check_number("worker_group.failures.local_rank", failure.local_rank, COUNT_MAX)
    check_number("worker_group.failures.exit_code", failure.exit_code, EXIT_CODE_MAX)
    check_number("worker_group.failures.signal", failure.signal, SIGNAL_MAX)
    check_number("worker_group.failures.age_ms", failure.age_ms, NUMBER_MAX)
    check_number("worker_group.failures.pid", failure.pid, COUNT_MAX)
    check_number("worker_group.failures.ended_unix_ms", failure.ended_unix_ms, NUMBER_MAX)


def _failure(failure: pb.Failure, limits: Limits) -> Failure:
    is_usual = (
        failure.rank | failure.local_rank | failure.pid <= COUNT_MAX
        and failure.age_ms | failure.ended_unix_ms <= NUMBER_MAX
        and 0 <= failure.exit_code <= EXIT_CODE_MAX
        and failure.signal <= SIGNAL_MAX
    )
    if not is_usual:  # each report of a broken round repeats the failures of all its workers
        _check_failure(failure)
    return Failure(
        rank=failure.rank,
        local_rank=failure.local_rank,
        exit_code=failure.exit_code,
        signal=failure.signal,
        text=cut(failure.text, limits.error_text_bytes),
        age_s=failure.age_ms / 1000,
        likely_secondary=failure.likely_secondary,
        kind=cut(failure.kind, limits.name_bytes),
        preceding=cut(failure.preceding, PRECEDING_BYTES),
        at_start=failure.at_start,
        pid=failure.pid,
        ended_unix_ms=failure.ended_unix_ms,
    )


def _offer(offer: pb.Offer) -> Offer:
    found = Offer(
        offer_id=offer.offer_id,
        after=RoundUid(offer.after_round_uid),
        address=offer.address,
        port=offer.port,
        mover_port=offer.mover_port,
    )
    if found.mover_port > PORT_MAX:
        raise BadRequest(f"offer.mover_port: need at most {PORT_MAX}, got {found.mover_port}")
    if found.offer_id and found.address and 1 <= found.port <= PORT_MAX and offer.ByteSize() <= UID_BYTES:
        return found  # as usual
    check_name("offer.offer_id", found.offer_id, UID_BYTES, required=True)
    check_name("offer.after_round_uid", found.after, UID_BYTES)
    check_name("offer.address", found.address, ADDRESS_BYTES, required=True)
    if not 1 <= found.port <= PORT_MAX:
        raise BadRequest(f"offer.port: need 1 to {PORT_MAX}, got {found.port}")
    return found


@functools.lru_cache(maxsize=256)
def _cached_watermark(data: bytes, nodes_max: int) -> JobWatermark:
    return _watermark(pb.JobWatermark.FromString(data), Limits(nodes_per_job=nodes_max))


def _shared_watermark(data: bytes, nodes_max: int) -> JobWatermark:
    """Return a watermark from its bytes. All nodes of a job report the same one, so it is read once."""
    read = _cached_watermark if len(data) <= 4 * UID_BYTES else _cached_watermark.__wrapped__
    return read(data, nodes_max)


def _watermark(watermark: pb.JobWatermark, limits: Limits) -> JobWatermark:
    check_name("watermark.job_uid", watermark.job_uid, UID_BYTES)
    check_name("watermark.round_uid", watermark.round_uid, UID_BYTES)
    check_name("watermark.charged_round_uid", watermark.charged_round_uid, UID_BYTES)
    check_number("watermark.round", watermark.round, NUMBER_MAX)
    check_number("watermark.charged_round", watermark.charged_round, NUMBER_MAX)
    check_number("watermark.restarts_used", watermark.restarts_used, COUNT_MAX)
    check_size("watermark.group_size", watermark.group_size, limits)
    return JobWatermark(
        job_uid=JobUid(watermark.job_uid),
        round=watermark.round,
        round_uid=RoundUid(watermark.round_uid),
        group_size=watermark.group_size,
        restarts_used=watermark.restarts_used,
        charged_round=watermark.charged_round,
        charged_round_uid=RoundUid(watermark.charged_round_uid),
    )


def _hang(it: pb.Hang) -> Hang:
    """Return what a node reports of workers that may hang. It names a worker for people, so it is cut, not refused."""
    return Hang(
        suspected=it.suspected,
        check=min(it.check, COUNT_MAX),
        no_progress=it.no_progress,
        workers=tuple(_evidence(worker) for worker in islice(it.workers, SLOTS_MAX)),
    )


def _evidence(it: pb.WorkerEvidence) -> WorkerEvidence:
    return WorkerEvidence(
        rank=min(it.rank, COUNT_MAX),
        local_rank=min(it.local_rank, COUNT_MAX),
        pid=min(it.pid, COUNT_MAX),
        idle_s=min(it.idle_ms, NUMBER_MAX) / 1000,
        limit_s=min(it.limit_ms, NUMBER_MAX) / 1000,
        process_state=_evidence_text(it.process_state),
        moves_data=it.moves_data,
        stack=tuple(_evidence_text(frame) for frame in islice(it.stack, FRAMES_MAX)),
        collectives=tuple(_collective(call) for call in islice(it.collectives, COLLECTIVES_MAX)),
        answers=it.answers,
        no_stack=_evidence_text(it.no_stack),
        is_awaited=it.is_awaited,
        steps=min(it.steps, NUMBER_MAX),
        loader_pid=min(it.loader_pid, COUNT_MAX),
        waits_for=_evidence_text(it.waits_for),
        living_threads=tuple(_evidence_text(text) for text in islice(it.living_threads, FRAMES_MAX)),
        pause=read_pause(it.pause) if it.HasField("pause") else None,
    )


def _collective(it: pb.Collective) -> Collective:
    number = min(it.number, NUMBER_MAX)
    return Collective(group=_evidence_text(it.group), number=number, name=_evidence_text(it.name), pending=it.pending)


def _evidence_text(text: str) -> str:
    return " ".join(text[:FRAME_MAX].splitlines())


def _health(health: pb.Health) -> Health:
    """Return the health of a node, with texts cut to their limits. Most nodes of a job report the same one."""
    data = health.SerializeToString()
    return (_cached_health if len(data) <= HEALTH_BYTES else _cached_health.__wrapped__)(data)


@functools.lru_cache(maxsize=256)
def _cached_health(data: bytes) -> Health:
    health = pb.Health.FromString(data)
    texts = {cut(it.check, CHECK_BYTES, one_line=True): it.text for it in health.findings[:FINDINGS_MAX]}
    return Health(
        findings=tuple(
            Finding(check, _health_text(text or f"it fails the check {check!r}")) for check, text in texts.items()
        ),
        warning=_health_text(health.warning),
        is_checking=health.checking,
        limit_s=min(health.limit_ms / 1000, DURATION_MAX_S),
        event=_health_text(health.event),
        is_fault=health.fault,
        domain=_health_text(health.domain),
        is_degraded=health.degraded,
    )


def _health_text(text: str) -> str:
    return cut(text, HEALTH_BYTES, one_line=True)


def _work(it: pb.Work) -> Work:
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
        service=_bounded(ServiceState, it.service) if it.HasField("service") else None,
        late_seat=_late_seat(it.late_seat) if it.HasField("late_seat") else None,
        started_nodes=it.started_nodes,
        program=_bounded(Program, it.program) if it.HasField("program") else None,
        has_link=it.has_link,
        for_scaling=ScalingWork(
            answers=it.answers,
            busy=cut(it.busy, BUSY_BYTES, one_line=True),
            saves=it.saves,
            world_sizes=sizes if 0 < sizes[0] <= sizes[1] <= DIVISOR_OF_MAX else None,
            decisions=read_decisions(it.decisions) if it.HasField("decisions") else _IDLE.for_scaling.decisions,
            checkpoints=read_checkpoints(it.checkpoints)
            if it.HasField("checkpoints")
            else _IDLE.for_scaling.checkpoints,
            unsaved=read_unsaved(it),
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
        for_diagnosis=DiagnosisWork(alerts=tuple(_bounded(Alert, alert) for alert in it.alerts[:ALERTS_MAX])),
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
        quiet=_bounded(Quiet, vitals.quiet) if vitals.HasField("quiet") else None,
        speeds=tuple(_bounded(RankSpeed, it) for it in vitals.speeds[:SLOTS_MAX]),
        refused=tuple(_bounded(RefusedUpdate, it) for it in vitals.refused[:SLOTS_MAX]),
        sums=tuple(map(_replica_sum, vitals.sums[:SLOTS_MAX])),
        is_at_risk=vitals.is_at_risk,
        stall=_bounded(Stall, vitals.stall) if vitals.HasField("stall") else None,
        has_chaos=vitals.has_chaos,
        only_dumps=vitals.only_dumps,
    )


def _replica_sum(it: pb.ReplicaSum) -> ReplicaSum:
    """Each worker has one after each start, and `_bounded` would take several times as long."""
    return ReplicaSum(rank=it.rank, step=min(it.step, NUMBER_MAX), group=it.group, value=it.value, heals=it.heals)


def _bounded(kind: type[S], message: object) -> S:
    """Return the value with the fields of a message that has only lines of text, shares, counts and flags."""

    def bound(value: str | float) -> str | float:
        if isinstance(value, str):
            return cut(value, ALERT_BYTES, one_line=True)
        return _share(value) if isinstance(value, float) else min(value, NUMBER_MAX)

    return kind(**{name: bound(getattr(message, name)) for name in kind.__struct_fields__})


def _share(value: float) -> float:
    return min(value, 1.0) if value > 0 else 0.0  # also for NaN


def _peer_replies(replies: pb.PeerReplies) -> Map[str, bool]:
    """Return whether the node has reached each offer. Raises BadRequest."""
    if (size := replies.ByteSize()) > REPLIES_BYTES:
        raise BadRequest(f"peers has {size} bytes, more than {REPLIES_BYTES}")
    return Map(dict(replies.reached)) if size else Map()


def read_end(data: bytes) -> tuple[Progress | None, bytes]:
    """Return the progress and the serialised Startup at the end of a heartbeat. Raises ValueError for other fields."""
    if not data:
        return None, b""
    try:
        report = pb.NodeReport.FromString(data) if len(data) <= PROGRESS_BYTES else pb.NodeReport()
    except DecodeError as error:
        raise ValueError(error) from None
    fields = {field.name for field, _ in report.ListFields()}
    if not fields or not fields <= _FOR_PEOPLE:
        raise ValueError("other fields than progress have changed")
    progress = read_progress(report.progress) if "progress" in fields else None
    return progress, report.startup.SerializeToString() if "startup" in fields else b""


def read_progress(it: pb.Progress) -> Progress:
    """Return the values of a message. Values that no worker can report are cut, not refused."""
    return Progress(
        workers=min(it.workers, SLOTS_MAX),
        step=min(it.step, NUMBER_MAX) if it.HasField("step") else None,
        idle_s=min(it.idle_ms, NUMBER_MAX) / 1000,
        step_s=min(it.step_us, NUMBER_MAX) / 1e6,
        slowest=min(it.slowest_local_rank, SLOTS_MAX),
        slowest_s=min(it.slowest_step_us, NUMBER_MAX) / 1e6,
        own=_share(it.own),
        busiest=min(it.busiest_local_rank, SLOTS_MAX),
        busiest_own=_share(it.busiest_own),
        phase=cut(it.phase, FACT_BYTES, one_line=True),
        facts={
            cut(name, FACT_BYTES, one_line=True): cut(value, FACT_BYTES, one_line=True)
            for name, value in islice(it.facts.items(), FACTS_MAX)
        },
        tally=read_tally(it.tally) if it.HasField("tally") else None,
        snapshots=_snapshots(it.snapshots) if it.HasField("snapshots") else None,
        risk=_risk(it.risk) if it.HasField("risk") else None,
        counted_steps=min(it.counted_steps, NUMBER_MAX),
        own_step=min(it.own_step, NUMBER_MAX) if it.HasField("own_step") else None,
        unsaved=read_unsaved(it),
        saves_at_stop=it.saves_at_stop,
    )


def _risk(risk: pb.Risk) -> Risk:
    why = cut(risk.why, RESCUE_BYTES, one_line=True)
    return Risk(
        worker=_bounded(Loss, risk.worker),
        host=_bounded(Loss, risk.host),
        why=why,
        interval_ms=min(risk.interval_ms, NUMBER_MAX),
        cost_us=min(risk.cost_us, NUMBER_MAX),
    )


def _snapshots(it: pb.Snapshots) -> Snapshots:
    return Snapshots(in_memory=min(it.in_memory, NUMBER_MAX), in_folder=min(it.in_folder, NUMBER_MAX))


def read_tally(it: pb.Tally) -> Tally:
    """Return the values of a message, cut as in `read_progress`."""
    return Tally(
        round_uid=it.round_uid[:UID_BYTES],
        age_s=min(it.age_us, NUMBER_MAX) / 1e6,
        span_s=min(it.span_us, NUMBER_MAX) / 1e6,
        worked_s=min(it.worked_us, NUMBER_MAX) / 1e6,
        phases_s=min(it.phases_us, NUMBER_MAX) / 1e6,
        rescues_s=min(it.rescues_us, NUMBER_MAX) / 1e6,
        checkpoints_s=min(it.checkpoints_us, NUMBER_MAX) / 1e6,
        checkpoints=min(it.checkpoints, NUMBER_MAX),
        compiled_s=min(it.compiled_us, NUMBER_MAX) / 1e6,
        least_compiled_s=min(it.least_compiled_us, NUMBER_MAX) / 1e6,
        shares_snapshots=it.shares_snapshots,
        intervals=min(it.intervals, NUMBER_MAX),
        advanced=min(it.advanced, NUMBER_MAX),
        first_step=min(it.first_step, NUMBER_MAX) if it.HasField("first_step") else None,
        last_step=min(it.last_step, NUMBER_MAX) if it.HasField("last_step") else None,
        done=it.done,
    )


def _late_seat(it: pb.LateSeat) -> LateSeat:
    failure, code = cut(it.failure, RESCUE_BYTES, one_line=True), min(it.exit_code, 255)
    return LateSeat(is_ready=it.is_ready, failure=failure, exit_code=code, restarts_used=it.restarts_used)
