"""A healthy job saves only some steps. The others cost almost nothing, and nothing gets less safe."""

import math
import pickle
import sys
import threading

import pytest
import torch

import rdzv
from rdzv.api import stopping
from rdzv.page.layout import Word
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.guards import non_finite, replicas
from rdzv.rescue.worker.guards.unchecked import UncheckedUpdates
from rdzv.rescue.worker.stores.slots import pace
from tests.rescue.unit.worker.gaps import STEPS, each_driver, lightning, loop, resumed_steps, trainer
from tests.rescue.unit.worker.loop_job import Broken, Notes, Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]


@each_driver
@pytest.mark.usefixtures("gradients")
def test_a_resume_is_exact_and_checked_and_has_what_only_unsaved_steps_have_changed(job, caplog, train):
    def change(script):
        if script.state.step == 9:
            script.model[0].factor = 1.5

    job.resume(lambda script: train(script, change), ("begin", 21))
    assert resumed_steps(caplog) == [14]
    assert job.said("checked") == ["steps 15 and 16 are the same as before the failure"]


@pytest.fixture
def loads_weights(tmp_path):
    """Return a loop that saves its weights after step 19, and loads them in a restart."""

    def save(script):
        if script.state.step == 19 and launcher_link.is_open():
            torch.save(script.model.state_dict(), tmp_path / "weights.pt")
            script.at("saved")

    def train(script):
        if (tmp_path / "weights.pt").exists():
            script.model.load_state_dict(torch.load(tmp_path / "weights.pt"))
        loop(script, save)

    return train


def test_an_exact_snapshot_wins_a_tie_with_the_weights_of_its_step(job, caplog, loads_weights):
    job.resume(loads_weights, ("begin", 22))
    assert resumed_steps(caplog) == [19]


def test_a_loop_goes_on_as_under_torchrun_after_its_later_weights(job, caplog, tmp_path, loads_weights):
    job.fail(loads_weights, Script(("saved", 19)))
    loaded = torch.load(tmp_path / "weights.pt")
    job.fail(loads_weights, second := Script(("begin", 0)))
    assert resumed_steps(caplog) == [14]
    assert "at least as far, so the rescue is not used after all" in caplog.text
    torch.testing.assert_close(second.model.state_dict(), loaded, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("is_planned", "breaks_at", "step"),
    [(True, ("saved", 19), 19), (False, ("saved", 19), 14), (False, ("begin", 23), 20)],
)
def test_a_trainer_is_exact_after_a_checkpoint_that_has_only_weights(job, caplog, is_planned, breaks_at, step):
    options = {"save_strategy": "steps", "save_steps": 19} if is_planned else {}
    job.resume(lambda own: trainer(own, lambda own: own.state.step == 19, save_only_model=True, **options), breaks_at)
    assert resumed_steps(caplog) == [step]


def test_an_evaluation_of_a_loop_brings_a_saved_step(job, caplog):
    job.resume(lambda own: loop(own, lambda own: own.state.step == 19 and own.model.eval().train()), ("begin", 23))
    assert resumed_steps(caplog) == [19]


@pytest.mark.parametrize(("breaks_at", "step"), [(("evaluation", 19), 19), (("begin", 23), 20)])
def test_a_validation_of_lightning_has_a_saved_step_on_each_side(job, caplog, breaks_at, step):
    job.resume(lambda script: lightning(script, val_check_interval=19), breaks_at)
    assert resumed_steps(caplog) == [step]


@pytest.mark.parametrize(("breaks_at", "step"), [(("begin", 16), 12), (("after", 18), 17)])
def test_the_first_and_the_last_boundary_of_a_pass_are_saved(job, caplog, breaks_at, step):
    job.resume(Script.by_epochs, breaks_at)
    assert resumed_steps(caplog) == [step]


@pytest.mark.parametrize("saves", [False, True])
def test_a_break_before_the_forward_pass_counts_alike_on_a_rank_that_saves_alone(job, caplog, monkeypatch, saves):
    calls = Notes()
    monkeypatch.setattr(stopping.StopCaller, "should_stop", lambda _: calls.append(None))

    def train(script):
        for _ in rdzv.epochs(script.state, range(2)):
            for index, _ in rdzv.batches(script.state, range(STEPS)):
                if index == 9:
                    break
                script.learn(torch.rand(2, 4))
                if saves and index == 8:
                    script.optimizer.state_dict()

    job.fail(train, Script(("backward", 12)))
    assert len(calls) == 13, "one for each step, and one for the boundary that the second pass takes again"
    train(Script())
    assert resumed_steps(caplog) == [9]


def test_an_evaluation_before_the_forward_pass_brings_a_saved_step(job, caplog):
    def train(script):
        for index, _ in rdzv.batches(script.state, range(20)):
            if index == 9:
                script.model.eval().train()
            script.learn(torch.rand(2, 4))

    job.resume(train, ("begin", 13))
    assert resumed_steps(caplog) == [10]


