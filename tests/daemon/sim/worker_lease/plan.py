"""The faults of one schedule, and the constants of all schedules."""

from __future__ import annotations

import random
from dataclasses import dataclass
from functools import lru_cache

from rendezvousd.common.model import OnDaemonLoss, RoundUid, WorkerGroupPhase
from rendezvousd.core.job import Job
from rendezvousd.core.membership import lease_math
from rendezvousd.core.membership.node import Assignment, NodeReport, NodeSpec, NodeUid, Offer, WorkerGroupStatus
from rendezvousd.core.persistence.record_writer import dump
from rendezvousd.rpc.render import SEQ_BYTES, SEQ_TAG
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.job_sim import JobSim

HEARTBEAT_S = 1.0
LEASE_S = 4.0
KILL_S = 1.0
STOP_GRACE_S = 6.0
LEADER_TTL_S = 2.0
HORIZON_S = 60.0
NEVER = float("inf")
NO_TIME_S = 1e-9  # rounding error of the sums
TIMES = {"lease_intervals": LEASE_S / HEARTBEAT_S, "kill_s": KILL_S, "recovery_s": 4.0, "recovery_max_s": 8.0}


def _first_round() -> tuple[JobSim, Job, RoundUid]:
    sim = JobSim("1:2", on_daemon_loss=OnDaemonLoss.STOP, last_call_s=0.5, last_call_max_s=1.0, **TIMES)  # type: ignore[arg-type]
    sim.run("n", "m", stop_grace_s=STOP_GRACE_S)
    return sim, sim.job, sim.round.uid


SIM, JOB, ROUND = _first_round()
NODE, OTHER = (player.uid for player in SIM.nodes)
KNOWN = JOB.watermark
RECORD = dump(JOB)
SPEC = NodeSpec(stop_grace_s=STOP_GRACE_S)


@dataclass(frozen=True, slots=True)
class Clock:
    """A clock that runs `rate` seconds in one second, and begins at `offset`."""

    rate: float
    offset: float

    def read(self, t: float) -> float:
        return self.offset + self.rate * t

    def when(self, reading: float) -> float:
        return (reading - self.offset) / self.rate


@dataclass(frozen=True, slots=True)
class Message:
    """The report of the node, by a word for the state of its worker."""

    stream: int
    seq: int
    word: str
    lease_s: float  # the last lease that it received


class Schedule:
    """The faults of one schedule."""

    def __init__(self, rng: random.Random) -> None:
        chance = rng.random
        self.delay_s = rng.choice((0.0, 0.001, 0.05, rng.uniform(0.0, 1.0)))
        self.late = rng.choice((0.0, 0.0, 0.1, 0.3))
        self.loss = rng.choice((0.0, 0.0, 0.1))
        self.cut_at = rng.uniform(0.5, 5.0) if chance() < 0.85 else NEVER
        self.mended_at = self.cut_at + rng.uniform(0.0, 15.0) if chance() < 0.5 else NEVER
        self.cuts = rng.choice(("both", "both", "up", "down"))
        self.holds = chance() < 0.5
        self.noticed = chance() < 0.3  # the daemon's end of the stream breaks with the connection
        self.launcher_pause = _pause(rng, 0.35)
        self.daemon_pause = _pause(rng, 0.25)
        self.other_pause = _pause(rng, 0.1)
        self.failover_at = rng.uniform(1.0, 9.0) if chance() < 0.45 else NEVER
        self.forgets = chance() < 0.3
        # Less than zero: one takes over while the other still believes that it leads.
        self.interregnum_s = rng.choice((0.0, 0.0, rng.uniform(0.0, 3.0), -rng.uniform(0.0, LEADER_TTL_S)))
        self.interregnum_s = max(0.0, self.interregnum_s) if self.forgets else self.interregnum_s
        # Where this cannot happen, the time allowed for it would hide other errors.
        exact = self.interregnum_s >= 0.0 and chance() < 0.8
        self.overlap_s = 0.0 if exact else lease_math.leader_overlap_s(LEADER_TTL_S)
        self.all_new = chance() < 0.5
        self.restart_at = rng.uniform(0.5, 8.0) if chance() < 0.3 else NEVER
        # A daemon that forgets, and receives no report, assumes the lease in its own configuration.
        longer = chance() < 0.2 and not (self.forgets and self.all_new)
        self.longer_lease_at = rng.uniform(0.0, 4.0) if longer else NEVER
        self.slow_writes_s = rng.choice((0.0, 0.0, 0.05, rng.uniform(0.0, 9.0)))
        self.other_writes_s = self.slow_writes_s  # of the next leader
        self.stall_s = rng.choice((0.0, 0.0, rng.uniform(0.0, 3.0)))  # of a daemon that is about to reply
        self.starts_at = 0.0 if chance() < 0.8 else rng.uniform(0.0, 6.0)
        self.obeys = chance() < 0.4  # the worker ends when it is asked to
        self.stuck = chance() < 0.15  # the launcher's stop does not work
        self.fails_at = (
            rng.uniform(0.5, 6.0) if chance() < 0.15 else NEVER
        )  # the first worker does, and another is left
        self.moves_at = (
            rng.uniform(1.0, 12.0) if chance() < 0.2 else NEVER
        )  # the node changes to another daemon without a reason
        if longer and self.failover_at < NEVER and chance() < 0.5:
            self._longer_lease_is_lost(rng)
        elif self.failover_at < NEVER and chance() < 0.1:
            self._leader_is_stuck(rng)
        self.dies_after_s = rng.choice((KILL_S, KILL_S, rng.uniform(0.0, KILL_S)))

    def _longer_lease_is_lost(self, rng: random.Random) -> None:
        """The leader dies while it writes the lease that it is about to send, and soon the node receives nothing."""
        self.interregnum_s = self.overlap_s = self.other_writes_s = 0.0
        self.longer_lease_at = self.failover_at - rng.uniform(0.0, 2.0)
        self.slow_writes_s = rng.uniform(0.0, 4.0)
        self.cut_at = self.failover_at + rng.uniform(-1.0, 1.0)
        self.mended_at = NEVER

    def _leader_is_stuck(self, rng: random.Random) -> None:
        """Another daemon takes over while the leader replies, and soon the node receives nothing."""
        self.interregnum_s = self.overlap_s = self.other_writes_s = 0.0
        self.stall_s = rng.uniform(0.3, 1.5)
        self.cut_at = self.failover_at + rng.uniform(1.0, 2.0) * self.stall_s
        self.mended_at = NEVER


