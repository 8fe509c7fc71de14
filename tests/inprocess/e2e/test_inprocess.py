"""Recovery inside the process: `rdzvrun --recovery=inprocess` and `rdzv.rounds()`."""

from __future__ import annotations

import math
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping

import pytest

from rdzv.inprocess.round_store import RoundStore
from rdzv.inprocess.rounds import RoundBroken
from tests.support.e2e.harness import LIMIT_S, WORKERS, JobHarness, LauncherProcess, until
from tests.support.e2e.inprocess_jobs import (
    AGAIN,
    IN_PROCESS,
    KEEP,
    SHARDED,
    SURVIVOR,
    ZYGOTE,
    block,
    compare_with_second_training,
    losses,
    needs_fsdp2,
    needs_reconfigure,
    pids,
    read,
    run_undisturbed,
    stuck,
)
from tests.support.slow import slow

UNEVEN = ("--nproc-per-node=3", *IN_PROCESS, *ZYGOTE, str(WORKERS / "uneven_steps.py"))
ROUNDS = (str(WORKERS / "stand_in.py"), "--rounds")
LOOPS = (str(WORKERS / "stand_in.py"), "--loops")


@pytest.mark.smoke
@pytest.mark.parametrize("env", [{}, pytest.param(KEEP, marks=needs_reconfigure)], ids=["new wrapper", "kept wrapper"])
def test_survivors_keep_their_processes_and_the_training_its_losses(jobs: JobHarness, env: Mapping[str, str]) -> None:
    jobs.daemon()
    options = (*IN_PROCESS, *ZYGOTE)
    env = {**env, **AGAIN, "FAULTS": "2"}
    jobs.launch("a", nproc=3, restarts=5, options=options, worker=(*SURVIVOR, "40", "0.02"), env=env)
    before = pids(jobs, 3)
    os.kill(before[1], signal.SIGKILL)
    after = pids(jobs, 3, after=1)
    assert {rank for rank in before if after[rank] != before[rank]} == {1} | set(stuck(jobs))
    os.kill(after[0], signal.SIGKILL)
    last = pids(jobs, 3, after=2)
    assert {rank for rank in before if after[rank] != last[rank]} - set(stuck(jobs)) == {0} - set(stuck(jobs))
    jobs.until(lambda: len(read(jobs, "ends")) == 3, "all have ended")
    assert len({it["digest"] for it in read(jobs, "ends")}) == 1

    compare_with_second_training(jobs, 3, 40)


@needs_fsdp2
@pytest.mark.slow
def test_a_sharded_model_goes_on_from_its_replicas(jobs: JobHarness) -> None:
    """The worker's description has the moments at which others die."""
    jobs.daemon()
    options = (*IN_PROCESS, *ZYGOTE)
    jobs.launch("a", nproc=4, restarts=2, options=options, worker=(*SHARDED, "20"), env={"DIE": "1"} | AGAIN)
    jobs.until(lambda: len(read(jobs, "ends")) == 4, "all have ended")
    assert [it["committed"] for it in read(jobs, "rounds")] == [0, 0, 0, 0, 10, 10, 10, 10, 10, 10, 10, 10]

    compare_with_second_training(jobs, 4, 20)


@needs_fsdp2
@pytest.mark.slow
def test_lost_shards_end_all_workers_or_come_from_a_checkpoint(jobs: JobHarness) -> None:
    jobs.daemon()
    options = (*IN_PROCESS, *ZYGOTE)
    node = jobs.launch("a", nproc=2, restarts=1, options=options, worker=(*SHARDED, "1000000", "0.01"))
    os.kill(pids(jobs, 2)[1], signal.SIGKILL)
    assert node.ends() == 1
    error = "rdzv.api.worker.StateLostError: model.0.weight and 11 other tensors, sharded over DeviceMesh("
    assert [node.text().count(f"[rank{rank}]: {error}") for rank in range(2)] == [1, 1]
    node.prints("job failed: rank . on a exited with code 1")

    env = {"CHECKPOINTS": "10"}
    jobs.launch("b", nproc=2, restarts=1, options=options, worker=(*SHARDED, "50", "0.01"), run_id="b", env=env)
    jobs.until(lambda: (jobs.directory / "checkpoints/10/.metadata").exists(), "there is a checkpoint")
    os.kill(read(jobs, "steps")[-1]["pid"], signal.SIGKILL)
    jobs.until(lambda: len(read(jobs, "ends")) == 2, "all have ended")


