"""An engine and its nodes in simulated time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

import grpc
from msgspec.structs import replace

from rendezvousd.backends.base import Shared
from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.common.model import JobWatermark, RoundUid, WorkerGroupPhase
from rendezvousd.core.assignment import DesiredState, desired_state
from rendezvousd.core.job import Job
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import NodeReport, NodeSpec, NodeUid, Offer, WorkerGroupStatus
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.core.work import Work
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.node_leases import NodeLease
from rendezvousd.v1 import rendezvous_pb2 as pb

TIMING = Timing()
LIMITS = Limits(jobs=8)


class RecordedLifetimes:
    """Records the ends of which the engine informs a store."""

    def __init__(self) -> None:
        self.rounds: list[str] = []
        self.jobs: list[str] = []

    def round_over(self, round_uid: str) -> None:
        self.rounds.append(round_uid)

    def job_gone(self, job_uid: str) -> None:
        self.jobs.append(job_uid)


class SimNode:
    """A node with its own stream. It reports only what the test sets, and reacts to nothing."""

    def __init__(self, engine: Engine, name: str, run_id: str = "job", spec: JobSpec | None = None) -> None:
        self.engine = engine
        self.run_id = run_id
        self.name = name
        self.spec = spec or JobSpec(min_nodes=2, max_nodes=2, given=("lease_s",))  # lost when its lease expires
        self.stream_no = 1
        self.notified = 0
        self.refused = ""
        self.failed = ""
        self.forgotten = False
        self.row: NodeLease | None = None
        self.worker_group: WorkerGroupStatus | None = None
        self.offer: Offer | None = None
        self.watermark = JobWatermark()
        self.outcome_seen = ""
        self.leaving: str | None = None
        self.failed = ""
        self.passing = False
        self.unfit = ""
        self.paths = b""
        self.description: frozenset[tuple[str, str]] = frozenset()
        self.work: Work | None = None
        self.in_process = False
        self.label = name  # its node name, which a later launcher may have too

    @property
    def uid(self) -> NodeUid:
        return NodeUid(self.name)

    def notify(self) -> None:
        self.notified += 1

    def forget(self) -> None:
        self.forgotten = True

    def refuse(self, text: str, exit_code: int) -> None:
        self.refused = text

    def fail(self, text: str, *, passing: bool = False) -> None:
        self.failed, self.passing = text, passing

    def report(self, *, seen: int = -1) -> None:
        event = NodeReport(
            uid=self.uid,
            name=self.label,
            job_spec=self.spec,
            spec=NodeSpec(),
            watermark=self.watermark,
            worker_group=self.worker_group,
            offer=self.offer,
            outcome_seen=self.outcome_seen,
            leaving=self.leaving,
            unfit=self.unfit,
            paths=self.paths,
            description=self.description,
            work=self.work,
            in_process=self.in_process,
        )
        job_entry = self.engine.job_entries.get(self.run_id)
        revision = seen if seen >= 0 else job_entry.revision if job_entry is not None else 0
        self.row = self.engine.report(self.run_id, event, self, (self.engine.term, revision))

    def stopped(self) -> None:
        """Report that its workers have stopped."""
        assert self.worker_group is not None
        self.worker_group = replace(self.worker_group, phase=WorkerGroupPhase.STOPPED, alive=0)
        self.report()

    def offers(self, after: str = "") -> None:
        self.offer = Offer(offer_id=f"{self.name} {after}", after=RoundUid(after), address="h", port=1)
        self.report()

    def beat(self) -> bool:
        return self.row is not None and self.engine.heartbeat(self.row, self)

    def desired_state(self) -> DesiredState:
        return desired_state(self.job(), self.uid, self.engine.now())

    def job(self) -> Job:
        return self.engine.job_entry(self.run_id).job


class SlowBackend(MemoryBackend):
    """A write of the job "slow" takes a minute."""

    async def write(self, job: Job, *, expected: int) -> int:
        if job.run_id == "slow":
            await asyncio.sleep(60)
        return await super().write(job, expected=expected)


@contextlib.asynccontextmanager
async def engine_running(
    backend: MemoryBackend | None = None, shared: Shared | None = None
) -> AsyncIterator[tuple[Engine, RecordedLifetimes]]:
    engine, contents = Engine(backend or MemoryBackend(), TIMING, LIMITS, shared), RecordedLifetimes()
    engine.add_keeper(contents)
    life = asyncio.create_task(engine.run())
    try:
        yield engine, contents
    finally:
        life.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await life


async def beating(nodes: list[SimNode], seconds: float) -> None:
    """Let time pass in which these nodes send heartbeats."""
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    while loop.time() < until:
        for node in nodes:
            node.beat()
        await asyncio.sleep(min(0.5, until - loop.time()))


async def pair(engine: Engine, run_id: str = "job") -> list[SimNode]:
    nodes = [SimNode(engine, "a", run_id), SimNode(engine, "b", run_id)]
    for node in nodes:
        node.offers()
    await beating(nodes, 0.2)
    assert nodes[0].job().running is not None
    for node in nodes:
        round_ = nodes[0].job().running
        assert round_ is not None
        node.worker_group = WorkerGroupStatus(round_uid=round_.uid, round=1, phase=WorkerGroupPhase.RUNNING, alive=1)
        node.watermark = node.job().watermark
        node.report()
    await beating(nodes, 0.2)
    return nodes


class Wire:
    """The transport of one stream. It delivers what the test sends, and keeps the replies."""

    def __init__(self, *messages: bytes, before_each: Callable[[int], None]) -> None:
        self._messages = list(messages)
        self._before_each = before_each
        self._read = 0
        self.answers: list[pb.DesiredState] = []

    def peer(self) -> str:
        return "unix:"

    async def read(self) -> object:
        await asyncio.sleep(0.5)
        if not self._messages:
            return grpc.aio.EOF
        self._before_each(self._read)
        self._read += 1
        return self._messages.pop(0)

    async def write(self, data: bytes) -> None:
        self.answers.append(pb.DesiredState.FromString(data))


ALONE = JobSpec(min_nodes=1, max_nodes=1)
