"""The data set, the collator and the sampler of a trainer go on after a rescue as they would have without one."""

import logging
from functools import partial
from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from rdzv.api import stopping
from rdzv.rescue.observer.data_state import DataState
from rdzv.rescue.worker.data.trainer_data import SAMPLERS
from tests.rescue.unit.worker.data_sets import CARRIED, LEFT_OUT, Curriculum
from tests.rescue.unit.worker.trainer_script import (
    OwnOrder,
    Script,
    lines,
    resumes_exactly,
)
from tests.support.slow import sample

pytestmark = pytest.mark.filterwarnings("ignore")

WITH_PACKAGES = ("images", "transformed")  # the usual environment lacks PIL and datasets
KINDS = [*(kind for kind in CARRIED if kind not in WITH_PACKAGES), "collator", "curriculum", "switched", "taught"]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", WITH_PACKAGES)
def test_data_of_other_packages_goes_on(job, monkeypatch, caplog, framework, kind, workers):
    resumes_exactly(job, monkeypatch, caplog, framework, kind, workers)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "workers"), sample(product(KINDS, (0, 2)), 10))
def test_what_the_data_changes_goes_on(job, monkeypatch, caplog, framework, kind, workers):
    resumes_exactly(job, monkeypatch, caplog, framework, kind, workers)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "kind"),
    [("transformers", "masked"), ("transformers", "masked stream"), ("lightning", "masked")],
    indirect=["framework"],
)
def test_a_seeded_collator_of_transformers_keeps_its_generator(job, monkeypatch, caplog, framework, kind):
    resumes_exactly(job, monkeypatch, caplog, framework, kind, 0)


def test_persistent_processes_keep_the_data_of_the_first_epoch(job, monkeypatch, caplog, framework):
    resumes_exactly(job, monkeypatch, caplog, framework, "persistent", 2)


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["lightning"], indirect=True)
@pytest.mark.parametrize(("loaders", "workers"), [("new", 0), ("new", 2), ("several", 0)])
def test_other_loaders_of_lightning_go_on(job, monkeypatch, caplog, framework, loaders, workers):
    resumes_exactly(job, monkeypatch, caplog, framework, "mixup", workers, loaders=loaders)


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["transformers"], indirect=True)
@pytest.mark.parametrize("kind", ["stream", "taught"], ids=["a step changes the stream", "a load runs the model"])
def test_the_check_catches_data_that_depends_on_the_steps(job, framework, kind):
    def train(breaks_at):
        script = Script(kind, 0, breaks_at=breaks_at)
        if kind == "taught":
            script.net.append(torch.nn.Linear(4, 1)).append(script.rows.teacher)
        script.train(framework)

    job.fail(train, 3)
    assert "has another batch" in job.steps_aside(train, None)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["mixup", "curriculum"])
def test_it_goes_on_with_accumulation(job, monkeypatch, caplog, framework, kind):
    resumes_exactly(job, monkeypatch, caplog, framework, kind, 0, steps=(1, 4, 6), accumulation=3)


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["transformers"], indirect=True)
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("sampler", ["numpy", "python", "lazy"])
def test_a_sampler_with_its_own_generator_keeps_its_order(job, monkeypatch, caplog, framework, sampler, workers):
    resumes_exactly(job, monkeypatch, caplog, framework, "opened", workers, sampler=sampler)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", LEFT_OUT)
def test_what_cannot_be_carried_is_named_before_any_failure(job, caplog, framework, kind, workers):
    Script(kind, workers).train(framework)
    assert [LEFT_OUT[kind] in it and "not carried" in it for it in lines(caplog)] == [True]


@pytest.mark.slow
def test_a_stop_waits_for_a_step_that_is_not_in_doubt(job, monkeypatch, caplog, framework):
    steps = []
    with monkeypatch.context() as patch:
        patch.setattr(stopping, "_state", stopping._State())

        def should_stop():
            steps.append(1)
            stopping._state.stopped = len(steps) >= 4
            return stopping._state.stopped

        patch.setattr(f"rdzv.integrations.{framework}.should_stop", should_stop)
        patch.setattr(
            "rdzv.rescue.worker.check.stale_steps.PossiblyStaleSteps.compare_skipped", lambda *_: len(steps) == 4
        )
        with pytest.raises(SystemExit):
            Script("opened", 0).train(framework)
    job.restart()
    Script("opened", 0).train(framework)
    assert (lines(caplog), "resuming from the snapshot of step 5" in caplog.text) == ([], True)


@pytest.mark.slow
def test_an_earlier_state_undoes_later_changes_of_tensors_or_names_them():
    (rows := Curriculum()).labels = [torch.zeros(2) for _ in range(100)]
    rows.scores, rows.images = np.zeros(100_000), np.zeros(3_000_000)
    state = DataState({"dataset": rows})
    rows.labels[99][0] = rows.scores[5] = 1
    state.read_whole()
    state.put(b"")
    assert (rows.labels[99][0], rows.scores[5]) == (0, 0)
    rows.images[5] = 1
    state.read_whole()
    state.put(b"")
    assert state.left_out["dataset.images"].what == "too large to undo its changes"


@pytest.mark.slow
def test_at_another_size_a_data_set_keeps_only_its_numbers():
    def make(rank, size):
        (rows := Curriculum()).share = list(range(rank, 8, size))
        return rows, DataState({"dataset": rows, "sampler": OwnOrder("python")})

    (old, saved), (new, state) = make(0, 2), make(2, 4)
    old.level = 3
    old.share.reverse()
    assert state.restore_numbers(saved.read(is_audit=True), SAMPLERS) == "dataset.share"
    assert (new.level, new.share) == (3, [2, 6])


@pytest.mark.slow
@pytest.mark.parametrize("make", [partial(SimpleNamespace, level=3, log=logging.getLogger()), lambda: partial(abs)])
def test_a_new_object_with_a_part_of_its_process_is_no_open_file(make):
    state = DataState({"dataset": (rows := Curriculum())})
    rows.made = make()
    state.read(is_audit=True)
    assert list(state.left_out) == ["dataset.made"]
