"""Files, timers and parameters that belong to a process are named once, and usual scripts get no line."""

import gc
import gzip
import itertools
import runpy
import textwrap
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv.rescue.worker.process import watch
from rdzv.rescue.worker.process.open_files import OpenFiles
from tests.rescue.unit.worker.loop_job import Script

LOOP = """
import csv, gzip, logging, os, tempfile, time, rdzv, torch
from pathlib import Path
from time import perf_counter as tick
def save(): pass
def train(script, keep):
{before}
    for epoch in rdzv.epochs(script.state, range(2)):
{top}
        for i, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
{inside}
"""


@pytest.fixture
def loop(job, tmp_path, request):
    """Return a function that makes a training of these lines. Their `keep` closes a file after the test."""

    def keep(file):
        request.addfinalizer(file.close)
        return file

    def make(before, inside, top=""):
        parts = {"before": before, "top": top, "inside": inside}
        indented = {name: textwrap.indent(parts[name], "    " * depth) for depth, name in enumerate(parts, 1)}
        (tmp_path / "train.py").write_text(LOOP.format(**indented))
        train = runpy.run_path(str(tmp_path / "train.py"))["train"]
        return lambda script: train(script, keep)

    return make


def lines_of(caplog):
    assert "cannot look" not in caplog.text
    return [line for line in caplog.messages if "empties the log" in line or "monotonic" in line or "parameter" in line]


APPENDS = "with open(path, 'a') as file: file.write('row')"
TIMER = """class Timer:
    def __init__(self): self.due_at = tick() + 600
    def is_due(self): return tick() > self.due_at
timer = Timer()"""
NAMED = {
    "a buffered file": ("rows.csv", "rows = keep(open('rows.csv', 'w'))", "rows.write('row')"),
    "a CSV writer": ("rows.csv", "rows = csv.writer(keep(Path('rows.csv').open('w+')))", "rows.writerow([i])"),
    "a binary file": ("rows.bin", "rows = keep(open('rows.bin', 'wb'))", "rows.write(b'row')"),
    "logging": ("log", "log = keep(logging.FileHandler('log', 'w'))", "log.handle(logging.makeLogRecord({}))"),
    "a timed save": ("`last`", "last = time.monotonic()", "now = tick()\nif now - last > 600:\n save()\n last = now"),
    "an interval": ("`last`", "last = tick()", "if tick() - last > 600:\n print(i)\n last = tick()"),
    "an argument": ("`last`", "last = tick()\ndef is_due(at): return tick() > at + 600", "if is_due(last): save()"),
    "a flag": ("`last`", "last = tick()", "due = torch.tensor([tick() - last > 600])\nif due.item(): save()"),
    "a deadline": ("`timer.due_at`", TIMER, "if timer.is_due(): break"),
    "an epoch's limit": ("`began`", "", "if time.monotonic_ns() - began > 1e12: break", "began = time.monotonic_ns()"),
}
SILENT = {
    "append mode": ("rows = keep(open('rows.csv', 'a'))", "rows.write('row')"),
    "no step writes": ("rows = keep(open('rows.csv', 'w'))\nrows.write('header')", "rows.flush()"),
    "written whole": ("", "Path('rows.csv').write_text('row' * i)"),
    "a guarded header": ("path = 'rows.csv'\nif not os.path.exists(path):\n with open(path, 'w'): pass", APPENDS),
    "a temporary file": ("rows = keep(tempfile.NamedTemporaryFile('w', dir='.'))", "rows.write('row')"),
    "a printed timer": ("last = tick()", "took = tick() - last\nlast = tick()\nprint(1 / took if took > 0 else 0)"),
    "a slow step": ("last = tick()", "if tick() - last > 600: print('slow')\nlast = tick()"),
    "the same name": ("def cut(end):\n if end > 3: save()\nend = tick()", "print(tick() - end)\nend = tick()"),
    "a timer in a record": ("last = tick()", "row = dict(s=tick() - last, i=i)\nif row['i'] > 9: save()"),
    "a timer within a step": ("", "began = tick()\nif tick() - began > 600: break"),
    "the wall clock": ("last = time.time()", "if time.time() - last > 600: save()\nlast = time.time()"),
}


@pytest.mark.parametrize("case", NAMED)
def test_it_is_named_in_the_first_round_and_never_again(job, loop, caplog, case):
    name, *lines = NAMED[case]
    train = loop(*lines)
    job.fail(train, Script(("backward", 4)))
    (line,) = lines_of(caplog)
    assert name in line
    train(Script())
    assert lines_of(caplog) == [line]


@pytest.mark.parametrize("case", SILENT)
def test_a_harmless_one_gets_no_line(loop, caplog, case):
    caplog.set_level("DEBUG", "rdzv.rescue")
    loop(*SILENT[case])(Script())
    assert lines_of(caplog) == []


@pytest.mark.parametrize("in_each_epoch", [False, True])
@pytest.mark.parametrize(("mode", "row"), [("a", "'x'"), ("a+", "'x'"), ("ab", "b'x'")])
def test_the_rows_of_saved_steps_are_in_no_buffer(job, loop, monkeypatch, mode, row, in_each_epoch):
    monkeypatch.setattr(watch, "time", SimpleNamespace(monotonic=itertools.count(0, -10).__next__))  # only audits look
    opens = f"rows = keep(open('rows', '{mode}'))"
    train = loop("", f"rows.write({row})", opens) if in_each_epoch else loop(opens, f"rows.write({row})")
    job.fail(train, Script(("backward", 11)))
    assert Path("rows").read_text() == 11 * "x"


def test_a_rescue_point_flushes_them_too_but_no_compressed_file(worker, tmp_path):
    with (tmp_path / "rows").open("a") as rows, gzip.open(tmp_path / "rows.gz", "at") as compressed:
        for step in range(1, 6):
            rows.write("x")
            compressed.write("x")
            worker.train()
            assert (tmp_path / "rows").read_text() == step * "x"
        assert compressed.buffer.size == 0


@pytest.mark.parametrize("is_at_top", [False, True])
def test_a_replaced_parameter_is_named_when_that_happens(job, loop, caplog, is_at_top):
    replaces = f"""if script.state.step == {6 if is_at_top else 7}:
    layer = script.model[0]
    moments = script.optimizer.state.pop(layer.weight)
    layer.weight = script.optimizer.param_groups[0]["params"][0] = torch.nn.Parameter(2 * layer.weight.detach())
    script.optimizer.state[layer.weight] = moments"""
    train = loop("", "", replaces) if is_at_top else loop("", replaces)
    job.fail(train, Script(("backward", 8)))
    (line,) = lines_of(caplog)
    assert "`state.model.0.weight` (a new parameter;" in line
    if not is_at_top:
        assert "`state.model.0.weight`" in job.steps_aside(train, Script())


def test_an_old_log_is_found_between_audits_and_a_checkpoint_is_left_alone(tmp_path):
    files = OpenFiles()
    with (tmp_path / "rows").open("a") as rows, (tmp_path / "weights").open("wb") as weights:
        rows.write("x")
        weights.write(b"x")
        gc.collect()
        for _ in range(2):
            files.search(is_audit=False)
        files.flush(())
        assert (tmp_path / "rows").read_text() == "x"
        assert (tmp_path / "weights").read_text() == ""
        assert not files.has_lost_one()
    assert files.has_lost_one()
