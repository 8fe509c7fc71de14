"""Thousands of simulated nodes in one process, on real streams over a few connections.

    python -m tests.bench.swarm daemon|echo PORT SERVER_PID NODES IDLE_S HTTP_PORT

With a token in the environment, each node has its own connection, as a launcher has.

Reads a `Recording` of recording.py from stdin, and prints `Figures` as one JSON object. Each node sends the recorded
reports with its own name and seat. The echo server gets a survivor's reports, and its nodes only count the echoes.

The load must cost less CPU than the server under test. Therefore the streams are our own (tests/bench/streams.py), some
bytes are serialised by hand, and a heartbeat is the last message with another sequence number in its last 8 bytes.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import heapq
import json
import resource
import ssl
import struct
import subprocess
import sys
import time
from collections import Counter
from dataclasses import asdict, dataclass
from typing import Any

import msgspec
import psutil
import uvloop

from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint
from rdzv.node.agent.urgency import victim_wait_s
from rendezvousd.common import aio
from rendezvousd.common.releases import RESCUE_WIRE
from rendezvousd.common.token_lines import digest_in
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench.harness import BenchFailed
from tests.bench.recording import WORKERS, Recording, Stage, restart_of
from tests.bench.streams import Http2Connection, connect

CONNECTIONS = 16
METHOD = "/rendezvousd.v1.Rendezvous/Join"
SEQ_TAG = bytes.fromhex("f901")  # field 31, fixed64
SEQ = struct.Struct("<Q")
TICK_S = 0.001  # the pacer runs this often, so that heartbeats arrive one by one, like those of a thousand launchers
PHASE_BOUND_S = 120.0
OPEN_AT_ONCE = 50  # streams; the open ones send heartbeats between these portions


@dataclass
class Figures:
    """The results of one run. CPU is the server's, user and system. Messages are per node."""

    connect_s: float = 0.0  # until all connections are open
    connect_cpu_us: float = 0.0  # per node
    first_s: float = 0.0  # first message sent -> every node has its assignment (echo: its echoes)
    stop_received_s: float = 0.0  # a node reports a failure -> every node has received the request to stop
    next_s: float = 0.0  # the same -> every node has its next assignment (echo: its echoes)
    first_cpu_us: float = 0.0  # per node, until the daemon has replied to every node's first heartbeat in the round
    next_cpu_us: float = 0.0
    reports: float = 0.0  # of a survivor in the restart, outside of heartbeats
    reports_kb: float = 0.0
    first_up: float = 0.0
    first_down: float = 0.0
    next_up: float = 0.0
    next_down: float = 0.0
    view_s: float = 0.0  # GetJob, which shows all nodes
    view_mb: float = 0.0
    rss_mb: float = 0.0  # the server's, at the end
    idle_percent: float = 0.0  # of one core
    idle_up_per_s: float = 0.0  # heartbeats a second meanwhile
    watched_percent: float = 0.0  # the same as idle_percent, while tests.bench.watchers runs
    swarm_cpu_s: float = (
        0.0  # our own CPU for both rounds: if it is near the times above, the load generator was the bottleneck
    )


