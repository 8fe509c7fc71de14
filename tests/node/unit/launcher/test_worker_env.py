"""The environment and arguments of a worker, compared with those of a real torchrun."""

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from rdzv.node.cli.options import UsageError, parse
from rdzv.node.launcher.worker_env import script_missing, worker_argv, worker_environment, zygote_plan
from rendezvousd.config.load import Config, load
from tests.support.examples import ASSIGNED

PROBE = """
import json, os, sys
with open(os.path.join(os.environ["PROBE"], os.environ["RANK"]), "w") as file:
    json.dump({"environ": dict(os.environ), "argv": sys.orig_argv}, file)
"""


def environment(base: dict[str, str], local_rank: int = 1, *, virtual: bool = False) -> dict[str, str]:
    return worker_environment(
        base,
        ASSIGNED,
        local_rank,
        run_id="my job",
        role="trainer",
        error_file="/tmp/error.json",
        page="/dev/shm/page",
        endpoint="head:29400,other:29400",
        job_uid="job-uid",
        signals_to_handle=("SIGTERM", "SIGINT"),
        virtual_local_rank=virtual,
    )


def test_every_variable_has_its_value_from_the_assignment() -> None:
    base = {"PATH": "/bin", "RANK": "stale", "RENDEZVOUSD_ROUND": "stale"}
    assert environment(base) == {
        "PATH": "/bin",
        "RANK": "5",
        "RENDEZVOUSD_INHERITED": ANY,
        "LOCAL_RANK": "1",
        "WORLD_SIZE": "6",
        "LOCAL_WORLD_SIZE": "2",
        "GROUP_RANK": "1",
        "GROUP_WORLD_SIZE": "2",
        "ROLE_NAME": "trainer",
        "ROLE_RANK": "2",
        "ROLE_WORLD_SIZE": "3",
        "MASTER_ADDR": "10.0.0.1",
        "MASTER_PORT": "1234",
        "TORCHELASTIC_RESTART_COUNT": "2",
        "TORCHELASTIC_MAX_RESTARTS": "5",
        "TORCHELASTIC_RUN_ID": "my job",
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_ERROR_FILE": "/tmp/error.json",
        "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM,SIGINT",
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
        "OMP_NUM_THREADS": "1",
        "RENDEZVOUSD_ENDPOINT": "head:29400,other:29400",
        "RENDEZVOUSD_RUN_ID": "my job",
        "RENDEZVOUSD_JOB_UID": "job-uid",
        "RENDEZVOUSD_ROUND": "3",
        "RENDEZVOUSD_ROUND_UID": "round-uid",
        "RENDEZVOUSD_STORE_GENERATION": "generation",
        "RENDEZVOUSD_PAGE": "/dev/shm/page",
    }
    assert base["RANK"] == "stale"


def test_variables_that_the_user_has_set_are_kept() -> None:
    found = environment({"OMP_NUM_THREADS": "7", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "3"})
    assert (found["OMP_NUM_THREADS"], found["TORCH_NCCL_ASYNC_ERROR_HANDLING"]) == ("7", "3")


def test_the_only_worker_of_a_node_may_use_all_threads() -> None:
    alone = replace(ASSIGNED, slots=1, world_size=1)
    found = worker_environment(
        {}, alone, 0, run_id="a", role="", error_file="", endpoint="", job_uid="", signals_to_handle=()
    )
    assert "OMP_NUM_THREADS" not in found


def test_with_a_virtual_local_rank_a_worker_sees_its_own_device_as_the_first() -> None:
    found = environment({}, virtual=True)
    assert (found["LOCAL_RANK"], found["CUDA_VISIBLE_DEVICES"], found["RANK"]) == ("0", "1", "5")
    assert environment({"CUDA_VISIBLE_DEVICES": "4, 6"}, virtual=True)["CUDA_VISIBLE_DEVICES"] == "6"
    with pytest.raises(ValueError, match="CUDA_VISIBLE_DEVICES=4 has no device for local rank 1"):
        environment({"CUDA_VISIBLE_DEVICES": "4"}, virtual=True)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"HIP": "4,5"}, {"HIP": "5", "CUDA": "5"}),
        ({"HIP": "4,5", "CUDA": "0"}, {"HIP": "5", "CUDA": "5"}),
        ({"HIP": "", "CUDA": "2,3"}, {"HIP": "", "CUDA": "3"}),
        ({"ROCR": "4,5"}, {"ROCR": "4,5", "CUDA": "1"}),
    ],
)
def test_a_virtual_local_rank_narrows_the_variables_of_rocm_as_torchrun_does(given, expected) -> None:
    base = {f"{name}_VISIBLE_DEVICES": value for name, value in given.items()}
    found = {name: value for name, value in environment(base, virtual=True).items() if "VISIBLE" in name}
    assert found == {f"{name}_VISIBLE_DEVICES": value for name, value in expected.items()}
    plan = zygote_plan(parse(["--virtual-local-rank", "--nproc-per-node=2", __file__], base), base)
    assert {name for name in found if found[name] != base.get(name)} <= set(plan.varies)


