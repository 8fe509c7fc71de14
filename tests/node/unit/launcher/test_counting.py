"""Steps that are counted for a script, through the shared page, to what the launcher reads."""

from __future__ import annotations

import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from rdzv.api import reporting
from rdzv.bare import hooks
from rdzv.node.launcher.watch.pages import Pages
from rdzv.node.launcher.watch.printed_steps import PrintedSteps
from rdzv.node.launcher.worker_env import COUNT_HOOKS, END_HOOKS
from rdzv.page import counting, mine, motion
from rdzv.page.layout import PATH, Word

OPTIMIZER = object()


@pytest.fixture
def pages(monkeypatch):
    """This process is the only worker."""
    made = Pages()
    monkeypatch.setenv(PATH, made.open("r1", 1)[0])
    monkeypatch.setattr(reporting, "_reporter", reporting._Reporter())
    monkeypatch.setattr(counting, "_counters", [])
    mine.forget()
    yield made
    made.close()
    mine.forget()


def train(steps, optimizers=(OPTIMIZER,)):
    for _ in range(steps):
        for optimizer in optimizers:
            counting.count_step(optimizer)


def run_with_hooks(script, text):
    """Run a script that makes one step, and return its stdout. A small package stands for torch, which loads slowly."""
    optim = script.parent / "torch" / "optim"
    optim.mkdir(parents=True)
    (optim.parent / "__init__.py").write_text("class compiler:\n    is_compiling = bool\n")
    (optim / "optimizer.py").write_text("import torch\nhooks = []\nregister_optimizer_step_post_hook = hooks.append\n")
    script.write_text(f"import os, sys\nfrom torch.optim.optimizer import hooks\nhooks[0](None)\n{text}\n")
    command = [sys.executable, "-u", hooks.__file__, ",".join(COUNT_HOOKS + END_HOOKS), sys.executable, "-u", script]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout


def test_a_script_with_the_name_of_our_package_runs_once(pages, tmp_path):
    assert run_with_hooks(tmp_path / "rdzv.py", "print(__name__)") == "__main__\n"


@pytest.mark.parametrize(("end", "has_finished"), [("os._exit(0)", False), ("sys.exit()", True)])
def test_a_script_does_not_finish_with_its_forked_child(pages, tmp_path, end, has_finished):
    run_with_hooks(tmp_path / "train.py", f"os.fork() or sys.exit()\nos.wait()\n{end}")
    assert (pages.of_workers[0].count, pages.of_workers[0].has_finished) == (1, has_finished)


def test_no_first_step_is_due_once_an_update_is_compiled(pages):
    counting.note_optimizer()
    assert pages.of_workers[0].has_optimizer
    counting.note_traced_update()
    counting.note_optimizer()  # as load_state_dict does
    assert not pages.of_workers[0].has_optimizer


def test_a_count_is_shown_and_decides_nothing(pages):
    page, threads = pages.of_workers[0], threading.active_count()
    before = page.reading()
    train(5, [object(), object(), object()])
    progress = pages.progress()
    assert (progress.counted_steps, progress.step, progress.step_s > 0) == (5, None, True)
    assert (pages.tally().intervals, pages.tally().last_step) == (4, None)
    assert (pages.step(), pages.reached(), pages.began_after("r1")) == (None, None, None)
    assert (page.watched(with_count=False).changed, before.changed) == (0, 0)
    assert page.watched(with_count=True).is_counted
    assert threading.active_count() == threads


def test_the_steps_of_a_script_replace_the_count(pages):
    for step in (501, 502, 503):
        train(1)
        reporting.progress(step=step)
    assert (pages.progress().step, pages.progress().counted_steps) == (503, 0)
    assert (pages.tally().first_step, pages.tally().intervals) == (501, 2)
    assert not pages.of_workers[0].watched(with_count=True).is_counted


def test_a_worker_that_goes_on_counts_from_0(pages):
    train(5)
    pages.open("r2", 1, keep={0})
    assert pages.progress() is None
    train(2)
    assert pages.progress().counted_steps == 2


@pytest.mark.parametrize(
    ("end", "has_finished"), [(None, True), (SystemExit(), True), (SystemExit(3), False), (KeyError(), False)]
)
def test_a_script_has_finished_if_it_returns_and_no_step_follows(pages, end, has_finished):
    train(3)
    counting.note_end(end)
    assert pages.of_workers[0].has_finished == has_finished
    train(1)
    assert not pages.of_workers[0].has_finished


@pytest.mark.parametrize("first", [0, 1])
def test_a_script_has_finished_at_the_last_step_of_its_total(pages, first):
    finished = []
    for step in range(first, first + 4):
        reporting.progress(step=step, total=4)
        finished.append(pages.of_workers[0].has_finished)
    assert finished == [False, False, False, True]


