"""A script that makes another output folder in each start resumes there, with copies of its files."""

import os
import subprocess
from itertools import count
from pathlib import Path

import pytest
import torch

from rdzv.rescue.worker import launcher_link, resuming
from rdzv.rescue.worker.files import copies
from rdzv.rescue.worker.formats import dated_folders
from rdzv.rescue.worker.process.new_folder import Move, moves_between, targets_of
from rdzv.rescue.worker.process.written_files import Head
from rdzv.state.errors import Refused
from tests.rescue.unit.worker.gaps import each_driver, loop, resumed_steps
from tests.rescue.unit.worker.loop_job import Notes, Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]


@pytest.mark.parametrize(
    ("present", "targets"),
    [
        (Head("/home", {"a": "/runs/1/models", "b": "/runs/1/logs"}), {}),
        (Head("/home", {"a": "/runs/2/models", "b": "/runs/2/logs"}), {"/runs/1/best": "/runs/2/best"}),
        (Head("/home", {"a": "/runs/2/models", "b": "/runs/3/logs"}), {}),
        (Head("/home", {"c": "/runs/2"}), {}),
        (Head("/other", {}), {"/home/last": "/other/last"}),
    ],
)
def test_a_folder_has_moved_if_one_line_has_made_another(present, targets):
    saved = Head("/home", {"a": "/runs/1/models", "b": "/runs/1/logs"})
    assert targets_of(["/runs/1/best", "/home/last"], moves_between(saved, present)) == targets


def test_a_file_inside_the_new_folder_stays():
    assert targets_of(["/runs/1/again/best"], [Move("/runs/1", "/runs/1/again")]) == {}


def numbered(train):
    """Return a script that keeps the best model of step 3, and its newest checkpoint."""
    numbers = count(1)

    def run(script):
        folder = Path(f"runs/{next(numbers)}")
        exec("folder.mkdir(parents=True, exist_ok=True)", {"__name__": "__main__", "folder": folder})
        kept = script.model.kept = []

        def save(script):
            step = script.state.step
            if step == 3:
                torch.save(step, folder / "best.pt")
            if step % 10 == 0:
                while kept:
                    (folder / kept.pop()).unlink()
                kept.append(f"{step}.pt")
                torch.save(step, folder / kept[0])

        train(script, save)

    return run


@pytest.fixture
def alerts(monkeypatch):
    found = Notes()
    monkeypatch.setattr(launcher_link, "alert", lambda _, line: found.append(line))
    return found


def as_script(run):
    exec("run(script)", {"run": run, "script": Script()})


@each_driver
def test_the_last_folder_has_all_files_and_the_first_one_keeps_its_own(job, alerts, caplog, train):
    run = numbered(train)
    job.fail(run, Script(("begin", 17)))
    job.fail(run, Script(("begin", 29)))
    as_script(run)
    assert len(resumed_steps(caplog)) == 2
    assert sorted(os.listdir("runs/1")) == ["10.pt", "best.pt"]
    assert sorted(os.listdir("runs/3")) == ["40.pt", "best.pt"]
    assert os.stat("runs/3/best.pt").st_nlink == 1
    assert alerts[-1] == "the training was in runs/2 and continued in runs/3, with copies of its files"


def test_no_file_of_the_new_folder_is_replaced(job, alerts):
    run = numbered(loop)
    Path("runs/2").mkdir(parents=True)
    Path("runs/2/best.pt").write_text("of another job")
    job.restart()
    job.fail(run, Script(("begin", 17)))
    assert job.steps_aside(run, Script()).endswith("runs/2/best.pt exists already")
    assert Path("runs/2/best.pt").read_text() == "of another job"


def test_nothing_is_copied_without_room(job, alerts, monkeypatch):
    def refuse(*_):
        raise Refused("the disk is full")

    run = numbered(loop)
    job.fail(run, Script(("begin", 7)))
    monkeypatch.setattr(copies, "require_room", refuse)
    assert job.steps_aside(run, Script()).endswith("lacks files of the training: the disk is full")
    assert os.listdir("runs/2") == []


@pytest.mark.parametrize("keeps_path", [False, True])
def test_a_loop_gets_all_files_that_its_training_has_written(job, alerts, keeps_path):
    numbers = count(1)

    def run(script):
        folder = Path(f"runs/{next(numbers)}")
        exec("folder.mkdir(parents=True)", {"__name__": "__main__", "folder": folder})

        def write(script):
            if script.state.step == 3:
                (folder / "best").mkdir()
                (folder / "best/config.json").write_text("{}")
                (folder / "link").symlink_to("best")
                subprocess.run(["touch", "-d", "@0", folder / "older.txt"], check=True)
                script.model.best = str(folder / "best") if keeps_path else "best"

        loop(script, write)

    job.fail(run, Script(("begin", 7)))
    as_script(run)
    assert sorted(map(str, Path("runs/2").rglob("*"))) == ["runs/2/best", "runs/2/best/config.json"]
    assert alerts[0].endswith("still name the old folder" if keeps_path else "with copies of its files")


def test_a_loop_of_release_0_11_gets_all_files_of_its_folder(job, alerts, monkeypatch):
    numbers = count(1)

    def run(script):
        folder = Path(f"runs/{next(numbers)}")
        exec("folder.mkdir(parents=True)", {"__name__": "__main__", "folder": folder})
        loop(script, lambda script: script.state.step == 3 and (folder / "config.json").write_text("{}"))

    with monkeypatch.context() as patch:
        patch.setattr(resuming, "_with_new_span", lambda spans: [])
        job.fail(run, Script(("begin", 7)))
    as_script(run)
    assert Path("runs/2/config.json").read_text() == "{}"
    assert alerts[0].endswith("with copies of its files")


def test_the_folder_of_release_0_10_is_the_sibling_of_one_that_the_set_up_has_made():
    saved = ["runs/20270104-160137", "data/shards-2019-05-01"]
    found = dated_folders.moves(saved, ["/home/runs", "/home/runs/20270104-170000"])
    assert list(found) == [Move("/home/runs/20270104-160137", "/home/runs/20270104-170000")]