def test_too_few_devices_of_rocm_are_refused() -> None:
    with pytest.raises(UsageError, match="HIP_VISIBLE_DEVICES=4 has fewer"):
        parse(["--virtual-local-rank", "--nproc-per-node=2", __file__], {"HIP_VISIBLE_DEVICES": "4"})


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ([__file__, "--a", "b c"], (sys.executable, "-u", __file__, "--a", "b c")),
        (["-m", "pkg.mod", "x"], (sys.executable, "-u", "-m", "pkg.mod", "x")),
        (["--no-python", "prog", "x"], ("prog", "x")),
        (["--run-path", "--no-python", __file__], (sys.executable, "-u", __file__)),
        (
            ["--no-python", "p", "${local_rank}", "a$local_rank.log", "$local_ranks", "$${local_rank}", "$$x", "$HOME"],
            ("p", "1", "a1.log", "$local_ranks", "${local_rank}", "$$x", "$HOME"),
        ),
    ],
)
def test_the_command_of_a_worker(argv: list[str], expected: tuple[str, ...]) -> None:
    assert worker_argv(parse(argv, {}), {}, 1) == expected


def test_another_interpreter_may_be_named() -> None:
    assert worker_argv(parse(["-m", "a"], {}), {"PYTHON_EXEC": "/opt/python"}, 0) == ("/opt/python", "-u", "-m", "a")


def test_workers_have_the_environment_that_torchrun_gives_them(tmp_path: Path) -> None:
    script = tmp_path / "probe.py"
    script.write_text(PROBE)
    base = {name: value for name, value in os.environ.items() if name not in ("OMP_NUM_THREADS", "RANK")}
    base |= {"PROBE": str(tmp_path)}
    args = ["--nproc-per-node", "2", "--max-restarts", "1", "--role", "trainer", str(script), "a${local_rank}", "-x"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    subprocess.run([*torchrun, *args], env=base, check=True, capture_output=True, timeout=120)
    options = parse(["--standalone", *args], base)
    for rank in (0, 1):
        theirs = json.loads((tmp_path / str(rank)).read_text())
        theirs_env: dict[str, str] = theirs["environ"]
        assigned = replace(
            ASSIGNED,
            group_rank=0,
            group_size=1,
            first_rank=0,
            slots=2,
            role_first_rank=0,
            restart_count=0,
            world_size=2,
            role_world_size=2,
            max_restarts=1,
            master_addr=theirs_env["MASTER_ADDR"],
            master_port=int(theirs_env["MASTER_PORT"]),
        )
        ours = worker_environment(
            base,
            assigned,
            rank,
            run_id=theirs_env["TORCHELASTIC_RUN_ID"],
            role=options.role,
            error_file=theirs_env["TORCHELASTIC_ERROR_FILE"],
            endpoint="",
            job_uid="",
            signals_to_handle=options.signals_to_handle,
        )
        own = {name for name in ours if name.startswith("RENDEZVOUSD_")}
        assert {name: value for name, value in ours.items() if name not in own} == theirs_env
        assert worker_argv(options, base, rank)[1:] == tuple(theirs["argv"][1:])


def test_a_script_that_was_removed_from_this_host_is_reported_as_missing(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.touch()
    options = parse([str(script)], {})
    assert not script_missing(options)
    script.unlink()
    assert script_missing(options)
    assert not script_missing(parse(["-m", "nowhere"], {}))
    assert not script_missing(parse(["--no-python", "/nowhere/program"], {}))


def test_a_worker_may_start_a_daemon() -> None:
    assert load([], environment({})) == Config(), "the daemon takes none of the worker's variables for its own"
