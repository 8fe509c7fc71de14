"""Workers that hang, in real jobs: the right rank is named, and training goes on."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence

import pytest

from rdzv.operator.failures import ExitCode
from tests.support.e2e.harness import WORKERS, JobHarness
from tests.support.e2e.inprocess_jobs import ZYGOTE
from tests.support.slow import slow
from tests.support.wire.ctl import Rdzvctl

HANGER = "tests.support.e2e.workers.hanger"
TIMEOUT_S = 4
KINDS = ("sleep", "gil", "stop", "regex", "lock", "loader", "early", "other", "backward", "pipeline")
# Ways in which two workers wait for each other. No program can know which of them is wrong.
MUTUAL = ("early", "other")


def named(text: str) -> list[list[int]]:
    """Return the ranks that each round ended for."""
    causes = re.findall(r"round \d+ is over: (.* hang.*)", text)
    return [sorted(map(int, re.findall(r"rank (\d+) on", cause.partition(" hang")[0]))) for cause in causes]


def play(jobs: JobHarness, hangs: Sequence[tuple[str, int, int]], nodes: int, nproc: int) -> list[list[int]]:
    """Let a job hang in these ways, one after the other, and then succeed. Return the ranks that were named."""
    jobs.daemon()
    launchers = [
        jobs.launch(
            f"node-{number}",
            f"{nodes}",
            nproc=nproc,
            restarts=len(hangs),
            options=[f"--hang-timeout={TIMEOUT_S}", "--no-progress-restarts=0", "--start-method=zygote", "--module"],
            env={"CHECKPOINT_S": str(2 * TIMEOUT_S)},
            worker=[HANGER, *(f"{kind}:{culprit}:{step}" for kind, culprit, step in hangs)],
        )
        for number in range(nodes)
    ]
    for number in range(1, len(hangs) + 2):
        launchers[0].prints(rf"round {number} is over|job succeeded")  # each wait has a limit
    assert [launcher.ends() for launcher in launchers] == [0] * nodes
    return named(launchers[0].text())


@pytest.mark.smoke
@pytest.mark.parametrize(
    "hangs", [(("sleep", 3, 7), ("stop", 0, 12), ("pipeline", 1, 9)), slow((("gil", 2, 3), ("other", 1, 5)))]
)
def test_hang_the_rank_that_hangs_is_named_and_training_goes_on(
    jobs: JobHarness, hangs: Sequence[tuple[str, int, int]]
) -> None:
    """The last round has a declared checkpoint that takes longer than the limit: no alarm."""
    assert play(jobs, hangs, nodes=2, nproc=2) == [[rank] for _, rank, _ in hangs]


@pytest.mark.slow
def test_hang_of_two_workers(jobs: JobHarness) -> None:
    assert play(jobs, [("sleep", 1, 7), ("other", 0, 5)], nodes=1, nproc=2) == [[1], [0, 1]]


@pytest.mark.parametrize(
    ("start", "options"),
    [(ZYGOTE, ()), slow(("--start-method=exec",), ()), slow(ZYGOTE, ("--compile",))],
    ids=["zygote", "exec", "compiled"],
)
def test_a_hang_is_found_in_a_script_that_does_not_report(
    jobs: JobHarness, start: tuple[str, ...], options: tuple[str, ...]
) -> None:
    node = jobs.run(
        "a",
        "--nproc-per-node=2",
        *start,
        f"--hang-timeout={2 * TIMEOUT_S}",
        "--progress=optimizer",
        str(WORKERS / "unaware.py"),
        *options,
    )
    assert node.ends() != 0
    assert re.search(r"job failed: rank 1 on \S+ hangs at <module> \(unaware.py:\d+\)", node.text())
    of_workers = [line for line in node.text().splitlines() if not line.startswith("[rdzvrun] ")]
    assert not [line for line in of_workers if "torch._dynamo" in line], "torch.compile warns of the hook"


@pytest.mark.slow
@pytest.mark.parametrize("more", [(), ("compile",)])
def test_hang_a_slow_but_healthy_job_finishes(jobs, more):
    script = str(WORKERS / "slow_but_healthy.py")
    assert (
        jobs.run("a", "--nproc-per-node=2", "--start-method=zygote", "--hang-timeout=2", script, "2", *more).ends() == 0
    )


@pytest.mark.torch(False)
def test_hang_timeout_without_progress_is_explained(jobs: JobHarness) -> None:
    jobs.daemon()
    node = jobs.launch("a", options=["--hang-timeout=1", "--warn-after=1"])
    node.prints(r"no effect yet; no step was seen for 1 s; .* give --progress=output:REGEX")
    jobs.goes_on(jobs.world(1))
    jobs.order("finish")
    assert node.ends() == 0


@pytest.mark.torch(False)
def test_an_operator_sees_the_stacks_of_a_healthy_job(jobs: JobHarness) -> None:
    rdzvctl = Rdzvctl(jobs.daemon().endpoint)
    node = jobs.launch("a", nproc=2, worker=["-m", "tests.support.e2e.workers.reporter"])
    waiting = re.compile(r"ranks 0, 1\n  <module> \(.*/reporter.py:\d+\)\n(  .*\n)*")
    jobs.until(lambda: waiting.fullmatch(rdzvctl.run("stacks", "job").out), "both workers are past their imports")
    assert rdzvctl.run("stacks", "job", "1").out.startswith("rank 1 on a, pid ")
    assert rdzvctl.run("stacks", "job", "2").code == ExitCode.NOT_FOUND
    jobs.order("finish")
    assert node.ends() == 0
    sleeper = jobs.launch("b", run_id="other", options=["--no-python"], worker=["sleep", "1000"])
    sleeper.prints("round 1")
    refused = jobs.until(
        lambda: it if (it := rdzvctl.run("stacks", "other")).code == ExitCode.FAILED else None, "a refusal"
    )
    assert "no stack of rank 0 on b: " in refused.error


@pytest.mark.slow
@pytest.mark.timeout(3000)
@pytest.mark.parametrize("seed", range(2))
def test_hang_of_any_kind(jobs: JobHarness, seed: int) -> None:
    """Each kind occurs once with two workers, and once with four."""
    chance = random.Random(seed)
    nproc = 4 if seed else 2
    kinds = chance.sample(KINDS, len(KINDS))
    hangs = [(kind, chance.randrange(nproc), chance.randrange(1, 60)) for kind in kinds]
    expected = [[0, 1] if nproc == 2 and kind in MUTUAL else [culprit] for kind, culprit, _ in hangs]
    assert play(jobs, hangs, nodes=1, nproc=nproc) == expected


PAUSING_LOOP = """
import os, sys, time, torch, torch.distributed as dist, rdzv
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.Adam(model.parameters())
for _, step in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(30)):
    if step == 10 and dist.get_rank() == 1:
        for _ in range(14):
            time.sleep(10)
            if "writes" in sys.argv:
                with open(os.devnull, "w") as file:
                    file.write("a shard")
    optimizer.zero_grad()
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    time.sleep(0.2)
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("kind", "lines", "hung"),
    [
        ("writes", ["rank 1 has made no progress for .* s; it reads or writes data"], []),
        ("sleeps", ["round 2: ", "round 1 was no hang, so --max-restarts is now 2"], [[1]]),
    ],
    ids=["writes", "sleeps"],
)
def test_a_healthy_pause_beyond_the_default_limit_costs_no_restart(jobs, kind, lines, hung):
    script = jobs.directory / "train.py"
    script.write_text(PAUSING_LOOP)
    jobs.daemon()
    options = ["--rescue", f"--rescue-dir={jobs.directory}/kept"]
    launchers = [
        jobs.launch(name, "2", nproc=1, restarts=1, options=options, worker=[str(script), kind]) for name in "ab"
    ]
    for line in lines:
        launchers[0].prints(line)
    assert [launcher.ends() for launcher in launchers] == [0, 0]
    assert named(launchers[0].text()) == hung
