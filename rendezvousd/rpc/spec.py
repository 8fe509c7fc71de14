"""Check the Spec in the first message of a node's stream, and convert it to the options of the node and its job."""

from __future__ import annotations

import functools
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import OnDaemonLoss
from rendezvousd.common.program import WORDS_MAX
from rendezvousd.common.services import Need, as_service, checked_needs
from rendezvousd.common.text import one_line
from rendezvousd.common.values import DIVIDEND_MAX, HEARTBEAT_MIN_S, LEASE_INTERVALS_MIN
from rendezvousd.core.errors import BadRequest
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.lease_math import LEASE_MAX_S, timing_with_worker_lease, worker_lease_min_s
from rendezvousd.core.membership.node import NodeSpec
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.rpc.bounds import COUNT_MAX, DURATION_MAX_S, SLOTS_MAX, check_name, check_number, choice
from rendezvousd.rpc.version_skew import VERSION_MAX, check_options, check_release
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import DAEMON_LOSSES, GROWS

DIGEST_BYTES = 64
ENTRY_BYTES = 8  # bytes of a digest that are kept, enough to distinguish scripts
COMMAND_MAX = 512  # characters of each field of a command
# Fields of a Spec that differ between most nodes of a job, and those that may differ or have no bounded size.
_OF_EACH_NODE: Final = ("node_rank", "topology", "host", "machine", "command")
_OF_NODE: Final = (
    "slots",
    "role",
    "service",
    "needs",
    "entry_digest",
    "version",
    "options",
    "rescue_wire",
    "in_process",
    "ends_with_loss",
    "expected_nodes",
)
SHARED_BYTES = 1024  # a longer Spec is not cached


class Specs(Struct, frozen=True):
    """The options of a node, from the first message of its stream."""

    job: JobSpec
    node: NodeSpec
    entry: str = ""  # digest of the script and its arguments; empty: unknown
    host: str = ""  # the host's own name; empty: unknown
    unfit: str = ""  # why no job with these options may begin on this daemon
    command: Command | None = None
    release: str = ""
    rescue_wire: int = 0
    machine: str = ""  # the host's name for a scheduler
    in_process: bool = False
    needs: tuple[Need, ...] = ()
    ends_with_loss: bool = False
    expected_nodes: int = 0


def read_spec(spec: pb.Spec, timing: Timing, limits: Limits, takeover_s: float = 0.0) -> Specs:
    """Return the options in the first message of a stream. `takeover_s`: the longest time without a leader. Raises
    BadRequest if a value is invalid.

    Options that only this daemon's own configuration forbids do not refuse the node, because its job may have begun on
    a daemon with another configuration and may continue here. They are in `unfit`.
    """
    shared = pb.Spec()
    shared.CopyFrom(spec)
    for name in _OF_EACH_NODE:
        shared.ClearField(name)
    data = shared.SerializeToString()
    specs = (_shared if len(data) <= SHARED_BYTES else _shared.__wrapped__)(data, timing, limits, takeover_s)
    node, host, topology = specs.node, spec.host, spec.topology
    node_rank = spec.node_rank if spec.HasField("node_rank") else None
    check_name("spec.host", host, limits.name_bytes)
    check_name("spec.machine", spec.machine, limits.name_bytes)
    if topology or node_rank is not None:
        check_number("spec.node_rank", node_rank or 0, COUNT_MAX)
        check_name("spec.topology", topology, limits.name_bytes)
        node = replace(node, node_rank=node_rank, topology=topology)
    return replace(specs, node=node, host=host, machine=spec.machine or host, command=_command(spec))


@functools.lru_cache(maxsize=64)
def _shared(data: bytes, timing: Timing, limits: Limits, takeover_s: float) -> Specs:
    """Return the options in a serialised Spec that most nodes of a job share. Raises BadRequest."""
    spec = pb.Spec.FromString(data)
    release = one_line(spec.version[:VERSION_MAX])
    check_release(release)
    check_options(spec)
    if not 1 <= spec.min_nodes <= spec.max_nodes:
        raise BadRequest(f"spec: need 1 <= min_nodes <= max_nodes, got {spec.min_nodes} and {spec.max_nodes}")
    check_number("spec.max_nodes", spec.max_nodes, COUNT_MAX)
    check_number("spec.max_restarts", spec.max_restarts, COUNT_MAX)
    check_number("spec.rescue_wire", spec.rescue_wire, COUNT_MAX)
    check_number("spec.expected_nodes", spec.expected_nodes, COUNT_MAX)
    if len(spec.entry_digest) > DIGEST_BYTES:
        raise BadRequest(f"spec.entry_digest has {len(spec.entry_digest)} bytes, more than {DIGEST_BYTES}")
    if not 1 <= spec.slots <= SLOTS_MAX:
        raise BadRequest(f"spec.slots: need 1 to {SLOTS_MAX}, got {spec.slots}")
    check_name("spec.role", spec.role, limits.name_bytes)
    of_job = pb.Spec()
    of_job.CopyFrom(spec)
    for name in _OF_NODE:
        of_job.ClearField(name)
    of_job.DiscardUnknownFields()
    job, unfit = _job_spec(of_job.SerializeToString(), timing, limits, takeover_s)
    node = NodeSpec(slots=spec.slots, role=spec.role, stop_grace_s=min(spec.stop_grace_ms / 1000, DURATION_MAX_S))
    needs = _needs(spec)
    if spec.service:
        node = replace(node, role=spec.service, is_service=True)
    entry = spec.entry_digest[:ENTRY_BYTES].hex()
    specs = Specs(job, node, entry, "", unfit, None, release, spec.rescue_wire, in_process=spec.in_process, needs=needs)
    return replace(specs, ends_with_loss=spec.ends_with_loss, expected_nodes=min(spec.expected_nodes, spec.max_nodes))


