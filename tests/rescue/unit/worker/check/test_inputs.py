"""A restart names the code and the data that have changed."""

import importlib
import sys
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from rdzv.api import worker
from rdzv.rescue.worker.check import inputs
from tests.rescue.unit.worker.loop_job import Script
from tests.rescue.unit.worker.scripts import lines

KILL = ("backward", 3)


def test_an_edited_module_is_the_first_cause_of_a_resume_that_differs(job, caplog, tmp_path, monkeypatch):
    def pull(factor):
        (tmp_path / "losses.py").write_text(f"def scaled(batch):\n    return {factor} * batch\n")
        monkeypatch.delitem(sys.modules, "losses", raising=False)
        importlib.invalidate_caches()
        inputs._digest_of.cache_clear()
        return importlib.import_module("losses").scaled

    def train(script, scaled):
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(scaled(batch))

    monkeypatch.syspath_prepend(tmp_path)
    job.fail(partial(train, scaled=pull(1)), Script(KILL))
    verdict = job.steps_aside(partial(train, scaled=pull(20)), Script())
    assert "rdzv: since the last round, the code of `losses` has changed" in lines(caplog)
    assert "The likely cause is that the code of `losses` has changed. Another one is" in verdict


@pytest.mark.parametrize(("samples", "first"), [(12, 2), (20, 2), (10, 1)])
def test_data_of_another_length_is_named_and_no_batch_is_skipped(job, caplog, monkeypatch, samples, first):
    monkeypatch.setenv(worker.RESCUE_JOB, '{"is_inexact": true}')

    def train(script, samples):
        for index, batch in rdzv.batches(script.state, DataLoader(torch.arange(4.0 * samples).view(-1, 4), 2)):
            script.trained.append(index)
            script.learn(batch)

    job.fail(partial(train, samples=12), Script(KILL))
    train(second := Script(), samples)
    assert second.trained == list(range(first, samples // 2))
    assert (f"the data has {samples} samples instead of 12" in caplog.text) == (samples != 12)
    assert (f"has {samples // 2} batches instead of 6, and goes on at batch {first}." in caplog.text) == (samples != 12)


def test_an_edit_that_changes_no_step_is_no_doubt(job, caplog, monkeypatch):
    job.fail(Script.by_epochs, Script(KILL))
    digests = inputs._digests()
    monkeypatch.setattr(inputs, "_digests", lambda: dict.fromkeys(digests, "edited"))
    Script().by_epochs()
    assert "since the last round, the code of" in caplog.text
    assert "the same as before" in job.said("checked")[0]


def test_a_paged_moment_is_made_on_the_gpu_and_other_attributes_are_named(job, caplog):
    from rdzv.rescue.observer import codec

    paged = torch.zeros(4).view(2, 2)
    vars(paged).update(is_paged=True, page_deviceid=0)
    encoder = codec.Encoder({}, {}, codec.always)
    encoder.encode(paged, "moment")
    assert (encoder.result.table["moment*"][4], encoder.dropped) == ("cuda", {})

    def train(script):
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            script.optimizer.state[script.model[0].weight]["exp_avg"].is_quantized_by = "hand"

    job.fail(train, Script(KILL))
    assert "is_quantized_by` (an attribute of a new tensor) is not carried" in caplog.text