def _pause(rng: random.Random, chance: float) -> tuple[float, float]:
    if rng.random() >= chance:
        return NEVER, NEVER
    begins_at = rng.uniform(0.0, 8.0)
    return begins_at, begins_at + rng.uniform(0.0, 14.0)


def over(t: float, pause: tuple[float, float]) -> float:
    """Return when a process with this pause runs what is due at `t`."""
    return pause[1] if pause[0] <= t < pause[1] else t


# ------------------------------------------------------------------------------------------------ reports


def _seat(uid: NodeUid) -> Assignment:
    round_ = SIM.round
    seat, master = round_.seats[round_.index[uid]], round_.master
    return Assignment(
        group_rank=seat.group_rank,
        group_size=len(round_.seats),
        first_rank=seat.first_rank,
        slots=seat.slots,
        world_size=round_.world_size,
        role_first_rank=seat.role_first_rank,
        role_world_size=seat.role_world_size,
        restart_count=0,
        master_addr=master.address,
        master_port=master.port,
        master_offer_id=master.offer_id,
    )


SEATS = {uid: _seat(uid) for uid in (NODE, OTHER)}
PHASES = {
    "running": (WorkerGroupPhase.RUNNING, 1),
    "stopping": (WorkerGroupPhase.STOPPING, 1),
    "failed": (WorkerGroupPhase.FAILED, 1),
    "over": (WorkerGroupPhase.FAILED, 0),
    "lease expired": (WorkerGroupPhase.LEASE_EXPIRED, 0),
    "stopped": (WorkerGroupPhase.STOPPED, 0),
}


def node_report(uid: NodeUid, name: str, word: str, lease_s: float = 0.0) -> NodeReport:
    worker_group: WorkerGroupStatus | None = None
    offer: Offer | None = Offer(offer_id=f"{name} again", after=RoundUid(""), address="h", port=1)
    if word != "new":
        phase, alive = PHASES[word]
        worker_group = WorkerGroupStatus(round_uid=ROUND, round=1, phase=phase, alive=alive, assignment=SEATS[uid])
        offer = None if alive else Offer(offer_id=f"{name} again", after=ROUND, address="h", port=1)
    return NodeReport(
        uid=uid,
        name=name,
        job_spec=SIM.spec,
        spec=SPEC,
        resumed=True,
        lease_s=lease_s,
        watermark=KNOWN,
        worker_group=worker_group,
        offer=offer,
    )


@lru_cache(maxsize=4096)
def _state(stream: int, word: str, lease_s: float) -> bytes:
    """Return the report of the node, without the number of the message."""
    phase, alive = PHASES[word]
    seat = SEATS[NODE]
    worker_group = pb.WorkerGroupStatus(phase=pb.WorkerGroupPhase.Value(phase.name), alive=alive)
    worker_group.assignment.round, worker_group.assignment.round_uid = 1, ROUND
    for name in seat.__struct_fields__:
        setattr(worker_group.assignment, name, getattr(seat, name))
    spec = pb.Spec(
        min_nodes=SIM.spec.min_nodes,
        max_nodes=SIM.spec.max_nodes,
        slots=SPEC.slots,
        stop_grace_ms=int(STOP_GRACE_S * 1000),
        on_daemon_loss=pb.ON_DAEMON_LOSS_STOP,
    )
    watermark = pb.JobWatermark(
        job_uid=KNOWN.job_uid, round=KNOWN.round, round_uid=KNOWN.round_uid, group_size=KNOWN.group_size
    )
    state = pb.NodeReport(
        run_id=JOB.run_id,
        node_uid=NODE,
        node_name="n",
        stream_no=stream,
        resumed=True,
        lease_ms=int(lease_s * 1000),
        watermark=watermark,
        spec=spec,
        worker_group=worker_group,
    )
    if not alive:
        state.offer.CopyFrom(pb.Offer(offer_id="n again", after_round_uid=ROUND, address="h", port=1))
    return state.SerializeToString()


def sent(message: Message) -> bytes:
    """Return the message as bytes."""
    state = _state(message.stream, message.word, message.lease_s)
    return state + SEQ_TAG + message.seq.to_bytes(SEQ_BYTES, "little")


def other_reports(word: str, lease_s: float = 0.0) -> NodeReport:
    return node_report(OTHER, "m", word, lease_s)
