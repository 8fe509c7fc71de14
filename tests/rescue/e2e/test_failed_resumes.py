"""A resume never costs the job, and the last saved state is not thrown away."""

import re
import signal
import sys

import pytest

from tests.support.e2e.common import WARM_ENV
from tests.support.e2e.harness import RDZVRUN
from tests.support.paths import ROOT
from tests.support.slow import SEED

PLANTED = str(ROOT / "tests/support/e2e/workers/planted.py")
LOOP = """
import os, sys, torch, rdzv
name, model = sys.argv[1], torch.nn.Linear(4, 4)
optimizer = torch.optim.Adam(model.parameters())
for step, _ in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(8)):
    print(name, "step", step, flush=True)
    exec(os.environ.get("FAULT", ""))
    model(torch.ones(4)).sum().backward()
    optimizer.step()
"""


REPLACES_ITS_BEST = """
import os, torch, rdzv
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.Adam(model.parameters())
torch.save("untrained", "best.pt")
for step, _ in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(8)):
    os.write(1, f"it step {step}\\n".encode())
    if step == 5 and os.environ["RENDEZVOUSD_ROUND"] == "1":
        os.kill(os.getpid(), 9)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    if step == 2:
        torch.save("trained", "best.pt")
"""
TRAINER = """
import os, sys, torch, transformers
class Model(torch.nn.Linear):
    def forward(self, rows):
        step = trainer.state.global_step
        print("it step", step, "at rate", trainer.optimizer.param_groups[0]["lr"], flush=True)
        assert step < 5 or is_later
        return {"loss": super().forward(rows).square().mean()}
torch.manual_seed(0)
is_later = os.path.exists("out")
arguments = transformers.TrainingArguments(
    "out", max_steps=int(sys.argv[1]), learning_rate=float(sys.argv[2]), lr_scheduler_type="constant",
    save_strategy="no", use_cpu=True, report_to=[], disable_tqdm=True,
)
trainer = transformers.Trainer(Model(1, 1), arguments, train_dataset=[{"rows": torch.ones(1)}] * 99)
trainer.train(resume_from_checkpoint=is_later)
"""


def start(jobs, name, *arguments, folder="run", **env):
    (directory := jobs.directory / folder / "work").mkdir(parents=True, exist_ok=True)
    (directory / "loop.py").write_text(LOOP)
    return jobs.start(name, str(RDZVRUN), *arguments, env=WARM_ENV | env, directory=directory)


def steps_of(node, name):
    return [int(it) for it in re.findall(rf"{name} step (\d+)", node.text())]


@pytest.mark.smoke
def test_a_job_whose_set_up_replaces_a_file_of_its_training_steps_aside_without_a_restart(jobs):
    (script := jobs.directory / "train.py").write_text(REPLACES_ITS_BEST)
    node = start(jobs, "a", "--standalone", "--rescue", "--max-restarts=1", str(script))
    assert node.ends() == 0
    assert "--rescue steps aside: the script changes best.pt" in node.text()
    assert steps_of(node, "it") == [*range(6), *range(8)]
    assert b"untrained" not in (jobs.directory / "run/work/best.pt").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [("loop", SEED), ("trainer", SEED)])
def test_an_error_that_is_planted_after_a_resume_costs_no_restart(jobs, kind, seed):
    line = ("--standalone", "--nproc-per-node=2", "--max-restarts=2", PLANTED, kind, str(seed))
    env = {"PET_PRELOAD": "transformers.trainer"} if kind == "trainer" else {}
    plain, rescued = start(jobs, "a", *line, folder="plain", **env), start(jobs, "b", "--rescue", *line, **env)
    assert (plain.ends(), rescued.ends()) == (0, 0)
    assert re.findall(r"restart (\d)/2", rescued.text())[-1] == "2"
    assert "FileNotFoundError" in rescued.text()
    assert "the rescue is set aside" in rescued.text()
    assert len({it.read_text() for it in jobs.directory.glob("*/work/weights-*")}) == 1
    assert not list(jobs.directory.glob("run/**/*.rescue"))


@pytest.mark.slow
def test_a_failed_job_names_the_snapshot_that_was_set_aside_and_its_requeue_finds_it(jobs):
    fault = (
        "number = int(os.environ['RENDEZVOUSD_ROUND']); number == 1 and step == 5 and os.kill(os.getpid(), 9); "
        "assert step < 5; number > 5 and step == 2 and sys.exit(7)"
    )
    line = ("--standalone", "--rescue", "--max-restarts=1", "--no-learn-imports", "loop.py", "it")
    first = start(jobs, "a", *line, FAULT=fault, RENDEZVOUSD_LINEAGE="job")
    assert first.ends() == 7
    assert ".aside/" in re.findall(r"--rescue-from=\S+", first.text())[-1]
    second = start(jobs, "b", *line, RENDEZVOUSD_LINEAGE="job")
    assert (second.ends(), steps_of(second, "it")[0] >= 3) == (0, True)
    assert [it.name for it in (jobs.directory / "run").rglob("*")] == ["work", "loop.py"]


