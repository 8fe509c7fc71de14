"""A healthy training reports to its launcher, also without a rescue. Otherwise it would be ended as one that hangs."""

import copy
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import rdzv
from rdzv.api import reporting, stopping
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.page import mine
from rdzv.page.layout import PATH, Word
from rdzv.rescue.worker import launcher_link
from tests.rescue.unit.worker.loop_job import BATCHES, Notes, Script
from tests.rescue.unit.worker.worker import Worker


@pytest.fixture
def read(tmp_path, monkeypatch):
    """A call returns what the launcher sees, and adds it to this list."""
    page = WorkerPage(str(tmp_path / "page"))
    monkeypatch.setenv(PATH, page.path)
    own = mine.open_page()
    monkeypatch.setattr(mine, "page", lambda: own)
    monkeypatch.setattr(reporting, "_reporter", reporting._Reporter())
    monkeypatch.setattr(stopping, "_state", stopping._State())
    reporting._reporter.is_sampled = reporting._reporter.follows_compiler = True

    class Readings(Notes):
        def __call__(self):
            self.append(vars(self)["__page"].reading())
            return self[-1]

    vars(readings := Readings())["__page"] = page
    return readings


@pytest.mark.parametrize("refused_at", [3, BATCHES - 1, BATCHES, BATCHES + 2])
def test_a_refused_loop_reports_steps_and_evaluations_and_no_drain_waits_for_it(job, read, caplog, refused_at):
    script = Script()
    for _ in rdzv.epochs(script.state, range(3)):
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            assert (read().step, read().phase, read().done) == (script.state.step, "", False)
            if script.state.step == refused_at:
                script.optimizer.state[script.model[0].bias]["rest"] = (it for it in range(99))
            script.model.eval()
            assert read().phase == "evaluation"
            script.model.train()
        assert read().phase == "evaluation"
    assert "cannot save this training" in caplog.text
    assert any(it.calls for it in read[:])
    assert (read().calls, read().done, read().phase) == (0, True, "")


def test_a_refused_loop_that_asks_for_stops_itself_keeps_its_count(job, read, caplog):
    script = Script()
    for _, batch in rdzv.batches(script.state, script.loader):
        rdzv.should_stop()
        script.learn(batch)
        script.optimizer.state[script.model[0].bias]["rest"] = (it for it in range(99))
    assert "cannot save this training" in caplog.text
    assert read().calls == BATCHES


def test_each_batch_of_a_pass_without_updates_is_progress(job, read):
    script = Script()
    for _ in rdzv.epochs(script.state, range(1)):
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
        for _ in rdzv.batches(script.state, script.loader):
            read()
    assert len({it.changed for it in read[:]}) == BATCHES


@pytest.mark.parametrize("has_default_limit", [True, False])
def test_a_save_of_the_training_thread_is_a_phase_unless_the_user_has_chosen_a_limit(job, read, has_default_limit):
    class Probe:
        def __reduce__(self):
            read()
            return int, ()

    if has_default_limit:
        mine.page().words[Word.THREAD] = threading.get_native_id()
    script = Script()
    for _, batch in rdzv.batches(script.state, script.loader):
        script.learn(batch)
        if script.state.step == 2:
            torch.save(Probe(), os.devnull)
            with rdzv.phase("upload", timeout=5):
                torch.save(Probe(), os.devnull)
            with ThreadPoolExecutor() as pool:
                pool.submit(torch.save, Probe(), os.devnull).result()
    own = ("checkpoint", True) if has_default_limit else ("", False)
    assert [(reading.phase, reading.is_save) for reading in read[:]] == [own, ("upload", False), ("", False)]


def test_no_drain_waits_for_a_refused_rescue_point(read, worker):
    worker.train(3)
    assert read().calls
    launcher_link._worker.holder.give_up("for a reason")
    worker.train(2)
    assert (read().calls, read().step) == (0, 5)


@pytest.mark.parametrize("end", [lambda it: it.model.train(), lambda it: it.train()])
def test_an_evaluation_between_rescue_points_is_a_phase_and_a_frozen_layer_is_none(read, worker, end):
    worker.train(2)
    worker.model[1].eval()
    torch.nn.LazyLinear(1).eval()
    assert read().phase == ""
    worker.model.eval()
    assert read().phase == "evaluation"
    end(worker)
    assert read().phase == ""


def test_the_evaluation_of_an_average_is_a_phase_and_a_teacher_of_each_step_is_none(job, read):
    script = Script()
    average, teacher = (copy.deepcopy(script.model).requires_grad_(False).eval() for _ in range(2))
    for index, batch in rdzv.batches(script.state, script.loader):
        teacher.eval()
        assert index < 2 or read().phase == ""
        script.learn(batch)
        if index == 4:
            average.train(False)
        assert read().phase == "evaluation" * (index == 4)


@pytest.mark.parametrize("period", [1, 2])
def test_a_backbone_that_steps_keep_in_eval_mode_hides_no_hang(read, worker, period):
    for step in range(10):
        worker.train()
        worker.model.train()
        if step % period == 0:
            worker.model[0].eval()
        read()
    assert {it.phase for it in read[4:]} == {""}


def test_an_update_ends_an_evaluation(read, worker):
    worker.train(2)
    worker.model.eval()
    worker.optimizer.step()
    assert read().phase == ""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
def test_rescue_points_follow_a_compiled_optimizer(worker):
    worker.train(2)
    worker.optimizer.step = torch.compile(worker.optimizer.step, backend="eager")
    worker.train(2)
    assert worker.ask("hold")[:2] == ("holds", 4)


def test_a_second_training_with_rescue_points_asks_for_stops_too(read, worker):
    worker.train(3)
    before = read().calls
    Worker(worker.path.with_name("second.pt"), None).train(3)
    assert read().calls > before
