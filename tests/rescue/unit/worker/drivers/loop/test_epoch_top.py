"""The next round runs the top of an epoch again, with other weights, and gets the original results."""

import json
import tempfile
import time
import zlib
from collections import deque
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import DataLoader, Subset, WeightedRandomSampler
from tqdm import tqdm

import rdzv
from rdzv.api.worker import JOB_UID, RESCUE_JOB
from rdzv.rescue.observer import results_codec
from rdzv.rescue.worker import launcher_link, messages
from tests.rescue.unit.worker.loop_job import Script
from tests.support.slow import mostly_slow, slow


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
    monkeypatch.setattr(results_codec, "KEPT_BYTES", 1000)
    job.fail(lambda it: with_results_of_the_top(it, 30_000), Script(("backward", 8)))
    assert "`above`" in job.steps_aside(lambda it: with_results_of_the_top(it, 30_000), Script())


def test_another_number_of_batches_is_not_trained(job):
    def run(script):
        table = torch.rand(600, 4)
        for _ in rdzv.epochs(script.state, range(1)):
            scores = script.model(table).detach()[:, 0]
            for _, batch in rdzv.batches(script.state, table[scores > 0.1].split(2)):
                script.learn(batch)

    job.fail(run, Script(("backward", 4)))
    assert "the iterable of batches()" in job.steps_aside(run, Script())


@dataclass
class Row:
    label: float


def labels(bias, count=4200):
    """Only the last one depends on the weights."""
    return [0.5] * count + [bias]


def shared(_, bias):
    return (rows := list(map(Row, labels(bias)))), rows[::-1]


def layer(_, bias):
    (made := torch.nn.Linear(3, 3)).bias.data.fill_(bias)
    return made


def filtered(old, bias):
    datasets = pytest.importorskip("datasets")

    found = datasets.Dataset.from_dict({"label": [at / 999 for at in range(999)]})
    return found.filter(lambda it: it["label"] < 0.1 + abs(bias) % 0.9)


# By kind: what the top makes of older rows and a weight, and how a step reads it.
MADE = {
    "old and new": (lambda old, bias: [*old, {"label": bias}], lambda it: it[-1]["label"]),
    "texts": (lambda _, bias: [{"text": str(it)} for it in labels(bias)], lambda it: float(it[-1]["text"])),
    "tuple": (lambda _, bias: tuple((str(it), [it]) for it in labels(bias)), lambda it: it[-1][1][0]),
    "dict": (lambda _, bias: dict(enumerate(map(Row, labels(bias)))), lambda it: it[4200].label),
    "set": (lambda _, bias: {*range(9, 4200), bias}, min),
    "deque": (lambda _, bias: deque(map(np.array, labels(bias))), lambda it: float(it[-1])),
    "tensors": (lambda _, bias: [(torch.tensor(it), 1) for it in labels(bias)], lambda it: it[-1][0]),
    "subset": (lambda _, bias: Subset(list(map(Row, labels(bias))), range(4201)), lambda it: it[4200].label),
    "fewer": (lambda _, bias: [Row(bias) for _ in range(1 + int(bias * 1e4) % 50)], lambda it: len(it) * it[-1].label),
    "more": (lambda _, bias: [Row(bias) for _ in range(50 - int(bias * 1e4) % 50)], lambda it: len(it) * it[-1].label),
    "text": (lambda _, bias: str(bias), float),
    "text array": (lambda _, bias: np.array([str(bias)]), lambda it: float(it[0])),
    "read-only": (lambda _, bias: pd.Series([bias]).to_numpy(), lambda it: it[0]),
    "closure": (lambda _, bias: lambda: bias, lambda it: it()),
    "parts of old": (lambda old, bias: [old[int(bias * 1e5) % 4200]["x"]], lambda it: it[0][0]),
    "shared": (shared, lambda it: it[1][0].label + (it[0][0] is it[1][-1])),
    "layer": (layer, lambda it: it.bias.detach()[0]),
    "index": (lambda _, bias: pd.Index([bias]), lambda it: it[0]),
    "sparse": (lambda _, bias: torch.tensor([bias, 0]).to_sparse(), lambda it: it.to_dense()[0]),
    "datasets": (filtered, lambda it: it[-1]["label"]),
}


def with_rows(kind):
    make, read = MADE[kind]

    def run(script):
        old = [{"label": 1.0, "x": [at / 4200]} for at in range(4200)]
        for _ in rdzv.epochs(script.state, range(2)):
            rows = make(old, script.model[0].bias[0].item())
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch + read(rows))
        script.learn(torch.rand(2, 4) * sum(it["x"][0] for it in old))

    return run


@pytest.mark.parametrize("kind", ["old and new", *map(slow, list(MADE)[1:])])
def test_rows_that_the_weights_have_decided_are_put_back(job, caplog, kind):
    job.resume(with_rows(kind), ("backward", 9))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("kind", ["texts", *map(slow, ["old and new", "tuple", "dict", "set", "deque", "tensors"])])
def test_rows_that_are_too_many_for_that_are_compared_whole(job, monkeypatch, kind):
    monkeypatch.setattr(results_codec, "KEPT_BYTES", 1000)
    job.fail(run := with_rows(kind), Script(("backward", 9)))
    assert "`rows`" in job.steps_aside(run, Script())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["old and new", "tuple", "dict", "set", "deque", "tensors", "datasets"])
