"""`rdzvrun --rescue` with sharded models: a failure costs at most two steps, and changes nothing."""

import json
import re
import signal
import subprocess
import sys
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.e2e.common import workers
from tests.support.e2e.inprocess_jobs import needs_fsdp2
from tests.support.e2e.rescue_plans import differences, in_drawn_mode, with_gaps
from tests.support.e2e.shard_plans import SHARDINGS, plan_of
from tests.support.e2e.sharded_jobs import (
    DEEPSPEED,
    SCRIPT,
    SLOW,
    WARM,
    assert_continued,
    launch,
    reach,
    run_loop,
    starts,
    text_of,
)
from tests.support.slow import SEED, slow

OF_TORCHTITAN = ("fsdp2", "ddp", "tp")
TITAN = pytest.mark.skipif(not find_spec("torchtitan"), reason="needs build/packages and the newest torch")


@pytest.mark.parametrize("faults", [1, slow(3)])
def test_seeded_faults_change_no_sharded_training(jobs, faults):
    jobs.daemon()
    plan = plan_of(5, "fsdp2", (1, 2), lora=False)
    plan["faults"] = [
        {"kind": "kill", "call": 0, "step": 5, "place": "copy", "rank": 1},
        {"kind": "kill", "call": 0, "step": 5, "place": "resume", "rank": 0},
        {"kind": "kill", "call": 0, "step": 9, "place": "write", "rank": 0},
    ][:faults]
    assert differences(jobs, [plan]) == []


@SLOW
@DEEPSPEED
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("shape", [(1, 2), (3, 1), (2, 2)])
def test_seeded_faults_change_no_training_with_any_sharding(jobs, shape):
    jobs.daemon()
    shardings = SHARDINGS[: 5 + (shape == (2, 2))]
    assert differences(jobs, [in_drawn_mode(plan_of(SEED + at, it, shape)) for at, it in enumerate(shardings)]) == []


@SLOW
@pytest.mark.timeout(1800)
@TITAN
@pytest.mark.parametrize("sharding", OF_TORCHTITAN)
def test_seeded_faults_change_no_training_of_torchtitan(jobs, sharding):
    jobs.daemon()
    assert differences(jobs, [plan_of(SEED + OF_TORCHTITAN.index(sharding), f"titan:{sharding}", (1, 2))]) == []


@SLOW
@TITAN
def test_a_kill_changes_no_training_of_torchtitan(jobs):
    jobs.daemon()
    faults = [{"kind": "kill", "call": 0, "step": 5, "place": "copy", "rank": 1}]
    assert differences(jobs, [with_gaps(plan_of(1, "titan:fsdp2", (1, 2), faults=faults))]) == []


@SLOW
@DEEPSPEED
def test_a_kill_changes_no_trainer_with_deepspeed(jobs):
    jobs.daemon()
    faults = [{"kind": "kill", "call": 0, "step": 5, "place": "copy", "rank": 1}]
    assert differences(jobs, [plan_of(5, "zero2", (1, 2), lora=False, faults=faults)]) == []


@SLOW
@DEEPSPEED
def test_deepspeed_still_loads_its_best_checkpoint_after_it_has_resumed(jobs):
    jobs.daemon()
    faults = [{"kind": "kill", "call": 0, "step": 9, "place": "copy", "rank": 2}]
    assert differences(jobs, [plan_of(21, "zero3", (2, 2), early=False, lora=True, faults=faults)]) == []


@SLOW
def test_a_sharded_trainer_keeps_its_best_model_through_a_kill_after_its_end(jobs):
    jobs.daemon()
    faults = [{"kind": "kill", "call": 0, "step": 10**6, "place": "after", "rank": 1}]
    plan = plan_of(5, "fsdp2", (1, 2), lora=False, faults=faults)
    assert differences(jobs, [plan | {"best": True, "resumes": False, "early": False}]) == []


@pytest.mark.parametrize(("size", "sharding"), [(2, "fsdp2")])
@SLOW
@needs_fsdp2
def test_kills_change_no_sharded_loop(jobs, size, sharding):
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", size, sharding, options=())
    after, steps = run_loop(jobs, "killed", size, sharding, "update-2", "evaluation-6", "evaluation-8", "end-18")
    assert after == result
    assert len(steps) <= 18 + 4 * 2