@pytest.mark.slow
def test_a_chain_continues_its_most_recent_run_and_does_not_train_again(jobs):
    line = ("--standalone", "--rescue", "loop.py", "it")
    assert start(jobs, "a", *line, FAULT="assert step < 7").ends() == 1
    fresh = start(jobs, "b", *line, FAULT="assert step < 4")
    assert (fresh.ends(), steps_of(fresh, "it")[0]) == (1, 0)
    assert re.search(r"rescue of step [67] is not used; .* ago, .* --rescue-from=", fresh.text())
    chained = start(jobs, "c", "--rescue-from=latest", *line)
    assert (chained.ends(), steps_of(chained, "it")[0] in (3, 4)) == (0, True)
    late = start(jobs, "d", "--rescue-from=latest", *line)
    assert (late.ends(), steps_of(late, "it")) == (0, [])
    assert "has already succeeded" in late.text()


@pytest.mark.slow
def test_a_trainer_whose_ranks_all_raise_keeps_its_step_through_an_outage(jobs):
    line = ("--standalone", "--nproc-per-node=2", "--max-restarts=1", "--outage-timeout=3600", "--rescue")
    node = start(
        jobs, "a", *line, str(ROOT / "tests/support/e2e/workers/outage.py"), PET_PRELOAD="transformers.trainer"
    )
    assert node.ends() == 0
    assert re.findall(r"finished step (\d)", node.text()) == list("123434567")
    assert node.text().count("outage: next try") == 2
    assert "Stale file handle" not in node.text().partition("round 2:")[2]


@pytest.mark.slow
def test_a_mended_script_continues_from_the_rescue_that_is_named(jobs):
    first = start(jobs, "a", "--standalone", "--rescue", "loop.py", "it", FAULT="assert step < 5")
    assert first.ends() == 1
    option = re.findall(r"--rescue-from=\S+", first.text())[-1]
    (jobs.directory / "run/work/mended.py").write_text(f"{LOOP}# mended\n")
    second = start(jobs, "b", "--standalone", "--rescue", option, "mended.py", "it")
    assert (second.ends(), steps_of(second, "it")[0] >= 3) == (0, True)
    assert "This run differs from the saved one: its script was edited" in second.text()


@pytest.mark.slow
def test_a_trainer_that_asks_to_resume_gets_the_saved_rate_and_keeps_its_own_length(jobs):
    (script := jobs.directory / "train.py").write_text(TRAINER)
    assert start(jobs, "a", "--standalone", "--rescue", str(script), "7", "0.1").ends() == 1
    second = start(jobs, "b", "--standalone", "--rescue", str(script), "9", "0.5")
    assert (second.ends(), steps_of(second, "it")[-1]) == (0, 8)
    assert re.findall(r"step [5-8] at rate (\S+)", second.text()) == ["0.1"] * 4
    assert re.search("max_steps is 9 and not 7.* such as a trainer's length, come from the script", second.text())


@pytest.mark.slow
def test_a_requeued_command_repeats_no_finished_launch(jobs):
    launch = f"{sys.executable} -m torch.distributed.run --standalone loop.py"
    command = (
        "--rescue",
        "--wrap",
        "sh",
        "-c",
        f"{launch} one && echo between && sleep $PAUSE && {launch} two && {launch} two",
    )
    first = start(jobs, "a", *command, RENDEZVOUSD_LINEAGE="job", PAUSE="600")
    jobs.until(lambda: "between" in first.text(), "the first launch has ended")
    first.send(signal.SIGTERM)
    assert first.ends() == 143
    second = start(jobs, "b", *command, RENDEZVOUSD_LINEAGE="job", PAUSE="0")
    assert (second.ends(), steps_of(second, "one"), steps_of(second, "two")) == (0, [7], [*range(8)] * 2)
    assert [it.name for it in (jobs.directory / "run").rglob("*")] == ["work", "loop.py"]


@pytest.mark.slow
def test_a_requeue_tells_two_launches_with_the_same_line_apart(jobs):
    launch = f"{sys.executable} -m torch.distributed.run --standalone loop.py it"
    command = "--rescue", "--wrap", "sh", "-c", f"{launch} && echo between && SECOND=1 {launch}"
    pause = "__import__('time').sleep(step > 2 and 'SECOND' in os.environ)"
    first = start(jobs, "a", *command, RENDEZVOUSD_LINEAGE="job", FAULT=pause)
    jobs.until(lambda: "step 3" in first.text().partition("between")[2], "the second launch trains")
    first.send(signal.SIGTERM)
    first.ends()
    second = start(jobs, "b", *command, RENDEZVOUSD_LINEAGE="job")
    assert second.ends() == 0
    one, two, *_ = steps_of(second, "it")
    assert (one, 3 <= two < 7) == (7, True)
