"""Record what a launcher with `--rescue` and a health check sends in two rounds, for the nodes of swarm.py.

    python tests/bench/recording.py NODES

The agent and the session are real, and may be those of another release. The workers and the daemon's replies are
scripted. Prints a `Recording` as JSON.
"""

from __future__ import annotations

import copy
import sys
import time
from collections.abc import Iterable

import msgspec

from rdzv.node.agent import facts, orders
from rdzv.node.agent import step as agents
from rdzv.node.connection.convert import LauncherIdentity, desired_state
from rdzv.node.connection.session import Session
from rendezvousd.common.model import Tally
from rendezvousd.common.paths import Path, Paths
from rendezvousd.common.vitals import ReplicaSum
from rendezvousd.v1 import rendezvous_pb2 as pb

WORKERS = 8
STEP = 100
TRAINING = "/shared/out/.model.rescue/a5145bd126b0"
FRAME = '  File "/opt/venv/lib/python3.11/site-packages/torch/nn/parallel/distributed.py", line 1637, in forward\n'
TRACEBACK = f"Traceback (most recent call last):\n{FRAME * 17}RuntimeError: Connection closed by peer"


class Stage(msgspec.Struct):
    """What a node sends between two replies that it needs."""

    reports: list[bytes]  # at once
    heartbeat: bytes  # the next one


class Recording(msgspec.Struct):
    """The stages by name. A worker of the `writer` is killed, and another one of that node writes the rescue."""

    survivor: dict[str, Stage]
    writer: dict[str, Stage]


class ScriptedNode:
    """One launcher. With `in_bursts`, the facts of its workers arrive together, so that one report has them all."""

    def __init__(self, *, in_bursts: bool = True, nodes: int = 2) -> None:
        self._nodes = nodes
        self._in_bursts = in_bursts
        self._reports: list[bytes] = []
        self._is_due = False
        self._revision = 0
        self._round = 0
        config = agents.Config(
            node_uid="n",
            endpoints="",
            rescue=True,
            watches_work=True,
            has_health_command=True,
            waits_for_first_failure=True,
            nproc_per_node=WORKERS,
        )
        self.agent, _ = agents.begin(config, time.monotonic())
        self._session = Session(
            [],
            LauncherIdentity(run_id="swarm", node_uid="n", node_name="n", spec=pb.Spec(slots=WORKERS)),
            agents.report(self.agent),
            began_at=time.monotonic(),
            on_desired_state=lambda desired: self.apply(facts.DesiredStateReceived(desired_state=desired)),
            on_away=print,
            on_refused=print,
            tally=self._tally,
            local_addr="127.0.0.1",
        )

    def _tally(self) -> Tally | None:
        if not self.agent.rescue.has_advanced:
            return None
        return Tally(round_uid=self.round_uid, age_s=time.monotonic() % 1, span_s=0.0, worked_s=0.0)

    @property
    def round_uid(self) -> str:
        return f"r{self._round}"

    def apply(self, *burst: facts.Fact) -> None:
        """Apply facts, and send what the agent wants sent at once."""
        for fact in burst:
            self.agent, todo = agents.step(self.agent, fact, time.monotonic())
            for order in todo:
                if isinstance(order, orders.SendReport):
                    self._session.send(order.report, at_once=order.at_once)
                    self._is_due |= order.at_once
            if self._is_due and (fact is burst[-1] or not self._in_bursts):
                self._is_due = False
                self._reports.append(self._session._message())

    def end_stage(self) -> Stage:
        """Return the reports since the last call. The session does not count the heartbeat as sent."""
        session = copy.copy(self._session)
        session._tracebacks = copy.deepcopy(session._tracebacks)
        stage = Stage(self._reports, session._message())
        self._reports = []
        return stage

    def reply(self, message: pb.DesiredState) -> None:
        """Complete a reply of the daemon, and receive it."""
        self._revision += 1
        watermark = pb.JobWatermark(job_uid="j", round=self._round, round_uid=self.round_uid)
        message.MergeFrom(pb.DesiredState(term="t", revision=self._revision, lease_ms=5000, watermark=watermark))
        message.work.trainings.extend(self.agent.remembered.trainings)
        self._session._serve(desired_state(message, time.monotonic()))

    def news(self, word: str, number: int = 0, text: str = "", ranks: Iterable[int] = range(WORKERS)) -> None:
        """Let these workers send a message."""
        fields = {"round_uid": self.round_uid, "word": facts.RescueWord(word), "number": number, "text": text}
        self.apply(*(facts.RescueNews(local_rank=rank, **fields) for rank in ranks))

    def offer(self) -> None:
        self.apply(facts.StoreOpened(offer_id=self.agent.offer.offer_id, port=1))
        self.apply(facts.CommandChecked(number=self.agent.failures.gate.number, failure=""))

    def join(self) -> None:
        description = frozenset((f"package{number}", "2.10.0") for number in range(12))
        path = Path(library="gloo", interface="eth0", address="127.0.0.1", port=1)
        self.apply(facts.Surveyed(description, Paths(node_name="n", key="0" * 16, paths=(path,))))
        self.offer()

    def start(self, *, has_shards: bool = False) -> None:
        """Take a seat, start the workers, and let them make their first steps."""
        self._round += 1
        seat = pb.Assigned(round=self._round, round_uid=self.round_uid, group_rank=1, slots=WORKERS)
        seat.MergeFrom(pb.Assigned(group_size=self._nodes, world_size=self._nodes * WORKERS, max_restarts=100))
        self.reply(pb.DesiredState(assigned=seat, active_round_uid=self.round_uid))
        self.apply(facts.MasterReached(round_uid=self.round_uid))
        self.apply(facts.WorkersStarted(round_uid=self.round_uid))
        self.apply(facts.TrainingUsed(TRAINING, is_read_next=True))
        self.reply(pb.DesiredState(assigned=seat, active_round_uid=self.round_uid))
        if self._round > 1:
            self.news("resumes", 1, TRAINING)
        self.news("armed", text=TRAINING)
        if has_shards:
            self.news("sharded")
            self.news("copied")
        self.news("advanced")
        self.apply(facts.WorkersBegan(round_uid=self.round_uid, local_rank=0, after_step=STEP))
        self.apply(*(facts.Measured(self.round_uid, ReplicaSum(rank=rank, step=STEP)) for rank in range(WORKERS)))

    def kill(self, ranks: Iterable[int]) -> None:
        fields = {"round_uid": self.round_uid, "exit_code": 0, "signal": 9, "at": time.monotonic(), "step": STEP}
        self.apply(*(facts.WorkerEnded(local_rank=rank, **fields) for rank in ranks))

    def lose_peers(self, ranks: Iterable[int] = range(WORKERS)) -> None:
        fields = {"round_uid": self.round_uid, "text": TRACEBACK, "kind": ""}
        self.apply(*(facts.CollectiveFailed(local_rank=rank, **fields) for rank in ranks))

    def learn_of_break(self, **plan: object) -> None:
        """Receive the cause, with these fields of the RescuePlan."""
        cause = pb.BreakCause(kind=pb.WORKER_FAILED, text="rank 0 was killed", failure=pb.Failure(signal=9))
        work = pb.JobWork(can_rescue=True, rescue={"round_uid": self.round_uid, **plan})
        self.reply(pb.DesiredState(waiting={"reason": pb.GATHERING}, break_cause=cause, work=work))

    def stop(self) -> None:
        """End the workers, as the agent has ordered, and make the next offer."""
        self.kill(range(WORKERS))
        self.apply(facts.WorkersGone(round_uid=self.round_uid, step=STEP, reached=STEP))
        self.offer()


