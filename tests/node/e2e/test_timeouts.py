"""After gloo's own timeout, and without an option, the root cause is the rank that the others have waited for."""

import re

import pytest

from tests.support.e2e.speaking import start

TRAIN = """
import datetime, os, sys, time, torch, torch.distributed as dist, rdzv

def load_batch():
    if os.environ["RANK"] == "3":
        time.sleep(999)

def step():
    dist.barrier()
    dist.group.WORLD._get_backend(torch.device("cpu"))._set_default_timeout(SHORT)  # the ranks may start far apart
    load_batch()
    dist.all_reduce(torch.ones(9))

SHORT = datetime.timedelta(seconds=2)
if sys.argv[1] == "inprocess":
    for world in rdzv.rounds(rdzv.State(step=0)):
        with world.process_group("gloo"):
            step()
elif sys.argv[1] == "init":
    load_batch()
    dist.init_process_group("gloo", timeout=SHORT)
else:
    dist.init_process_group("gloo")
    step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "why"),
    [("step", "gloo's timeout"), ("inprocess", "gloo's timeout"), ("init", "the timeout of the process group")],
)
def test_the_rank_that_has_not_entered_the_collective_is_named(jobs, where, why):
    (script := jobs.directory / "train.py").write_text(TRAIN)
    jobs.daemon()
    options = ["--start-method=zygote", "--preload-later=", "--no-learn-imports"]
    options += ["--recovery=inprocess", "--inprocess-timeout=3"] * (where == "inprocess")
    nodes = [
        jobs.launch(
            name, "2", nproc=2, restarts=0, options=[*options, f"--node-rank={at}"], worker=[str(script), where]
        )
        for at, name in enumerate("ab")
    ]
    # A survivor whose peer has timed out first leaves its collective at once, and so has no place to report.
    waiting = r"(rank [0-2] is|ranks [0-2, -]+ are)" if where == "inprocess" else "ranks 0-2 are"
    for node in nodes:
        node.ends()
        assert re.fullmatch(
            rf"job failed: rank 3 on b hangs at load_batch \(train.py:6\): {why}; others waited in a collective; "
            rf"rank 3 is in load_batch at train.py:6; {waiting} in (all_reduce|init_process_group) at train.py:\d+",
            node.summary()[0],
        )


TIMES_OUT = """
import os
library = {}
source = "def all_gather(): raise RuntimeError('Timed out waiting 9ms for recv operation')"
name = "barrier" if int(os.environ["RANK"]) else "all_gather"
exec(compile(source.replace("all_gather", name), "/site-packages/distributed_c10d.py", "exec"), library)
open(f"{__file__}.{os.environ['RANK']}", "w").close()
while not all(os.path.exists(f"{__file__}.{rank}") for rank in range(3)):
    os.sched_yield()
library[name]()
"""


@pytest.mark.torch(False)
def test_the_last_lines_say_where_each_rank_has_timed_out(jobs):
    (script := jobs.directory / "train.py").write_text(TIMES_OUT)
    launcher = start(jobs, "--nproc-per-node=3", str(script))
    assert launcher.ends() == 1
    assert "rank 0 is in all_gather at train.py:10; ranks 1-2 are in barrier at train.py:10" in launcher.summary()[0]
