"""How a node with GPUs starts its workers."""

import json
import os
from ctypes.util import find_library
from pathlib import Path

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.e2e.harness import ask
from tests.support.paths import python_path

SYSTEM_NOT_READY = 802  # of cuInit, while the fabric manager is not running
NVML_UNINITIALIZED = 1


def script(jobs, text, name="train.py"):
    (jobs.directory / name).write_text(text)
    return str(jobs.directory / name)


def test_each_gpu_gets_a_worker(jobs, gpus):
    worker = script(jobs, "import os, torch; print('worker', os.environ['WORLD_SIZE'], torch.cuda.is_available())")
    node = jobs.run("a", "--nproc-per-node=gpu", "--start-method=zygote", worker, env=gpus("a", 2))
    assert node.ends() == 0
    assert node.text().count("worker 2 True") == 2


@pytest.mark.parametrize("count", ["gpu", "auto"])
def test_a_host_whose_cuda_cannot_be_initialised_is_refused(jobs, stand_ins, count):
    host = stand_ins()
    host.set(cuda_error=SYSTEM_NOT_READY)
    node = jobs.run("a", f"--nproc-per-node={count}", script(jobs, "print('trains')"), env=host.env)
    assert node.ends() == RUN_AGAIN
    assert "this host has GPUs, but CUDA cannot be initialised" in node.text()
    assert "Error 802" in node.text()
    assert "trains" not in node.text()


def test_workers_are_bound_to_the_cpus_near_their_gpus(jobs, gpus):
    if not Path("/sys/bus/pci/devices/0000:00:00.0/numa_node").exists():
        pytest.skip("the first stand-in GPU has the address of a PCI device that this machine lacks")
    worker = script(jobs, "import os; print('cpus', sorted(os.sched_getaffinity(0)))")
    node = jobs.run("a", "--numa-binding=core-complex", worker, env=gpus("a", 1))
    assert node.ends() == 0
    assert set() < set(json.loads(node.text().partition("cpus ")[2].partition("\n")[0])) <= os.sched_getaffinity(0)


def test_the_script_chooses_the_backend_of_symmetric_memory(jobs, gpus):
    worker = script(
        jobs,
        "import os\nos.environ['TORCH_SYMMMEM'] = 'NCCL'\nimport torch\n"
        "print('backend', torch._C._distributed_c10d._SymmetricMemory.get_backend(torch.device('cuda')))",
    )
    node = jobs.run("a", "--start-method=zygote", worker, env=gpus("a", 1))
    assert node.ends() == 0
    assert "backend NCCL" in node.text()


TRITON = """
import os, sys
os.environ.update([sys.argv[1].split("=")])
import torch._dynamo, triton, triton.language
print("debug", triton.knobs.runtime.debug, type(triton.language.cdiv).__name__)
"""


def test_a_forked_worker_has_the_triton_settings_of_its_script(jobs, gpus):
    options = ("--start-method=zygote", "--preload=torch._dynamo", "--preload-later=")
    node = jobs.run("a", *options, script(jobs, TRITON), "TRITON_DEBUG=1", env=gpus("a", 1))
    assert node.ends() == 0
    assert "debug True JITFunction" in node.text()
    assert not node.printed("warning(?!: the workers wait for import)")  # as on a busy machine


def test_a_script_that_needs_tritons_interpreter_is_not_forked(jobs, gpus):
    worker = script(jobs, TRITON.replace('.update([sys.argv[1].split("=")])', '["TRITON_INTERPRET"] = "1"'))
    node = jobs.run("a", "--start-method=zygote", "--preload=torch._dynamo", worker, env=gpus("a", 1))
    assert node.ends() == 0
    assert "InterpretedFunction" in node.text()


AFTER_LEARNING = """
import os, pathlib, sys, time
import torch
import raw_init
if os.environ["RENDEZVOUSD_ROUND"] == "1":
    while not pathlib.Path(os.environ["HARNESS_DIR"], "orders", "finish").exists():
        time.sleep(0.05)
    sys.exit(1)
print("sum", torch.tensor([2.0]).cuda().item())
"""


