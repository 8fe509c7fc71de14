"""A repeated step is compared with its record, whatever the observer has seen."""

import copy
import hashlib
import json
import logging
import math
import os
import random
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import rdzv
from rdzv.api import worker as variables
from rdzv.page.layout import Word
from rdzv.rehearsal.sketches import Sketch, rounding_gap
from rdzv.rescue.node.checks import Checks
from rdzv.rescue.observer import Variables
from rdzv.rescue.worker.check import steps
from tests.rescue.unit.worker.loop_job import Notes, Script
from tests.support.slow import slow

pytestmark = pytest.mark.usefixtures("gradients")


def trains_with(hidden):
    """Return a loop in which a count that no observer can see scales one part of each step."""

    def run(script):
        seen = Notes()
        for _, batch in rdzv.batches(script.state, script.loader):
            seen.append(0)
            scale = dict.fromkeys(("input", "loss", "gradients", "settings"), 1) | hidden(len(seen))
            script.at("begin")
            script.optimizer.zero_grad()
            (scale["loss"] * (script.model(batch * scale["input"]) - batch.sin()).square().mean()).backward()
            script.model[0].weight.grad *= scale["gradients"]
            script.optimizer.param_groups[0]["lr"] = np.float64(0.1) * scale["settings"]
            script.at("backward")
            script.optimizer.step()
            script.state.step += 1

    return run


def test_one_line_says_that_the_repeated_steps_are_equal(job):
    job.resume(Script.by_epochs, ("backward", 3))
    assert job.said("checked") == ["steps 3 and 4 are the same as before the failure"]


def test_the_snapshot_with_a_finished_step_after_it_is_taken(job):
    assert job.resume(Script.by_epochs, ("backward", 4)).trained[:3] == [(0, 3), (0, 4), (0, 5)]


def test_the_end_of_an_epoch_is_not_repeated_for_the_check(job):
    assert job.resume(Script.by_epochs, ("backward", 6)).trained[0] == (1, 0)


@pytest.mark.parametrize(
    ("part", "text"),
    [
        ("input", "has another input than before"),
        ("loss", "has another loss ("),
        ("gradients", "has other gradients"),
        ("settings", "has other settings (lr=0.1, not lr=0.4)"),
    ],
)
def test_the_job_steps_aside_for_the_first_difference(job, part, text):
    run = trains_with(lambda count: {part: count})
    job.fail(run, Script(("backward", 4)))
    alert = job.steps_aside(run, second := Script())
    assert alert.startswith(f"the resume differs in the computation: step 4 on rank 0 {text}")
    assert "The likely cause is" in alert
    assert second.state.step <= 4


@pytest.mark.parametrize("part", ["input", "loss", "gradients"])
def test_a_difference_of_rounding_is_no_alert(job, part):
    run = trains_with(lambda count: {part: 1 + count * 1e-6})
    job.fail(run, Script(("backward", 4)))
    run(Script())
    assert "within rounding" in job.said("checked")[0]
    assert not job.said("differs")


@pytest.mark.parametrize(
    ("is_retry", "before", "is_alert"),
    [(True, math.nan, False), (True, math.inf, False), (True, 2.0, True), (False, math.nan, True)],
)
def test_only_a_retry_may_cure_a_loss_that_was_not_finite(job, gradients, monkeypatch, is_retry, before, is_alert):
    monkeypatch.setenv(variables.RESCUE_JOB, json.dumps({"is_inexact": True}))
    job.fail(trains_with(lambda count: {"loss": before if count == 5 else 1}), Script(("backward", 4)))
    gradients[Word.IS_RETRY] = is_retry
    trains_with(lambda _: {})(Script())
    assert ["step 5 on rank 0 has another loss" in it for it in job.said("differs")] == [True] * is_alert
    assert bool(job.said("checked")) is not is_alert


def test_a_retry_with_another_input_steps_aside(job, gradients):
    job.fail(trains_with(lambda count: {"input": math.nan if count == 5 else 1}), Script(("backward", 4)))
    gradients[Word.IS_RETRY] = 1
    assert "step 5 on rank 0 has another input" in job.steps_aside(trains_with(lambda _: {}), Script())


@pytest.mark.parametrize(("kernels", "is_rounding"), [("gpu", True), ("cpu", False), ("deterministic", False)])
def test_the_kernels_decide_what_counts_as_rounding(kernels, is_rounding):
    one, other = ({"loss": Sketch("float", repr(it), (it,))} for it in (1.0, 1.001))
    assert (rounding_gap(one, other, kernels) is not None) is is_rounding


def with_a_generator(matters):
    def run(script):
        script.noise = None
        for _, batch in rdzv.batches(script.state, script.loader):
            script.noise = script.noise or (it for it in range(100))
            script.learn(batch + next(script.noise) * matters)

    return run


def test_a_value_that_cannot_be_carried_is_named_once_and_the_rescue_stays_on(job, caplog):
    job.resume(with_a_generator(matters=False), ("backward", 4))
    [line] = [it for it in caplog.messages if "not carried" in it]
    assert "`script.noise` (a new iterator)" in line
    assert "the resume is checked" in line


def test_if_it_matters_the_job_steps_aside(job):
    run = with_a_generator(matters=True)
    job.fail(run, Script(("backward", 4)))
    assert "The likely cause is `script.noise`" in job.steps_aside(run, Script())
    run(third := Script())
    run(plain := Script())
    assert third.result()[0] == plain.result()[0]


def test_the_option_keeps_the_steps_instead(job, monkeypatch):
    monkeypatch.setenv(variables.RESCUE_JOB, json.dumps({"is_inexact": True}))
    run = with_a_generator(matters=True)
    job.fail(run, Script(("backward", 4)))
    run(Script())
    assert "`script.noise`" in job.said("differs")[0]
    assert not job.said("unfit")