def test_matching_lines_are_counted_across_chunks_and_streams(pages):
    steps = PrintedSteps(r"^loss", pages, pytest.fail)
    for stream, chunk in ((1, b"loss 1\nno loss\nlo"), (2, b"\x1b[1mloss 2\n"), (1, b"ss 3\nloss without an end")):
        steps.feed(0, stream, chunk)
    assert (pages.progress().counted_steps, pages.step()) == (3, None)


def test_the_first_group_gives_the_step_and_a_redrawn_bar_is_no_progress(pages):
    steps, page = PrintedSteps(r"step (\S+)/", pages, pytest.fail), pages.of_workers[0]
    steps.feed(0, 2, b"\rstep 1,200/2000\rstep 1,201/2000\r")
    changed = page.reading().changed
    steps.feed(0, 2, b"step 1,201/2000\rstep x/2000\rstep " + b"9" * 30 + b"/2000\n")
    assert (pages.step(), pages.began_after("r1"), page.reading().changed) == (1201, (1199, 0), changed)
    reporting.progress(step=7)
    steps.feed(0, 2, b"step 1,202/2000\n")
    assert pages.step() == 7


def test_an_expression_that_backtracks_costs_only_its_line(pages):
    warnings = []
    steps = PrintedSteps(r"^(?:a|aa|a)+ step=(\d+)", pages, warnings.append)
    steps.feed(0, 1, (b"a" * 200 + b"! step=1\n") * 2 + b"a step=2\n")
    assert (pages.step(), len(warnings)) == (2, 1)


@pytest.mark.parametrize("steps", [[(1, 5), (5, 5), (6, None)], [(21, 30), (29, 30)]], ids=["stages", "resumed"])
def test_a_total_ends_no_limit_while_the_script_trains(pages, steps):
    for step, total in steps:
        reporting.progress(step=step, total=total)
    assert not pages.of_workers[0].has_finished


def test_trial_updates_start_no_limit_in_a_script_that_may_report(pages):
    page, starts = pages.of_workers[0], []
    page.words[Word.MAY_REPORT] = counting._script_has_rdzv()
    for _ in range(4):
        train(1)
        starts.append(page.watched(with_count=True).starts)
    assert starts == [True, True, True, False]


def test_the_main_thread_is_followed_after_an_update_in_a_thread_that_has_ended(pages, monkeypatch):
    monkeypatch.setattr(motion, "_training_thread", -1)
    motion._leave_helper_thread(pages.of_workers[0].words)
    assert motion._training_thread == threading.main_thread().ident


class Adam:
    """It has as much of an optimizer as the count reads."""

    def __init__(self):
        self.parameter = type("Parameter", (), {"shape": (2, 3)})()
        self.param_groups = [{"params": [self.parameter]}]
        self.load(0)

    def load(self, step):
        self.state = {self.parameter: {"step": step}}

    def step(self, count):
        for _ in range(count):
            self.state[self.parameter]["step"] += 1
            counting.count_step(self)


def test_the_own_count_of_an_optimizer_is_read_after_a_checkpoint_is_loaded(pages):
    optimizer = Adam()
    optimizer.step(1)  # as torch.distributed.checkpoint does
    optimizer.load(20)
    optimizer.step(10)
    assert [(count.began, count.reached) for count in pages.optimizer_counts()] == [(20, 30)]
    assert (pages.progress().own_step, pages.tally().first_step, pages.tally().last_step) == (30, 21, 30)
    Adam().step(20)
    assert [count.reached for count in pages.optimizer_counts()] == [20], "the script has gone on to another training"


def test_all_optimizers_of_a_step_are_followed(pages):
    critic, generator = Adam(), Adam()
    generator.load(31)
    for _ in range(5):
        critic.step(1)
        generator.step(1)
    assert [count.began for count in pages.optimizer_counts()] == [0, 31]
    assert (pages.progress().counted_steps, pages.progress().own_step) == (5, 36)


def test_the_own_count_is_never_read_in_a_captured_graph(pages, monkeypatch):
    cuda = SimpleNamespace(is_initialized=lambda: True, is_current_stream_capturing=lambda: True)
    monkeypatch.setitem(sys.modules, "torch.cuda", cuda)
    Adam().step(5)
    assert (pages.progress().counted_steps, pages.optimizer_counts()) == (5, ())


def test_the_calls_of_zero_for_one_update_are_one_step(pages, monkeypatch):
    class Engine:
        global_steps = 40

        def _take_model_step(self, optimizer):
            optimizer.step(5)
            self.global_steps += 1

    monkeypatch.setitem(sys.modules, "deepspeed.runtime.engine", sys)
    engine, optimizer = Engine(), Adam()
    for _ in range(10):
        engine._take_model_step(optimizer)
    assert (pages.progress().counted_steps, pages.progress().own_step) == (10, 50)
