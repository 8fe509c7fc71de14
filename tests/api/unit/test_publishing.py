"""`rdzv.publish()`, and the other places that confirm the results of collectives."""

import os

import pytest

import rdzv
from rdzv.api import publishing
from rdzv.inprocess.rounds import Loop
from tests.inprocess.unit.thread_ranks import Link


@pytest.fixture
def link(monkeypatch):
    link = Link()
    monkeypatch.setattr(publishing, "_round", Loop(lambda *_: link))
    return link


def test_a_result_has_the_mode_of_the_one_that_it_replaces(tmp_path):
    (path := tmp_path / "model.pt").touch(0o600)
    with rdzv.publish(path) as file:
        file.write_text("weights")
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("weights", 0o600)


def test_a_file_and_a_directory_appear_at_the_end_of_the_block(tmp_path):
    with rdzv.publish(tmp_path / "new" / "model.pt") as file, rdzv.publish(tmp_path / "step-1") as folder:
        file.write_text("weights")
        folder.mkdir()
        (folder / "part").write_text("shard")
        assert (file.name, rdzv.latest_checkpoint(tmp_path), (tmp_path / "step-1").exists()) == (
            "model.pt",
            None,
            False,
        )
    found = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")}
    assert found == {"new", "new/model.pt", "step-1", "step-1/part"}


@pytest.mark.parametrize("problem", [rdzv.RoundBroken, ValueError, FileNotFoundError])
def test_the_last_result_stays_after_a_problem(tmp_path, link, problem):
    def write(temporary):
        if problem is not FileNotFoundError:
            temporary.write_text("zeros")
        if problem is ValueError:
            raise ValueError
        if problem is rdzv.RoundBroken:
            link.broken.set()

    (tmp_path / "model.pt").write_text("weights")
    with pytest.raises(problem), rdzv.publish(tmp_path / "model.pt") as temporary:
        write(temporary)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["weights"]


def test_no_guard_lets_the_results_of_an_aborted_collective_pass(tmp_path, link, monkeypatch):
    monkeypatch.setattr(publishing, "wait_for_gpu", link.broken.set)
    for guard in (rdzv.publish(tmp_path / "model.pt"), rdzv.phase("checkpoint")):
        link.broken.clear()
        with pytest.raises(rdzv.RoundBroken), guard:
            pytest.fail("the block runs")
    link.broken.clear()
    variables = ("RUN_ID", "JOB_UID", "ROUND_UID", "ENDPOINT")
    assert not rdzv.is_current(environ={getattr(rdzv.api.worker, name): "127.0.0.1:1" for name in variables})


def test_only_old_remains_of_killed_writers_are_removed(tmp_path):
    old, recent, foreign = (tmp_path / f".model[1].pt.{it}.tmp" for it in ("0123abcd", "4567abcd", "mine"))
    for folder in (old, recent, foreign):
        folder.mkdir()
    for folder in (old, foreign):
        os.utime(folder, (0, 0))
    with rdzv.publish(tmp_path / "model[1].pt") as temporary:
        temporary.touch()
    assert [folder.exists() for folder in (old, recent, foreign)] == [False, True, True]