@needs_fsdp2
@pytest.mark.slow
def test_a_sharded_model_follows_the_number_of_workers(jobs: JobHarness) -> None:
    jobs.daemon()

    def launch(name: str) -> LauncherProcess:
        options, worker = (*IN_PROCESS, *ZYGOTE), (*SHARDED, "1000000", "0.02")
        return jobs.launch(name, "1:2", nproc=2, restarts=1, options=options, worker=worker)

    nodes = {name: launch(name) for name in ("a", "b")}
    first = pids(jobs, 4)
    nodes["spare"] = launch("spare")
    nodes["spare"].prints("waiting: .* spare")
    nodes.pop(next(it["node"] for it in read(jobs, "rounds") if it["rank"] == 0)).kill()
    second = pids(jobs, 4, after=1)
    assert (second[0], second[1]) == (first[2], first[3]), "survivors get other ranks in an equal mesh"
    nodes.pop("spare").kill()
    pids(jobs, 2, after=2)
    nodes["c"] = launch("c")
    pids(jobs, 4, after=3)
    for node in nodes.values():
        node.kill()

    disturbed = losses(jobs)
    rounds = {it["round"]: (it["committed"], it["size"]) for it in read(jobs, "rounds")}
    ends = [*[committed for committed, _ in rounds.values()][1:], max(step for step, _ in disturbed)]
    (jobs.directory / "steps").unlink()
    for (_, size), end in zip(rounds.values(), ends, strict=True):  # from one checkpoint to the next
        run_undisturbed(jobs, size, SHARDED, end, {"CHECKPOINTS": "1000000"})
    assert disturbed.items() <= losses(jobs).items()


@pytest.mark.slow
def test_a_survivor_keeps_its_compiled_graphs(jobs: JobHarness) -> None:
    jobs.daemon()
    options, env = (*IN_PROCESS, *ZYGOTE), {"COMPILE": "aot_eager"}
    jobs.launch("a", nproc=2, restarts=1, options=options, worker=(*SURVIVOR, "1000000", "0.02"), env=env)
    before = pids(jobs, 2)
    os.kill(before[1], signal.SIGKILL)
    pids(jobs, 2, after=1)
    graphs = {it["graphs"] for it in read(jobs, "steps") if it["pid"] == before[0]}
    assert len(graphs) == 1
    assert graphs != {0}


@pytest.mark.slow
def test_a_worker_that_does_not_leave_its_round_is_replaced_alone(jobs: JobHarness) -> None:
    jobs.daemon()
    logs = (f"--log-dir={jobs.directory / 'logs'}", "--redirects=3")
    options = (*IN_PROCESS, "--inprocess-timeout=0.5", "--start-method=zygote", *logs)
    node = jobs.launch("a", nproc=4, restarts=5, options=options, worker=ROUNDS)
    before = jobs.world(4)
    jobs.order("rank-1", "sleep 1000")
    jobs.until(lambda: jobs.progress(event="sleeps"), "rank 1 sleeps")
    os.kill(before.pids[3], signal.SIGKILL)
    after = jobs.world(4, after=before)
    assert [one == other for one, other in zip(before.pids, after.pids, strict=True)] == [True, False, True, False]
    paths = jobs.directory.glob("logs/*/*/*/stdout.log")
    files = {str(file.relative_to(file.parents[2])): file.read_text() for file in paths}
    first, second = ([f"attempt_{n}/{rank}/stdout.log" for rank in ranks] for n, ranks in ((0, range(4)), (1, (1, 3))))
    assert sorted(files) == [*first, *second], "each process has one file"
    assert files[first[2]] == "--- round 2: rank 2 of 4 goes on in this process ---\n"
    jobs.order("finish")
    assert node.ends() == 0


@pytest.mark.parametrize(("call", "timeout_s"), [("a receive from any rank", 1000), ("a call with the GIL", 5)])
@pytest.mark.slow
def test_a_worker_whose_call_cannot_be_ended_is_replaced_alone(jobs: JobHarness, call: str, timeout_s: int) -> None:
    jobs.daemon()
    options = (*IN_PROCESS, *ZYGOTE, f"--inprocess-timeout={timeout_s}")
    jobs.launch("a", nproc=3, restarts=1, options=options, worker=(*SURVIVOR, "1000000", "0.02"))
    before = pids(jobs, 3)
    block(jobs, 0, call)
    os.kill(before[2], signal.SIGKILL)
    after = pids(jobs, 3, after=1)
    assert {rank for rank in before if after[rank] != before[rank]} == {0, 2, *stuck(jobs)}


@pytest.mark.slow
def test_a_job_that_fails_ends_the_workers_that_wait_for_a_next_round(jobs: JobHarness) -> None:
    jobs.daemon()
    node = jobs.launch("a", nproc=2, options=IN_PROCESS, worker=ROUNDS)
    os.kill(jobs.world(2).pids[0], signal.SIGKILL)
    assert node.ends() == 137
    assert not jobs.alive()