def record(*, writes: bool, in_bursts: bool = True, nodes: int = 2) -> dict[str, Stage]:
    """Return the stages of one node."""
    node = ScriptedNode(in_bursts=in_bursts, nodes=nodes)
    node.join()
    stages = {"joins": node.end_stage()}
    node.start()
    stages["round 1"] = node.end_stage()
    living = range(1, WORKERS) if writes else range(WORKERS)
    if writes:
        node.kill([0])
    node.lose_peers(living)
    stages["fails"] = node.end_stage()
    node.learn_of_break()
    node.news("holds", STEP + 1 if writes else STEP, ranks=living)
    stages["holds"] = node.end_stage()
    if writes:
        node.learn_of_break(writer_uid="n")
        node.news("writes", 1000, "rank 1 writes", ranks=[1])
        node.news("saved", STEP + 1, "rank 1 has rescued its step", ranks=[1])
        stages["writes"] = node.end_stage()
    node.learn_of_break(outcome="the step is rescued", saved=True)
    node.stop()
    stages["offers"] = node.end_stage()
    node.start()
    stages["round 2"] = node.end_stage()
    return stages


def restart_of(stages: dict[str, Stage]) -> list[bytes]:
    """Return the reports from the failure until the next round trains."""
    return [report for name, stage in stages.items() if name not in ("joins", "round 1") for report in stage.reports]


if __name__ == "__main__":
    size = int(sys.argv[1])
    recording = Recording(survivor=record(writes=False, nodes=size), writer=record(writes=True, nodes=size))
    print(msgspec.json.encode(recording).decode())
