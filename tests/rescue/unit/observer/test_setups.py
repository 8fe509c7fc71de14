"""The lines that open a log on first use run again in the next round."""

import importlib
import re
from functools import partial
from pathlib import Path

import pytest

from tests.rescue.unit.worker.loop_job import Script
from tests.rescue.unit.worker.scripts import forget, lines
from tests.support.slow import mostly_slow

SCRIPT = """
import io, os, types, torch, rdzv

wandb = types.ModuleType("wandb")
exec("def init(): global log; log = int", vars(wandb))

class Settings:
    log, is_set, mixes, mean = None, False, False, 0

class Helper(Settings):
    def step(self, script, batch, i):
        {method}
        return batch + self.mean

class Lazy:
    def __init__(self):
        self.file, self.is_open = None, False
    def start(self):
        self.file, self.is_open = io.StringIO(), True

def train(script):
    script.lazy = Lazy()
    helper, args = Helper(), types.SimpleNamespace(log=None, is_set=False, mixes=False, mean=0)
    log, is_set, mixes, mean = None, False, False, 0
    for i, batch in rdzv.batches(script.state, script.loader):
        {loop}
        script.learn(helper.step(script, batch, i) + mean + args.mean + Settings.mean)
"""
OPEN = "@log = io.StringIO()"
WRITE = "@log.write('a step')"
IN_METHOD_AND_LOOP = pytest.mark.parametrize("run", ["self.", ""], indirect=True)


@pytest.fixture(params=mostly_slow(["self.", "args.", "Settings.", ""]))
def run(job, monkeypatch, tmp_path, request):
    def run(script, code):
        code = code.replace("@", request.param).replace("\n", "\n" + " " * 8)
        parts = {"method": "pass", "loop": "pass", "method" if request.param == "self." else "loop": code}
        Path(tmp_path, "helpers.py").write_text(SCRIPT.format(**parts))
        monkeypatch.syspath_prepend(tmp_path)
        forget()
        importlib.import_module("helpers").train(script)

    yield run
    forget()


@pytest.mark.parametrize(
    ("code", "named"),
    [
        (f"if @log is None: {OPEN}\n{WRITE}", ""),
        (f"if not @log: path = 'logs'; os.makedirs(path, exist_ok=True); {OPEN}\n{WRITE}", ""),
        (f"if i == 1: {OPEN}; @mixes = True\nif @mixes: batch = batch * 2\nif @log: {WRITE}", ""),
        (f"if not @log: {OPEN}\nif not @is_set: @is_set = True; batch = batch * 2\n{WRITE}", ""),
        ("if not @is_set: torch.nn.init.normal_(script.model[0].bias); str(wandb); @is_set = True", ""),
        ("if not @mixes and i == 1: wandb.init(); @mixes = True\nif @mixes: batch = batch * 2", ""),
        (f"done = i == 9\nif not done and @log is None: {OPEN}", ""),
        (f"if not @is_set: {OPEN}; @is_set = True\n{WRITE}", "is_set"),
        (f"if not @is_set: {OPEN}\n{WRITE}\n@is_set = True", "is_set"),
        (f"is_new = not @is_set\nif is_new: {OPEN}; @is_set = True\n{WRITE}", "is_set"),
        ("if not @is_set: wandb.init(); @is_set = True\nwandb.log()", "is_set"),
        ("if not script.lazy.is_open: script.lazy.start()\nscript.lazy.file.write('a step')", "is_open"),
    ],
)
def test_the_next_round_opens_the_log_again_and_gets_all_other_flags(job, run, caplog, code, named):
    job.resume(partial(run, code=code), ("backward", 4))
    assert {it.split("`")[1].rpartition(".")[2] for it in lines(caplog)} == set(named.split())


@pytest.mark.parametrize(
    "more",
    [
        "@mean = batch.mean(0)",
        "script.optimizer.param_groups[0]['lr'] /= 2",
        "@log.write(str(script.model(torch.randn(2, 4))))",
        "torch.manual_seed(1)",
    ],
)
@pytest.mark.parametrize("test", mostly_slow(["@log is None:", "not @is_set: @is_set = True;"]))
@IN_METHOD_AND_LOOP
def test_a_set_up_that_changes_the_training_is_caught_by_the_check(job, run, test, more):
    run = partial(run, code=f"if {test} {OPEN}; {more}\n{WRITE}")
    job.fail(run, Script(("backward", 4)))
    assert re.search("The likely cause is (a set-up|.*is_set`)", job.steps_aside(run, Script()))


@pytest.mark.parametrize(
    "more",
    [
        "@log.write(str(script.optimizer.param_groups[0]['lr']))",
        "@mean = torch.zeros(())",
        "torch.randn(2, generator=torch.Generator().manual_seed(1))",
        "\nif @log is None: torch.manual_seed(1)\nelse: @mean = torch.rand(4)",
    ],
)
@IN_METHOD_AND_LOOP
def test_a_set_up_with_harmless_lines_keeps_the_rescue(job, run, more):
    job.resume(partial(run, code=f"if @log is None: {OPEN}; {more}\n{WRITE}"), ("backward", 4))