@pytest.mark.slow
def test_an_exception_of_the_script_ends_its_worker_and_then_the_job(jobs: JobHarness) -> None:
    jobs.daemon()
    node = jobs.launch("a", nproc=2, restarts=1, options=IN_PROCESS, worker=ROUNDS)
    before = jobs.world(2)
    jobs.order("rank-0", "raise 5")
    after = jobs.world(2, after=before)
    assert after.pids[1] == before.pids[1]
    jobs.order("rank-1", "raise 5")
    assert node.ends() == 1
    node.prints("job failed: rank 1 .*")


@pytest.mark.parametrize("threads", [slow("named"), slow("unnamed"), slow("hidden")])
def test_a_blocked_collective_ends_and_no_other_socket_does(threads: str) -> None:
    script = [sys.executable, "-m", "tests.support.e2e.workers.blocked", threads]
    out = subprocess.run(script, check=True, capture_output=True, text=True).stdout
    assert out.endswith("ended, 100 sockets live\n")  # before it, some versions of gloo print lines that interleave


@pytest.mark.parametrize("receivers", ["all", slow("one")])
def test_a_worker_does_not_wait_for_the_end_of_a_message_to_one_that_has_died(receivers: str) -> None:
    script = [sys.executable, "-m", "tests.support.e2e.workers.sender", receivers]
    out = subprocess.run(script, check=True, capture_output=True, text=True, timeout=LIMIT_S).stdout
    assert "the state is kept" in out


@pytest.mark.slow
def test_a_call_to_a_store_that_does_not_answer_ends_with_the_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host of the store may be gone without a word. Here it is stopped."""
    code = (
        "import time, torch.distributed as dist\n"
        "store = dist.TCPStore('127.0.0.1', 0, is_master=True, wait_for_workers=False)\n"
        "print(store.port, flush=True)\n"
        "time.sleep(3600)"
    )
    over, ended = threading.Event(), threading.Event()

    def check() -> None:
        if over.is_set():
            raise RoundBroken

    def end_round() -> None:
        until(lambda: store._called_at < math.inf, "the store is asked")
        over.set()
        while not ended.wait(0.05):
            store.end_call()

    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as host:
        try:
            assert host.stdout is not None
            environment = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": host.stdout.readline().strip(), "WORLD_SIZE": "2"}
            for name, value in environment.items():
                monkeypatch.setenv(name, value)
            store = RoundStore(check)
            store.set("key", "")
            host.send_signal(signal.SIGSTOP)
            os.waitpid(host.pid, os.WUNTRACED)  # the store's thread replies until all threads have stopped
            threading.Thread(target=end_round).start()
            with pytest.raises(RoundBroken):
                store.get("key")
        finally:
            ended.set()
            host.kill()


@pytest.mark.parametrize("recovery", ["inprocess", "process"])
@pytest.mark.slow
def test_the_example_goes_on_after_a_kill(jobs: JobHarness, recovery: str) -> None:
    jobs.daemon()
    example = ("examples/in_process_ddp.py", "--steps=100", "--step-delay=0.02")
    node = jobs.launch("a", nproc=2, restarts=1, options=(f"--recovery={recovery}", *ZYGOTE), worker=example)

    def processes(rank: int, rounds: int) -> list[str]:
        """Return the processes that have had this rank, when it has begun this number of rounds."""
        pattern = re.compile(rf"process (\d+) is rank {rank} of 2")
        jobs.until(lambda: len(pattern.findall(node.text())) == rounds, f"rank {rank} begins round {rounds}")
        return pattern.findall(node.text())

    os.kill(int(processes(1, 1)[0]), signal.SIGKILL)
    assert len(set(processes(0, 2))) == (1 if recovery == "inprocess" else 2)
    assert len(set(processes(1, 2))) == 2
    assert node.ends() == 0
    assert node.text().count("done after 100 steps") == 2


@pytest.mark.slow
def test_all_workers_are_replaced_after_a_failure_in_a_second_loop(jobs: JobHarness) -> None:
    """A new worker begins with the first loop, so it could not meet survivors in the second one."""
    jobs.daemon()
    node = jobs.launch("a", nproc=2, restarts=1, options=IN_PROCESS, worker=LOOPS)
    before = jobs.until(lambda: in_second_loop(jobs), "both are in the second loop")
    os.kill(min(before), signal.SIGKILL)
    after = jobs.until(lambda: in_second_loop(jobs) - before, "new workers are in the second loop")
    assert len(after) == 2
    jobs.order("finish")
    assert node.ends() == 0


def in_second_loop(jobs: JobHarness) -> set[int]:
    """Return the pids of the two workers of the last round, if both are in their second loop."""
    begun = jobs.progress(event="evaluates", loop=2)
    found = {it["pid"] for it in begun if it["round"] == begun[-1]["round"]}
    return found if len(found) == 2 else set()


@pytest.mark.slow
def test_waiting_for_a_worker_that_evaluates_is_no_hang(jobs: JobHarness) -> None:
    jobs.daemon()
    jobs.order("rank-0", "sleep 5")
    jobs.order("finish")
    node = jobs.launch("a", nproc=2, options=(*IN_PROCESS, "--hang-timeout=2"), worker=LOOPS)
    assert node.ends() == 0


@pytest.mark.slow
def test_loops_work_without_the_option(jobs: JobHarness) -> None:
    jobs.daemon()
    jobs.order("finish")
    assert jobs.launch("a", nproc=2, worker=LOOPS).ends() == 0


RECORDS_MODULES = """
import sys
ran = []
sys.addaudithook(lambda event, args: ran.append(args[0].co_filename) if event == "exec" else None)
import torch, rdzv
model = torch.nn.Linear(2, 2)
state = rdzv.State(model=model, optimizer=torch.optim.AdamW(model.parameters()))
for world in rdzv.rounds(state):
    with world.process_group("gloo"), world.step(state):
        pass
    rdzv.progress()
