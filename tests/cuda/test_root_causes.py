"""With NCCL, the root cause is the right worker, or is called unknown."""

import re

import pytest

from tests.cuda.conftest import IS_NCCL2, WORKERS
from tests.support.slow import slow

TRAINS = str(WORKERS / "trains.py")
# torch waits a minute for all ranks to dump their Flight Recorders, and takes seconds to find the names in a stack.
QUICK = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500", "TORCH_DISABLE_ADDR2LINE": "1"}
TIMEOUT = "NCCL's timeout" if IS_NCCL2 else "NCCL's timeout in allreduce 7"


def run(jobs, environments, *arguments, options=(), restarts=0):
    """Run four workers on these nodes, and return the nodes when they have ended."""
    jobs.daemon()
    nodes = []
    for at, (name, env) in enumerate(environments.items()):
        env = {**env, **QUICK, "TORCH_FR_DUMP_TEMP_FILE": str(jobs.directory / "trace")}
        mine = ["--start-method=zygote", "--preload-later=", "--no-learn-imports", f"--node-rank={at}", *options]
        count = len(environments)
        worker = [TRAINS, *arguments]
        nodes.append(
            jobs.launch(name, str(count), nproc=4 // count, restarts=restarts, options=mine, worker=worker, env=env)
        )
    for node in nodes:
        node.ends()
    return nodes


def each_node(gpus, names):
    return {name: gpus(name, 4 // len(names)) for name in names}


@pytest.mark.parametrize("names", [slow("a"), "ab"])
def test_after_the_timeout_the_rank_that_has_not_entered_the_collective_is_named(jobs, gpus, names):
    for node in run(jobs, each_node(gpus, names), "loader", "--timeout=3", "--silent", "--logs"):
        why = "others waited in a collective" if IS_NCCL2 else "3 others had entered it"
        assert re.fullmatch(
            rf"job failed: rank 3 on {names[-1]} hangs at load_batch \(trains.py:\d+\): {TIMEOUT}; {why}; "
            r".*rank 3 is in load_batch at trains.py:\d+.*",
            node.summary()[0],
        )


def test_after_a_timeout_of_all_ranks_none_is_blamed_and_the_watchdogs_line_is_shown(jobs, stand_ins):
    (node,) = run(jobs, {"a": stand_ins().env}, "kernel", "--timeout=3", "--silent")
    summary = "\n".join(node.summary())
    assert f"{TIMEOUT}; it is not known which worker is the reason" in summary
    assert (
        "Operation timed out" in node.text() if IS_NCCL2 else "Watchdog caught collective operation timeout" in summary
    )
    assert "frame #" not in summary


@pytest.mark.parametrize("names", ["a", slow("ab")])
def test_a_hang_names_the_rank_in_its_loader_and_not_the_one_that_logs(jobs, gpus, names):
    for node in run(jobs, each_node(gpus, names), "loader", "--logs", options=["--hang-timeout=3"]):
        assert node.summary()[0].startswith(f"job failed: rank 3 on {names[-1]} hangs at load_batch")
        assert "others wait in all_reduce 1 (Flight Recorder)" in node.summary()[0]


@pytest.mark.parametrize("names", [slow("a"), "ab"])
def test_a_hang_in_a_kernel_blames_no_rank_for_its_stack(jobs, stand_ins, names):
    hosts = {name: stand_ins(name).env for name in names}
    for node in run(jobs, hosts, "kernel", "--logs", options=["--hang-timeout=3"]):
        assert node.summary()[0].endswith(
            "workers wait in collectives, and it is not known which one is the reason; "
            "rank 0 is in all_reduce at trains.py:51; ranks 1-3 are in all_reduce at trains.py:47"
        )


@pytest.mark.parametrize("names", [slow("a"), "ab"])
def test_an_ecc_error_is_named_and_uses_no_restart(jobs, stand_ins, names):
    nodes = run(jobs, {name: stand_ins(name).env for name in names}, "ecc")
    assert [node.process.returncode for node in nodes] == [0] * len(names)
    assert nodes[0].printed(rf"node {names[-1]} has a hardware fault: GPU . .* reported Xid 48, double-bit ECC error")


@pytest.mark.parametrize("names", [slow("a"), "ab"])
def test_the_self_test_passes_on_nccl(jobs, gpus, names):
    jobs.daemon()
    options = ["--self-test", "--start-method=zygote", "--preload=tests.cuda.workers.with_kernels"]
    nodes = [jobs.launch(it, str(len(names)), nproc=2, options=options, worker=(), env=gpus(it, 2)) for it in names]
    for node in nodes:
        assert node.ends() == 0
        assert re.search(
            r"health +ok +. nodes? with 2 GPUs.*all-reduce +ok .* nccl, .*rescue +ok .* NCCL 2\.",
            node.text(),
            re.DOTALL,
        )
        assert re.search(r"pinning takes [\d.]+ s for each GB", node.text())
