"""After a real kill, the console says whether the resumed training is the same one."""

import pytest

from tests.support.e2e.common import WARM_ENV
from tests.support.e2e.harness import RDZVRUN

SCRIPT = """
import os, sys, threading, time, numpy, torch, torch.distributed as dist, rdzv
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
state, unseen, source, times = rdzv.State(model=model, optimizer=optimizer), threading.local(), None, numpy.zeros(0)
unseen.count = 0
for epoch in rdzv.epochs(state, range(3)):
    for at, _ in rdzv.batches(state, range(16)):
        source = source or ((it for it in range(99)) if "left out" in sys.argv else None)
        unseen.count += "unseen" in sys.argv
        optimizer.zero_grad()
        model(torch.rand(2, 4) + unseen.count + (next(source) if source else 0)).square().sum().backward()
        optimizer.step()
        times = numpy.append(times, time.monotonic())
        kills = (1, 3) if "twice" in sys.argv else (1,) if "kill" in sys.argv else ()
        if (epoch, at, dist.get_rank()) == (0, 5, 1) and rdzv.round().number in kills:
            os.kill(os.getpid(), 9)
    schedule.step()
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), "last.pt")
dist.destroy_process_group()
"""


def console(jobs, option, *words, code=0):
    (folder := jobs.directory / "project" / "run").mkdir(parents=True)
    (folder / "train.py").write_text(SCRIPT)
    line = (*option.split(), "--standalone", "--nproc-per-node=2", "--max-restarts=3", "train.py", *words)
    node = jobs.start("a", str(RDZVRUN), *line, env=WARM_ENV, directory=folder)
    assert node.ends() == code
    return node.text()


def test_a_difference_that_no_observer_sees_steps_aside(jobs):
    text = console(jobs, "--rescue", "kill", "unseen")
    assert "has another input than before. The likely cause is" in text
    assert "--rescue steps aside: the resume differs in" in text
    assert "round 3: 1 node, ranks 0-1, restart 1/3" in text
    assert text.endswith("job succeeded\n")
    assert "the same as before" not in text


@pytest.mark.slow
def test_the_second_time_ends_the_job_with_92(jobs):
    text = console(jobs, "--rescue", "twice", "unseen", code=92)
    assert "--rescue ends the job: the resume differs" in text
    assert "cannot go on with --rescue: the resume differs" in text
    assert "round 5" not in text
    assert "run the command again with --rescue-from=" in text


@pytest.mark.slow
def test_a_value_that_was_left_out_sends_the_job_back_without_a_restart(jobs):
    text = console(jobs, "--rescue", "kill", "left out")
    assert text.count("`source` (a new iterator) is not carried") == text.count("resuming from") + 1
    assert "round 3: 1 node, ranks 0-1, restart 1/3" in text
    assert text.endswith("job succeeded\n")


@pytest.mark.slow
def test_the_option_trains_on(jobs):
    text = console(jobs, "--rescue --rescue-inexact", "kill", "left out")
    assert "round 3" not in text
    assert "job succeeded, but the resume differs" in text.splitlines()[-1]


@pytest.mark.slow
def test_a_rehearsal_kills_inside_a_step_and_passes_an_epoch_despite_a_log_of_times(jobs):
    text = console(jobs, "--rehearse")
    assert "a worker was killed inside a step, and the job has resumed there" in text
    assert "past the first checkpoint and epoch" in text
