"""`--rescue` with NCCL: no aborted collective is saved, torch does not end the writer, and no job hangs."""

import re
import signal

import pytest

from tests.cuda.conftest import IS_NCCL2, WORKERS
from tests.cuda.rescues import QUICK, resumed
from tests.support.slow import slow

HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
MONITOR = {"TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": "5"}
STEP_4 = {"4: [8.0, 8.0, 8.0, 8.0] [8.0, 8.0, 8.0, 8.0]"}
WARNING = "so torch may end a worker before it has written its rescue"


def launch(jobs, host, arguments, *, name="a", nodes=1, restarts=1, options=(), env=None, start="zygote"):
    if not jobs.daemons:
        jobs.daemon()
    options = ["--rescue", f"--start-method={start}", "--shutdown-timeout=2", *options]
    options += ["--bad-numbers=warn"]  # its kernels do nothing, so a check would read any number
    options += ["--preload-later=", "--no-learn-imports"] if start == "zygote" else []
    env = {**host.env, **QUICK, "TORCH_FR_DUMP_TEMP_FILE": str(jobs.directory / "trace"), **(env or {})}
    worker = [str(WORKERS / "rescued.py"), *arguments.split()]
    return jobs.launch(name, str(nodes), nproc=2 // nodes, restarts=restarts, options=options, worker=worker, env=env)


@pytest.mark.parametrize(
    ("arguments", "start"),
    [("kill", "zygote"), slow("kill --no-set-device", "zygote"), slow("kill --blocks=save", "exec")],
)
def test_a_survivor_that_waits_in_a_collective_saves_the_last_step(jobs, stand_ins, arguments, start):
    node = launch(jobs, stand_ins(), arguments, start=start)
    assert resumed(node) == STEP_4
    assert WARNING not in node.text()


@pytest.mark.parametrize(("streams", "queues"), [(1, 1), slow(30, 8), slow(31, 8)])
def test_the_writer_gets_past_a_collective_and_the_script_does_not(jobs, stand_ins, streams, queues):
    env = {"CUDA_DEVICE_MAX_CONNECTIONS": str(queues)}
    node = launch(jobs, stand_ins(), f"kill --streams={streams} --blocks=read --write-s=1", env=env)
    assert resumed(node) == STEP_4
    assert "has read" not in node.text()


@pytest.mark.slow
def test_a_frozen_peer_costs_one_step(jobs, stand_ins):
    assert resumed(launch(jobs, stand_ins(), "freeze", options=["--hang-timeout=3"])) == STEP_4


@pytest.mark.parametrize(("fault", "sockets"), [("kill", 1), slow("kill", 0), slow("sleep", 0), slow("network", 0)])
def test_torch_does_not_end_a_slow_writer(jobs, stand_ins, fault, sockets):
    host = stand_ins()
    host.set(sockets=sockets)
    node = launch(jobs, host, f"{fault} --timeout=2 --write-s=6")
    assert resumed(node) == STEP_4
    assert not node.printed("hangs at script_ends")  # a victim that waits for the rescue


@pytest.mark.slow
def test_a_survivor_waits_for_a_launcher_that_is_late(jobs, stand_ins):
    """The node of the peer is frozen, so only its lease would break the round."""
    nodes = [
        launch(jobs, stand_ins(it), "freeze --timeout=2 --write-s=4", name=it, nodes=2, options=[f"--node-rank={at}"])
        for at, it in enumerate("ab")
    ]
    assert [resumed(node) for node in nodes] == [STEP_4, STEP_4]


@pytest.mark.parametrize(
    "arguments", ["", slow("--subgroup"), slow("--at=loss"), slow("--at=loss --subgroup")], ids=lambda it: it or "plain"
)
def test_the_result_of_an_aborted_collective_is_not_saved(jobs, stand_ins, arguments):
    node = launch(jobs, stand_ins(), f"sleep --abort=group {arguments}")
    # Rank 0 has made the update of step 5 before it sums the loss. Rank 1 is inside that step too.
    assert resumed(node) == (set() if "loss" in arguments else STEP_4)
    assert WARNING not in node.text()


@pytest.mark.slow
@pytest.mark.parametrize("at", ["gradient", "loss"])
def test_a_worker_that_has_aborted_all_groups_is_not_taken_for_a_job_of_one(jobs, stand_ins, at):
    node = launch(jobs, stand_ins(), f"sleep --abort=all --at={at}")
    assert resumed(node) == (set() if at == "loss" else STEP_4)  # that of rank 1


@pytest.mark.slow
@pytest.mark.parametrize("value", ["1", "3"])
def test_a_users_value_that_would_end_workers_is_not_used(jobs, stand_ins, value):
    node = launch(jobs, stand_ins(), "sleep --timeout=2 --write-s=4", env={HANDLING: value})
    assert resumed(node) == STEP_4
    assert (f"{HANDLING}={value} is not used" in node.text()) is (value == "3")


@pytest.mark.parametrize(
    "arguments", ["--no-point", slow("--at=start"), slow(""), slow("--no-point --subgroup"), slow("--blocks=save")]
)
def test_a_timeout_ends_a_job_that_no_hang_limit_ends(jobs, stand_ins, arguments):
    node = launch(jobs, stand_ins(), f"sleep --timeout=2 {arguments}", restarts=0)
    assert node.ends() == 1
    assert re.match(r"job failed: rank 1 on a hangs at fail .*NCCL's timeout", node.summary()[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "env"),
    [
        # torch's thread that dumps the stacks takes the GIL, and crashes the worker if Python is exiting by then.
        ("network --no-point", {"TORCH_INCLUDE_STACK_TRACE": "0"}),
        ("sleep --timeout=2 --blocks=destroy", MONITOR),  # up to torch 2.14, this call blocks the watchdog
        ("sleep --timeout=10 --blocks=gil", MONITOR),
    ],
)
def test_other_failures_end_a_job_too(jobs, stand_ins, arguments, env):
    node = launch(jobs, stand_ins(), arguments, restarts=0, env=env)
    assert node.ends() in (1, 128 + signal.SIGABRT)
    assert re.search("remote process exited|timed out|timeout|watchdog got stuck", node.text())
    assert (WARNING in node.text()) is (env is MONITOR and not IS_NCCL2)
