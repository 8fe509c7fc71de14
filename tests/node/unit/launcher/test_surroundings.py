"""When a launcher enters its working directory again, and starts a new zygote."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv.node.launcher.surroundings import Surroundings


@pytest.mark.parametrize(
    ("change", "cannot_start", "directory", "reopens"),
    [
        ("none", False, "run", False),
        ("none", True, "run", True),
        ("removed", False, "run", True),
        ("renamed", False, "old", False),
        ("renamed", True, "run", True),
    ],
)
def test_a_directory_is_kept_while_it_works(tmp_path, monkeypatch, change, cannot_start, directory, reopens):
    run = tmp_path / "run"
    run.mkdir()
    monkeypatch.chdir(run)
    surroundings = Surroundings()
    if change == "removed":
        run.rmdir()
    elif change == "renamed":
        run.rename(tmp_path / "old")
    run.mkdir(exist_ok=True)
    reopened = []
    asyncio.run(surroundings.reopen(SimpleNamespace(reopen=reopened.append), cannot_start=cannot_start))
    assert Path.cwd() == tmp_path / directory
    assert reopened == ([str(run)] if reopens else [])
