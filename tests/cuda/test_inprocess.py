"""Recovery inside the process with NCCL."""

import re

import pytest
import torch

from tests.cuda.conftest import WORKERS


def train(jobs, env, *arguments, nproc=3):
    options = (f"--nproc-per-node={nproc}", "--max-restarts=2", "--recovery=inprocess", "--start-method=zygote")
    worker = ("--inprocess-timeout=60", str(WORKERS / "survives.py"), *arguments)
    node = jobs.run("a", *options, *worker, env={**env, "HARNESS_DIR": str(jobs.directory)})
    assert node.ends() == 0
    return node.text()


def births(text):
    """Return the round in which each rank's last process was started. All must have the right state."""
    return [int(born) for _, born in sorted(re.findall(r"rank (\d), born in (\d), has finished", text))]


def first_steps(text):
    return sorted({int(step) for step in re.findall(r"begins with step (\d+)", text)})


@pytest.mark.parametrize(
    "how", ["", "--device-id", "--backend=nccl --device-id", "--backend=nccl", "--backend=cpu:gloo,cuda:nccl"]
)
def test_survivors_go_on_with_each_way_to_name_the_backend(jobs, gpus, how):
    text = train(jobs, gpus("a", 3), "kill", *how.split())
    assert (births(text), first_steps(text)) == ([1, 1, 2], [0, 5])


def test_survivors_go_on_when_a_node_is_replaced(jobs, gpus):
    jobs.daemon()
    options, worker = ("--recovery=inprocess", "--start-method=zygote"), (str(WORKERS / "survives.py"), "kill")
    nodes = [jobs.launch(it, "2", restarts=1, options=options, worker=worker, env=gpus(it, 1)) for it in "ab"]
    assert [node.ends() for node in nodes] == [0, 0]
    assert births("".join(node.text() for node in nodes)) == [1, 2]


def test_a_network_error_ends_the_round_and_no_worker(jobs, stand_ins):
    text = train(jobs, stand_ins().env, "network", "--backend=nccl")
    assert re.search(r"rank 2 on \S+ could not finish a collective", text)
    assert (births(text), first_steps(text)) == ([1, 1, 1], [0, 5])


@pytest.mark.parametrize("how", ["init", "init --device-id", "init --backend=cpu:gloo,cuda:nccl", "transfer"])
def test_survivors_keep_their_state_if_the_new_worker_dies_too(jobs, stand_ins, how):
    text = train(jobs, stand_ins().env, *how.split())
    assert (births(text), first_steps(text)) == ([1, 1, 3], [0, 5])


@pytest.mark.parametrize("guard", ["publish", "phase", "is_current"])
def test_the_result_of_an_aborted_collective_is_not_saved(jobs, gpus, guard):
    text = train(jobs, gpus("a", 2), "kill", f"--saves={guard}", nproc=2)
    assert births(text) == [1, 2]
    saved = {path.name: torch.load(path, map_location="cpu").tolist() for path in jobs.directory.glob("*saved*")}
    assert saved == {"saved-2.pt": [1, 1]}


@pytest.mark.parametrize("how", ["unguarded", "unguarded-copy"])
def test_a_survivor_in_torch_save_survives_and_writes_no_zeros(jobs, gpus, how):
    text = train(jobs, gpus("a", 2), "kill", f"--saves={how}", nproc=2)
    assert births(text) == [1, 2]
    with pytest.raises(RuntimeError):
        torch.load(jobs.directory / "saved-1.pt", map_location="cpu")


def test_a_slow_abort_ends_no_survivor(jobs, stand_ins):
    host = stand_ins()
    host.set(abort_ms=3000)
    assert births(train(jobs, host.env, "kill", "--backend=cpu:gloo,cuda:nccl")) == [1, 1, 2]
