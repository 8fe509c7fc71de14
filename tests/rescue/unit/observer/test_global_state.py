"""What steps assign in a module or a class of the script is carried or named. What a process sets up is left to it."""

import importlib
import sys
from functools import partial
from pathlib import Path
from textwrap import indent

import pytest
import torch

import rdzv
from rdzv.rescue.observer import codec
from rdzv.rescue.observer.graph import ObjectGraph
from rdzv.rescue.observer.visits import GraphPart
from tests.rescue.unit.worker.loop_job import Script
from tests.rescue.unit.worker.scripts import forget, lines

HELPERS = """
import functools, importlib, io, logging, os, torch

class Shift:
    is_hard = False
    def __init__(self, by, log=None):
        self.by, self.log = by, log
    def __call__(self, rows):
        return rows + self.by
    def twice(self, rows):
        return rows + 2 * self.by

def halve(rows, by=2):
    return rows / by

CHANGE, OTHER, LATER, KNOWN, STAGES, COUNT, IS_READY, MODE = Shift(0), Shift(1), None, {{}}, [], 0, False, ""

def hook():
    global CHANGE, LATER, IS_READY, MODE
    {hook}

def set_up():
    global LATER, IS_SET
    if not IS_SET:
        IS_SET = True
{set_up}

def change(rows):
    global COUNT
    COUNT += 1
    set_up()
    for it in (CHANGE, LATER, *KNOWN.values(), *STAGES):
        rows = it(rows).detach() if callable(it) else rows + (it is None)
    return rows + COUNT / 9 + IS_READY + len(MODE) + Shift.is_hard

IS_SET = False
"""
PLUGIN = "import helpers\nhelpers.KNOWN['sine'] = lambda it: it.sin()\ndef double(rows):\n    return 2 * rows"


@pytest.fixture
def run(job, monkeypatch, tmp_path):
    def run(script, hook="pass", set_up="pass"):
        Path(tmp_path, "helpers.py").write_text(HELPERS.format(hook=hook, set_up=indent(set_up, " " * 8)))
        Path(tmp_path, "plugin.py").write_text(PLUGIN)
        monkeypatch.syspath_prepend(tmp_path)
        forget()
        helpers = importlib.import_module("helpers")
        change, on_step = helpers.change, helpers.hook
        for i, batch in rdzv.batches(script.state, script.loader):
            script.learn(change(batch))
            if i == 1:
                on_step()

    yield run
    forget()


@pytest.mark.parametrize(
    "hook",
    [
        "IS_READY, MODE = True, 'hard'",
        "Shift.is_hard = True",
        "CHANGE = Shift(torch.rand(4))",
        "CHANGE = OTHER",
        "CHANGE = halve",
        "CHANGE = OTHER.twice",
        "CHANGE = functools.partial(halve, by=COUNT + 1)",
        "LATER, IS_READY = torch.nn.Linear(4, 4).requires_grad_(False), True",
        "CHANGE = functools.partial(torch.clamp, max=0.5)",
        "CHANGE = torch.tanh",
        "CHANGE, LATER = lambda it: it / 2, lambda it: it / 3",
        "LATER = Shift(3, logging.getLogger('shift'))",
        "CHANGE.log, IS_READY = io.StringIO(), True",
        "KNOWN['half'] = halve",
        "STAGES.append(halve)",
        "CHANGE.log, CHANGE.by = halve, 3",
        "IS_READY = bool(importlib.import_module('math'))",
    ],
)
def test_an_assignment_is_carried(job, run, caplog, hook):
    job.resume(partial(run, hook=hook), ("backward", 4))
    assert lines(caplog) == []


@pytest.mark.parametrize(
    ("hook", "line"),
    [
        ("by = 2; CHANGE = lambda it: it * by", "`helpers.CHANGE` (a new function)"),
        ("KNOWN['same'] = lambda it, by=2: it", "`helpers.KNOWN.same` (a new function)"),
        ("LATER = Shift(torch.rand(4), io.StringIO())", "`helpers.LATER` (a new Shift)"),
        ("from plugin import double as LATER", "`helpers.LATER` (a value from a late import of plugin)"),
    ],
)
def test_an_assignment_that_cannot_be_carried_is_named_before_any_failure(run, caplog, hook, line):
    run(Script(), hook)
    assert [f"{line} is not carried" in it for it in lines(caplog)] == [True]


