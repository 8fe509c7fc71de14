"""Check the messages of nodes, and convert them to the values of the core."""

from __future__ import annotations

import functools
import re
from typing import Final, TypeVar
from urllib.parse import unquote

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.core import model
from rendezvousd.core.command import Command
from rendezvousd.core.errors import BadRequest
from rendezvousd.core.lease_math import LEASE_MAX_S, timing_with_worker_lease, worker_lease_min_s
from rendezvousd.core.model import Failure, RoundUid, WorkerGroupPhase
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.rpc.command import read_command
from rendezvousd.rpc.hang import read_hang
from rendezvousd.rpc.shape import check_shape
from rendezvousd.rpc.shared_port import real_peer
from rendezvousd.rpc.version_skew import check_options
from rendezvousd.v1 import rendezvous_pb2 as pb

T = TypeVar("T")

PHASE_NUMBERS = {
    WorkerGroupPhase.STARTING: pb.STARTING,
    WorkerGroupPhase.RUNNING: pb.RUNNING,
    WorkerGroupPhase.SUCCEEDED: pb.SUCCEEDED,
    WorkerGroupPhase.FAILED: pb.FAILED,
    WorkerGroupPhase.STOPPING: pb.STOPPING,
    WorkerGroupPhase.STOPPED: pb.STOPPED,
    WorkerGroupPhase.LEASE_EXPIRED: pb.LEASE_EXPIRED,
    WorkerGroupPhase.DRAINED: pb.DRAINED,
}
PHASES: dict[int, WorkerGroupPhase] = {number: phase for phase, number in PHASE_NUMBERS.items()}
GROWS: dict[int, model.Grow] = {
    pb.GROW_QUIET: model.Grow.QUIET,
    pb.GROW_POLITE: model.Grow.POLITE,
    pb.GROW_NOW: model.Grow.NOW,
    pb.GROW_NEVER: model.Grow.NEVER,
}
DAEMON_LOSSES: dict[int, model.OnDaemonLoss] = {
    pb.ON_DAEMON_LOSS_CONTINUE: model.OnDaemonLoss.CONTINUE,
    pb.ON_DAEMON_LOSS_STOP: model.OnDaemonLoss.STOP,
}

# The longest duration that a job may set, in seconds: a week. Longer ones are mistakes.
DURATION_MAX_S = 7 * 24 * 3600.0
# More frequent reports would be a load, and a single late message would make a node lost.
HEARTBEAT_MIN_S = 0.05
# The most worker processes of one node. The largest hosts have a few hundred cores.
SLOTS_MAX = 4096
LEASE_INTERVALS_MIN = 2  # heartbeats; with fewer, one late message makes a node lost
# The longest uid. The launcher's have 32 characters.
UID_BYTES = 256
# The longest address. A host name has at most 253 characters.
ADDRESS_BYTES = 256
DIGEST_BYTES = 64
ENTRY_BYTES = 8  # bytes of a digest that are kept, enough to distinguish scripts
PRECEDING_BYTES = 1152  # a launcher's 1 KiB, with its note of a cut
NOTICE_BYTES = 8192  # the daemon's own notices name a dozen nodes at most
# The largest count. A 32-bit field has room for one more, and for the sum of two.
COUNT_MAX = 2**31 - 1
# The largest number of a round or stream, and the longest uptime in milliseconds. It is exact in JSON and in floats,
# and far below 2^64.
NUMBER_MAX = 2**53
# Processes of one host: the largest pid of Linux.
PIDS_MAX = 2**22
EXIT_CODE_MAX = 255
SIGNAL_MAX = 127  # the exit code is then 128 and the signal
PORT_MAX = 65535


class Specs(Struct, frozen=True):
    """The options of a node, from the first message of its stream."""

    job: model.JobSpec
    node: model.NodeSpec
    entry: str = ""  # digest of the script and its arguments; empty: unknown
    host: str = ""  # the host's own name; empty: unknown
    unfit: str = ""  # why no job with these options may begin on this daemon
    command: Command | None = None


