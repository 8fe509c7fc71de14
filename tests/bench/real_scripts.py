"""Restarts of ordinary training scripts with default flags, and what the learning of their imports costs."""

import contextlib
import statistics
import time
from itertools import pairwise
from pathlib import Path

import psutil

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench.harness import BenchFailed, scenario, sigkill
from tests.bench.report import Case
from tests.bench.sides import Ours, Torchrun
from tests.support.e2e.harness import ask

WORKLOADS = {
    name: (str(Path(__file__).with_name("workloads") / f"with_{name}.py"),)
    for name in ("trainer", "sklearn", "lightning")
}
KILLS = 5
BOUND_S = 180.0
CALM_S = 4.0  # after this time a launcher has reported whether its zygote learns more
NO_LEARNING = "no learning"


def restarts(repeat):
    """Kill a worker of one job again and again. Ours has learned before the first kill."""
    cases = []
    for name, worker in WORKLOADS.items():
        restart = new_case(cases, f"real, {name}, 1 node x 2 workers: worker SIGKILL -> first step")
        learning = new_case(cases, f"real, {name}: first step -> learning is complete, without a free core")
        memory = new_case(cases, f"real, {name}: PSS of a worker of torchrun, and what learning adds to a node", "MB")
        for side in (Torchrun(worker=worker), Ours(worker=worker)):
            with scenario() as scene:
                first_step_at = start_job(side, scene, workers=2)
                before = node_mb(scene)
                if isinstance(side, Ours):
                    learning.add(side.name, wait_for_state(side, "learned") - first_step_at)
                settle(side)
                worker_mb = _mb(psutil.Process(scene.events()[-1].pid))
                memory.add(side.name, node_mb(scene) - before if isinstance(side, Ours) else worker_mb)
                for _ in range(max(repeat, KILLS)):
                    restart.add(side.name, kill_worker(scene))
                    settle(side)
                if isinstance(side, Ours):
                    memory.add("ours, restarted", node_mb(scene) - before)
    return cases


def cold(repeat):
    """Measure the first start, and a kill when the zygote has just begun to learn."""
    cases, worker = [], WORKLOADS["trainer"]
    start = new_case(cases, "cold, trainer: launch -> first step", peer=NO_LEARNING)
    early = new_case(cases, "cold, trainer: worker SIGKILL 3 s after the first step -> first step", peer=NO_LEARNING)
    for _ in range(repeat):
        for side in (Ours(name=NO_LEARNING, worker=worker, options=("--no-learn-imports",)), Ours(worker=worker)):
            with scenario() as scene:
                side.prepare(scene)
                began = time.time()
                side.node(scene, 0, "1", 2)
                start.add(side.name, scene.need_world(2, began) - began)
                time.sleep(3.0)
                early.add(side.name, kill_worker(scene))
    return cases


def steps(repeat):
    """Compare the steps of one worker while the zygote learns on another core with those afterwards."""
    cases = []
    case = new_case(cases, "steps, trainer, 1 worker: mean time of a step", "ms", peer="afterwards")
    for _ in range(repeat):
        with scenario() as scene:
            start_job(side := Ours(worker=WORKLOADS["trainer"]), scene, workers=1)
            began, ended = wait_for_state(side, "learning"), wait_for_state(side, "learned")
            time.sleep(ended - began)
            instants = [float(line) for line in (scene.folder / "steps").read_text().splitlines()[:-1]]
            for name, since, until in (("while it learns", began, ended), ("afterwards", ended, time.time())):
                case.add(name, 1000 * statistics.mean(b - a for a, b in pairwise(instants) if since < a < until))
    return cases


def spare(repeat):
    """Kill all processes of one of two nodes. A third one has waited, and has never run the script."""
    cases, worker = [], WORKLOADS["trainer"]
    case = new_case(cases, "spare, trainer, 2 nodes x 1 worker: a node dies -> first step with the spare")
    for side in (Torchrun(worker=worker), Ours(worker=worker)):
        with scenario() as scene:
            start_job(side, scene, workers=1, nodes=2)
            for index in range(2, 2 + repeat):
                victim = psutil.Process(scene.launchers[-1].pid)
                side.node(scene, index, "2")
                settle(side, nodes=3)
                others = victim.children(recursive=True) if side.orphans else []
                killed_at = sigkill(victim.pid)
                for process in others:
                    process.kill()
                formed_at = scene.wait_for_world(2, killed_at, BOUND_S)
                case.add(side.name, formed_at and formed_at - killed_at)
                if formed_at is None:
                    break
    return cases


def new_case(cases, title, unit="s", **more):
    cases.append(Case(title, unit, BOUND_S, **more))
    print(title, flush=True)
    return cases[-1]


def start_job(side, scene, *, workers, nodes=1):
    side.prepare(scene)
    for index in range(nodes):
        side.node(scene, index, str(nodes), workers)
    return scene.need_world(nodes * workers, 0.0)


def kill_worker(scene, size=2):
    """Kill the last rank. Return the seconds until all workers of the next round have begun."""
    killed_at = sigkill(max(scene.events(), key=lambda event: (event.rank, event.t)).pid)
    return scene.need_world(size, killed_at) - killed_at


def settle(side, nodes=1):
    if not isinstance(side, Ours):
        time.sleep(nodes**2)  # a spare needs some seconds to start
        return
    time.sleep(CALM_S)
    wait_for_state(side, "learned", nodes)
    time.sleep(1.0)


def wait_for_state(side, state, nodes=1):
    give_up_at = time.time() + BOUND_S
    while time.time() < give_up_at:
        found = startups(side)
        if [it.startup.learning for it in found] == [state] * nodes:
            return time.time()
        time.sleep(0.5)
    raise BenchFailed(f"the zygotes are not {state}: {found}")


def startups(side):
    return ask(f"127.0.0.1:{side.port}", "GetStartups", pb.GetJobRequest(run_id="bench"), pb.GetStartupsReply).nodes


def node_mb(scene):
    return _mb(psutil.Process(scene.launchers[0].pid))


def _mb(root):
    """Return the PSS of a process and all below it."""
    total = 0
    for process in (root, *root.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += process.memory_full_info().pss
    return total / 1e6


BENCHES = {"real": restarts, "cold": cold, "steps": steps, "spare": spare}
