"""A simulation of one job: the daemon's pure core, nodes that follow the protocol, and a clock that the test moves.

`JobSim` delivers the reports of its nodes to the core, as the engine does, and lets time pass. Everything else is up to
the test. Every step passes the invariant checker.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from rendezvousd.common.model import Grow, JobUid, WorkerGroupPhase
from rendezvousd.common.services import Need
from rendezvousd.core.assignment import DesiredState, active_round_uid, desired_state, hang_check
from rendezvousd.core.events import (
    CloseRequested,
    Event,
    NodeLost,
    NodeRemoved,
    NodeReported,
    RestartRequested,
    StreamBroke,
    TimePassed,
)
from rendezvousd.core.identity.founding import found, superseding
from rendezvousd.core.identity.instances import Instance, in_the_way, instance, why_it_waits
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step, wakes_at
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import Failure, NodeReport, NodeSpec, NodeUid
from rendezvousd.core.membership.state import Ending
from rendezvousd.core.round import Round
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.core.status.explain import explain
from tests.support.fake_node import LIVE, DaemonMessage, FakeNode
from tests.support.invariants import InvariantChecker


def job_spec(nnodes: str = "1:4", **more: object) -> JobSpec:
    """Return the options of a job. Keywords that are fields of `Timing` set its durations and counts."""
    low, _, high = nnodes.partition(":")
    timing = {k: more.pop(k) for k in list(more) if k in Timing.__struct_fields__}
    return JobSpec(
        min_nodes=int(low),
        max_nodes=int(high or low),
        timing=Timing(**timing),  # type: ignore[arg-type]
        given=tuple(timing),
        **more,  # type: ignore[arg-type]
    )


class JobSim:
    """One run id on one daemon, and the nodes that connect to it."""

    def __init__(
        self,
        nnodes: str = "1:4",
        *,
        checker: InvariantChecker | None = None,
        needs: dict[str, int] | None = None,
        **more: object,
    ) -> None:
        self.needs = tuple(Need(*need) for need in sorted((needs or {}).items()))
        self.spec = job_spec(nnodes, **more)
        self.limits = Limits()
        self.now = 1000.0
        self.job_or_none: Job | None = None
        self.nodes: list[FakeNode] = []
        self.reported_at: dict[NodeUid, float] = {}
        self.outside: dict[NodeUid, str] = {}  # nodes that wait until another job has ended, and why
        self.checker = checker if checker is not None else InvariantChecker()
        self._minted = 0

    @property
    def job(self) -> Job:
        assert self.job_or_none is not None
        return self.job_or_none

    @property
    def round(self) -> Round:
        assert self.job.round is not None
        return self.job.round

    @property
    def ending(self) -> Ending:
        assert self.job.ending is not None
        return self.job.ending

    def may_exit(self) -> bool:
        return self.ending.may_exit

    @property
    def explanation(self) -> str:
        return explain(self.job, self.now)

    def roster(self) -> list[str]:
        """Return the names in the running round, by group rank; empty if none runs."""
        return [seat.name for seat in self.job.running.seats] if self.job.running is not None else []

    def desired_state(self, node: FakeNode) -> DesiredState:
        return desired_state(self.job, node.uid, self.now)

    # ------------------------------------------------------------------------------------- all nodes

    def mint(self, name: str) -> str:
        self._minted += 1
        return f"{name}#{self._minted}"

    def start(
        self,
        *names: str,
        slots: int = 1,
        age_s: float = 0.0,
        submission: str = "",
        exclusive: bool = True,
        entry: str = "",
        command: Command | None = None,
        host: str = "",
        service: str = "",
        **spec: object,
    ) -> list[FakeNode]:
        """Start nodes that have not reported yet."""
        new = [
            FakeNode(
                uid=NodeUid(self.mint(name)),
                name=name,
                job_spec=job_spec("1") if service else self.spec,
                spec=NodeSpec(role=service, is_service=True) if service else NodeSpec(slots=slots, **spec),  # type: ignore[arg-type]
                needs=() if service else self.needs,
                submission=submission,
                exclusive=exclusive,
                entry=entry,
                command=command,
                host=host,
                started_at=self.now - age_s,
            )
            for name in names
        ]
        self.nodes.extend(new)
        return new

    def join(self, *names: str, **spec: object) -> list[FakeNode]:
        """Start nodes, and let them report in this order until they are ready."""
        new = self.start(*names, **spec)  # type: ignore[arg-type]
        for node in new:
            self.report(node)
        for node in new:
            self.send(node)
            self.report(node)
        return new

    def report(self, node: FakeNode) -> None:
        """Deliver a report of this node to the daemon."""
        self.deliver(node.state(self.now))

    def deliver(self, report: NodeReport) -> None:
        match instance(self.job_or_none, report, self.now):
            case Instance.NEW:
                self._new_job(report)
            case Instance.SUPERSEDED | Instance.BESIDE | Instance.FOREIGN:
                self.node(report.uid).refuse()
                return
            case Instance.WAITS:
                self.outside[report.uid] = why_it_waits(self.job, report, self.now)
                return
            case Instance.THIS:
                pass
        self.outside.pop(report.uid, None)
        self.reported_at[report.uid] = self.now
        self.apply(NodeReported(report))

    def _new_job(self, report: NodeReport) -> None:
        uid, seed, old = JobUid(self.mint("job")), self.mint("seed"), self.job_or_none
        if old is None:
            self.job_or_none = found("run", report, uid=uid, seed=seed, now=self.now)
        else:
            for node in self.nodes:
                if node.uid in old.nodes:
                    node.refuse()
            self.job_or_none = superseding(old, report, uid=uid, seed=seed, now=self.now)
        self.checker.new_job(self.job)

    def forget(self) -> None:
        """Let the daemon drop the job, some time after its end."""
        self.job_or_none = None
        self.checker.forgotten()

    def apply(self, event: Event) -> None:
        before = self.job
        self.job_or_none = step(before, event, self.now, self.limits)
        self.checker.saw(before, event, self.job, self.now)

    def send(self, node: FakeNode) -> None:
        """Send this node its desired state."""
        node.receive(self.message(node))

    def message(self, node: FakeNode) -> DaemonMessage:
        return DaemonMessage(
            self.job.uid,
            self.job.watermark,
            active_round_uid(self.job),
            self.desired_state(node),
            hang_check(self.job),
            self.job.running.stop if self.job.running is not None else None,
        )

    def node(self, uid: NodeUid) -> FakeNode:
        return next(node for node in self.nodes if node.uid == uid)

    def lose(self, node: FakeNode, silent_s: float = 1.0, why: str = "its connection broke") -> None:
        """Let the daemon declare this node lost. `silent_s` is cut to the time since its last report."""
        silent_s = min(silent_s, self.now - self.reported_at.get(node.uid, self.now))
        self.apply(NodeLost(uid=node.uid, silent_s=silent_s, why=why))

    def break_stream(self, node: FakeNode) -> None:
        """Break the stream of this node. Messages on their way are lost."""
        node.outbox.clear()
        node.inbox.clear()
        if self.job_or_none is not None:
            self.apply(StreamBroke(uid=node.uid))

    def kill(self, node: FakeNode) -> None:
        """Kill the launcher and its workers. The daemon notices the broken stream."""
        self.die(node)
        self.break_stream(node)
        self.wait(1)
        self.lose(node, silent_s=1)

    def die(self, node: FakeNode) -> None:
        node.exited = node.cut_off = True
        if node.worker_group is not None:
            node.worker_group = replace(node.worker_group, alive=0)

    def remove(self, node: FakeNode, by: str = "alice", reason: str = "") -> None:
        self.apply(NodeRemoved(uid=node.uid, by=by, reason=reason))

    def drain(self, node: FakeNode, grace_s: float = 60.0) -> None:
        self.apply(NodeRemoved(uid=node.uid, by="alice", reason="new disk", drained=True, grace_s=grace_s))

    def restart(self, by: str = "alice", reason: str = "", grace_s: float = 0.0) -> None:
        self.apply(RestartRequested(by=by, reason=reason, grace_s=grace_s))

    def close(self, *, success: bool = False) -> None:
        self.apply(CloseRequested(by="alice", reason="", success=success))

    # ---------------------------------------------------------------------------------------------- time

    def wait(self, seconds: float) -> None:
        """Let time pass. The core is woken at the instants that it asked for."""
        end_at = self.now + seconds
        while self.job_or_none is not None and (at := wakes_at(self.job)) is not None and at <= end_at:
            assert at > self.now, "wakes_at must be in the future"
            self.now = at
            self.apply(TimePassed())
            if self.job.ending is not None and self.now >= self.job.ending.at + self.spec.timing.ended_job_ttl_s:
                break  # the engine then drops the job; a test calls forget()
        self.now = end_at
        if self.job_or_none is not None:
            self.apply(TimePassed())
        self._let_in()

    def _let_in(self) -> None:
        """Deliver the reports of nodes that waited for another job, if that has ended. The engine does the same."""
        if self.outside and not in_the_way(self.job, self.now):
            for uid in list(self.outside):
                self.report(self.node(uid))

    def wait_for_wake(self) -> None:
        at = wakes_at(self.job)
        if at is not None:
            self.wait(at - self.now)

    # ------------------------------------------------------------------------------- healthy nodes

    def connected(self) -> Iterable[FakeNode]:
        return [node for node in self.nodes if not node.exited and not node.cut_off]

    def exchange(self, times: int = 6) -> None:
        """Let all connected nodes receive their desired state, change to it, and report. No time passes.

        Six times are enough for a broken round to become the next one. Running workers keep running.
        """
        for _ in range(times):
            for node in self.connected():
                self.act(node)

    def act(self, node: FakeNode, *, reports: bool = True) -> None:
        node.inbox.clear()
        if self.job_or_none is not None and node.uid in self.reported_at:
            self.send(node)
        if (
            node.worker_group is not None
            and node.worker_group.phase is WorkerGroupPhase.STARTING
            and node.in_active_round
        ):
            node.start()
        node.stop_as_agreed()
        if node.alive and (node.worker_group is None or node.worker_group.phase not in LIVE):
            node.stopped()
        if reports and not node.refused:
            for report in [*node.outbox, node.state(self.now)]:  # a node that exits sends a last report
                self.deliver(report)
        node.outbox.clear()
        if node.exited and self.job_or_none is not None:
            self.break_stream(node)

    def run(self, *names: str, **spec: object) -> list[FakeNode]:
        """Start these nodes, and let the first round run."""
        new = self.join(*names, **spec)
        if self.job.running is None:
            self.wait(self.spec.timing.last_call_s)
        self.exchange(2)
        return new


def failure(rank: int = 0, exit_code: int = 1, **more: object) -> Failure:
    return Failure(rank=rank, exit_code=exit_code, **more)  # type: ignore[arg-type]


__all__ = ["DaemonMessage", "FakeNode", "Grow", "JobSim", "failure", "job_spec"]