def test_too_many_rows_that_are_the_same_again_are_trained(job, caplog, monkeypatch, kind):
    monkeypatch.setattr(results_codec, "KEPT_BYTES", 1000)
    monkeypatch.setitem(MADE, kind, (lambda old, _, make=MADE[kind][0]: make(old, 0.3), MADE[kind][1]))
    job.resume(with_rows(kind), ("backward", 9))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("is_first", [True, slow(False)])
def test_a_variable_that_only_one_round_assigns_is_put_back(job, is_first):
    def run(script):
        mode, first = "easy", script.model[0].bias[0].item()
        for _ in rdzv.epochs(script.state, range(1)):
            stamp = f"{time.time()}"
            script.model(torch.ones(2, 4))
            if (script.model[0].bias[0].item() == first) == is_first:
                mode = "harder"
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch * len(mode) * bool(stamp))

    job.resume(run, ("backward", 3))


@pytest.mark.slow
def test_a_log_file_that_only_this_round_opens_stays_open(job):
    def run(script):
        with ExitStack() as stack:
            log = None
            for _ in rdzv.epochs(script.state, range(2)):
                log = log or stack.enter_context(Path("log").open("a"))
                bias = script.model[0].bias[0].item()
                for _, batch in rdzv.batches(script.state, script.loader):
                    script.learn(batch + bias)
                    log.write("step")

    job.resume(run, ("backward", 9))


@pytest.mark.slow
def test_steps_may_change_the_older_rows_that_it_has_chosen(job):
    def run(script):
        old = [{"x": at, "seen": 0} for at in range(4200)]
        for _ in rdzv.epochs(script.state, range(2)):
            chosen = old[int(script.model[0].bias[0].item() * 1e5) % 4000 :][:6]
            for i, batch in rdzv.batches(script.state, script.loader):
                chosen[i]["seen"] += 1
                script.learn(batch + sum(it["x"] * it["seen"] for it in old) / 9999)

    job.resume(run, ("backward", 9))


@pytest.mark.parametrize(
    "make", [np.float64, slow(lambda it: (it, "a")), slow(lambda it: [Row(it)] * int(it * 1e4 % 9))]
)
def test_a_result_in_an_older_object_is_put_back(job, make):
    def run(script):
        older, pool = SimpleNamespace(), []
        for _ in rdzv.epochs(script.state, range(2)):
            older.limit = make(script.model[0].bias[0].item())
            pool.append(make(script.model[0].bias[1].item()))
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch + zlib.crc32(repr((older, pool)).encode()) % 999 / 999)

    job.resume(run, ("backward", 9))


def scaled(rows, factor):
    for it in rows:
        yield it * factor


def by_indexes(rows, bias):
    return (rows[at] for at in range(int(bias * 1e5) % 3, len(rows)))


WRAPPED = {
    "generator": scaled,
    "expression": by_indexes,
    "bar": lambda rows, _: tqdm(rows, disable=True),
    "builtins": lambda rows, bias: map(sum, zip(islice(scaled(rows, bias), 9), rows, strict=True)),
}


@pytest.mark.parametrize("kind", ["generator", *map(slow, list(WRAPPED)[1:])])
def test_results_that_only_the_iterable_has_are_put_back(job, caplog, kind):
    def run(script):
        for _ in rdzv.epochs(script.state, range(2)):
            bias = script.model[0].bias[0].item()
            for _, it in rdzv.batches(script.state, WRAPPED[kind]([bias * at for at in range(8)], bias)):
                script.learn(torch.rand(2, 4) + it)

    job.resume(run, ("backward", 11))
    assert len(caplog.messages) == 1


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


@pytest.mark.parametrize("choice", mostly_slow(CHOICES))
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


@pytest.mark.slow
def test_the_temporary_files_that_it_has_chosen_are_found_in_the_new_folder(job):
    def run(script):
        for _ in rdzv.epochs(script.state, range(2)):
            with tempfile.TemporaryDirectory() as folder:
                for at in range(99):
                    Path(folder, str(at)).write_text(str(at / 99))
                path = Path(folder, str(int(script.model[0].bias[0].item() * 1e5) % 99))
                for _, batch in rdzv.batches(script.state, script.loader):
                    script.learn(batch + float(path.read_text()) + len(list(Path(folder).iterdir())))

    job.resume(run, ("backward", 9))


def test_an_inexact_later_job_with_more_data_goes_on_and_never_drops_the_rescue(job, caplog, monkeypatch):
    def run(script, rows=6):
        for _ in rdzv.epochs(script.state, range(2)):
            for _ in rdzv.batches(script.state, np.random.permutation(rows)):
                script.trained.append(script.state.step)
                script.learn(torch.rand(2, 4))

    monkeypatch.setenv(JOB_UID, "first")
    job.fail(run, Script(("backward", 9)))
    monkeypatch.setenv(JOB_UID, "second")
    monkeypatch.setenv(RESCUE_JOB, json.dumps({"adopted": ["first"], "is_inexact": True}))
    words = []
    monkeypatch.setattr(launcher_link, "send", lambda word, *_, **__: words.append(word))
    run(second := Script(), 7)
    assert (second.trained[0], messages.Resumes in map(type, words)) == (8, False)
    assert "the iterable of batches() (the top of its epoch has made another)" in caplog.text


class Output(dict):
    def update(self, *_):
        raise RuntimeError("no update")  # as the output of a model of Transformers


def test_a_result_that_refuses_update_is_put_back(job):
    def run(script):
        for _ in rdzv.epochs(script.state, range(3)):
            found = Output(level=script.model[0].bias.sum().item())
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch + found["level"])

    job.resume(run, ("backward", 9))
