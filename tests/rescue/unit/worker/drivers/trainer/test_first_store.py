"""A trainer whose ranks each have the whole state takes slots from its first step."""

import asyncio
import shutil
from pathlib import Path

import pytest
import torch

from rdzv.rescue.node.slots import Slots
from rdzv.rescue.storage.places import quota
from rdzv.rescue.worker.files import room
from rdzv.rescue.worker.stores.slots import pace
from rdzv.rescue.worker.stores.slots.plan import Plan
from tests.rescue.unit.mover.movers import wait_until
from tests.rescue.unit.worker.gaps import lightning, trainer
from tests.rescue.unit.worker.loop_job import Script


@pytest.mark.parametrize(
    ("given_s", "healthy_s", "is_put_off"), [(0, 1e9, True), (None, 599, True), (None, 600, False), (1, 0, False)]
)
def test_regular_writes_begin_with_the_interval(given_s, healthy_s, is_put_off):
    assert pace.puts_off_writes(given_s, healthy_s) is is_put_off


def test_it_writes_only_after_a_fault(job):
    job.fail(trainer, Script(("begin", 5)))
    assert max(label.name.step for slot in job.slots if (label := slot.label())) == 5
    assert not [*Path().rglob("*.shard"), *Path().rglob("*.pt")]
    job.fail(trainer, Script(("begin", 12)))
    wait_until(lambda: len(list(Path().rglob("*.shard"))) == 1)


def leave(job, *, is_unfinished=False, is_warned=False):
    """End the job as its launcher does, and return the warnings."""
    warnings = []
    launcher = Slots(warnings.append)
    launcher._slots = {0: job.slots}

    async def end():
        await launcher.promise()
        if is_warned:
            launcher.store()
            await launcher.wait()
        launcher.is_unfinished = is_unfinished
        await launcher.leave()

    asyncio.run(end())
    for slot in job.slots:
        slot.free()
    return warnings


def filed_steps():
    return sorted(int(path.parent.name.split("-")[3]) for path in Path().rglob("*.shard"))


def test_a_chain_of_short_jobs_piles_up_no_snapshots(job):
    for step in (4, 8, 12):
        job.fail(trainer, Script(("begin", step)))
        assert not leave(job)
    wait_until(lambda: filed_steps() == [8, 12])


def test_its_last_step_needs_only_its_own_size_on_disk_and_gives_way_before_the_next_save(job, caplog, monkeypatch):
    def before_save(_):
        room.give_way()
        seen.append(filed_steps())

    seen = []
    job.fail(trainer, Script(("begin", 5)))
    size = max(label.end for slot in job.slots if (label := slot.label()))
    monkeypatch.setattr(quota, "free_bytes", lambda *_, **__: size)
    assert (leave(job), filed_steps()) == ([], [5])
    monkeypatch.setattr("transformers.Trainer._save_checkpoint", lambda trainer, *_: before_save(trainer))
    job.fail(lambda script: trainer(script, lambda _: True), Script(("begin", 7)))
    assert "resuming from the snapshot of step 5 in the folder" in caplog.text
    assert seen[0] == []


@pytest.mark.parametrize(("is_unfinished", "is_warned"), [(True, False), (True, True), (False, True)])
def test_only_a_job_without_success_writes_its_step_into_an_emptied_folder(job, caplog, is_unfinished, is_warned):
    job.fail(trainer, Script(("begin", 5)))
    (folder,) = {Path(label.training).parent for slot in job.slots if (label := slot.label())}
    shutil.rmtree(folder)
    assert not leave(job, is_unfinished=is_unfinished, is_warned=is_warned)
    job.fail(trainer, Script(("begin", 7)))
    assert ("resuming from the snapshot of step 5 in the folder" in caplog.text) is is_unfinished


@pytest.mark.filterwarnings("ignore")  # hints of Lightning
def test_each_round_falls_back_to_a_survivor_if_a_hook_adds_large_tensors(job, caplog, monkeypatch):
    import pytorch_lightning

    class Average(pytorch_lightning.Callback):
        def on_save_checkpoint(self, trainer, module, checkpoint):
            checkpoint["average"] = torch.zeros(1 << 20)

        def on_load_checkpoint(self, trainer, module, checkpoint):
            assert "average" in checkpoint

    def with_average(trainer, stock=pytorch_lightning.Trainer.__init__, **options):
        stock(trainer, **options)
        trainer.callbacks.insert(0, Average())

    monkeypatch.setattr(pytorch_lightning.Trainer, "__init__", with_average)
    monkeypatch.setattr("rdzv.rescue.worker.drivers.trainer.run.is_secondary", lambda _: True)
    job.resume(lightning, ("begin", 5), later=[("begin", 11)])
    assert "resuming from the rescue of step 11" in caplog.text


@pytest.mark.parametrize("is_of_peer", [True, False])
def test_slow_copies_cost_no_step_that_a_survivor_would_have_written(job, caplog, monkeypatch, is_of_peer):
    monkeypatch.setattr("rdzv.rescue.worker.drivers.trainer.run.is_secondary", lambda _: is_of_peer)
    monkeypatch.setattr(Plan, "lasting_interval", 50)
    job.resume(trainer, ("begin", 9))
    assert "resuming from the snapshot of step 9 in memory" in caplog.text