@pytest.mark.parametrize(
    "set_up",
    [
        "LATER = io.StringIO()",
        "LATER = Shift(2, io.StringIO())",
        "KNOWN[0] = Shift(2, io.StringIO())",
        "import plugin",
        "STAGES.append(io.StringIO())",
        "os.makedirs('logs', exist_ok=True)",
        "LATER = dict(file=io.StringIO(), lines=0)",
        "OTHER.log = io.StringIO()",
    ],
)
def test_each_process_sets_up_its_handles_and_gets_all_other_flags(job, run, caplog, set_up):
    job.fail(script := partial(run, hook="IS_READY = True", set_up=set_up), Script(("backward", 3)))
    assert "`helpers.IS_SET` (it seems to belong to a log" in caplog.text
    job.resume(script, ("backward", 5))
    assert set(lines(caplog)[0].split("`")[1::2]) - {"helpers.LATER", "helpers.KNOWN[...]"} == {"helpers.IS_SET"}


@pytest.mark.parametrize("assign", ["global LEVEL; LEVEL = 1", "Settings.level = 1"])
def test_a_module_or_class_that_only_code_reaches_is_followed(monkeypatch, tmp_path, assign):
    def begin():
        forget()
        helpers = importlib.import_module("helpers")
        monkeypatch.setitem(globals(), "HELPERS", helpers)
        graph = ObjectGraph(None)
        graph.add([("step", lambda: HELPERS.level(), GraphPart.OBJECTS)], with_globals=True)
        return helpers, graph

    code = "LEVEL = 0\nclass Settings: level = 0\ndef level(): return LEVEL + Settings.level\ndef hook(): "
    Path(tmp_path, "helpers.py").write_text(code + assign)
    monkeypatch.syspath_prepend(tmp_path)
    helpers, graph = begin()
    helpers.hook()
    saved = graph.capture_part(GraphPart.OBJECTS, is_audit=False)
    helpers, graph = begin()
    graph.restore_parts({"objects": saved})
    forget()
    assert helpers.level() == 1


def test_a_flag_is_carried_if_other_lines_open_a_log_in_the_same_step(job, run, caplog):
    hook = "OTHER.log = io.StringIO()\n    if not IS_READY: IS_READY, CHANGE.by = True, 3"
    job.resume(partial(run, hook=hook), ("backward", 4))
    assert lines(caplog) == []


def test_a_logger_that_replaces_another_is_not_made_without_its_file(job, run):
    job.resume(partial(run, hook="global OTHER; OTHER = Shift(5, io.StringIO())"), ("backward", 4))
    assert sys.modules["helpers"].OTHER.by == 1


def test_a_file_of_h5py_is_no_result(tmp_path):
    with pytest.importorskip("h5py").File(tmp_path / "rows.h5", "w") as file:
        assert (
            codec.detached(file)[0] == codec.detached(file.create_dataset("rows", data=[1]))[0] == codec.PROCESS_LOCAL
        )


@pytest.mark.slow
@pytest.mark.parametrize("place", ["top", "step"])
@pytest.mark.parametrize("kind", ["cKDTree", "KDTree", "NearestNeighbors"])
def test_a_new_result_of_a_compiled_extension_is_named_before_any_failure(job, caplog, place, kind):
    from scipy import spatial
    from sklearn.neighbors import NearestNeighbors

    script, tree = Script(), None
    make = getattr(spatial, kind, lambda it: NearestNeighbors(algorithm="kd_tree").fit(it))
    for _ in rdzv.epochs(script.state, range(1)):
        tree = make(torch.rand(9, 4).numpy()) if place == "top" else tree
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch + (tree is None))
            tree = make(torch.rand(9, 4).numpy()) if place == "step" else tree
    assert ["`tree" in it and "is not carried" in it for it in lines(caplog)] == [True]


def test_the_next_round_of_a_refused_training_does_not_blame_a_lost_shard(job, worker):
    def script(it):
        for i, batch in rdzv.batches(it.state, it.loader):
            it.learn(batch)
            if i == 1:
                it.optimizer.state[it.model[0].bias]["rest"] = (it for it in batch)

    job.fail(script, Script(("backward", 4)))
    script(Script())
    assert ["could not save this training" in it[2] for it in worker.messages() if it[0] == "not resumed"] == [True]
