"""Rescues have an end of life, and a script does not trip over them."""

import json
import os
import shutil
import subprocess
import sys
import threading
import time

import pytest

from rdzv.api import worker
from rdzv.rescue.node import leftovers
from rdzv.rescue.storage import keeping
from rdzv.rescue.storage.core.owner import Owner, Seeker
from rdzv.rescue.storage.core.retention import JobEnd
from rdzv.rescue.storage.places import claims
from rdzv.rescue.storage.places.disk import Disk
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import earlier_jobs, job
from rdzv.rescue.worker.identity import deletion


def sweep(claim, *, has_succeeded):
    seeker = Seeker(owner=Owner(job="own", command=claim.command))
    return keeping.sweep(Disk(), JobEnd(seeker=seeker, has_succeeded=has_succeeded, used=tuple(claim.trainings)))


@pytest.fixture
def left_by(tmp_path, monkeypatch):
    def make(name, *, command="train", rate="0.1", has_left=True, days=0.0, ending=".pt", step=None, script="a"):
        monkeypatch.setenv(worker.JOB_UID, name)
        monkeypatch.setenv(worker.ROUND_UID, "round")
        (folder := Folder(tmp_path / ".out.rescue" / name)).write(
            identity={"settings": {"rate": rate}, "script": script}
        )
        folder.file(ending).write_bytes(bytes(200_000))
        if ending == ".pt":
            folder.note_rescue(folder.file(ending), step=step or {"own": 20, "other": 10}[name])
        claims.renew(folder, claim := claims.JobClaim(command=command, trainings=[str(folder.stem)], has_left=has_left))
        os.utime(folder.file(".job"), (time.time() - 86400 * days,) * 2)
        return folder, claim

    return make


@pytest.mark.parametrize(
    ("other", "stays"),
    [
        ({}, False),
        ({"has_left": False}, True),
        ({"has_left": False, "days": 0.1}, False),
        ({"rate": "0.2"}, True),
        ({"script": "edited"}, True),
        ({"step": 20}, True),
        ({"step": 61}, True),
        ({"command": "other", "days": 29}, True),
        ({"command": "other", "days": 31}, True),
        ({"ending": ".before", "days": 31}, True),
    ],
)
def test_saved_steps_stay_until_they_are_passed(left_by, other, stays):
    (folder, _), (own, claim) = left_by("other", **other), left_by("own")
    swept = sweep(claim, has_succeeded=False)
    assert swept.left_bytes == 200_000 if stays else f"{folder.stem} (0.2 MB) is removed: " in swept.lines[0]
    assert (any(folder.stem.parent.glob("other*")), own.state_bytes()) == (stays, 200_000)


@pytest.mark.parametrize("has_unfinished", [True, False])
def test_age_removes_only_a_run_whose_trainings_have_all_finished(left_by, has_unfinished):
    (first, _), (second, _) = (left_by(name, command="other", step=10, days=31) for name in ("first", "second"))
    for folder, has_ended in ((first, True), (second, not has_unfinished)):
        folder.put(".json", folder.read() | {"job": "other", "has_ended": has_ended})
        claims.renew(folder, claims.JobClaim(command="other", trainings=[str(folder.stem)], has_left=True))
        os.utime(folder.file(".job"), (time.time() - 86400 * 31,) * 2)
    lines = sweep(left_by("own")[1], has_succeeded=True).lines
    assert [bool(folder.state_bytes()) for folder in (first, second)] == [has_unfinished] * 2
    hint = f"{second.stem} (0.2 MB) has not been used for 30 days; to remove it: rdzvctl rescues remove {second.stem}"
    assert (hint in "".join(lines)) == has_unfinished


@pytest.mark.parametrize(
    ("field", "details", "stays"), [("layers", {}, True), ("weights", {"seeds": "42"}, True), ("weights", {}, False)]
)
def test_the_same_command_with_another_model_replaces_nothing(left_by, field, details, stays):
    (other, _), (own, claim) = left_by("other"), left_by("own")
    for it in (other, own):
        it.write(identity={field: it.stem.name, "details": details})
    sweep(claim, has_succeeded=True)
    assert bool(other.state_bytes()) is stays


