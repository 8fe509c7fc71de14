"""What a round that has not resumed may do to the checkpoints of its job, through Python's real audit events."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from rdzv.api.checkpoints import guard
from rdzv.node.launcher.watch.pages import Pages
from rdzv.page.layout import GUARDED, PATH, Word

FILES = ("last.pt", "step-10.pt", "step-900.pt", "other.pt", "state/model.bin", "state/train.log", "state/args.json")
KNOWN = ("last.pt", "step-900.pt", "state")


class Refused(Exception):
    """Stands for the launcher's stop."""


@pytest.fixture(autouse=True)
def guarded(tmp_path, monkeypatch):
    def send(_page, kind, path, **_):
        if kind == "replaces":
            raise Refused(os.path.basename(path))

    out = tmp_path / "run [1]"
    (out / "state").mkdir(parents=True)
    monkeypatch.chdir(out)
    for name in FILES:
        Path(name).write_text(f"old {name}")
    Path("step-910.pt").write_text("torn")
    os.utime("step-910.pt", (time.time() + 60,) * 2)
    os.link("last.pt", "linked.pt")
    os.symlink("step-900.pt", "latest.pt")
    pages = Pages()
    monkeypatch.setenv(PATH, page := pages.open("r1", 1)[0])
    Path(page + GUARDED).write_text(json.dumps([str(out / name) for name in KNOWN]))
    pages.of_workers[0].words[Word.GUARD] = 1
    monkeypatch.setattr(guard.saves, "send", send)
    monkeypatch.setattr(guard, "_guards", [])
    guard.watch()
    yield
    guard.file_events.drop(guard._audit)
    pages.close()


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda: Path("last.pt").write_text("new"), "last.pt"),
        (lambda: Path("latest.pt").write_text("new"), "step-900.pt"),
        (lambda: Path("step-10.pt").write_text("new"), "step-10.pt"),
        (lambda: os.remove("step-900.pt"), "step-900.pt"),
        (lambda: os.replace("other.pt", "last.pt"), "last.pt"),
        (lambda: os.rename("last.pt", "last.bak"), "last.pt"),
        (lambda: shutil.copy("other.pt", "state/model.bin"), "state"),
        (lambda: shutil.rmtree("state"), "state"),
        (lambda: guard._audit("shutil.rmtree", ("state",)), "state"),  # the event of Python 3.10
        (lambda: shutil.rmtree(os.getcwd()), "."),
    ],
)
def test_a_change_is_refused_before_it_happens(change, named):
    for name in ("other.pt", "state/args.json"):
        Path(name).read_text()
    with pytest.raises(Refused, match=named):
        change()
    assert all(Path(name).read_text() == f"old {name}" for name in FILES)


def test_other_files_may_change():
    for name in ("other.pt", "step-20.pt", "state/train.log", "state/args.json", "state/new.bin"):
        Path(name).write_text("new")
    os.remove("latest.pt")
    os.remove("step-20.pt")
    os.remove("step-910.pt")
    assert guard.is_active()


@pytest.mark.parametrize("name", ["last.pt", "linked.pt", "latest.pt", "step-10.pt", "state/model.bin"])
def test_a_round_that_has_opened_a_checkpoint_may_change_all(name):
    Path(name).read_text()
    shutil.rmtree("state")
    assert not guard.is_active()


@pytest.mark.parametrize("source", ["last.pt", "state/model.bin"])
def test_a_round_that_opens_a_copy_has_resumed(source):
    subprocess.run(["cp", "-r", ".", "../copy"], check=True)
    assert guard.is_active()
    Path("../copy", source).read_text()
    assert not guard.is_active()


def test_a_round_that_gives_its_checkpoint_to_another_program_has_resumed():
    subprocess.run("wc -c 'last.pt'", shell=True, check=True)
    assert not guard.is_active()
