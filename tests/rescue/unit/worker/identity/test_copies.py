"""A copied or moved run uses the files that have come with it."""

import errno
import json
import shutil
from functools import partial
from pathlib import Path

import pytest

from rdzv.api import worker
from rdzv.rescue.storage import recalling
from rdzv.rescue.storage.core.owner import Owner
from rdzv.rescue.storage.places import claims
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.storage.places.lineages import Lineage
from rdzv.rescue.worker import records_search
from rdzv.state.exchange import Exchange
from tests.rescue.unit.worker.gaps import lightning, loop, resumed_steps, trainer
from tests.rescue.unit.worker.loop_job import Script

pytestmark = pytest.mark.filterwarnings("ignore")

copy = partial(shutil.copytree, copy_function=shutil.copyfile)  # with new times


def lineage_in(folder):
    """Its script is in the folder, so the chain has another name in a copy."""
    return Lineage(Owner(lineage=folder.name, chain=folder.name, relative_chain="same"), [str(folder)])


def listed_in(folder):
    (answer,) = lineage_in(folder).read()
    return [row.training for row in answer.value if row.training]


def contents_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def with_checkpoints(script):
    from pytorch_lightning.callbacks import ModelCheckpoint

    lightning(script, enable_checkpointing=True, callbacks=[ModelCheckpoint(every_n_train_steps=8)], root=Path.cwd())


@pytest.mark.usefixtures("gaps")
@pytest.mark.parametrize(
    ("train", "has_slots", "step"),
    [
        (loop, True, 14),
        (partial(trainer, save_strategy="steps", save_steps=8), False, 19),
        (with_checkpoints, False, 19),
    ],
)
def test_a_copy_is_another_run(job, caplog, monkeypatch, tmp_path, train, has_slots, step):
    def submit(name, uid):
        folder = tmp_path / name / "work"
        folder.mkdir(parents=True, exist_ok=True)
        monkeypatch.chdir(folder)
        original = [str(path.with_suffix("")) for path in tmp_path.glob("main/**/.*.rescue/*.json")]
        known = {"interval_s": 60, "takes_latest": True, "owner": {"chain": name, "relative_chain": "same"}}
        monkeypatch.setenv(worker.RESCUE_JOB, json.dumps(known | {"trainings": original}))
        monkeypatch.setenv(worker.JOB_UID, uid)

    def fail_at(step):
        job.fail(train, Script(("begin", step)))
        for slot in job.slots:  # as a launcher does at its exit
            if (shard := slot.label()) is not None:
                Files(shard.training).write(slot, shard)
                slot.erase()

    job.slots = job.slots if has_slots else []
    submit("main", "first")
    fail_at(19)
    copy(tmp_path / "main", tmp_path / "branch")
    submit("main", "second")
    fail_at(22)
    before = contents_of(tmp_path / "main")
    submit("branch", "third")
    fail_at(35)
    assert resumed_steps(caplog) == [step, step]
    assert contents_of(tmp_path / "main") == before


@pytest.fixture
def search_in(job, monkeypatch, tmp_path):
    """Copy a run with its --rescue-dir. Return a function that searches for the records of an output folder."""

    def search(run, output="out", **fields):
        monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"dir": str(tmp_path / run / "saved"), **fields}))
        found = records_search.search(Exchange(), [tmp_path / run / output], (), print)
        return found.places_of(tmp_path / run / output)[0], found.doubts

    (tmp_path / "main/out").mkdir(parents=True)
    original, _ = search("main")
    Folder(original / "a-stub").write()
    Folder(original / "name").write(identity={"output": str(tmp_path / "main/out")})
    copy(tmp_path / "main", tmp_path / "branch")
    return search


def test_a_copy_finds_its_place_in_the_rescue_dir_that_came_with_it(search_in, tmp_path):
    original, _ = search_in("main")
    for number in range(100):
        (tmp_path / f"branch/saved/out-{number:08}").mkdir()
    assert search_in("branch") == (tmp_path / "branch/saved" / original.name, [])
    assert search_in("branch", "other/out")[0].name != original.name


def test_a_copy_whose_record_cannot_be_read_is_not_taken_for_a_new_run(search_in, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(Path, "read_bytes", fail)
    _, (doubt,) = search_in("branch", continues=True)
    assert doubt.line.endswith("saved: Input/output error")


@pytest.mark.parametrize(
    ("change", "place", "found"),
    [
        (copy, "main/.out.rescue", "branch/.out.rescue"),
        (shutil.move, "main/.out.rescue", "branch/.out.rescue"),
        (copy, ".main.rescue", None),
        (shutil.move, ".main.rescue", ".main.rescue"),
    ],
)
def test_an_index_lists_no_training_of_its_original(tmp_path, change, place, found):
    (tmp_path / place).mkdir(parents=True)
    (tmp_path / place / "a.json").touch()
    lineage_in(tmp_path / "main").add([str(tmp_path / place / "a")])
    change(tmp_path / "main", tmp_path / "branch")
    assert listed_in(tmp_path / "branch") == ([str(tmp_path / found / "a")] if found else [])


def test_an_index_is_written_again_only_after_its_folder_was_emptied(tmp_path):
    first, second = (str(tmp_path / "main/.out.rescue" / name) for name in "ab")
    lineage = lineage_in(tmp_path / "main")
    lineage.add([first])
    lineage.add_if_missing([second])
    assert listed_in(tmp_path / "main") == [first]
    shutil.rmtree(tmp_path / "main")
    lineage.add_if_missing([second])
    assert listed_in(tmp_path / "main") == [second]


@pytest.mark.usefixtures("worker")
def test_a_named_copy_stands_for_the_copies_of_its_earlier_trainings(tmp_path):
    def stems_in(name):
        return [str(tmp_path / name / "rescues" / stem) for stem in ("first/a", "second/b")]

    for stem in stems_in("main"):
        Folder(Path(stem)).write()
        claims.renew(Folder(Path(stem)), claims.JobClaim(command="", trainings=stems_in("main")))
    copy(tmp_path / "main", tmp_path / "branch")
    assert list(recalling.of_named(stems_in("branch")[-1], print)) == stems_in("branch")
