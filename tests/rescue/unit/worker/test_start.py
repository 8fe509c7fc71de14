"""A bug at the start of a training turns the rescue off, and the script trains on (No failure by us)."""

import json
import zlib
from itertools import count

import pytest
import torch

from rdzv.api import worker
from rdzv.rescue.frameworks.lightning import live_modules
from rdzv.rescue.storage.places import nearby
from rdzv.rescue.worker import resumption, script_files
from rdzv.rescue.worker.check import inputs, records
from rdzv.rescue.worker.drivers.loop import loop as loop_module
from rdzv.rescue.worker.drivers.loop.declared import DeclaredTraining
from rdzv.rescue.worker.drivers.loop.steps import StepWatch
from tests.rescue.unit.worker.gaps import STEPS, each_driver, lightning, loop, resumed_steps, trainer
from tests.rescue.unit.worker.loop_job import Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]
COMMON = [(resumption, "_identity_of"), (inputs, "compare"), (script_files.ScriptFiles, "follow")]
OF_LOOP = [(DeclaredTraining, "on_device"), (DeclaredTraining, "counted_updates"), (StepWatch, "begin")]


def bug(*_, **__):
    raise KeyError("ours")


@pytest.mark.parametrize(
    ("train", "place"),
    [*((train, place) for train in (loop, trainer, lightning) for place in COMMON), *((loop, it) for it in OF_LOOP)],
)
def test_the_script_trains_on(job, caplog, monkeypatch, train, place):
    monkeypatch.setattr(*place, bug)
    train(script := Script())
    assert script.state.step == STEPS
    assert caplog.text.count("cannot save this training: its start has failed in rendezvousd (KeyError: 'ours')") == 1


@each_driver
def test_a_saved_step_is_not_given_up(job, caplog, monkeypatch, tmp_path, train):
    job.fail(train, Script(("begin", 7)))
    stems = [str(folder.stem) for folder in nearby.trainings_near(tmp_path)]
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"interval_s": 60, "trainings": stems}))
    with monkeypatch.context() as patch:
        patch.setattr(resumption, "_identity_of", bug)
        with pytest.raises(RuntimeError, match="cannot follow this training"):
            exec("run(script)", {"run": train, "script": Script()})
    job.restart()
    exec("run(script)", {"run": train, "script": Script()})
    assert resumed_steps(caplog) == [4]


def test_a_job_that_must_lose_no_step_fails(job, monkeypatch):
    monkeypatch.setenv(worker.RESCUE_JOB, '{"must_resume": true}')
    monkeypatch.setattr(resumption, "_identity_of", bug)
    with pytest.raises(RuntimeError, match="KeyError: 'ours'"):
        loop(Script())


def test_a_clean_up_hides_no_earlier_error(job, monkeypatch):
    def fail(*_, **__):
        raise OSError("the first one")

    monkeypatch.setattr(loop_module.ResumableLoop, "begin", fail)
    monkeypatch.setattr(loop_module.ResumableLoop, "leave", bug)
    with pytest.raises(OSError, match="the first one"):
        loop(Script())


def test_two_trainings_with_one_checksum_keep_their_records(job):
    def place(name):
        return zlib.crc32(name.encode()) % records.TRAININGS

    names = ["first", next(name for name in map(str, count()) if place(name) == place("first"))]
    for name in names:
        records.write(job.records, records.StepRecord(training=name, rounds=["round"], rank=0, size=1, step=5))
    assert [[record.training for record in records.read(name)] for name in names] == [[name] for name in names]


def test_a_module_in_a_checkpoint_of_lightning_becomes_that_of_the_next_round():
    first, second = (torch.nn.ModuleDict({"loss": torch.nn.MSELoss()}) for _ in range(2))
    saved = live_modules.by_name({"criterion": first["loss"], "more": [1, (first["loss"],)]}, first)
    assert live_modules.resolved(json.loads(json.dumps(saved)), second)["criterion"] is second["loss"]
    assert live_modules.resolved(saved, second)["more"] == [1, (second["loss"],)]