@pytest.mark.parametrize(
    ("options", "source"),
    [
        (["--preload=raw_init"], "import ctypes\nassert ctypes.CDLL('libcuda.so.1').cuInit(0) == 0"),
        (["--learn-packages=raw_init"], "import ctypes\nassert ctypes.CDLL('libcuda.so.1').cuInit(0) == 0"),
        (["--learn-packages=raw_init,engine"], "import engine"),
    ],
    ids=["named", "learned", "importer of a package that asks for the capability"],
)
def test_a_module_that_initialises_the_driver_is_not_preloaded(jobs, gpus, options, source):
    (site := jobs.directory / "site-packages").mkdir()
    (site / "raw_init.py").write_text(source)
    # Transformer Engine does this if flash-attn is installed. peft imports it, and Trainer imports peft.
    (site / "engine.py").write_text("import torch\nassert torch.cuda.get_device_capability() >= (7, 0)")
    env = {**gpus("a", 1), "PYTHONPATH": python_path(site)}
    jobs.daemon()
    options = ["--start-method=zygote", "--preload-later=", *options]
    node = jobs.launch("a", restarts=1, options=options, worker=[script(jobs, AFTER_LEARNING)], env=env)

    def is_left_out():
        reply = ask(jobs.daemons[0].endpoint, "GetStartups", pb.GetJobRequest(run_id="job"), pb.GetStartupsReply)
        return any("initialises CUDA" in it.reason for at in reply.nodes for it in at.startup.not_preloaded)

    node.prints("round 1")
    jobs.until(lambda: node.printed("initialises CUDA") or is_left_out(), "the module is left out")
    jobs.order("finish")
    assert node.ends() == 0
    assert "sum 2.0" in node.text()


def test_the_zygote_does_not_keep_nvml_initialised(jobs, stand_ins):
    """It would block the reset of a GPU. A worker inherits the count of initialisations."""
    (site := jobs.directory / "site-packages").mkdir()
    (site / "asks.py").write_text("import os, torch\nPID, HAS_GPU = os.getpid(), torch.cuda.is_available()\n")
    worker = script(
        jobs,
        "import asks, ctypes, os, torch\nerror = ctypes.CDLL('libnvidia-ml.so.1').nvmlShutdown()\n"
        "print('preloaded', asks.PID != os.getpid(), asks.HAS_GPU, 'error', error, 'GPUs', torch.cuda.device_count())",
    )
    env = {**stand_ins().env, "PYTHONPATH": python_path(site)}
    node = jobs.run("a", "--start-method=zygote", "--preload=asks", "--preload-later=", worker, env=env)
    assert node.ends() == 0
    assert f"preloaded True True error {NVML_UNINITIALIZED} GPUs 8" in node.text()


ASKS_WITHOUT_DRIVER = """
import asks, os, torch
print("preloaded", asks.PID != os.getpid(), "GPU", asks.HAS_GPU)
torch.zeros(1).cuda()
"""


@pytest.mark.skipif(find_library("cuda") is not None, reason="needs a machine without NVIDIA's driver")
def test_a_module_that_asks_for_gpus_does_not_hide_the_lack_of_a_driver(jobs):
    """torch would take a forked worker for one whose parent has initialised CUDA."""
    (site := jobs.directory / "site-packages").mkdir()
    (site / "asks.py").write_text("import os, torch\nPID, HAS_GPU = os.getpid(), torch.cuda.is_available()\n")
    options = ("--start-method=zygote", "--preload=asks", "--preload-later=")
    node = jobs.run("a", *options, script(jobs, ASKS_WITHOUT_DRIVER), env={"PYTHONPATH": python_path(site)})
    assert node.ends() == 1
    assert "preloaded True GPU False" in node.text()
    assert "Found no NVIDIA driver" in node.text()
    assert not node.printed("initialises CUDA")