def steps_of_slowest_ranks(folder):
    """Count the steps that all ranks have made. Ranks that share no collective run ahead of a dead one."""
    of_ranks = [Counter(path.read_text().split()) for path in folder.glob("rounds-of-steps-*")]
    return sum(min(steps[round_] for steps in of_ranks) for round_ in of_ranks[0])


@pytest.mark.slow
@pytest.mark.parametrize(("size", "sharding"), [(2, "tp"), (4, "2d"), (4, "apart"), (4, "hsdp")])
def test_kills_give_each_rank_its_own_elements_back_with_any_placement(jobs, size, sharding):
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", size, sharding, options=(), script="parallel_loop")
    after, _ = run_loop(jobs, "killed", size, sharding, "update-5", "evaluation-8", script="parallel_loop")
    assert after == result
    assert 12 <= steps_of_slowest_ranks(jobs.directory / "killed") <= 12 + 2 * 2


def launch_parallel(jobs, name, size, *words):
    worker = ("-m", "tests.support.e2e.workers.parallel_loop", str(jobs.directory / "out"), *words)
    more = {"restarts": 5, "env": {"OMP_NUM_THREADS": "1"}, "conf": {"last_call_timeout": "1"}}
    return jobs.launch(name, "1:2", nproc=size, options=(*WARM, "--rescue"), worker=worker, **more)


def grow_parallel(jobs, size, *words):
    """Let a second node join after step 6, and return the lines of both."""
    nodes = [launch_parallel(jobs, "a", size, *words, "stop-6")]
    jobs.until(lambda: (path := jobs.directory / "out/steps").exists() and "6" in path.read_text().split(), "step 6")
    nodes.append(launch_parallel(jobs, "b", size, *words, "stop-6"))
    nodes[0].prints("the workers stop after this step")
    jobs.order("go")
    assert [it.ends() for it in nodes] == [0, 0]
    return text_of(nodes)


@SLOW
@pytest.mark.parametrize("sharding", ["fsdp2", "columns"])
def test_at_another_size_fsdp2_gets_what_a_distributed_checkpoint_would_give(jobs, sharding):
    jobs.daemon()
    grow_parallel(jobs, 2, sharding, "oracle")
    assert (jobs.directory / "out/compared").read_text().split()[1:] == ["True"]


@SLOW
def test_tensor_parallelism_at_another_size_is_refused_by_name(jobs):
    jobs.daemon()
    assert "is not used: only 2 workers can load it" in grow_parallel(jobs, 2, "2d")


@SLOW
def test_tensor_parallelism_on_another_mesh_is_refused_by_name(jobs):
    jobs.daemon()
    node = launch_parallel(jobs, "a", 4, "2d", "update-5", "widens")
    assert node.ends() == 0
    assert "it has another mesh, or other placements" in node.text()


@pytest.mark.slow
def test_a_kill_changes_no_training_of_lightning_with_fsdp2_hsdp_or_tp(jobs):
    """The fault is in the first epoch, whose hooks have changed the model before its first step."""
    jobs.daemon()
    faults = [{"kind": "kill", "call": 0, "step": 3, "place": "copy", "rank": 1}]
    fixed = {"accumulation": 2, "samples": 96, "consolidated": True, "swaps": True, "faults": faults}
    shardings = enumerate(("2d", "hsdp"), 2)  # the first is FSDP2 with TP
    plans = [plan_of(2, f"sharded_lightning:{it}", (1, 4), **fixed) | {"seed": at} for at, it in shardings]
    assert differences(jobs, plans) == []


@SLOW
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("shape", "shardings"), [((1, 2), ("fsdp2", "tp")), ((3, 1), ("fsdp2", "fsdp2")), ((2, 2), ("hsdp", "2d"))]
)
def test_seeded_faults_change_no_training_of_lightning_with_any_sharding(jobs, shape, shardings):
    jobs.daemon()
    plans = [in_drawn_mode(plan_of(SEED + at, f"sharded_lightning:{it}", shape)) for at, it in enumerate(shardings)]
    assert differences(jobs, plans) == []