class Milestones:
    """Counts which nodes have reached a point, and wakes its waiters when all have."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._reached: Counter[str] = Counter()
        self._awaited: dict[str, asyncio.Event] = {}

    def reach(self, milestone: str) -> None:
        """Count one more node."""
        self._reached[milestone] += 1
        if self._reached[milestone] >= self._count:
            self._event(milestone).set()

    async def wait(self, milestone: str) -> float:
        """Return the instant (perf_counter, s) at which all nodes were there. Raises BenchFailed after
        PHASE_BOUND_S."""
        try:
            async with aio.timeout(PHASE_BOUND_S):
                await self._event(milestone).wait()
        except TimeoutError:
            counted = f"{self._reached[milestone]} of {self._count}"
            raise BenchFailed(f"{milestone}: {counted} nodes after {PHASE_BOUND_S:.0f} s") from None
        return time.perf_counter()

    def _event(self, milestone: str) -> asyncio.Event:
        return self._awaited.setdefault(milestone, asyncio.Event())


class Swarm:
    """The state that all nodes share."""

    def __init__(self, nodes: int) -> None:
        self.size = nodes
        self.milestones = Milestones(nodes)
        self.up = 0  # messages sent by all nodes
        self.down = 0
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()  # or not: not part of the result

    def fail(self, why: str) -> None:
        """Note an error, which ends the run."""
        if not self.failed.done():
            self.failed.set_exception(BenchFailed(why))


class SwarmStream:
    """One node's stream. Subclasses define its messages."""

    body: bytes  # the message, without its sequence number
    heartbeat_s = 1.0  # the last interval that it received
    replied_to = False  # no heartbeat is due before the first message

    def __init__(self, swarm: Swarm, index: int) -> None:
        self.swarm = swarm
        self.index = index
        self.seq = 0
        self.spoke_at = 0.0
        self._connection: Http2Connection | None = None
        self._stream = 0

    def live(self, connection: Http2Connection) -> None:
        """Open the stream. It should not end."""
        self._connection, self._stream = connection, connection.open(METHOD, self._on_message, self._on_end)
        self.send_state()

    def send_state(self) -> None:
        """Send the current message with the next sequence number."""
        assert self._connection is not None
        self.seq += 1
        self.swarm.up += 1
        self.spoke_at = time.monotonic()
        self._connection.send(self._stream, self.body + SEQ_TAG + SEQ.pack(self.seq))

    def _on_message(self, message: bytes) -> None:
        self.swarm.down += 1
        self.received(message)

    def _on_end(self, why: str) -> None:
        self.swarm.fail(f"node {self.index}: the stream ended: {why}")

    def beats_at(self) -> float:
        """Return when it must send next."""
        return self.spoke_at + self.heartbeat_s

    def received(self, message: bytes) -> None:
        """Receive a message, and send what follows from it."""
        raise NotImplementedError


class EchoNode(SwarmStream):
    """Sends the messages of a node, and counts the echoes."""

    def __init__(self, swarm: Swarm, index: int, stages: dict[str, Stage]) -> None:
        super().__init__(swarm, index)
        self._stages = stages
        self._awaited = (1, "echo 0")  # a seq, and its milestone
        self.body = stages["joins"].heartbeat + first_fields(swarm.size, index)
        self.heartbeat_s, self.replied_to = max(1.0, swarm.size / 1_000), True  # as the daemon sends it to its nodes

    def play(self, number: int) -> None:
        """Send what a node sends until this round trains, and one heartbeat."""
        last = self._stages[f"round {number}"]
        for message in (*(last.reports if number == 1 else restart_of(self._stages)), last.heartbeat):
            self.body = message
            self.send_state()
        self._awaited = (self.seq, f"echo {number}")

    def received(self, message: bytes) -> None:
        seq, milestone = self._awaited
        if message.endswith(SEQ.pack(seq)):
            self.swarm.milestones.reach(milestone)


@dataclass(frozen=True)
class Template:
    """A recorded report without the fields that differ between nodes or runs."""

    data: bytes
    has_offer: bool
    has_tally: bool


@functools.cache
def template(recorded: bytes) -> Template:
    report = pb.NodeReport.FromString(recorded)
    for name in ("run_id", "node_uid", "node_name", "observed", "watermark", "lease_ms", "seq"):
        report.ClearField(name)
    if report.HasField("worker_group"):
        report.worker_group.ClearField("assignment")
    return Template(report.SerializeToString(), report.HasField("offer"), report.HasField("tally"))