def test_an_extension_below_many_wrappers_is_named(job, caplog):
    simulator, script = hashlib.blake2b(), Script()
    for _ in range(20):
        simulator = SimpleNamespace(env=simulator)
    for _, batch in rdzv.batches(script.state, script.loader):
        script.learn(batch * bool(simulator))
    assert ".env.env` (memory of a compiled extension) is not carried" in caplog.text


def test_the_memory_of_an_extension_is_named(job, caplog):
    def run(script):
        script.simulator = hashlib.blake2b()
        for _, batch in rdzv.batches(script.state, script.loader):
            script.simulator.update(b"tick")
            script.learn(batch + script.simulator.digest()[0])

    job.fail(run, Script(("backward", 4)))
    assert "`script.simulator` (memory of a compiled extension) is not carried" in caplog.text
    assert "`script.simulator`" in job.steps_aside(run, Script())


def test_loggers_locks_files_and_tokenizers_get_no_line(job, caplog, tmp_path):
    tokenizers, tqdm = pytest.importorskip("tokenizers"), pytest.importorskip("tqdm")

    def run(script):
        log, lock, words = logging.getLogger("train"), threading.Lock(), tokenizers.Tokenizer(tokenizers.models.BPE())
        with (tmp_path / "log").open("a") as file, tqdm.tqdm(file=file) as bar:
            for _, batch in rdzv.batches(script.state, script.loader):
                with lock:
                    log.debug("%s", words.encode("text").ids)
                    bar.update()
                script.learn(batch)

    job.resume(run, ("backward", 4))
    assert "not carried" not in caplog.text


def test_a_step_without_a_record_is_said_to_be_unchecked(job):
    job.fail(Script.by_epochs, Script(("backward", 3)))
    os.ftruncate(job.records, 0)
    Script().by_epochs()
    assert job.said("checked") == ["the resume is not checked, because the next step has no record to compare with"]


@pytest.mark.parametrize(
    ("verdicts", "lines"),
    [([(2, "input"), (6, "all")], ["all"]), ([(6, "all"), (-1, "")], []), ([(6, "all")], [])],
    ids=["the widest", "one differs", "one is missing"],
)
def test_a_node_prints_one_line_for_all_its_workers(verdicts, lines):
    checks = Checks((printed := []).append)
    for at in range(2):
        checks.connect(at, {}, after=0)
    for at, verdict in enumerate(verdicts):
        checks.note(at, *verdict)
    checks.close()
    assert printed == lines


def test_one_of_several_nodes_speaks_only_of_its_own_missing_check():
    printed = []
    Checks(printed.append, is_alone=False).note(0, 0, "the resume is not checked")
    assert printed == ["on this node, the resume is not checked"]


def test_the_check_reads_no_tensor_that_it_cannot(job):
    def run(script):
        for _, (batch, _) in rdzv.batches(script.state, [(torch.rand(2, 4), torch.eye(2).to_sparse())] * 6):
            script.learn(batch)

    job.resume(run, ("backward", 3))


def with_all_kinds(script):
    model, optimizer = script.model, script.optimizer
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    noise, mixing, extra = torch.Generator().manual_seed(3), random.Random(3), iter(torch.rand(9, 2, 4))
    teacher, average = copy.deepcopy(model).eval(), copy.deepcopy(model).eval()
    features, tasks, warm_up, best = torch.zeros(4, 4), {"a": 1.0, "b": 2.0, "c": 3.0}, {"steps": 0}, {"loss": 9.0}
    for i, batch in rdzv.batches(script.state, script.loader):
        tasks[task] = scale = tasks.pop(task := next(iter(tasks)))
        batch = batch * mixing.random() + torch.rand(2, 4, generator=noise) + next(extra)
        warm_up["steps"] += 1
        optimizer.zero_grad()
        output = model(batch)
        loss = scale * (output - teacher(batch).detach()).square().mean() + (output @ features.clone()).mean()
        (loss * min(1, warm_up["steps"] / 9)).backward()
        script.at("backward")
        optimizer.step()
        schedule.step()
        script.state.step += 1
        features[i % 4], best["loss"] = output.detach()[0], min(best["loss"], loss.item())
        for own, *copies in zip(model.parameters(), teacher.parameters(), average.parameters(), strict=True):
            for it in copies:
                it.data.lerp_(own.data, 0.1)


CAUGHT = ["noise", "tasks"]
MISSED = ["schedule", "average", "best"]  # they matter only after the compared steps


@pytest.mark.parametrize("name", [*CAUGHT, *map(slow, MISSED)])
def test_what_the_check_catches_without_the_observer(job, monkeypatch, name):
    read = Variables.read

    def without_it(variables, **named):
        read(variables, **named)
        variables.values.pop(name, None)

    monkeypatch.setattr(Variables, "read", without_it)
    job.fail(with_all_kinds, Script(("backward", 5)))
    if name in CAUGHT:
        assert job.steps_aside(with_all_kinds, Script()).startswith("the resume differs")
    else:
        with_all_kinds(Script())
        assert job.said("checked")


@pytest.mark.parametrize("width", [1, 2, 3, 4, 8, 16, 64])
def test_a_shift_of_each_feature_is_no_rounding(width):
    rows = torch.rand(128 // width, width, generator=torch.Generator().manual_seed(0))
    then, shifted, rounded = ({"input": steps._of_elements([it])} for it in (rows, rows + rows[0], rows * 1.000001))
    assert rounding_gap(then, shifted, "gpu") is None
    assert rounding_gap(then, rounded, "cpu") is not None
