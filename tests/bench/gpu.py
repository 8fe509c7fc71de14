"""What health checks add to a restart, and what node multiples and segments add to a round."""

from __future__ import annotations

import gc
import os
import signal
import time
from collections.abc import Callable

from msgspec.structs import replace

from rendezvousd.common.model import JobUid, RoundUid
from rendezvousd.core.events import NodeLost, NodeReported
from rendezvousd.core.identity.founding import found
from rendezvousd.core.machine import step
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import NodeReport, NodeSpec, NodeUid, Offer
from rendezvousd.core.settings import Limits
from tests.bench.harness import BenchFailed, command_path, scenario
from tests.bench.report import Case
from tests.cuda.host import Host

GPUS = 8
KILLS = 10  # in each repetition
BOUND_S = 30.0
NODES, RACK = 10_000, 18
SHAPES = {"no shape": {}, "multiple of 8": {"node_multiple": 8}, "segments of 16": {"segment_size": 16}}


def health(repeat: int) -> list[Case]:
    """Kill a worker of two launchers in turns. The workers are shells, so that their own start hides little."""
    case = Case(
        f"worker SIGKILL -> all workers run again, 1 node x {GPUS} stand-in GPUs", "ms", 1e3 * BOUND_S, peer="off"
    )
    with scenario() as scene:
        logs = {mode: scene.folder / f"starts-{mode}" for mode in ("off", "on")}
        for mode, log in logs.items():
            log.touch()
            variables = [f"{name}={value}" for name, value in Host(scene.folder, mode).env.items()]
            options = [f"--nproc-per-node={GPUS}", "--max-restarts=9999", "--rdzv-conf=short_rounds_max=9999"]
            worker = ["--no-python", "sh", "-c", f"echo $$ >> {log}; exec sleep 9999"]
            scene.launch(
                mode, ["env", *variables, command_path("rdzvrun"), *options, f"--health-checks={mode}", *worker]
            )

        def started(mode: str, count: int) -> int:
            """Wait for this many starts, and return the pid of the last one."""
            until = time.monotonic() + BOUND_S
            while len(pids := logs[mode].read_text().split()) < count:
                if time.monotonic() > until:
                    raise BenchFailed(f"the workers did not start\n{scene.log_tails()}")
                time.sleep(0.001)
            return int(pids[-1])

        for mode in logs:
            started(mode, GPUS)
        for number in range(1, 1 + repeat * KILLS):
            for mode in logs:
                pid = started(mode, number * GPUS)
                time.sleep(0.2)  # both launchers are idle again
                began_at = time.monotonic()
                os.kill(pid, signal.SIGKILL)
                started(mode, (number + 1) * GPUS)
                case.add(mode, 1e3 * (time.monotonic() - began_at))
    return [case]


def shape(repeat: int) -> list[Case]:
    """Measure the daemon's core alone. In a daemon, messages and streams add the same time to each side."""
    case = Case(f"CPU of the core for a round of {NODES:,} nodes after a loss", "s", BOUND_S, peer="no shape")
    for _ in range(repeat):
        for side, options in SHAPES.items():
            case.add(side, _round_s(JobSpec(min_nodes=8_000, max_nodes=NODES, **options)))
    return [case]


def _round_s(spec: JobSpec) -> float:
    limits = Limits(nodes_per_job=2 * NODES)
    reports = [
        NodeReport(uid=NodeUid(f"u{at}"), name=f"n{at}", job_spec=spec, spec=NodeSpec(topology=f"rack{at // RACK}"))
        for at in range(NODES)
    ]

    def offers(after: RoundUid) -> list[NodeReported]:
        return [
            NodeReported(replace(it, offer=Offer(offer_id=it.uid + after, after=after, address=it.name, port=1)))
            for it in reports
        ]

    job = found("bench", reports[0], uid=JobUid("job"), seed="seed", now=0.0)
    for event in offers(RoundUid("")):
        job = step(job, event, 0.0, limits)
    job = step(job, event, 60.0, limits)
    events = [NodeLost(uid=reports[0].uid, silent_s=1.0, why="lost"), *offers(job.watermark.round_uid)[1:]]
    gc.collect()
    gc.disable()  # a collection would fall on one side by chance
    began_at = time.process_time()
    for event in [events[0], *reversed(events[1:])]:
        job = step(job, event, 61.0, limits)
    spent_s = time.process_time() - began_at
    gc.enable()
    if job.running is None or job.running.number != 2:
        raise BenchFailed("no second round has formed")
    return spent_s


BENCHES: dict[str, Callable[[int], list[Case]]] = {"health": health, "shape": shape}
