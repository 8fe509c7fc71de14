"""`--collective-timeout` is the least timeout of each process group, whatever makes it."""

import importlib.util
import json

import pytest

from rdzv.node.cli.options import parse
from rdzv.node.launcher import collective_timeout
from tests.support.e2e.speaking import start
from tests.support.slow import slow

BEGINNING = """
import json, os, sys, time, torch, torch.distributed as dist
from datetime import timedelta
from torch.distributed import init_process_group, new_group
SHORT = timedelta(seconds=1)

def timeout_of(group):
    return group._get_backend(torch.device("cpu")).options._timeout.total_seconds()

def be_late():
    time.sleep(3 if os.environ["RANK"] == "0" else 0)
"""
GROUPS = """
from torch.distributed.device_mesh import init_device_mesh
be_late()
init_process_group("gloo", None, SHORT)
found = {"world": timeout_of(dist.group.WORLD), "default": timeout_of(new_group([0, 1]))}
found["short"] = timeout_of(short := new_group([0, 1], SHORT))
found["long"] = timeout_of(new_group(timeout=timedelta(days=1)))
found["mesh"] = timeout_of(init_device_mesh("cpu", (2, 1)).get_group(1))
dist.distributed_c10d._set_pg_timeout(SHORT, short)
found["lowered"] = timeout_of(short)
found["store"] = dist.distributed_c10d._get_default_store().timeout.total_seconds()
be_late()
dist.barrier(short)
if dist.get_rank() == 0:
    try:
        dist.monitored_barrier(short, SHORT)
    except RuntimeError:
        print("found", json.dumps(found), file=sys.stderr)
dist.barrier()
"""


@pytest.mark.parametrize("method", ["zygote", slow("exec")])
def test_each_group_has_at_least_this_timeout_and_a_single_call_keeps_its_own(jobs, method):
    (script := jobs.directory / "train.py").write_text(BEGINNING + GROUPS)
    node = start(jobs, "--nproc-per-node=2", "--collective-timeout=7200", f"--start-method={method}", str(script))
    assert node.ends() == 0
    found = json.loads(node.text().partition("found ")[2].splitlines()[0])
    assert found.pop("store") >= 7200
    assert found == dict.fromkeys(("world", "default", "short", "mesh", "lowered"), 7200) | {"long": 86400}


IN_PROCESS = """
import ctypes, rdzv
state = rdzv.State(step=0)
for world in rdzv.rounds(state):
    with world.process_group("gloo", timeout=SHORT):
        while state.step < 2:
            with world.step(state):
                # It holds the GIL, so the rank sends nothing. A step always waits for 5 s.
                ctypes.PyDLL(None).sleep(7 if state.step and dist.get_rank() == 0 else 0)
        assert timeout_of(dist.group.WORLD) == 7200
"""


@pytest.mark.slow
def test_a_step_of_a_worker_that_outlives_rounds_waits_this_long_too(jobs):
    (script := jobs.directory / "train.py").write_text(BEGINNING + IN_PROCESS)
    node = start(jobs, "--nproc-per-node=2", "--recovery=inprocess", "--collective-timeout=7200", str(script))
    assert node.ends() == 0


FRAMEWORKS = {
    "transformers": """
from transformers import TrainingArguments
with TrainingArguments("out", use_cpu=True, ddp_backend="gloo", ddp_timeout=1).main_process_first():
    be_late()
""",
    "accelerate": """
from accelerate import Accelerator, InitProcessGroupKwargs
with Accelerator(cpu=True, kwargs_handlers=[InitProcessGroupKwargs("gloo", timeout=SHORT)]).main_process_first():
    be_late()
""",
    "pytorch_lightning": """
import pytorch_lightning as lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        be_late()
        return self.layer(torch.ones(1)).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

strategy = lightning.strategies.DDPStrategy(timeout=SHORT)
quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
lightning.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_steps=1, **quiet).fit(Model(), [torch.ones(1)])
""",
    "deepspeed": """
import deepspeed
deepspeed.init_distributed("gloo", timeout=SHORT)
group = deepspeed.comm.new_group([0, 1])
assert timeout_of(group) == 7200
be_late()
deepspeed.comm.barrier()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_late_rank_survives_the_timeout_of_a_framework(jobs, framework):
    if importlib.util.find_spec(framework) is None:
        pytest.skip(f"{framework} is not installed")
    end = 'print("timeout", timeout_of(dist.group.WORLD), file=sys.stderr)\n'
    (script := jobs.directory / "train.py").write_text(BEGINNING + FRAMEWORKS[framework] + end)
    node = start(jobs, "--nproc-per-node=2", "--collective-timeout=7200", str(script))
    assert (node.ends(), node.text().count("timeout 7200.0")) == (0, 2)


LATE = """
init_process_group("gloo")
dist.barrier()
dist.distributed_c10d._set_pg_timeout(SHORT)
while dist.get_rank() == 1 and sys.argv[1] == "works":
    sum(range(1000))
if sys.argv[1] == "sleeps":
    torch.optim.SGD([torch.ones(1)]).step()
time.sleep(999 if dist.get_rank() == 1 else 0)
dist.barrier()
"""


def test_after_a_timeout_the_cause_says_that_the_late_rank_was_working(jobs):
    (script := jobs.directory / "train.py").write_text(BEGINNING + LATE)
    node = start(jobs, "--nproc-per-node=2", str(script), "works")
    assert node.ends() == 1
    assert "was still working" in node.summary()[0]
    assert "raise --collective-timeout" in node.summary()[0]


@pytest.mark.slow
def test_a_limit_for_hangs_still_ends_a_true_one(jobs):
    (script := jobs.directory / "train.py").write_text(BEGINNING + LATE)
    node = start(jobs, "--nproc-per-node=2", "--collective-timeout=7200", "--hang-timeout=5", str(script), "sleeps")
    node.ends()
    assert "no progress for" in node.summary()[0]


@pytest.mark.parametrize(
    ("least_s", "given", "monitor"),
    [(None, "", None), (300, "", None), (900, "", "1800"), (7200.5, "60", "7201"), (7200, "9000", None)],
)
def test_the_monitor_of_torch_outlasts_the_wait(least_s, given, monitor):
    options = parse([*([f"--collective-timeout={least_s}"] if least_s else []), __file__], {})
    found = collective_timeout.variables(options, {"TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": given})
    assert found.get("TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC") == monitor
    assert bool(found) == bool(collective_timeout.hooks(options)) == bool(least_s)