@pytest.mark.parametrize("tracer", ["fake", "jit"])
@pytest.mark.usefixtures("job", "gradients")
def test_a_tracer_that_writes_a_file_does_not_see_the_check_of_the_weights(tmp_path, tracer):
    def write(tensor):
        (tmp_path / "cache").write_text("code")
        return 2 * tensor

    def trace(script):
        if script.state.step == 9 and tracer == "jit":
            torch.jit.trace(write, torch.ones(2))
        elif script.state.step == 9:
            with torch._subclasses.FakeTensorMode():
                write(torch.ones(2))

    loop(Script(), trace)
    assert (tmp_path / "cache").read_text() == "code"


def test_a_later_checkpoint_that_torch_has_not_saved_wins_by_its_range(job, tmp_path):
    path = tmp_path / "weights"

    def train(script):
        if path.exists():
            script.model.load_state_dict(pickle.loads(path.read_bytes()))
        for _, index in rdzv.batches(script.state, range(9 if path.exists() else 0, 20)):
            script.learn(torch.rand(2, 4))
            if index == 8 and launcher_link.is_open():
                path.write_bytes(pickle.dumps(script.model.state_dict()))

    job.fail(train, Script(("begin", 12)))
    train(second := Script())
    assert second.state.step == 20 - 9


def test_a_stop_that_reaches_no_boundary_names_the_snapshot_that_stays(job, caplog, monkeypatch):
    def stall(script):
        if script.state.step == 20:
            monkeypatch.setattr(stopping, "is_prepared", lambda: True)
            raise Broken

    job.fail(lambda script: loop(script, stall), Script())
    assert "keeps the snapshot of step 14, and will repeat the steps up to 19" in caplog.text


@pytest.mark.parametrize("lack", ["slots", "memory"])
def test_a_trainer_without_room_for_slots_keeps_each_step_for_a_survivor(job, caplog, monkeypatch, lack):
    if lack == "slots":
        job.slots = []
    else:
        monkeypatch.setattr(pace, "room_for_slots", lambda *_, **__: 0)
    job.resume(trainer, ("begin", 21))
    assert "resuming from the rescue of step 21" in caplog.text
    assert "is off" not in caplog.text


def test_a_trainer_that_leaves_its_slots_only_at_its_end_saves_that_end(job, caplog, monkeypatch):
    def run(script):
        trainer(script)
        script.at("after")

    monkeypatch.setattr(pace, "room_for_slots", lambda *_, **__: 0)
    job.resume(run, ("begin", STEPS - 1), later=[("after", STEPS)])
    assert "its end is not saved" not in caplog.text
    assert f"resuming from the rescue of step {STEPS}, at which this training had ended" in caplog.text


@each_driver
@pytest.mark.parametrize("use", ["snapshot", "save", "file"])
def test_bad_weights_of_unsaved_steps_reach_no_snapshot_and_no_file(
    job, gradients, caplog, monkeypatch, tmp_path, train, use
):
    reports = []

    def halt(_rank, step, _batch, is_own, *_):
        if not reports:
            reports.append((step, is_own()))
            gradients.update({Word.REFUSED: step, Word.IS_RETRY: 1})
            raise Broken

    def spoil(script):
        if script.breaks_at:
            script.model[0].factor = math.nan if script.state.step == 18 else 1
        if script.breaks_at and script.state.step == 21 and use == "save":
            torch.save(list(script.model.parameters()), tmp_path / "spoiled")
        if script.breaks_at and script.state.step == 21 and use == "file":
            (tmp_path / "spoiled").write_text("")

    monkeypatch.setattr(non_finite, "_halt", halt)
    job.resume(lambda script: train(script, spoil), ("never", 0))
    last_unsaved = 24 if train is loop else 23  # a loop saves the state before its next step
    assert (reports, resumed_steps(caplog)) == ([(last_unsaved if use == "snapshot" else 21, False)], [14])
    assert not (tmp_path / "spoiled").exists()
    assert not gradients[Word.IS_RETRY], "the retry has checked that step"


@each_driver
@pytest.mark.usefixtures("gradients")
def test_a_thread_gets_no_state_dict_with_bad_weights_of_unsaved_steps(job, monkeypatch, train):
    taken = Notes()

    def halt(*_):
        if threading.current_thread().name == "saver":
            sys.exit()

    def save(script):
        if script.state.step in (17, 19):
            thread = threading.Thread(name="saver", target=lambda: taken.append(len(script.model.state_dict())))
            thread.start()
            thread.join()
        script.model[0].factor = math.nan if script.state.step == 18 else 1

    monkeypatch.setattr(non_finite, "_halt", halt)
    job.fail(lambda script: train(script, save), Script(("begin", 20)))
    assert len(taken) == 1


def test_a_mask_among_the_weights_is_no_fault():
    weights = [torch.ones(2), torch.tensor([0, -math.inf])]
    unchecked = UncheckedUpdates(lambda: weights)
    assert unchecked.is_finite()
    weights[0][0] = math.inf
    assert not unchecked.is_finite()


def test_a_weight_that_the_script_writes_in_an_unsaved_step_is_not_healed():
    weights = [torch.ones(2), torch.ones(2)]
    writes = replicas.Writes()
    for _ in range(2):
        writes.before_update(None)
        torch._foreach_add_(weights, 1)
        writes.after_update(None, weights)
    for _ in range(5):
        torch._foreach_add_(weights, 1)
        writes.skipped[id(None)] += 1
    weights[1].mul_(2)
    assert writes.addresses() == {weights[1].data_ptr()}
