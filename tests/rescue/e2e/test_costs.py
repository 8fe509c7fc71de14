"""A cancelled job says how to go on, a deleted output folder starts afresh, and a guarded volume stays empty."""

import os
import re
import shutil
import signal

import pytest

from tests.support import needs
from tests.support.e2e.common import small_disk

pytestmark = pytest.mark.slow

SCRIPT = """
import os, sys, time, torch, transformers, rdzv
kind, fate, out = sys.argv[1:]
torch.distributed.init_process_group("gloo")
assert fate != "guard" or not os.listdir(out)
torch.distributed.barrier()

class Model(torch.nn.Linear):
    def forward(self, inputs):
        os.environ["STEPS"] = steps = os.environ.get("STEPS", "") + "."  # no rescue carries this count
        print(f"forward {len(steps)}\\n", end="")
        if (fate, os.environ["RENDEZVOUSD_ROUND"], os.environ["RANK"], len(steps)) == ("guard", "1", "1", 6):
            os.kill(os.getpid(), 9)
        time.sleep(0.5 * (fate == "slow"))
        return {"loss": super().forward(inputs).sum()}

torch.manual_seed(0)
model, rows = Model(2, 1), [{"inputs": it} for it in torch.randn(640, 2)]
if kind == "trainer":
    arguments = transformers.TrainingArguments(out, use_cpu=True, max_steps=40, save_strategy="no", disable_tqdm=True)
    transformers.Trainer(model, arguments, train_dataset=rows).train(rdzv.latest_checkpoint(out))
else:
    os.chdir(out)
    model, optimizer = torch.nn.parallel.DistributedDataParallel(model), torch.optim.Adam(model.parameters())
    for _, row in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), rows[:40]):
        model(**row)["loss"].backward()
        optimizer.step()
"""


def run(jobs, kind, fate, out, *options, **more):
    (script := jobs.directory / "train.py").write_text(SCRIPT)
    return jobs.run("a", "--rescue", "--nproc-per-node=2", *options, str(script), kind, fate, str(out), **more)


def cancel(jobs, kind, out, number):
    out.mkdir()
    node = run(jobs, kind, "slow", out)
    jobs.until(lambda: "forward 6" in node.text(), "step 6")
    node.send(number)
    assert node.ends() == 128 + number
    return node


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_cancelled_loop_names_its_files_and_the_option_that_goes_on(jobs, number):
    first = cancel(jobs, "loop", out := jobs.directory / "out", number)
    option = re.search(r"MB stay in \S+\.out\.rescue;.*(--rescue-from=\S+)", first.text(), re.DOTALL)[1]
    second = run(jobs, "loop", "quick", out, option)
    assert second.ends() == 0
    assert "forward 38" not in second.text()
    assert not list(jobs.directory.glob(".*.rescue"))


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_trainer_goes_on_unless_its_output_folder_was_deleted(jobs, is_deleted):
    cancel(jobs, "trainer", out := jobs.directory / "out", signal.SIGTERM)
    if is_deleted:
        shutil.rmtree(out)
    second = run(jobs, "trainer", "quick", out)
    assert second.ends() == 0
    assert ("forward 40" in second.text()) == ("was deleted" in second.text()) == is_deleted


def test_nothing_stays_beside_a_folder_whose_name_is_not_utf_8_or_has_an_escape(jobs):
    (out := jobs.directory / os.fsdecode(b"\xff\x1b[2J")).mkdir()
    node = run(jobs, "loop", "guard", out, "--max-restarts=1")
    assert node.ends() == 0
    assert not re.search("forward 38|\x1b", node.text())
    assert not list(jobs.directory.glob(".*.rescue"))


@pytest.mark.system(needs.root() or needs.program("nsenter"))
def test_a_check_for_an_empty_folder_holds_on_a_mount_point_also_in_the_next_job(jobs):
    with small_disk(out := jobs.directory / "out", size="50m") as inside:
        assert run(jobs, "trainer", "guard", out, before=inside).ends() == 128 + signal.SIGKILL
        node = run(jobs, "trainer", "guard", out, "--max-restarts=1", before=inside)
        assert node.ends() == 0
        assert "forward 38" not in node.text()
