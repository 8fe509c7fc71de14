"""torch's ProcessGroupNCCL runs on the stand-ins, and a job recovers on them."""

import pytest

from tests.cuda.conftest import WORKERS
from tests.support.slow import slow


@pytest.mark.parametrize(
    "env",
    [{"EAGER": "1", "TORCH_NCCL_USE_COMM_NONBLOCKING": "1"}, {}, slow({"TORCH_NCCL_USE_COMM_NONBLOCKING": "1"})],
    ids=["eager and non-blocking", "lazy and blocking", "lazy and non-blocking"],
)
def test_each_operation_has_its_result(jobs, gpus, env):
    options = ("--nproc-per-node=3", "--start-method=zygote")
    node = jobs.run("a", *options, str(WORKERS / "collectives.py"), env={**gpus("a", 3), **env})
    assert node.ends() == 0
    assert node.text().count("is correct") == 3


def test_an_aborted_collective_ends_without_an_error_and_without_a_result(jobs, stand_ins):
    options = ("--nproc-per-node=2", "--start-method=zygote")
    node = jobs.run("a", *options, str(WORKERS / "aborts.py"), env=stand_ins().env)
    assert node.ends() == 0
    assert "waits: True" in node.text()
    assert "result: 2.0" in node.text()


def test_two_nodes_train_again_after_a_kill(jobs, gpus):
    jobs.daemon()
    worker, options = (str(WORKERS / "trains.py"), "kill"), ["--start-method=zygote"]
    nodes = [jobs.launch(it, "2", nproc=2, restarts=1, options=options, worker=worker, env=gpus(it, 2)) for it in "ab"]
    assert [node.ends() for node in nodes] == [0, 0]
    assert [node.text().count("has finished with 4.0") for node in nodes] == [2, 2]
    assert nodes[0].printed(r"round 1 is over: rank 3 on . was killed by")
