"""Check the reports of nodes, and convert them to the values of the core. spec.py does the same for their options."""

from __future__ import annotations

import functools
from itertools import islice

from immutables import Map

from rendezvousd.common.model import (
    Collective,
    Finding,
    Hang,
    Health,
    JobUid,
    JobWatermark,
    RoundUid,
    StopPromise,
    WorkerEvidence,
)
from rendezvousd.common.paths import PATHS_BYTES
from rendezvousd.common.vitals import Description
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
from rendezvousd.core.settings import Limits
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
    short_text,
)
from rendezvousd.rpc.convert_work import read_work
from rendezvousd.rpc.spec import Specs
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import PHASES, read_pause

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
FINDINGS_MAX = 8
CHECK_BYTES = 64
HEALTH_BYTES = 512  # of each text about a node's health

TRAITS_MAX = 64
TRAIT_BYTES = 128  # of a name, and of a value
DESCRIPTION_BYTES = 4096  # a longer one is not cached

_UNKNOWN: Description = frozenset()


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
        ends_with_loss=specs.ends_with_loss,
        expected_nodes=specs.expected_nodes,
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
        work=read_work(state.work) if state.HasField("work") else None,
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
        same_training=assigned.same_training,
        elastic_nodes=assigned.elastic_nodes,
    )
    counts = found.first_rank | found.world_size | found.role_first_rank | found.role_world_size | found.host_seat
    is_usual = (
        counts | found.elastic_nodes | found.restart_count | assigned.max_restarts | assigned.round <= COUNT_MAX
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
    check_number("worker_group.assignment.elastic_nodes", assigned.elastic_nodes, COUNT_MAX)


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
        process_state=short_text(it.process_state),
        moves_data=it.moves_data,
        computes=it.computes,
        stack=tuple(short_text(frame) for frame in islice(it.stack, FRAMES_MAX)),
        collectives=tuple(_collective(call) for call in islice(it.collectives, COLLECTIVES_MAX)),
        answers=it.answers,
        no_stack=short_text(it.no_stack),
        is_awaited=it.is_awaited,
        steps=min(it.steps, NUMBER_MAX),
        loader_pid=min(it.loader_pid, COUNT_MAX),
        waits_for=short_text(it.waits_for),
        living_threads=tuple(short_text(text) for text in islice(it.living_threads, FRAMES_MAX)),
        pause=read_pause(it.pause) if it.HasField("pause") else None,
    )


def _collective(it: pb.Collective) -> Collective:
    number = min(it.number, NUMBER_MAX)
    return Collective(group=short_text(it.group), number=number, name=short_text(it.name), pending=it.pending)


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


def _peer_replies(replies: pb.PeerReplies) -> Map[str, bool]:
    """Return whether the node has reached each offer. Raises BadRequest."""
    if (size := replies.ByteSize()) > REPLIES_BYTES:
        raise BadRequest(f"peers has {size} bytes, more than {REPLIES_BYTES}")
    return Map(dict(replies.reached)) if size else Map()
