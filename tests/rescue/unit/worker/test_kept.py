"""A saved step outlives a probe, a set-aside and the end of its job. The launcher's part runs on real files."""

import asyncio
import json
from pathlib import Path

import pytest

from rdzv.api import worker
from rdzv.node.agent.model import WORKER_FAILED, Cause, Failure
from rdzv.node.agent.orders import DropRescue, Exit
from rdzv.node.cli.options import parse
from rdzv.rescue.node import chain
from rdzv.rescue.node.active import ActiveRescues
from rdzv.rescue.node.job_trainings import JobTrainings
from rdzv.rescue.storage.places import disk
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import job, messages
from rdzv.rescue.worker.files import places
from rdzv.state.exchange import Exchange
from rendezvousd.common.verdicts import Resume, RoundVerdict
from tests.node.unit.agent.agent_node import AgentSim

RAISED = Failure(rank=0, local_rank=0, exit_code=1, signal=0, text="", ended_at=0)
FAILED = Exit(code=1, text="", is_outcome=True, has_failed=True, cause=Cause(kind=WORKER_FAILED, failure=RAISED))
SUCCEEDED = Exit(code=0, text="", is_outcome=True)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(worker.JOB_UID, "j")
    monkeypatch.setenv(worker.ROUND_UID, "round")
    Path("train.py").touch()
    return Folder(tmp_path / ".out.rescue/training")


def options(*words, **environ):
    return parse(["--standalone", "--rescue", *words, "train.py"], {"RENDEZVOUSD_LINEAGE": "job", **environ})


def launcher(folder, *words, **verdict):
    rescues = ActiveRescues(options(*words), "n", lambda _: None, lambda _: None)
    agent = AgentSim(earlier_trainings=(str(folder.stem),)).running().agent
    rescues.verdict = RoundVerdict(**verdict)
    rescues.follow(agent.with_remembered(verdict=rescues.verdict))
    return rescues


def save(folder, step, target=None, **record):
    folder.write(**record)
    with folder.publish(target or folder.file(".pt"), step=step) as temporary:
        temporary.write_text(f"step {step}")


def test_the_requeue_of_a_failed_job_gets_the_furthest_rescue_with_its_side_files(folder):
    rescues = launcher(folder, has_aside=True)
    for step in (50, 20):
        save(folder, step, identity={}, owner=step)
        folder.file(".draws-0-0").write_text(f"draws {step}")
        asyncio.run(rescues.drop(DropRescue(str(folder.stem))))
        assert disk.step_in(folder) is None
    save(folder, 10, identity={})
    lines = asyncio.run(rescues.end(FAILED))
    (stem,) = job.in_use(map(Path, asyncio.run(launcher(folder).of_earlier_jobs())))
    assert [Folder(stem).file(end).read_text() for end in (".pt", ".draws-0-0")] == ["step 50", "draws 50"]
    assert lines[-1].endswith(f"--rescue-from={stem}")


@pytest.mark.parametrize("has_died", [False, True])
def test_a_probe_sees_the_checkpoint_of_a_rescue_point_and_gives_the_rescue_back(folder, tmp_path, has_died):
    (target := tmp_path / "last.pt").write_text("checkpoint")
    save(folder, 50, target)
    probing = launcher(folder, resume=Resume.PROBE)
    asyncio.run(probing.prepare_round())
    assert target.read_text() == "checkpoint"
    asyncio.run(launcher(folder).prepare_round() if has_died else probing.repair())
    assert (target.read_text(), folder.file(".before").read_text()) == ("step 50", "checkpoint")
    assert disk.step_in(folder).step == 50


def test_a_requeue_gets_the_rescue_of_a_point_whose_script_has_failed(folder, tmp_path):
    (target := tmp_path / "last.pt").write_text("checkpoint")
    save(folder, 50, target)
    asyncio.run(launcher(folder).end(FAILED))
    assert target.read_text() == "checkpoint"
    asyncio.run(launcher(folder).prepare_round())
    assert target.read_text() == "step 50"


@pytest.mark.parametrize(("writer", "stays"), [("j", False), ("an earlier job", True)])
def test_a_success_removes_no_rescue_that_it_was_given_and_has_not_continued(folder, writer, stays):
    save(folder, 50, identity={}, job=writer)
    asyncio.run(receiving(launcher(folder), messages.Advanced()).end(SUCCEEDED))
    assert folder.file(".pt").exists() is stays


