"""How long the survivors of three nodes pause if a worker dies whose set-up is long."""

from __future__ import annotations

import itertools
import statistics
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.bench.harness import BenchFailed, Scenario, scenario, sigkill, start_server, wait_for
from tests.bench.report import Case
from tests.bench.sides import Ours, Torchrun
from tests.support.ports import free_port

WORKER = str(Path(__file__).with_name("set_up_worker.py"))
NODES, STEPS = 3, 20  # all nodes make this many steps before the kill, and after it
BOUND_S = 90.0
PAUSE_STEPS = 2  # a longer time between two steps has a pause
# Milliseconds that the Lighthouse waits for a missing group: longer than it needs to notice a death, and two steps.
JOIN_MS = {"torchft": 10_000, "torchft, 100 ms": 100}

Step = tuple[float, int, int]  # its end, its process, and the size of its world


def run(repeat: int, set_up_s: float, torchft: Path | None) -> list[Case]:
    """Measure each side. `torchft`: the folder into which pip has installed it. Raises BenchFailed."""
    title = f"worker SIGKILL, {set_up_s:g} s of set-up -> the survivors' whole pause"
    sides: dict[str, Callable[[Scenario], None]] = {"ours": _ours, "torchrun": _torchrun}
    if torchft is not None:
        if not (torchft / "torchft").is_dir():
            raise BenchFailed(f"{torchft} has no torchft: pip install --no-deps --target {torchft} torchft")
        sides |= {name: partial(_torchft, torchft.resolve(), join_ms) for name, join_ms in JOIN_MS.items()}
    print(title, flush=True)
    case = Case(title, "s", BOUND_S + set_up_s)
    for _, (name, start) in itertools.product(range(repeat), sides.items()):
        with scenario() as scene:
            start(scene)
            case.add(name, _pause_s(scene, set_up_s))
    return [case]


def _ours(scene: Scenario) -> None:
    side = Ours(worker=(WORKER, "rounds", str(scene.folder)), has_events=False)
    side.options = ("--recovery=inprocess", "--late-seats")
    side.prepare(scene)
    for index in range(NODES):
        side.env = {"BENCH_NODE": str(index)}
        side.node(scene, index, f"2:{NODES}")


def _torchrun(scene: Scenario) -> None:
    side = Torchrun(worker=(WORKER, "checkpoints", str(scene.folder)), has_events=False)
    for index in range(NODES):
        side.env = {"BENCH_NODE": str(index)}
        side.node(scene, index, f"2:{NODES}")


def _torchft(folder: Path, join_ms: int, scene: Scenario) -> None:
    """Each node is a replica group under its own torchrun."""
    port = free_port()
    code = f"import sys; sys.path.insert(0, {str(folder)!r}); import torchft._torchft as it; it.lighthouse_main()"
    options = (f"--bind=127.0.0.1:{port}", "--min_replicas=2", "--quorum_tick_ms=100", f"--join_timeout_ms={join_ms}")
    (script := scene.folder / "lighthouse.py").write_text(code)
    start_server(scene, "lighthouse", [sys.executable, str(script), *options], port)
    side = Torchrun(worker=(WORKER, "torchft", str(scene.folder)), has_events=False)
    env = {"BENCH_TORCHFT": str(folder), "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}"}
    env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "0"  # the manager needs the agent's store
    for index in range(NODES):
        side.env = {**env, "BENCH_NODE": str(index)}
        side.standalone(scene, 1)


def _pause_s(scene: Scenario, set_up_s: float) -> float | None:
    """Return the sum of the first node's pauses, from the kill until all train again. None: they never do."""
    if (before := _whole(scene, 0, BOUND_S)) is None:
        raise BenchFailed(f"{NODES} nodes do not train within {BOUND_S:g} s\n{scene.log_tails()}")
    (scene.folder / "set-up").write_text(str(set_up_s))
    killed_at = sigkill(before[-1][1])
    if _whole(scene, killed_at + set_up_s, BOUND_S + set_up_s) is None:
        print(scene.log_tails(), file=sys.stderr)
        return None
    step_s = statistics.median(b[0] - a[0] for a, b in itertools.pairwise(before))
    gaps = [b[0] - a[0] for a, b in itertools.pairwise(_steps(scene, 0)) if b[0] > killed_at]
    return sum(it - step_s for it in gaps if it > PAUSE_STEPS * step_s)


def _whole(scene: Scenario, since: float, bound_s: float) -> list[Step] | None:
    """Wait until the last node has made STEPS steps with all others, and return them."""

    def look() -> list[Step] | None:
        steps = [it for it in _steps(scene, NODES - 1) if it[0] > since and it[2] == NODES]
        return steps if len(steps) >= STEPS else None

    return wait_for(look, bound_s)


def _steps(scene: Scenario, node: int) -> list[Step]:
    file = scene.folder / f"{node}.steps"
    rows = map(str.split, (file.read_text() if file.exists() else "").split("\n")[:-1])
    return [(float(at), int(pid), int(size)) for at, pid, _, size in rows]