def _needs(spec: pb.Spec) -> tuple[Need, ...]:
    """Return the services that a node needs. Raises BadRequest for these, and for a service that is invalid."""
    try:
        needs = checked_needs([Need(need.service, need.count) for need in spec.needs])
    except ValueError as error:
        raise BadRequest(f"spec.needs: invalid service or count: {error}") from None
    try:
        is_service = bool(spec.service and as_service(spec.service))
    except ValueError as error:
        raise BadRequest(f"spec.service: {error}") from None
    if is_service and (needs or spec.slots != 1):
        raise BadRequest("spec.service: a service has one slot, and no needs")
    if (needs or spec.service) and (spec.in_process or spec.on_daemon_loss == pb.ON_DAEMON_LOSS_STOP):
        raise BadRequest("spec: a job with services has neither in_process nor ON_DAEMON_LOSS_STOP")
    return needs


def _command(spec: pb.Spec) -> Command | None:
    """Return the command. None: the node has sent none. Raises BadRequest."""
    if len(spec.host_command) > COMMAND_MAX:
        raise BadRequest(f"spec.host_command has {len(spec.host_command)} characters, more than {COMMAND_MAX}")
    if not spec.HasField("command"):
        return None
    for field, text in spec.command.ListFields():
        if len(text) > (limit := WORDS_MAX if field.name == "words" else COMMAND_MAX):
            raise BadRequest(f"spec.command.{field.name} has {len(text)} characters, more than {limit}")
    return Command(**{name: getattr(spec.command, name) for name in Command.__struct_fields__})


@functools.lru_cache(maxsize=64)
def _job_spec(data: bytes, timing: Timing, limits: Limits, takeover_s: float) -> tuple[JobSpec, str]:
    """Return the job's options in a serialised Spec, and why they are unfit. Its nodes share the result, which saves
    time and memory. Raises BadRequest."""
    spec = pb.Spec.FromString(data)
    unfit = []
    if spec.max_nodes > limits.nodes_per_job:
        unfit.append(
            f"--nnodes: {spec.max_nodes} nodes are more than this daemon accepts in one job "
            f"(--max-nodes-per-job={limits.nodes_per_job})"
        )
    on_daemon_loss = choice("spec.on_daemon_loss", DAEMON_LOSSES, spec.on_daemon_loss)
    timing, given = job_timing(spec.timeouts, timing)
    if timing.lease_intervals < LEASE_INTERVALS_MIN:
        unfit.append(
            f"spec.timeouts: a lease of {timing.lease_s:g} s is less than two heartbeats of {timing.heartbeat_s:g} s"
        )
    if on_daemon_loss is OnDaemonLoss.STOP:
        if "lease_s" not in given:
            timing = timing_with_worker_lease(timing, takeover_s)
        elif timing.lease_s <= worker_lease_min_s(timing, takeover_s):
            unfit.append(_lease_too_short(timing, takeover_s))
    check_number("spec.dividend", spec.dividend, DIVIDEND_MAX)
    job = JobSpec(
        min_nodes=spec.min_nodes,
        max_nodes=spec.max_nodes,
        max_restarts=spec.max_restarts,
        on_daemon_loss=on_daemon_loss,
        grow=choice("spec.grow", GROWS, spec.grow),
        node_multiple=spec.node_multiple or 1,
        segment_size=spec.segment_size,
        dividend=spec.dividend,
        timing=timing,
        given=given,
    )
    check_shape(job)
    return job, "; ".join(unfit)


def check_shape(spec: JobSpec) -> None:
    """Raises BadRequest if no round could have one of the job's sizes."""
    sizes = {"min_nodes": spec.min_nodes, "max_nodes": spec.max_nodes, "target_nodes": spec.target_nodes}
    for name, size in sizes.items():
        if size % spec.unit:
            raise BadRequest(f"{name}={size}: expected a multiple of {spec.unit} (node_multiple, segment_size)")
    wanted = range(spec.target_nodes or spec.min_nodes, spec.wanted_nodes + 1)
    if spec.dividend and not any(size in wanted for size in spec.divisors):
        raise BadRequest(f"the number of nodes must divide {spec.dividend}, because the script has ${{N/world_size}}")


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
    check_number("spec.timeouts.short_rounds_max", timeouts.short_rounds_max, COUNT_MAX)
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
