"""The next round runs the top of an epoch again, with other weights, and gets the original results."""

# ruff: noqa: F811
import json
import tempfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import DataLoader, Subset, WeightedRandomSampler

import rdzv
from rdzv.loops import epoch_top
from rdzv.rescue import launcher
from rdzv.worker import JOB_UID, RESCUE_JOB
from tests.unit.loop_job import Script, job  # noqa: F401  a fixture
from tests.unit.test_rescue_worker import worker  # noqa: F401  a fixture


def with_results_of_the_top(script, rows=30):
    table = torch.rand(rows, 4)
    for _ in rdzv.epochs(script.state, range(2)):
        scores = (table - 0.5) @ script.model[0].weight.detach()[0]
        norm, count, above = scores.norm().item(), int(scores[0] * 1000), (scores > 0.1).nonzero()
        limits = SimpleNamespace(median=np.median(scores.numpy()), pair=(scores[1].item(), 1))
        hardest = Subset(table, scores.topk(12).indices.tolist())
        for _, batch in rdzv.batches(script.state, DataLoader(hardest, 2)):
            script.learn(batch * norm + count % 7 + above.sum() % 5 + limits.median + limits.pair[0] + scores[9])


@pytest.mark.parametrize("rows", [30, 30_000])
def test_what_the_top_of_an_epoch_has_computed_from_the_weights_is_put_back(job, rows):
    job.fail(lambda it: with_results_of_the_top(it, rows), Script(("backward", 8)))
    job.resume(lambda it: with_results_of_the_top(it, rows), ("backward", 10))


def test_a_result_that_is_too_large_for_that_is_compared(job, monkeypatch):
    monkeypatch.setattr(epoch_top, "KEPT_BYTES", 1000)
    job.fail(lambda it: with_results_of_the_top(it, 30_000), Script(("backward", 8)))
    with pytest.raises(RuntimeError, match="has made another `above` than before"):
        with_results_of_the_top(Script(), 30_000)


def test_another_number_of_batches_is_not_trained(job):
    def run(script):
        table = torch.rand(600, 4)
        for _ in rdzv.epochs(script.state, range(1)):
            scores = script.model(table).detach()[:, 0]
            for _, batch in rdzv.batches(script.state, table[scores > 0.1].split(2)):
                script.learn(batch)

    job.fail(run, Script(("backward", 4)))
    with pytest.raises(RuntimeError, match=r"has made another `the iterable of batches\(\)` than before"):
        run(Script())


def test_thousands_of_rows_with_other_labels_are_not_trained(job):
    def run(script):
        for _ in rdzv.epochs(script.state, range(2)):
            rows = [{"label": it} for it in script.model[0].bias.tolist() * 1100]
            for i, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch * rows[i]["label"])

    job.fail(run, Script(("backward", 9)))
    with pytest.raises(RuntimeError, match="has made another `rows` than before"):
        run(Script())


def of_rows(rows, scores):
    chosen = [rows[at] for at in scores.topk(12).indices]
    return DataLoader(chosen, 2, collate_fn=lambda found: torch.tensor([it["x"] for it in found]))


def weighted(data, scores):
    data.sampler.weights.copy_((9 * scores).exp())
    return DataLoader(data.table, 2, sampler=data.sampler)


CHOICES = {
    "rows": lambda data, scores: of_rows(data.rows, scores),
    "rows of a long list": lambda data, scores: of_rows(data.many, scores),
    "array": lambda data, scores: DataLoader(Subset(data.table, np.where(scores.numpy() > -0.1)[0]), 6, drop_last=True),
    "slice": lambda data, scores: DataLoader(data.table[int(scores[0] * 999) % 40 :][:12], 2),
    "weights": weighted,
    "table": lambda data, scores: DataLoader(data.table, 2, sampler=pd.Series(scores.topk(12).indices.tolist())),
    "range": lambda _, scores: range(5 + int(scores[0] * 999) % 4),
}


@pytest.mark.parametrize("choice", CHOICES)
def test_the_samples_that_it_has_chosen_are_trained_and_the_others_stay_as_they_are(job, caplog, choice):
    def run(script):
        data = SimpleNamespace(table=torch.rand(60, 4), sampler=WeightedRandomSampler(torch.ones(60), 12))
        data.rows, data.many = ([{"x": it} for it in torch.rand(count, 4).tolist()] for count in (60, 5000))
        for _ in rdzv.epochs(script.state, range(3)):
            scores = (data.table - 0.5) @ script.model[0].weight.detach()[0]
            for _, batch in rdzv.batches(script.state, CHOICES[choice](data, scores)):
                script.learn(torch.rand(2, 4) if choice == "range" else batch)
        script.learn(data.table + torch.tensor([it["x"] for it in data.rows + data.many]).sum())

    job.resume(run, ("backward", 9))
    assert len(caplog.messages) == 1


def test_its_temporary_files_are_those_of_this_round(job):
    def run(script):
        for _ in rdzv.epochs(script.state, range(1)):
            with tempfile.TemporaryDirectory() as folder:
                Path(path := f"{folder}/shard").write_text("1")
                for _, it in rdzv.batches(script.state, [path] * 5):
                    script.learn(torch.rand(2, 4) + int(Path(it).read_text()))

    job.resume(run, ("backward", 3))


def test_a_later_job_with_more_data_goes_on_and_never_drops_the_rescue(job, caplog, monkeypatch):
    def run(script, rows=6):
        for _ in rdzv.epochs(script.state, range(2)):
            for _ in rdzv.batches(script.state, np.random.permutation(rows)):
                script.trained.append(script.state.step)
                script.learn(torch.rand(2, 4))

    monkeypatch.setenv(JOB_UID, "first")
    job.fail(run, Script(("backward", 9)))
    monkeypatch.setenv(JOB_UID, "second")
    monkeypatch.setenv(RESCUE_JOB, json.dumps({"adopted": ["first"]}))
    words = []
    monkeypatch.setattr(launcher, "send", lambda word, *_, **__: words.append(word))
    run(second := Script(), 7)
    assert (second.trained[0], "resumes" in words) == (9, False)
    assert "has made another `the iterable of batches()` than before" in caplog.text