@pytest.mark.parametrize("ending", [".pt", ".dropped"])
def test_only_a_rescue_that_is_in_use_is_offered_to_a_new_job(left_by, ending):
    (line,) = leftovers.describe(left_by("own", ending=ending)[1].trainings)
    assert ("--rescue-from" in line) is (ending == ".pt")


@pytest.mark.parametrize(
    ("given", "is_named"),
    [
        ({}, True),
        ({"owner": {"chain": "other"}}, False),
        ({"takes_latest": False}, False),
        ({"trainings": ["a"]}, False),
    ],
)
def test_latest_names_a_run_of_its_command_that_no_index_lists(left_by, monkeypatch, tmp_path, given, is_named):
    folder, _ = left_by("other")
    folder.write(folder.read(), chain="train")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(worker.JOB_UID, "own")
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"takes_latest": True, "owner": {"chain": "train"}} | given))
    assert earlier_jobs.missed_by_latest() == [folder.stem] * is_named


def test_latest_goes_on_without_a_search_that_hangs(monkeypatch):
    has_ended = threading.Event()
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"takes_latest": True}))
    monkeypatch.setattr(earlier_jobs, "SEARCH_S", 0.01)
    monkeypatch.setattr(earlier_jobs.nearby, "trainings_near", lambda _: has_ended.wait(60) and [])
    assert earlier_jobs.missed_by_latest() == []
    has_ended.set()


def test_the_hint_says_when_and_where_it_works(left_by):
    folder, claim = left_by("own")
    assert "--rescue-from" not in leftovers.describe(claim.trainings, has_hint=False)[0]
    assert "if the whole job ends" in leftovers.describe(claim.trainings, is_job_over=False)[0]
    folder.file(".json").write_text(json.dumps({**folder.read(), "is_local": True}))
    assert "on the same hosts" in leftovers.describe(claim.trainings)[0]


def test_a_job_that_has_saved_nothing_replaces_nothing(left_by):
    (folder, _), (_, claim) = left_by("other"), left_by("own", ending=".batch")
    sweep(claim, has_succeeded=False)
    assert folder.state_bytes()


def test_the_files_of_an_earlier_release_never_expire(left_by):
    (folder, _), (_, claim) = left_by("other"), left_by("own")
    folder.file(".job").unlink()
    os.utime(folder.file(".json"), (0, 0))
    assert sweep(claim, has_succeeded=True).left_bytes


def test_a_launcher_removes_the_unfinished_files_of_its_own_workers_only(left_by, monkeypatch):
    folder, _ = left_by("own")
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"launcher": "a"}))
    with folder.publish(folder.file(".pt")) as temporary:
        temporary.touch()
        folder.remove_unfinished("b")
        assert temporary.exists()
        folder.remove_unfinished(job.present().launcher)
        temporary.touch(exist_ok=False)


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_folder_that_is_made_again_was_deleted_and_a_restored_project_was_not(tmp_path, has_checkpoint):
    out, place = tmp_path / "project/out", tmp_path / "project/.out.rescue"
    (out / "checkpoint").mkdir(parents=True)
    place.mkdir()
    saved = [{"path": str(out / "checkpoint")}] * has_checkpoint
    record = {"births": deletion.births([place, out]), "checkpoints": saved}
    shutil.copytree(out.parent, tmp_path / "backup")
    assert not deletion.is_deleted(place, record)
    time.sleep(0.02)  # the kernel's clock for files is coarse
    shutil.rmtree(out)
    out.mkdir()
    assert deletion.is_deleted(place, record)
    shutil.rmtree(out.parent)
    (tmp_path / "backup").rename(out.parent)
    assert not deletion.is_deleted(place, record)


def test_a_script_sees_an_empty_output_folder_and_can_remove_it(tmp_path):
    (tmp_path / "out/.rescue").mkdir(parents=True)
    script = """
import os, pathlib, pickle, shutil
from rdzv.bare import unlisted
unlisted.hide(".rescue")
out = pathlib.Path("out")
assert not [*os.listdir(out), *os.listdir(b"out"), *os.scandir(out), *out.iterdir(), *out.glob("*")]
assert list(os.walk(".")) == [(".", ["out"], []), ("./out", [], [])]
assert pickle.loads(pickle.dumps(os.listdir))() == ["out"]
shutil.rmtree(out)
"""
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True)
    assert list(tmp_path.iterdir()) == []
