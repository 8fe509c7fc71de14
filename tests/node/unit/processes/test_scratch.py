"""Temporary directories are removed after their launcher has ended."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from rdzv.node.processes import scratch
from rdzv.node.processes.scratch import Scratch, prefix, remove_stale


def test_a_directory_of_a_killed_launcher_is_removed_and_one_in_use_is_not(tmp_path: Path) -> None:
    mine = Scratch(str(tmp_path))
    code = (
        "import sys, time\n"
        "from rdzv.node.processes.scratch import Scratch\n"
        f"print(Scratch({str(tmp_path)!r}).path, flush=True)\n"
        "time.sleep(600)\n"
    )
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen([sys.executable, "-c", code], env=environ, stdout=subprocess.PIPE, text=True) as other:
        try:
            assert other.stdout is not None
            theirs = Path(other.stdout.readline().strip())
            (theirs / "1").mkdir()
            (theirs / "1" / "error.json").touch()
            assert remove_stale(str(tmp_path)) == 0
        finally:
            other.kill()
    assert remove_stale(str(tmp_path)) == 1
    assert os.listdir(tmp_path) == [os.path.basename(mine.path)]
    mine.remove()
    mine.remove()
    assert os.listdir(tmp_path) == []


def test_a_similar_directory_of_another_program_stays(tmp_path: Path) -> None:
    (tmp_path / f"{prefix()}file").touch()
    shared = tmp_path / f"{prefix()}shared"
    shared.mkdir(mode=0o755)
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir(mode=0o700)
    (tmp_path / f"{prefix()}link").symlink_to(elsewhere)
    assert remove_stale(str(tmp_path)) == 0
    assert len(os.listdir(tmp_path)) == 4
    assert remove_stale(str(tmp_path / "missing")) == 0


def test_directories_of_other_hosts_on_a_shared_file_system_stay(tmp_path: Path) -> None:
    """Not every file system keeps locks between hosts."""
    for name in ("rdzvrun-other-abcdefgh", f"{prefix()}2-abcdefgh"):
        (tmp_path / name).mkdir(mode=0o700)
    assert remove_stale(str(tmp_path)) == 0
    (tmp_path / f"{prefix()}abcdefgh").mkdir(mode=0o700)
    assert remove_stale(str(tmp_path)) == 1


@pytest.mark.parametrize("function", ["_open", "flock"])
def test_a_clean_up_of_another_launcher_may_remove_it_while_it_is_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, function: str
) -> None:
    """It is not locked yet, and so it looks like one of a killed launcher."""
    module = scratch if function == "_open" else fcntl
    real = getattr(module, function)

    def too_late(*arguments: Any) -> Any:
        monkeypatch.setattr(module, function, real)
        assert remove_stale(str(tmp_path)) == 1
        return real(*arguments)

    monkeypatch.setattr(module, function, too_late)
    mine = Scratch(str(tmp_path))
    assert Path(mine.path).is_dir()
    mine.remove()
