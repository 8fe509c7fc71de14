"""A loop's `torch.save` leaves no torn file, and otherwise has the result that it has without --rescue."""

# ruff: noqa: F811
import errno
import os
from functools import partial
from pathlib import Path

import pytest
import torch

from rdzv.loops.whole_saves import WholeSaves
from tests.unit.loop_job import Broken, Script, job  # noqa: F401  a fixture
from tests.unit.test_rescue_worker import worker  # noqa: F401  a fixture


class Unsaveable:
    def __reduce__(self):
        raise Broken


def test_a_loop_that_breaks_inside_its_save_keeps_the_last_checkpoint(job):
    def run(script):
        script.by_epochs(tail=lambda: torch.save(script.state.step if script.state.step < 3 else Unsaveable(), "last"))

    job.fail(run, Script())
    assert (torch.load("last"), os.listdir()) == (2, ["last"])


def test_the_repeated_save_removes_what_a_killed_one_has_left(tmp_path):
    paths = []
    WholeSaves().write(paths.append, target := tmp_path / "last.pt")
    Path(paths[0]).parent.mkdir()
    Path(paths[0]).write_text("torn")
    WholeSaves().write(partial(torch.save, 1), target)
    assert (torch.load(target), list(tmp_path.iterdir())) == (1, [target])


def test_the_file_has_the_same_bytes_and_its_old_mode(tmp_path):
    torch.save(value := torch.ones(3), target := tmp_path / "last.pt")
    wanted = target.read_bytes()
    target.chmod(0o640)
    os.utime(target, (1, 1))
    WholeSaves().write(partial(torch.save, value), target)
    assert (target.read_bytes(), target.stat().st_mode & 0o777) == (wanted, 0o640)
    assert target.stat().st_mtime > 1


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_links_stay(tmp_path, link):
    torch.save(1, first := tmp_path / "first.pt")
    link(first, second := tmp_path / "second.pt")
    WholeSaves().write(partial(torch.save, 2), second)
    assert (torch.load(first), second.samefile(first)) == (2, True)


def test_a_pipe_is_written_in_place(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    WholeSaves().write((paths := []).append, pipe)
    assert paths == [pipe]


def test_a_file_system_without_renames_is_tried_once(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, "no renames")

    monkeypatch.setattr(Path, "replace", refuse)
    saves, paths = WholeSaves(), []
    for name in "ab":
        saves.write(paths.append, tmp_path / name)
    assert (paths[1:], list(tmp_path.iterdir())) == ([tmp_path / "a", tmp_path / "b"], [])


def test_a_missing_folder_raises_torchs_own_error(tmp_path):
    with pytest.raises(RuntimeError, match="missing does not exist"):
        WholeSaves().write(partial(torch.save, 1), tmp_path / "missing/last.pt")