def launch_lightning(jobs, name, nnodes, package, *trainings):
    worker = ("-m", "tests.support.e2e.workers.sharded_lightning_user", package, str(jobs.directory), *trainings)
    options = ("--rescue", "--start-method=zygote", f"--preload={package},torch._dynamo,torch.distributed.fsdp")
    more = {"restarts": 3, "env": {"OMP_NUM_THREADS": "1"}, "conf": {"last_call_timeout": "1"}}
    return jobs.launch(name, nnodes, nproc=2, options=options, worker=worker, **more)


@SLOW
def test_lightning_with_fsdp2_resumes_at_another_size(jobs):
    jobs.daemon()
    nodes = [launch_lightning(jobs, "a", "1:2", "pytorch_lightning", "noted")]
    jobs.until(lambda: (path := jobs.directory / "ends").exists() and "1 3 " in path.read_text(), "step 3")
    nodes.append(launch_lightning(jobs, "b", "1:2", "pytorch_lightning", "noted"))
    nodes[0].prints("the workers stop after this step")
    jobs.order("go")
    assert [it.ends() for it in nodes] == [0, 0]
    assert "the global batch stays at 8 samples" in text_of(nodes)
    assert_replayed(jobs, re.findall(r"resuming from the snapshot of step (\d)", text_of(nodes))[0])
    assert (jobs.directory / "ends").read_text().split()[-2] == "8"


@SLOW
@pytest.mark.skipif(not find_spec("lightning"), reason="needs lightning: .ci/run packages")
def test_lightning_under_its_other_name_resumes_and_follows_an_average(jobs):
    jobs.daemon()
    node = launch_lightning(jobs, "a", "1", "lightning.pytorch", "whole", "killed", "averaged")
    assert node.ends() == 0
    assert len({(jobs.directory / it / "result").read_text() for it in ("whole", "killed", "averaged")}) == 1
    assert re.search("resuming from the snapshot of step [1-5] in memory", node.text())
    assert "--rescue cannot save" not in node.text()


def assert_replayed(jobs, step):
    first, second = re.findall(rf"^\d+ {step} (.*)", (jobs.directory / "ends").read_text(), re.MULTILINE)
    assert first == second


@SLOW
def test_a_node_that_sits_out_gives_its_shard_to_a_spare_and_the_survivor_keeps_its_rank(jobs):
    jobs.daemon()
    check = f"--health-command=test ! -e {jobs.directory}/broken-$HARNESS_NODE"
    a, b = (launch(jobs, it, "at=7", options=(check, f"--node-rank={at}"))[0] for at, it in enumerate("ab"))
    reach(jobs, 7)
    (c,) = launch(jobs, "c", "at=7", options=(check,))
    c.prints("spare")
    jobs.until(lambda: any(it.progress.snapshots.in_memory == 6 for it in jobs.job().nodes), "the status has the step")
    ctl = [Path(sys.executable).with_name("rdzvctl"), "status", "job", f"--endpoint={jobs.daemons[-1].endpoint}"]
    assert "step 6 in memory, step 1 in storage" in subprocess.check_output(ctl, text=True)
    (jobs.directory / "broken-a").touch()
    workers(jobs, "a", SCRIPT)[0].kill()
    jobs.order("go")
    assert_continued(jobs, [b, c], repeated=2)
    assert b.printed("round 2: .* rank 1")
    assert "in memory on 1 of 2 ranks" in c.text()
    assert "went back" not in text_of([a, b, c])


@SLOW
def test_without_partners_a_dead_host_costs_the_steps_since_the_last_write(jobs):
    jobs.daemon()
    a, b = launch(jobs, "ab", "at=7", options=("--rescue-bandwidth=0",))
    reach(jobs, 7)
    jobs.until(lambda: len(list(jobs.directory.rglob("*.shard"))) == 2, "the first write")
    b.kill()
    (c,) = launch(jobs, "c")
    jobs.order("go")
    assert_continued(jobs, [a, c], repeated=7)
    assert "no snapshot after that of step 1 has all its shards" in a.text()


@SLOW
def test_a_host_that_dies_before_the_first_write_is_named_as_the_reason_for_step_0(jobs):
    jobs.daemon()
    a, b = launch(jobs, "ab", "at=1")
    reach(jobs, 1)
    b.kill()
    (c,) = launch(jobs, "c")
    jobs.order("go")
    assert [a.ends(), c.ends()] == [0, 0]
    assert [min(it) for it in starts(jobs)] == [0, 0]
    assert text_of([a, c]).count("a host before its first write") == 1