class SwarmNode(SwarmStream):
    """Sends each recorded stage when the daemon's reply calls for it.

    Concatenated protobuf messages merge, so a report is its template with this node's parts behind it.
    """

    def __init__(self, swarm: Swarm, index: int, stages: dict[str, Stage]) -> None:
        super().__init__(swarm, index)
        self._stages = stages
        self._stage = "joins"
        self._identity = identity(index).SerializeToString()
        self._seat = pb.Assigned()
        self._of_seat = b""
        self._of_offer = self._offer()
        self._of_tally = b""
        self._of_reply = b""  # observed revision, watermark and lease
        self._applied = (-1, 0)  # revision and lease
        self._answer_due = 0  # the seq of the first heartbeat in a round, until there is a reply
        self.body = self._filled(stages["joins"].heartbeat) + first_fields(swarm.size, index)

    def received(self, message: bytes) -> None:
        desired = pb.DesiredState.FromString(message)
        self.heartbeat_s, self.replied_to = desired.heartbeat_ms / 1_000, True
        if desired.HasField("ended") or desired.HasField("removed"):
            self.swarm.fail(f"node {self.index} was sent away: {desired.explain or desired}")
        if self._answer_due and desired.ack_seq >= self._answer_due:
            self._answer_due = 0
            self.swarm.milestones.reach(f"running in round {self._seat.round}")
        if (desired.revision, desired.lease_ms) != self._applied:
            self._applied = (desired.revision, desired.lease_ms)
            observed = pb.Observed(term=desired.term, revision=desired.revision)
            reply = pb.NodeReport(observed=observed, watermark=desired.watermark, lease_ms=desired.lease_ms)
            self._of_reply = reply.SerializeToString()
            self.body = self._filled(self._stages[self._stage].heartbeat)
        self._follow(desired)

    def play(self, stage: str) -> None:
        """Send the reports of a stage."""
        self._stage = stage
        for report in self._stages[stage].reports:
            self.body = self._filled(report)
            self.send_state()
        self.body = self._filled(self._stages[stage].heartbeat)

    def fail(self) -> None:
        """Lose the peers. A launcher that does not report this at once does so after its wait."""
        self.play("fails")
        if not self._stages["fails"].reports:
            asyncio.get_running_loop().call_later(victim_wait_s(self.swarm.size), self._report_failure, self.seq)

    def _report_failure(self, seq_at_failure: int) -> None:
        if self.seq == seq_at_failure:
            self.send_state()

    def _follow(self, desired: pb.DesiredState) -> None:
        plan = desired.work.rescue
        if desired.HasField("assigned") and desired.assigned.round_uid != self._seat.round_uid:
            self._start(desired.assigned)
        elif self._stage == "fails" and not desired.active_round_uid:
            self.swarm.milestones.reach("asked to stop round 1")
            self.play("holds")
        elif self._stage in ("holds", "writes") and plan.outcome:
            self.play("offers")
        elif self._stage == "holds" and plan.writer_uid and "writes" in self._stages:
            self.play("writes")

    def _start(self, seat: pb.Assigned) -> None:
        self._seat = seat
        self._of_seat = pb.NodeReport(worker_group=pb.WorkerGroupStatus(assignment=seat)).SerializeToString()
        self._of_tally = pb.NodeReport(tally=pb.Tally(round_uid=seat.round_uid)).SerializeToString()
        self._of_offer = self._offer()
        self.play(f"round {seat.round}")
        self._answer_due = self.seq + 1
        self.swarm.milestones.reach(f"assigned to round {seat.round}")

    def _offer(self) -> bytes:
        offer = pb.Offer(offer_id=f"{self.index}-{self._seat.round}", after_round_uid=self._seat.round_uid)
        return pb.NodeReport(offer=offer).SerializeToString()

    def _filled(self, recorded: bytes) -> bytes:
        found = template(recorded)
        offer = self._of_offer if found.has_offer else b""
        tally = self._of_tally if found.has_tally else b""
        return b"".join((found.data, self._identity, self._of_seat, offer, tally, self._of_reply))


def identity(index: int) -> pb.NodeReport:
    return pb.NodeReport(run_id="swarm", node_uid=f"uid-{index:06}", node_name=f"sim-{index:06}", stream_no=1)


def first_fields(nodes: int, index: int) -> bytes:
    """Return what only the first message has: a job that starts when all nodes are there."""
    spec = pb.Spec(min_nodes=nodes, max_nodes=nodes, max_restarts=100, slots=WORKERS, role="default")
    spec.MergeFrom(pb.Spec(stop_grace_ms=30_000, rescue_wire=RESCUE_WIRE))
    return pb.NodeReport(uptime_ms=1_000, spec=spec, paths=pb.Paths(key=f"{index:016}")).SerializeToString()


class ServerProcess:
    """The process under load, as seen from outside."""

    def __init__(self, pid: int) -> None:
        self._process = psutil.Process(pid)

    def cpu_s(self) -> float:
        """Return the CPU seconds used so far, user and system."""
        times = self._process.cpu_times()
        return float(times.user + times.system)

    def rss_mb(self) -> float:
        """Return the resident memory in 10^6 bytes."""
        return float(self._process.memory_info().rss / 1e6)


