"""Which checkpoint a round gets, with the file that outlives a job (Resume from what was saved)."""

from __future__ import annotations

import asyncio
import json
import shutil

import pytest
import torch
from msgspec.structs import replace

from rdzv.api.checkpoints import latest, record
from rdzv.api.checkpoints.names import Ambiguous
from rdzv.node.agent.facts import CheckpointsSeen, SavesSeen
from rdzv.node.agent.work import checkpoints
from rdzv.node.cli.options import parse
from rdzv.node.launcher.resume_args import ResumeArgs, choose
from rdzv.node.launcher.watch.save_log import SaveLog, this_job
from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoint, Checkpoints
from tests.node.unit.agent.agent_node import AgentSim

STATE = {"model": {"weight": torch.ones(1)}, "optimizer": {"param_groups": []}}


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


def options_of(out, *args, words="--resume {}"):
    return parse([f"--checkpoint-dir={out}", f"--resume-args={words}", "-m", "train", *args], {})


def run(out, uid, args, *paths):
    """Let a job save these files and end. Return its node."""
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save(STATE, path)
    saved = (Checkpoint(path=str(path), round=1, mark=mark, world_size=1) for mark, path in enumerate(paths, 1))
    node = AgentSim().running()

    async def main():
        agent = replace(node.agent, watermark=replace(node.agent.watermark, job_uid=uid))
        log = SaveLog(options_of(out, *args), lambda: agent, node.receive)
        log.follow(Checkpoints(saved=tuple(saved)[::-1]))
        await log.flush(60)

    asyncio.run(main())
    return node


def chosen(out, *args, known=NO_CHECKPOINTS):
    return choose(out, latest.Search(), this_job(options_of(out, *args), AgentSim().running().agent), known)


def test_a_job_of_a_sweep_takes_its_own_dated_folder_and_never_that_of_its_neighbour(out):
    own, other = out / "01-08/10-00-01/step-5.pt", out / "01-08/10-00-02/step-9.pt"
    run(out, "a", ["--lr=1"], own)
    run(out, "b", ["--lr=2"], other)
    assert [chosen(out, f"--lr={lr}").path for lr in (1, 2, 3)] == [str(own), str(other), ""]
    assert "with the same command" in chosen(out, "--lr=1").origin
    assert [path.name for path in out.iterdir()] == ["01-08"]


def test_a_job_that_has_begun_takes_no_save_of_a_neighbour_with_the_same_command(out):
    """The tasks of an array may differ only in a variable."""
    run(out, "a", [], own := out / "01-08/10-00-01/step-5.pt")
    run(out, "b", [], other := out / "01-08/10-00-02/step-9.pt")
    began = Checkpoints(resume_round=1)
    assert not chosen(out, known=began).path
    saved = replace(began, saved=(Checkpoint(path=str(own), round=1, mark=5),))
    assert chosen(out, known=saved).path == str(own)
    assert chosen(out, known=replace(began, resume_path=str(other), resume_origin="b")).path == str(other)
    assert chosen(out, known=replace(began, resume_path=str(own))).path == str(own)
    own.write_bytes(b"PK")  # the other one may be the job that this one has continued
    assert chosen(out, known=replace(saved, resume_path=str(own))).path == str(other)


def test_the_record_is_checked_against_the_files(out):
    first, second, third = (out / f"run/step-{step}.pt" for step in (1, 2, 3))
    run(out, "a", [], first, second)
    shutil.copy(second, third)
    assert (chosen(out).path, chosen(out).origin) == (str(third), "")
    third.write_bytes(b"PK")
    second.unlink()
    assert chosen(out).path == str(first)
    shutil.rmtree(out)
    assert not chosen(out).path


def test_the_checkpoint_of_another_job_is_named_with_the_arguments_that_differ_and_no_secret(out):
    secrets = "--password", "hunter2", "--login=a8Bc7dE6fG5hI4jK3lM2"
    run(out, "a", ["--lr", "0.1", "--size=3", *secrets], out / "last.pt")
    origin = chosen(out, "--lr", "0.001", "--size=3", *secrets).origin
    assert origin.startswith("another job")
    assert origin.endswith("it had --lr 0.1, and this one has --lr 0.001")
    assert not any(secret in record.path_of(out).read_text() for secret in ("hunter2", "a8Bc7d"))
    node = AgentSim().running()
    node.receive(CheckpointsSeen(Checkpoints(resume_round=1, resume_path="/last.pt", resume_origin=origin)))
    node.receive(SavesSeen(round_uid="r1", counts_steps=True))
    assert origin in checkpoints.foreign_result(node.agent)
    node.receive(SavesSeen(round_uid="r1", counts_steps=True, has_stepped=True))
    assert not checkpoints.foreign_result(node.agent)


@pytest.mark.parametrize("text", ["", "{", "[]", '{"version": 1, "jobs": [{}]}', '{"version": 1, "jobs": 3}'])
def test_a_damaged_record_is_named_and_replaced(out, text):
    def search():
        job = this_job(options_of(out), AgentSim().running().agent)
        return choose(out, latest.Search(on_warning=warnings.append), job, NO_CHECKPOINTS).path

    warnings = []
    assert (search(), warnings) == ("", [])
    record.path_of(out).write_text(text)
    assert not search()
    run(out, "a", [], out / "run/last.pt")
    assert search()
    assert [warning.endswith(f"{record.path_of(out)} is damaged") for warning in warnings] == [True]


def test_a_job_runs_without_a_record_that_it_cannot_write_and_keeps_that_of_a_later_release(out):
    record.path_of(out).write_text(later := json.dumps({"version": 2}))
    run(out, "a", [], out / "last.pt")
    assert record.path_of(out).read_text() == later
    record.path_of(out).unlink()
    record.path_of(out).mkdir()
    assert not run(out, "a", [], out / "last.pt").agent.diagnosis.alerts
    assert chosen(out).path == str(out / "last.pt")


def test_a_record_of_version_1_names_nothing_outside_of_its_folder(out):
    entry = {"written_ns": 1, "step": 5, "world_size": 2, "is_torn": False}
    saves = [{"path": path, **entry} for path in ("run/last.pt", "../last.pt", "/last.pt")]
    job = {"uid": "a", "run_id": "first", "command": "c", "words": ["train.py"], "saves": saves}
    record.path_of(out).write_text(json.dumps({"version": 1, "jobs": [job]}))
    assert record.read(out) == [record.Job("a", "first", "c", ["train.py"], [record.Entry("run/last.pt", **entry)])]


def test_a_state_outside_of_the_folder_is_named_after_its_save_and_starts_no_round(out):
    (alert,) = run(out, "a", [], elsewhere := out.with_name("other") / "last.pt").agent.diagnosis.alerts
    assert (alert.kind, str(elsewhere) in alert.text) == ("cannot-resume", True)
    known = Checkpoints(saved=(Checkpoint(path=str(elsewhere), round=1, mark=1),))
    with pytest.raises(Ambiguous, match="not in --checkpoint-dir"):
        chosen(out, known=known)
    run(out, "a", [], out / "copied.pt")
    assert chosen(out, known=known).path == str(out / "copied.pt")


def test_the_words_get_the_file_and_its_folder(out):
    node = run(out, "a", [], path := out / "{folder}/step-5/state.pt")
    resume = ResumeArgs(options_of(out, words="{} --in={folder}"), lambda: node.agent, node.receive, print, print)
    assert asyncio.run(resume.for_round(node.worker_group.assignment)) == (str(path), f"--in={path.parent}")
