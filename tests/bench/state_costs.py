"""What `rdzv.State` costs in each step and in a recovery, and when recovery inside the process pays."""

import json
import subprocess
from pathlib import Path

from tests.bench import real_scripts
from tests.bench.harness import BenchFailed, command_path, scenario, sigkill
from tests.bench.report import Case
from tests.bench.sides import Ours

WORKER = Path(__file__).with_name("state_worker.py")
WORKLOAD = str(Path(__file__).with_name("workloads") / "with_rounds.py")
BOUND_S = 180.0
STEP_MS = 200


def _run(what, workers):
    with scenario() as scene:
        result = scene.folder / "result"
        options = ["--standalone", f"--nproc-per-node={workers}", "--recovery=inprocess", "--max-restarts=1"]
        command = [command_path("rdzvrun"), *options, "--preload=torch._dynamo", str(WORKER), what, str(result)]
        try:
            code = scene.launch("rdzvrun", command).wait(BOUND_S)
        except subprocess.TimeoutExpired:
            code = None
        if code != 0:
            raise BenchFailed(f"the workers did not finish\n{scene.log_tails()}")
        return [json.loads(line) for line in result.read_text().splitlines()]


def step(repeat):
    """Measure all that `world.step()` adds, with its exchange."""
    peer = f"a {STEP_MS} ms step"
    case = Case("world.step() with a state of 500 MB and per-rank values, 2 workers", "ms", 1000 * BOUND_S, peer=peer)
    first = Case("the mean of the first 200 steps, of which eight compare elements", "ms", 1000 * BOUND_S)
    later = Case("the mean of the next 300, of which one does", "ms", 1000 * BOUND_S)
    case.add(peer, STEP_MS)
    for _ in range(repeat):
        for what in ("constant buffers", "EMA object", "AveragedModel"):
            [found] = _run(what, 2)
            case.add(what, found["step"])
            first.add(what, found["first"])
            later.add(what, found["later"])
    return [case, first, later]


def transfer(repeat):
    """Compare the whole of a recovery's sharing with one message of the same size."""
    took = Case("a state of 500 MB in 1,200 tensors reaches one new worker of 3", "s", BOUND_S, peer="one tensor")
    memory = Case("peak memory meanwhile, beyond the state itself", "MB", 1e6, peer="the state")
    memory.add("the state", 500)
    for _ in range(repeat):
        ranks = {it["rank"]: it for it in _run("transfer", 3)}
        took.add("one tensor", ranks[2]["flat"])
        took.add("one tensor, without page faults", ranks[2]["used"])
        took.add("rdzv.State", ranks[2]["seconds"])
        for rank, role in enumerate(("sender", "other survivor", "receiver")):
            memory.add(role, ranks[rank]["extra_mb"])
    return [took, memory]


def pays(repeat, models=("digits", "gpt2", "compiled-gpt2")):
    """Kill a worker, and then a node that is not replaced, under both kinds of recovery."""
    cases = []
    for model in models:
        worker = Case(f"{model}, 2 nodes x 1 worker: worker SIGKILL -> first step", "s", BOUND_S, peer="process")
        node = Case(f"{model}: launcher SIGKILL -> first step of the other node", "s", BOUND_S, peer="process")
        cases += [worker, node]
        print(model, flush=True)
        # A new job for each kill, because the daemon delays the restarts of one that fails again and again.
        for recovery in ("process", "inprocess") * repeat:
            side = Ours(name=recovery, worker=(WORKLOAD, model), options=(f"--recovery={recovery}",))
            with scenario() as scene:
                side.prepare(scene)
                launchers = [side.node(scene, index, "1:2") for index in range(2)]
                scene.need_world(2, 0.0)
                real_scripts.settle(side, nodes=2)
                killed_at = sigkill(max(scene.events(), key=lambda event: (event.rank, event.t)).pid)
                worker.add(recovery, scene.need_world(2, killed_at) - killed_at)
                killed_at = sigkill(launchers[1].pid)
                node.add(recovery, scene.need_world(1, killed_at) - killed_at)
    return cases


BENCHES = {"state_step": step, "state_transfer": transfer, "in_process_real": pays}