class Meter:
    """Measures the server's CPU and the messages, per node."""

    def __init__(self, swarm: Swarm, server: ServerProcess) -> None:
        self._swarm, self._server = swarm, server
        self._last = self._look()

    def read(self) -> tuple[float, float, float]:
        """Return microseconds of CPU, messages up and messages down since the last call."""
        before, self._last = self._last, self._look()
        return self._between(before, self._last)

    def _between(self, before: tuple[float, ...], after: tuple[float, ...]) -> tuple[float, float, float]:
        cpu_s, up, down = (now - then for now, then in zip(after, before, strict=True))
        size = self._swarm.size
        return cpu_s * 1e6 / size, up / size, down / size

    def _look(self) -> tuple[float, float, float]:
        return self._server.cpu_s(), self._swarm.up, self._swarm.down


async def keep_speaking(nodes: list[Any]) -> None:
    """Let every node send within its heartbeat interval, for ever."""
    beats = [(node.beats_at(), node.index) for node in nodes]
    heapq.heapify(beats)
    while True:
        await asyncio.sleep(TICK_S)
        now = time.monotonic()
        while beats[0][0] <= now:
            node = nodes[beats[0][1]]
            if node.replied_to and node.beats_at() <= now:
                node.send_state()
            heapq.heapreplace(beats, (max(node.beats_at(), now + TICK_S), node.index))


async def measure(kind: str, port: int, server: ServerProcess, size: int, idle_s: float, http_port: int = 0) -> Figures:
    """Open all streams, run both rounds, then idle. `http_port`: idle again while the job is watched; 0: do not."""
    swarm, figures = Swarm(size), Figures()
    recording = msgspec.json.decode(sys.stdin.buffer.read(), type=Recording)
    make = SwarmNode if kind == "daemon" else EchoNode
    nodes = [make(swarm, index, recording.survivor if index else recording.writer) for index in range(size)]
    figures.reports = len(restart_of(recording.survivor))
    figures.reports_kb = sum(map(len, restart_of(recording.survivor))) / 1000
    meter, began = Meter(swarm, server), time.perf_counter()
    connections = await open_connections(port, size)
    figures.connect_s, figures.connect_cpu_us = time.perf_counter() - began, meter.read()[0]
    gc.collect()
    gc.freeze()
    gc.disable()  # this process is short

    own_cpu_s = time.process_time()
    async with aio.TaskGroup() as group:
        group.create_task(until(swarm.failed))
        meter, began = Meter(swarm, server), time.perf_counter()
        tasks = [group.create_task(keep_speaking(nodes))] if kind == "daemon" else []
        for node in nodes:
            node.live(connections[node.index % len(connections)])
            if node.index % OPEN_AT_ONCE == 0:
                await asyncio.sleep(0)
        if kind == "daemon":
            await play_rounds(swarm, nodes, meter, figures, began)
        else:
            await play_echoes(swarm, nodes, meter, figures, began)
            tasks.append(group.create_task(keep_speaking(nodes)))
        figures.swarm_cpu_s = time.process_time() - own_cpu_s
        await idle(swarm, server, figures, idle_s)
        if kind == "daemon":
            await view(port, identity(0).run_id, figures)
        if http_port:
            await watched(port, http_port, server, figures, idle_s)
        for task in tasks:
            task.cancel()
        swarm.failed.cancel()
    for connection in connections:
        connection.close()
    return figures


async def open_connections(port: int, size: int) -> list[Http2Connection]:
    """Connect, OPEN_AT_ONCE nodes at a time. If the token has a digest, each node first fetches the certificate."""
    token, tls = credentials.token(), None
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    if digest_in(token):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        tls.set_alpn_protocols(["h2"])
    turns = asyncio.Semaphore(OPEN_AT_ONCE)

    async def open_one() -> Http2Connection:
        async with turns:
            if tls is not None:
                (await asyncio.open_connection("127.0.0.1", port, ssl=tls))[1].transport.abort()
            return await connect("127.0.0.1", port, token, tls)

    return await asyncio.gather(*(open_one() for _ in range(size if token else CONNECTIONS)))