@SLOW
def test_a_hang_costs_at_most_two_steps(jobs):
    jobs.daemon()
    nodes = launch(jobs, "a", "at=7", nnodes="1", nproc=2, options=("--hang-timeout=5",))
    reach(jobs, 7)
    workers(jobs, "a", SCRIPT)[0].send_signal(signal.SIGSTOP)
    jobs.order("go")
    assert_continued(jobs, nodes, repeated=2)


@SLOW
@pytest.mark.parametrize("change", ["join", "drain"])
def test_fsdp2_resumes_at_another_size(jobs, change):
    jobs.daemon()
    words = ("pause=0.1", "at=4")
    more = {"nnodes": "2:3", "conf": {"last_call_timeout": "1" if change == "join" else "60"}}
    if change == "join":
        nodes = launch(jobs, "ab", *words, **more)
        reach(jobs, 4)
        nodes += launch(jobs, "c", *words, **more)
    else:
        *nodes, drained = launch(jobs, "abc", *words, options=("--drain-signals=SIGUSR1",), **more)
        reach(jobs, 4)
        drained.send(signal.SIGUSR1)
    nodes[0].prints("the workers stop after this step")
    jobs.order("go")
    assert [it.ends() for it in nodes] == [0] * len(nodes)
    assert re.search(r"resuming from the snapshot of step 5 in the folder", text_of(nodes))
    assert len(set(re.findall(r"round \d: (\d) nodes", nodes[0].text()))) == 2
    assert_replayed(jobs, 5)


@SLOW
def test_a_sharded_loop_loses_no_sample_at_another_size(jobs):
    jobs.daemon()
    worker = ("-m", "tests.support.e2e.workers.loop_user", str(jobs.directory), "6", "sharded")
    more = {"restarts": 5, "env": {"OMP_NUM_THREADS": "1"}, "conf": {"last_call_timeout": "1"}, "worker": worker}
    nodes = [jobs.launch(it, "2:3", options=("--rescue",), **more) for it in "ab"]
    jobs.until(lambda: (path := jobs.directory / "steps").exists() and "1 6" in path.read_text(), "step 6")
    nodes.append(jobs.launch("c", "2:3", options=("--rescue",), **more))
    nodes[0].prints("the workers stop after this step")
    (jobs.directory / "go").touch()
    assert [it.ends() for it in nodes] == [0, 0, 0]
    assert "the world size was 2 and is 3" in text_of(nodes)
    assert min(json.loads((jobs.directory / "counts").read_text())) == 2


@SLOW
def test_a_later_job_continues_after_sigterm(jobs):
    jobs.daemon()
    (first,) = launch(jobs, "a", "at=7", nnodes="1", nproc=2)
    reach(jobs, 7)
    first.send(signal.SIGTERM)
    first.prints("save their step")
    jobs.order("go")
    assert first.ends() == 128 + signal.SIGTERM
    (later,) = launch(jobs, "b", "newest", nnodes="1", nproc=2, run_id="later")
    assert later.ends() == 0
    assert "resuming from the snapshot of step 8 in the folder" in later.text()
    assert_replayed(jobs, 8)


@SLOW
def test_snapshots_after_which_two_rounds_fail_are_set_aside(jobs):
    jobs.daemon()
    (node,) = launch(jobs, "a", "poison", nnodes="1", nproc=2)
    assert node.ends() == 0
    assert "the rescue is set aside" in node.text()
    first, *resumed, last = (min(it) for it in starts(jobs))
    assert (first, last) == (0, 0)
    assert set(resumed) - {0} in ({4}, {5}, {4, 5})  # the probe begins at 0, and a check may repeat one more step


@SLOW
@DEEPSPEED
@pytest.mark.parametrize(
    ("sharding", "word", "why"),
    [("zero2", "clamp", "their masters")],
)
def test_what_a_snapshot_would_lack_is_named_in_round_1(jobs, sharding, word, why):
    jobs.daemon()
    (node,) = launch(jobs, "a", word, sharding=sharding, nnodes="1", nproc=2)
    assert node.ends() == 0
    assert re.search(f"--rescue cannot save this training: .*{why}", node.text())