def read_report(state: pb.NodeReport, specs: Specs, limits: Limits, host: str = "") -> model.NodeReport:
    """Return the node's report, with texts cut to their limits. `host`: the address that the node connects from. Raises
    BadRequest if a value is invalid."""
    uid, name, submission, outcome_seen = state.node_uid, state.node_name, state.submission, state.outcome_seen
    _check_report(state, limits, f"{name}{submission}{outcome_seen}")
    return model.NodeReport(
        uid=model.NodeUid(uid),
        name=name or uid[:8],
        job_spec=specs.job,
        spec=specs.node,
        submission=submission,
        exclusive=bool(submission) and state.submission_exclusive,
        entry=specs.entry,
        command=specs.command,
        host=host,
        resumed=state.resumed,
        uptime_s=state.uptime_ms / 1000,
        lease_s=state.lease_ms / 1000,
        watermark=_shared_watermark(state.watermark.SerializeToString(), limits.nodes_per_job),
        worker_group=_worker_group(state.worker_group, limits) if state.HasField("worker_group") else None,
        offer=_offer(state.offer) if state.HasField("offer") else None,
        leaving=cut(state.leaving.reason, limits.name_bytes, one_line=True) if state.HasField("leaving") else None,
        drain=_drain(state.drain, limits) if state.HasField("drain") else None,
        promise=_promise(state.stop_promise, limits) if state.HasField("stop_promise") else model.NO_PROMISE,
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
    _check_name("run_id", state.run_id, limits.run_id_bytes, required=True)
    _check_name("node_uid", state.node_uid, UID_BYTES, required=True)
    _check_name("node_name", state.node_name, limits.name_bytes)
    _check_name("submission", state.submission, limits.name_bytes)
    _check_name("outcome_seen", state.outcome_seen, UID_BYTES)
    _check_name("observed.term", state.observed.term, UID_BYTES)
    _check_number("observed.revision", state.observed.revision, NUMBER_MAX)
    _check_number("stream_no", state.stream_no, NUMBER_MAX)
    _check_number("uptime_ms", state.uptime_ms, NUMBER_MAX)
    _check_number("lease_ms", state.lease_ms, int(LEASE_MAX_S * 1000))


def _drain(drain: pb.Drain, limits: Limits) -> model.Drain:
    reason = cut(drain.reason, limits.name_bytes, one_line=True)
    return model.Drain(reason, min(drain.grace_ms / 1000, DURATION_MAX_S))


def _promise(promise: pb.StopPromise, limits: Limits) -> model.StopPromise:
    _check_number("stop_promise.call", promise.call, NUMBER_MAX)
    return model.StopPromise(promise.call, cut(promise.refusal, limits.name_bytes, one_line=True))


def read_spec(spec: pb.Spec, timing: Timing, limits: Limits, takeover_s: float = 0.0) -> Specs:
    """Return the options in the first message of a stream. `takeover_s`: the longest time without a leader. Raises
    BadRequest if a value is invalid.

    Options that only this daemon's own configuration forbids do not refuse the node, because its job may have begun on
    a daemon with another configuration and may continue here. They are in `unfit`.
    """
    check_options(spec)
    if not 1 <= spec.min_nodes <= spec.max_nodes:
        raise BadRequest(f"spec: need 1 <= min_nodes <= max_nodes, got {spec.min_nodes} and {spec.max_nodes}")
    _check_number("spec.max_nodes", spec.max_nodes, COUNT_MAX)
    _check_number("spec.max_restarts", spec.max_restarts, COUNT_MAX)
    _check_number("spec.node_rank", spec.node_rank, COUNT_MAX)
    if len(spec.entry_digest) > DIGEST_BYTES:
        raise BadRequest(f"spec.entry_digest has {len(spec.entry_digest)} bytes, more than {DIGEST_BYTES}")
    if not 1 <= spec.slots <= SLOTS_MAX:
        raise BadRequest(f"spec.slots: need 1 to {SLOTS_MAX}, got {spec.slots}")
    _check_name("spec.role", spec.role, limits.name_bytes)
    _check_name("spec.topology", spec.topology, limits.name_bytes)
    _check_name("spec.host", spec.host, limits.name_bytes)
    of_job = pb.Spec()
    of_job.CopyFrom(spec)
    for name in _OF_NODE:
        of_job.ClearField(name)
    of_job.DiscardUnknownFields()
    job, unfit = _job_spec(of_job.SerializeToString(), timing, limits, takeover_s)
    node = model.NodeSpec(
        slots=spec.slots,
        role=spec.role,
        node_rank=spec.node_rank if spec.HasField("node_rank") else None,
        topology=spec.topology,
        stop_grace_s=min(spec.stop_grace_ms / 1000, DURATION_MAX_S),
    )
    return Specs(job, node, spec.entry_digest[:ENTRY_BYTES].hex(), spec.host, unfit, read_command(spec))


# Fields of a Spec that differ between the nodes of a job, or have no bounded size.
_OF_NODE: Final = ("slots", "role", "node_rank", "topology", "entry_digest", "host", "version", "options", "command")


@functools.lru_cache(maxsize=64)
def _job_spec(data: bytes, timing: Timing, limits: Limits, takeover_s: float) -> tuple[model.JobSpec, str]:
    """Return the job's options in a serialised Spec, and why they are unfit. Its nodes share the result, which saves
    time and memory. Raises BadRequest."""
    spec = pb.Spec.FromString(data)
    unfit = []
    if spec.max_nodes > limits.nodes_per_job:
        unfit.append(
            f"--nnodes: {spec.max_nodes} nodes are more than this daemon accepts in one job "
            f"(--max-nodes-per-job={limits.nodes_per_job})"
        )
    on_daemon_loss = _choice("spec.on_daemon_loss", DAEMON_LOSSES, spec.on_daemon_loss)
    timing, given = job_timing(spec.timeouts, timing)
    if timing.lease_intervals < LEASE_INTERVALS_MIN:
        unfit.append(
            f"spec.timeouts: a lease of {timing.lease_s:g} s is less than two heartbeats of {timing.heartbeat_s:g} s"
        )
    if on_daemon_loss is model.OnDaemonLoss.STOP:
        if "lease_s" not in given:
            timing = timing_with_worker_lease(timing, takeover_s)
        elif timing.lease_s <= worker_lease_min_s(timing, takeover_s):
            unfit.append(_lease_too_short(timing, takeover_s))
    job = model.JobSpec(
        min_nodes=spec.min_nodes,
        max_nodes=spec.max_nodes,
        max_restarts=spec.max_restarts,
        on_daemon_loss=on_daemon_loss,
        grow=_choice("spec.grow", GROWS, spec.grow),
        node_multiple=spec.node_multiple or 1,
        segment_size=spec.segment_size,
        timing=timing,
        given=given,
    )
    check_shape(job)
    return job, "; ".join(unfit)


def job_timing(timeouts: pb.Timeouts, timing: Timing) -> tuple[Timing, tuple[str, ...]]:
    """Return the daemon's timeouts with those that the node sets itself, and the names of these. Raises BadRequest."""
    seconds = {
        "join_s": timeouts.join_ms,
        "last_call_s": timeouts.last_call_ms,
        "last_call_max_s": timeouts.last_call_max_ms,
        "growth_delay_s": timeouts.growth_delay_ms,
        "growth_delay_max_s": timeouts.growth_delay_max_ms,
        "heartbeat_s": timeouts.heartbeat_ms,
        "short_round_s": timeouts.short_round_ms,
    }
    wanted = {name: ms / 1000 for name, ms in seconds.items() if ms}
    for name, value in (*wanted.items(), ("lease_s", timeouts.lease_ms / 1000)):
        if value > DURATION_MAX_S:
            raise BadRequest(f"spec.timeouts.{name.removesuffix('s')}ms: {value:g} s are more than a week")
    if 0 < timeouts.heartbeat_ms < HEARTBEAT_MIN_S * 1000:
        raise BadRequest(
            f"spec.timeouts.heartbeat_ms: a heartbeat every {timeouts.heartbeat_ms} ms is too often; need at least "
            f"{HEARTBEAT_MIN_S * 1000:g} ms"
        )
    if wanted:
        timing = replace(timing, **wanted)
    _check_number("spec.timeouts.short_rounds_max", timeouts.short_rounds_max, COUNT_MAX)
    if timeouts.short_rounds_max:
        timing = replace(timing, short_rounds_max=timeouts.short_rounds_max)
    if timeouts.lease_ms:
        timing = replace(timing, lease_intervals=timeouts.lease_ms / 1000 / timing.heartbeat_s)
    if timing.lease_s > LEASE_MAX_S:
        raise BadRequest(
            f"spec.timeouts: a lease of {timing.lease_s:g} s ({timing.lease_intervals:g} heartbeats of "
            f"{timing.heartbeat_s:g} s) is more than a week"
        )
    more = {"short_rounds_max": timeouts.short_rounds_max, "lease_s": timeouts.lease_ms}
    return timing, (*wanted, *(name for name, value in more.items() if value))


def _lease_too_short(timing: Timing, takeover_s: float) -> str:
    """Return why this lease is too short for a job whose workers end with it."""
    least_s = worker_lease_min_s(timing, takeover_s)
    return (
        f"--on-daemon-loss=stop needs a lease of more than {least_s:.3g} s, not {timing.lease_s:g} s: set --rdzv-conf "
        f"lease={int(least_s) + 1}" + (", or lower the daemons' --leader-ttl" if takeover_s else "")
    )


def _worker_group(worker_group: pb.WorkerGroupStatus, limits: Limits) -> model.WorkerGroupStatus:
    assigned, failures = worker_group.assignment, worker_group.failures
    _check_number("worker_group.alive", worker_group.alive, PIDS_MAX)
    return model.WorkerGroupStatus(
        round_uid=RoundUid(assigned.round_uid),
        round=assigned.round,
        phase=_choice("worker_group.phase", PHASES, worker_group.phase),
        alive=worker_group.alive,
        failures=tuple(_failure(f, limits) for f in failures[: limits.failures_per_node]) if failures else (),
        master_unreachable=worker_group.master_unreachable,
        store_lost=worker_group.store_lost,
        assignment=_assignment(assigned, limits),
        hang=read_hang(worker_group.hang) if worker_group.HasField("hang") else None,
    )


def _assignment(assigned: pb.Assigned, limits: Limits) -> model.Assignment:
    found = model.Assignment(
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
    _check_name("worker_group.assignment.round_uid", assigned.round_uid, UID_BYTES)
    _check_number("worker_group.assignment.round", assigned.round, NUMBER_MAX)
    _check_size("worker_group.assignment.group_size", assigned.group_size, limits)
    if assigned.group_rank >= max(1, assigned.group_size):
        raise BadRequest(
            f"worker_group.assignment.group_rank: {assigned.group_rank} is not a rank in a group of "
            f"{assigned.group_size} nodes"
        )
    _check_number("worker_group.assignment.slots", assigned.slots, SLOTS_MAX)
    _check_number("worker_group.assignment.first_rank", assigned.first_rank, COUNT_MAX)
    _check_number("worker_group.assignment.world_size", assigned.world_size, COUNT_MAX)
    _check_number("worker_group.assignment.role_first_rank", assigned.role_first_rank, COUNT_MAX)
    _check_number("worker_group.assignment.role_world_size", assigned.role_world_size, COUNT_MAX)
    _check_number("worker_group.assignment.restart_count", assigned.restart_count, COUNT_MAX)
    _check_number("worker_group.assignment.max_restarts", assigned.max_restarts, COUNT_MAX)
    _check_name("worker_group.assignment.master_addr", assigned.master_addr, ADDRESS_BYTES)
    _check_number("worker_group.assignment.master_port", assigned.master_port, PORT_MAX)
    _check_name("worker_group.assignment.master_offer_id", assigned.master_offer_id, UID_BYTES)
    _check_name("worker_group.assignment.store_generation", assigned.store_generation, UID_BYTES)
    _check_name("worker_group.assignment.notice", assigned.notice, NOTICE_BYTES)
    _check_number("worker_group.assignment.host_seat", assigned.host_seat, COUNT_MAX)


def _failure(failure: pb.Failure, limits: Limits) -> Failure:
    _check_number("worker_group.failures.rank", failure.rank, COUNT_MAX)
    _check_number("worker_group.failures.local_rank", failure.local_rank, COUNT_MAX)
    _check_number("worker_group.failures.exit_code", failure.exit_code, EXIT_CODE_MAX)
    _check_number("worker_group.failures.signal", failure.signal, SIGNAL_MAX)
    _check_number("worker_group.failures.age_ms", failure.age_ms, NUMBER_MAX)
    _check_number("worker_group.failures.pid", failure.pid, COUNT_MAX)
    _check_number("worker_group.failures.ended_unix_ms", failure.ended_unix_ms, NUMBER_MAX)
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
        pid=failure.pid,
        ended_unix_ms=failure.ended_unix_ms,
    )


def _offer(offer: pb.Offer) -> model.Offer:
    found = model.Offer(
        offer_id=offer.offer_id, after=RoundUid(offer.after_round_uid), address=offer.address, port=offer.port
    )
    _check_name("offer.offer_id", found.offer_id, UID_BYTES, required=True)
    _check_name("offer.after_round_uid", found.after, UID_BYTES)
    _check_name("offer.address", found.address, ADDRESS_BYTES, required=True)
    if not 1 <= found.port <= PORT_MAX:
        raise BadRequest(f"offer.port: need 1 to {PORT_MAX}, got {found.port}")
    return found


@functools.lru_cache(maxsize=256)
def _cached_watermark(data: bytes, nodes_max: int) -> model.JobWatermark:
    return _watermark(pb.JobWatermark.FromString(data), Limits(nodes_per_job=nodes_max))


def _shared_watermark(data: bytes, nodes_max: int) -> model.JobWatermark:
    """Return a watermark from its bytes. All nodes of a job report the same one, so it is read once."""
    read = _cached_watermark if len(data) <= 4 * UID_BYTES else _cached_watermark.__wrapped__
    return read(data, nodes_max)


def _watermark(watermark: pb.JobWatermark, limits: Limits) -> model.JobWatermark:
    _check_name("watermark.job_uid", watermark.job_uid, UID_BYTES)
    _check_name("watermark.round_uid", watermark.round_uid, UID_BYTES)
    _check_name("watermark.charged_round_uid", watermark.charged_round_uid, UID_BYTES)
    _check_number("watermark.round", watermark.round, NUMBER_MAX)
    _check_number("watermark.charged_round", watermark.charged_round, NUMBER_MAX)
    _check_number("watermark.restarts_used", watermark.restarts_used, COUNT_MAX)
    _check_size("watermark.group_size", watermark.group_size, limits)
    return model.JobWatermark(
        job_uid=model.JobUid(watermark.job_uid),
        round=watermark.round,
        round_uid=RoundUid(watermark.round_uid),
        group_size=watermark.group_size,
        restarts_used=watermark.restarts_used,
        charged_round=watermark.charged_round,
        charged_round_uid=RoundUid(watermark.charged_round_uid),
    )


def _choice(name: str, choices: dict[int, T], number: int) -> T:
    try:
        return choices[number]
    except KeyError:
        raise BadRequest(f"{name}: {number} is none of {sorted(choices)}") from None


def _check_name(name: str, value: str, limit: int, *, required: bool = False) -> None:
    if required and not value:
        raise BadRequest(f"{name} is empty")
    if (size := len(value.encode())) > limit:
        raise BadRequest(f"{name} has {size} bytes, more than {limit}")


def _check_number(name: str, value: int, most: int) -> None:
    if not 0 <= value <= most:
        raise BadRequest(f"{name}: need 0 to {most}, got {value}")


def _check_size(name: str, nodes: int, limits: Limits) -> None:
    if nodes > limits.nodes_per_job:
        raise BadRequest(
            f"{name}: {nodes} nodes are more than this daemon accepts in one job "
            f"(--max-nodes-per-job={limits.nodes_per_job})"
        )


# Characters that control a terminal or reverse the direction of its text. Single lines have them escaped.
_CONTROLS = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def cut(text: str, limit: int, *, one_line: bool = False) -> str:
    """Return the text, cut in the middle to at most `limit` bytes. A note has the number of bytes that were cut."""
    if one_line:
        text = _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], " ".join(text.splitlines()))
    raw = text.encode(errors="replace")
    if len(raw) <= limit:
        return text
    note = f"... {len(raw) - limit} bytes cut ..."
    note = f" {note} " if one_line else f"\n{note}\n"
    keep = max(0, limit - len(note)) // 2
    head, tail = raw[:keep].decode(errors="ignore"), raw[len(raw) - keep :].decode(errors="ignore")
    return head + note + tail


def peer_host(peer: str) -> str:
    """Return the address in gRPC's name of a peer, without the port. Empty: it has none."""
    family, _, rest = unquote(real_peer(peer)).partition(":")
    return rest.rpartition(":")[0].strip("[]") if family in ("ipv4", "ipv6") else ""
