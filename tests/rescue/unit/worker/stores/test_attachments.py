"""Rule "A shard is whole", and what a manifest shows."""

import os
import random
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from rdzv.rescue.storage.core.label import HEAD
from rdzv.rescue.storage.core.manifest import Manifest
from rdzv.rescue.storage.places.body import Body
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import job as jobs
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.files import attachments
from rdzv.rescue.worker.files.attachments import Attachment
from rdzv.rescue.worker.formats import side_files
from rdzv.rescue.worker.saved_step import RankRow
from rdzv.rescue.worker.stores.slots import bringing
from rdzv.rescue.worker.stores.slots.tail import Tail, TailWriter
from rdzv.state.errors import Refused
from tests.rescue.unit.mover.movers import label_of
from tests.rescue.unit.worker.loop_job import Script


class Shuffled(IterableDataset):
    """It draws from the same generator as the dropout."""

    def __iter__(self):
        held = list(range(12))
        while held:
            yield torch.arange(4.0) * held.pop(torch.randint(len(held), ()))


def train(script, tail=lambda: None):
    script.loader = DataLoader(Shuffled(), 2)
    script.by_epochs(tail=tail)


def bodies(job):
    found = [Body.in_file(slot.fd, label) for slot in job.slots if (label := slot.label())]
    return sorted(found, key=lambda body: body.label.name)


@pytest.mark.parametrize("has_slots", [True, False])
def test_a_stream_resumes_exactly_after_its_folder_was_removed(job, caplog, monkeypatch, has_slots):
    def with_trainings(stock=jobs.present):
        return replace(stock(), trainings=tuple({Path(body.label.training) for body in bodies(job)}))

    def clean_up(script):
        if script.breaks_at and script.state.step == 8:
            shutil.rmtree(launcher_link._worker.holder.folder.stem.parent, ignore_errors=True)
            Path("cleaned").touch()

    monkeypatch.setattr(jobs, "present", with_trainings)
    job.slots = job.slots if has_slots else []
    job.resume(lambda script: train(script, lambda: clean_up(script)), ("backward", 10))
    assert Path("cleaned").exists()
    assert f"of step {9 if has_slots else 10}" in caplog.text


@pytest.mark.parametrize("is_inexact", [False, True])
def test_a_shard_that_has_lost_an_attachment_is_passed_over(job, caplog, monkeypatch, is_inexact):
    job.fail(train, Script(("backward", 4)))
    for slot in job.slots:
        if (label := slot.label()) and label.name.step > 1:
            attached = Body.in_file(slot.fd, label).manifest.attachments
            os.pwrite(slot.fd, b"?", attached[max(name for name in attached if name.startswith("e"))].at)
    present = replace(jobs.present(), is_inexact=is_inexact)
    monkeypatch.setattr(jobs, "present", lambda: present)
    monkeypatch.setattr(launcher_link, "alert", lambda _, line: launcher_link.log.warning(line))
    train(Script())
    said = caplog.text
    assert "has lost its attachment" in said
    assert ("--rescue-inexact would use it" in said) is not is_inexact
    assert any(f"resuming from the snapshot of step {step}" in said for step in (3, 4)) is is_inexact


@pytest.mark.parametrize(("doubt", "is_named"), [(b'[2, 5, "table"]\n', True), (b'[5, 6, "table"]\n', False)])
def test_a_resume_names_a_late_change_that_only_a_mover_knows_of(job, caplog, doubt, is_named):
    job.fail(train, Script(("backward", 4)))
    training = bodies(job)[-1].label.training
    bringing.take(training, {".doubts": doubt})
    bringing.take(training, {".doubts": b'[0, 1, "other"]\n'})  # the bucket has an earlier state
    train(Script())
    assert "resuming from the snapshot" in caplog.text
    assert ("`table` (its first change was found too late)" in caplog.text) is is_named


def test_attachments_that_a_replica_has_not_sent_are_not_taken_for_none():
    with pytest.raises(Refused, match="lacks the attachments"):
        RankRow(has_attachments=True).attached()


def test_a_manifest_leads_to_each_weight_and_moment_by_its_own_name(job):
    job.fail(train, script := Script(("backward", 4)))
    body = bodies(job)[-1]
    parts = {part.name: part for part in body.table()}
    (model,) = body.names().models.values()
    ((group,),) = body.names().optimizers.values()
    assert (body.manifest.step, list(model)) == (4, list(script.model.state_dict()))
    weight = script.model[0].weight
    moment = script.optimizer.state[weight]["exp_avg"]
    for name, tensor in ((model["0.weight"], weight), (group[0].state["exp_avg"], moment)):
        assert body.read(parts[name].at, tensor.nbytes) == tensor.detach().numpy().tobytes()


def test_growing_attachments_are_not_copied_whole_at_each_save(tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(os, "pwrite", lambda *call, stock=os.pwrite: written.append(len(call[1])) or stock(*call))
    manifest = Manifest(training="abc", owner="", step=1, rank=0, run_id="", command="", saved_at=0)
    files = {f"e0-{series}": Attachment(Folder(tmp_path), series, 0) for series in "ab"}
    chance = random.Random(0)
    for file in files.values():
        file.write_bytes(b"")
    with (tmp_path / "slot").open("w+b") as slot:
        writer = TailWriter(slot.fileno(), b"[]")
        for _ in range(200):
            for file in files.values():
                file.append(chance.randbytes(2000))
            label = writer.write(label_of(1), HEAD, Tail(b"", manifest, attachments.by_training[str(tmp_path)].data))
            body = Body.in_file(slot.fileno(), label)
            assert body.table() == []
            assert all(body.attachment(name) == file.read_bytes() for name, file in files.items())
    assert sum(written) < 5 * label.end


def test_a_series_keeps_its_last_two_attachments_and_those_that_a_resume_has_yet_to_reach():
    kept = attachments.Attachments(dict.fromkeys(["begin", "e4-top", "e5-top", "e1-"], b""))
    for number in (0, 5, 6):
        kept.turn_to("top", number)
    assert list(kept.data) == ["begin", "e5-top", "e1-"]


@pytest.mark.parametrize("ending", ["1top", "e5-top"], ids=["0.8", "0.9"])
def test_a_side_file_of_a_release_becomes_an_attachment(tmp_path, ending):
    (tmp_path / f"abc.draws-0-{ending}").write_bytes(b"old")
    found = side_files.read(tmp_path / "abc", 1, {}, {})
    found.turn_to("top", 5)
    assert found.contents() == {"e5-top": b"old"}