def receiving(rescues, *sent):
    for message in sent:
        rescues._received("round", 0, messages.encode(message))
    return rescues


@pytest.mark.parametrize("repeats_a_stage", [False, True])
def test_looking_destroys_nothing_and_leaves_the_training_to_its_job(folder, repeats_a_stage):
    save(folder, 50, identity={}, job="an earlier job", lineage="its own")
    rescues = launcher(folder, f"--rescue-from={folder.stem}")
    asyncio.run(rescues.of_earlier_jobs())
    folder.write(identity={})
    if repeats_a_stage:
        receiving(rescues, messages.Continues("/stage", has_ended=True), messages.Advanced())
    lines = asyncio.run(receiving(rescues, messages.Uses(str(folder.stem))).end(SUCCEEDED))
    assert lines[-1].endswith(f"--rescue-from={folder.stem}")
    assert (disk.step_of(folder), folder.read()["lineage"]) == (50, "its own")


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_job_without_a_step_finishes_no_chain_whose_training_it_has_not_even_found(folder, has_ended):
    latest = options("--rescue-from=latest")
    save(folder, 50, identity={}, job="an earlier job", chain=latest.chain, has_ended=has_ended)
    asyncio.run(ActiveRescues(latest, "n", print, pytest.fail).end(SUCCEEDED))
    assert bool(chain.skip_if_finished(latest)) is has_ended


@pytest.mark.parametrize("last", [messages.Interrupted(), messages.Advanced()])
def test_an_ended_training_stays_if_the_script_leaves_it_before_its_end(folder, last):
    save(folder, 50, identity={}, has_ended=True)
    stem = str(folder.stem)
    rescues = receiving(launcher(folder), messages.Uses(stem), messages.Continues(stem, has_ended=True), last)
    asyncio.run(rescues.end(SUCCEEDED))
    assert folder.file(".pt").exists() is (last == messages.Interrupted())


@pytest.mark.parametrize("is_used", [False, True])
def test_the_last_line_names_a_rescue_that_was_not_used(folder, is_used):
    save(folder, 50, identity={})
    rescues = launcher(folder, f"--rescue-from={folder.stem}")
    rescues._usage.has_seen_start = True
    receiving(rescues, messages.Uses(str(folder.stem)), messages.NotResumed("a snapshot is damaged"))
    if is_used:
        receiving(rescues, messages.Continues(str(folder.stem)))
    assert (f"{folder.stem} was not used" in rescues.last_line(SUCCEEDED).text) is not is_used


@pytest.mark.parametrize("run_id", [(), ("--rdzv-id=first",)])
def test_a_success_leaves_its_index_only_for_a_requeue_and_git_ignores_that(folder, run_id):
    given = parse(["--rescue", *run_id, "--rdzv-endpoint=localhost", "train.py"], {"SLURM_JOB_ID": "7"})
    trainings = JobTrainings(given)
    trainings.lineage.add([str(folder.stem)])
    assert Path(".rdzv-runs/.gitignore").read_text() == "*\n"
    trainings.sweep(has_succeeded=True, say=pytest.fail)
    assert Path(".rdzv-runs").exists() is Path(".rdzv-runs/.gitignore").exists() is bool(run_id)


def test_only_a_success_under_latest_ends_a_chain_and_only_that_of_its_array_task(folder):
    latest = "--rescue-from=latest"
    asyncio.run(launcher(folder).end(SUCCEEDED))
    asyncio.run(launcher(folder, latest).end(FAILED))
    assert chain.skip_if_finished(options(latest)) is None
    asyncio.run(launcher(folder, latest).end(SUCCEEDED))
    assert chain.skip_if_finished(options(latest, RENDEZVOUSD_LINEAGE="next")).exists()
    assert chain.skip_if_finished(options(latest, SLURM_ARRAY_TASK_ID="2")) is None


def test_a_rescue_dir_that_cannot_be_used_is_named_with_its_error(folder, tmp_path, monkeypatch, caplog):
    chosen = tmp_path / "train.py/rescues"
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"dir": str(chosen)}))
    assert places.agree(Exchange(), [chosen / "out/training", folder.stem], takes_rank_0s=True).stem == folder.stem
    assert f"--rescue-dir={chosen} is not used" in caplog.text
    assert "Not a directory" in caplog.text