sys.exit(", ".join(path for path in ran if "/rdzv/" in path) or 0)
"""


@pytest.mark.slow
def test_survivors_do_not_wait_for_imports_of_rdzv(jobs: JobHarness) -> None:
    """A new worker finds these modules imported, so it runs none of them."""
    jobs.daemon()
    script = jobs.directory / "script.py"
    script.write_text(RECORDS_MODULES)
    node = jobs.launch("a", nproc=2, options=(*IN_PROCESS, "--start-method=zygote"), worker=(str(script),))
    assert node.ends() == 0, node.text()


@pytest.mark.slow
def test_nodes_with_and_without_the_option_train_together(jobs: JobHarness) -> None:
    jobs.daemon()
    options = {"a": IN_PROCESS, "b": ()}
    nodes = [jobs.launch(name, "2", restarts=1, options=it, worker=ROUNDS) for name, it in options.items()]
    before = jobs.world(2)
    jobs.order(f"rank-{before.nodes.index('b')}", "exit 3")
    after = jobs.world(2, after=before)
    assert set(after.pids) & set(before.pids) == {before.pids[before.nodes.index("a")]}
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]


@pytest.mark.slow
def test_the_example_runs_without_a_launcher() -> None:
    script = [sys.executable, "examples/in_process_ddp.py", "--steps=2", "--step-delay=0"]
    shown = subprocess.run(script, check=True, capture_output=True, text=True).stdout
    assert "is rank 0 of 1 from step 0" in shown
    assert "done after 2 steps" in shown


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habit", "steps"),
    [
        ("uneven_ends", [3, 5, 7]),
        ("local_sgd", [6, 9, 12]),
        ("averages_in_a_step", [6, 9, 12]),
        ("alone_at_first", [7, 4, 4]),
        ("alone_at_last", [7, 4, 4]),
        ("joins", [2, 4, 6]),
        ("subgroup", [7, 4, 4]),
        ("receives", [7, 4, 4]),
        ("one_optimizer", [4, 4, 4]),
    ],
)
def test_ranks_may_make_different_steps_as_in_release_0_2(jobs: JobHarness, habit: str, steps: list[int]) -> None:
    node = jobs.run("a", *UNEVEN, habit)
    assert node.ends() == 0
    assert [int(it) for _, it in sorted(re.findall(r"rank (\d) has made (\d+) steps", node.text()))] == steps
    assert "no longer waits for them" in node.text()


@pytest.mark.slow
def test_ranks_with_different_steps_survive_a_death(jobs: JobHarness) -> None:
    node = jobs.run("a", "--max-restarts=1", *UNEVEN, "local_sgd", "dies")
    assert node.ends() == 0
    assert sorted(re.findall(r"rank (\d) has made \d+ steps, born in (\d)", node.text())) == [
        *zip("012", "121", strict=True)
    ]


@pytest.mark.slow
def test_a_slow_rank_is_replaced_with_its_own_values(jobs: JobHarness) -> None:
    node = jobs.run("a", "--max-restarts=1", *UNEVEN, "slow", "dies")
    assert node.ends() == 0
    assert "rank 1 has made 6 steps, born in 2, with the total 12" in node.text()
    assert "no longer waits" not in node.text()