async def until(failed: asyncio.Future[None]) -> None:
    """Wait for an error, and raise it."""
    await failed


async def play_rounds(swarm: Swarm, nodes: list[Any], meter: Meter, figures: Figures, began: float) -> None:
    """Let all nodes get an assignment. Then a worker dies, its step is rescued, and all get another assignment."""
    figures.first_s = await swarm.milestones.wait("assigned to round 1") - began
    await swarm.milestones.wait("running in round 1")
    figures.first_cpu_us, figures.first_up, figures.first_down = meter.read()
    began = time.perf_counter()
    for node in nodes:
        node.fail()
    figures.stop_received_s = await swarm.milestones.wait("asked to stop round 1") - began
    figures.next_s = await swarm.milestones.wait("assigned to round 2") - began
    await swarm.milestones.wait("running in round 2")
    figures.next_cpu_us, figures.next_up, figures.next_down = meter.read()


async def play_echoes(swarm: Swarm, nodes: list[Any], meter: Meter, figures: Figures, began: float) -> None:
    """Let all nodes receive the echoes of their first round, and then those of a restart."""
    await swarm.milestones.wait("echo 0")
    for node in nodes:
        node.play(1)
    figures.first_s = await swarm.milestones.wait("echo 1") - began
    figures.first_cpu_us, figures.first_up, figures.first_down = meter.read()
    began = time.perf_counter()
    for node in nodes:
        node.play(2)
    figures.next_s = await swarm.milestones.wait("echo 2") - began
    figures.next_cpu_us, figures.next_up, figures.next_down = meter.read()


async def idle(swarm: Swarm, server: ServerProcess, figures: Figures, idle_s: float) -> None:
    """Measure with heartbeats only."""
    await asyncio.sleep(min(idle_s, 2.0))  # until the effects of the rounds have ended
    up, cpu_s, began = swarm.up, server.cpu_s(), time.perf_counter()
    await asyncio.sleep(idle_s)
    seconds = max(time.perf_counter() - began, 1e-9)
    figures.idle_percent = (server.cpu_s() - cpu_s) / seconds * 100
    figures.idle_up_per_s = (swarm.up - up) / seconds
    figures.rss_mb = server.rss_mb()


async def watched(port: int, http_port: int, server: ServerProcess, figures: Figures, idle_s: float) -> None:
    """Measure while people watch the job."""
    command = [sys.executable, "-m", "tests.bench.watchers", str(port), str(http_port)]
    watchers = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert watchers.stdin is not None
    assert watchers.stdout is not None
    try:
        async with aio.timeout(PHASE_BOUND_S):
            if not await watchers.stdout.readline():
                raise BenchFailed("the watchers have ended")
        await asyncio.sleep(min(idle_s, 2.0))
        cpu_s, began = server.cpu_s(), time.perf_counter()
        await asyncio.sleep(idle_s)
        figures.watched_percent = (server.cpu_s() - cpu_s) / (time.perf_counter() - began) * 100
    finally:
        watchers.stdin.close()
        await watchers.wait()


async def view(port: int, run_id: str, figures: Figures) -> None:
    """Measure the view of the whole job that operators read."""
    options = (("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0))
    async with await credentials.aio_channel(Endpoint("127.0.0.1", port), options) as channel:
        await channel.channel_ready()
        began = time.perf_counter()
        request = pb.GetJobRequest(run_id=run_id).SerializeToString()
        data: bytes = await channel.unary_unary("/rendezvousd.v1.Operator/GetJob")(
            request, metadata=credentials.metadata()
        )
        figures.view_s, figures.view_mb = time.perf_counter() - began, len(data) / 1e6


def main() -> None:
    """Measure, print, and exit."""
    kind, port, pid, size, idle_s, http_port = sys.argv[1:]
    try:
        server = ServerProcess(int(pid))
        figures = uvloop.run(measure(kind, int(port), server, int(size), float(idle_s), int(http_port)))
    except (BenchFailed, OSError, aio.BaseExceptionGroup) as failures:
        first, *others = aio.leaves(failures)
        if not isinstance(first, BenchFailed | OSError):
            raise
        sys.exit(f"swarm: {first!r} (and {len(others)} more)")
    print(json.dumps(asdict(figures)))


if __name__ == "__main__":
    main()
