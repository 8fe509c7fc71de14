"""A job remembers where its rescues are, in its nodes, in its daemon, and in the file of its lineage (Trainings)."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from rdzv.net.arbiters import Folder as Meeting
from rdzv.node.agent import model
from rdzv.node.agent.facts import DaemonAway, TrainingUsed
from rdzv.node.agent.orders import Exit
from rdzv.node.agent.rescue.resumes import is_fault_of_script
from rdzv.node.agent.step import report
from rdzv.node.cli.options import UsageError
from rdzv.node.connection import convert as of_node
from rdzv.rescue.node.active import ActiveRescues
from rdzv.rescue.node.job_trainings import JobTrainings
from rdzv.rescue.storage.core.entries import Answer
from rdzv.rescue.storage.places.folder import Folder
from rendezvousd.common.model import SPAWN, Outcome
from rendezvousd.common.trainings import BYTES_MAX, COUNT_MAX, remember
from rendezvousd.core.rescue import trainings
from rendezvousd.rpc import convert_work, replies
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.unit.core.stories import Unchecked, take_over
from tests.node.unit.agent.agent_node import GATHERING, AgentSim
from tests.support.examples import options
from tests.support.job_sim import JobSim
from tests.support.work import work_with

pytestmark = pytest.mark.smoke

A, B, C = "/out/a/training", "/out/b/training", "/out/c/training"
REQUEUED = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}


def test_the_list_is_bounded_and_has_only_absolute_paths():
    assert remember((A,), [B, A, B, "relative", "/", "/a\0", "/\udcff", "/" + "x" * 5000]) == (A, B)
    assert remember((A,), [f"/{it}" for it in range(500)])[0] == f"/{500 - COUNT_MAX}"
    assert sum(map(len, remember((), [f"/{it}{'x' * 4000}" for it in range(9)]))) <= BYTES_MAX


def test_trainings_outlive_their_nodes_and_their_daemon_and_reach_all_nodes():
    sim = JobSim("1:2")
    for node, training in zip(sim.run("a", "b"), (A, B), strict=True):
        sent = model.Work(
            returned=model.Returned(trainings=(training,)), rescuing=model.Rescuing(lineage="x", continues=True)
        )
        node.work = convert_work.read_work(of_node._work_pb(sent))
        assert node.work == work_with(trainings=(training,), lineage="x", continues=True)
        sim.report(node)
        sim.kill(node)
    sim.checker = Unchecked()
    take_over(sim)
    replies.add_work(message := pb.DesiredState(), sim.job)
    assert (of_node._job_work(message.work).trainings, sim.job.rescue.lineage) == ((A, B), "x")


@pytest.mark.parametrize(
    ("outcome", "lineage", "continues", "found"),
    [
        (Outcome.DRAINED, "x", True, (A,)),
        (Outcome.FAILED, "x", True, (A,)),
        (Outcome.SUCCEEDED, "x", True, ()),
        (Outcome.DRAINED, "y", True, ()),
        (Outcome.DRAINED, "x", False, ()),
    ],
)
def test_trainings_pass_to_the_next_job_of_the_lineage(outcome, lineage, continues, found):
    old = SimpleNamespace(rescue=SimpleNamespace(trainings=(A,), lineage="x"), ending=SimpleNamespace(outcome=outcome))
    assert trainings.inherited(old, SimpleNamespace(work=work_with(lineage=lineage, continues=continues))) == found


def test_a_node_reports_what_its_daemon_lacks():
    sim = AgentSim(watches_work=True, earlier_trainings=(A,))

    def after(*stored, term="t"):
        sim.desired_state(GATHERING, term=term, work=model.JobWork(trainings=stored))
        return report(sim.agent).work.returned.trainings

    assert report(sim.agent).work.returned.trainings == (A,)
    assert after(A) == ()
    sim.receive(TrainingUsed(C))
    assert (after(A, B), sim.agent.remembered.trainings) == ((C,), (A, B, C))
    assert (after(B, C), sim.agent.remembered.trainings) == ((), (B, C)), "the oldest has given way"
    sim.receive(DaemonAway(text="gone"))
    assert report(sim.agent).work.returned.trainings == after(term="without memory") == (B, C)


def test_a_lineage_is_one_command_in_all_attempts_of_one_job():
    first, again = options("--rescue", SLURM_JOB_ID="7"), options("--rescue", **REQUEUED)
    assert (first.lineage, first.continues, again.continues) == (again.lineage, False, True)
    pods = [options("--rescue", args=(f"--node-rank={it}",), RENDEZVOUSD_LINEAGE="uid") for it in (0, 1)]
    assert (pods[0].lineage, pods[0].continues) == (pods[1].lineage, True)
    others = [options("--rescue", SLURM_JOB_ID="8"), options("--rescue", args=("--lr=1",), **REQUEUED), pods[0]]
    assert len({first.lineage, *(it.lineage for it in others)}) == 4
    assert options("--rescue").lineage == options(**REQUEUED).lineage == ""


def test_rescue_dir_is_absolute_and_needs_rescue(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert options("--rescue", "--rescue-dir=kept").rescue_dir == str(tmp_path / "kept")
    with pytest.raises(UsageError, match="it is for --rescue"):
        options("--rescue-dir=kept")


@pytest.mark.parametrize("url", ["s3://bucket", "gs://bucket/a/b", "az://container/a"])
def test_a_bucket_is_named_by_either_option_and_needs_its_extra(url, monkeypatch):
    monkeypatch.setattr("rdzv.node.cli.rescue_places.find_spec", lambda name: name)
    given = options("--rescue", f"--rescue-dir={url}/")
    assert (given.rescue_dir, given.rescue_bucket) == ("", url)
    given = options("--rescue", f"--rescue-from={url}/abc")
    assert (given.rescue_from, given.rescue_bucket, given.rescue_from_bucket) == ("", url, "abc")
    with pytest.raises(UsageError, match="leave --rescue-dir out"):
        options("--rescue", f"--rescue-from={url}/abc", "--rescue-dir=kept")
    monkeypatch.setattr("rdzv.node.cli.rescue_places.find_spec", lambda _: None)
    with pytest.raises(UsageError, match=r"rendezvousd\[bucket\]"):
        options("--rescue", f"--rescue-dir={url}")


@pytest.mark.parametrize(
    "url", ["s3://key:hunter2@bucket", "az://container?sig=hunter2", "s3://", "s3:/bucket", "ftp://host/a"]
)
def test_other_urls_are_refused_without_their_secrets(url):
    with pytest.raises(UsageError) as raised:
        options("--rescue", f"--rescue-dir={url}")
    assert "hunter2" not in str(raised.value)


def test_rescue_bandwidth_is_in_megabytes():
    rates = [options("--rescue", f"--rescue-bandwidth={text}").rescue_bandwidth for text in ("0", "2.5", "auto")]
    assert rates == [0, 2.5e6, None]
    with pytest.raises(UsageError, match="megabytes a second"):
        options("--rescue", "--rescue-bandwidth=1G")


def test_the_file_of_a_lineage_is_in_the_first_folder_that_can_be_written(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    given = options("--rescue", "--rescue-dir=file/kept", **REQUEUED)
    trainings = JobTrainings(replace(given, arbiter=Meeting(str(tmp_path / "meet"))))
    trainings.lineage.add([A])
    trainings.lineage.add([B])
    [path] = (tmp_path / "meet").rglob("*.json")
    assert trainings.recall(Answer(), pytest.fail) == (A, B)
    for damaged in ("", "[]", '{"version": 1, "trainings": 3}'):
        path.write_text(damaged)
        lines = []
        assert trainings.recall(Answer(), lines.append) == ()
        assert f"{path} is damaged" in lines[0]
    trainings.sweep(has_succeeded=True, say=pytest.fail)
    assert not path.parent.exists()


def test_the_file_of_release_0_8_counts_unless_any_user_could_have_written_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    given = options("--rescue", **REQUEUED)
    path = tmp_path / f".rdzv-{given.lineage}.json"
    path.write_text(json.dumps({"version": 1, "trainings": [A, B]}))
    monkeypatch.setattr("os.geteuid", lambda: path.stat().st_uid + 1)
    assert JobTrainings(given).recall(Answer(), pytest.fail) == (A, B), "a file server may map owners"
    tmp_path.chmod(0o1777)
    assert JobTrainings(given).recall(Answer(), pytest.fail) == ()


@pytest.mark.parametrize(
    ("words", "interval_s"),
    [("--rescue-interval=20", 20), ("--on-step-loss=fail", 0), ("--on-step-loss=fail --rescue-interval=auto", None)],
)
def test_the_workers_get_the_interval(words, interval_s):
    rescues = ActiveRescues(options("--rescue", *words.split()), "n", print, pytest.fail)
    assert json.loads(rescues.describe())["interval_s"] == interval_s


def test_the_end_of_a_job_reaches_the_trainings_of_other_nodes_and_no_other_files(tmp_path, monkeypatch):
    monkeypatch.setenv("RENDEZVOUSD_JOB_UID", "j")
    monkeypatch.setenv("RENDEZVOUSD_ROUND_UID", "r")
    monkeypatch.setattr(Folder, "after_failure", lambda it, is_fault: f"{it.stem.name} {is_fault}")
    ours, foreign = tmp_path / ".rescue" / "training", tmp_path / "model"
    Folder(ours).write()
    (tmp_path / "model.pt").touch()
    rescues = ActiveRescues(options("--rescue"), "n", print, pytest.fail)
    rescues.follow(AgentSim(earlier_trainings=(str(ours), str(foreign))).agent)
    assert json.loads(rescues.describe()).items() >= {
        "launcher": "n", "dir": "", "continues": False, "trainings": [str(ours), str(foreign)],
        "interval_s": None,
        "adopted": [], "lacks_memory": False, "write_interval_s": None, "is_inexact": False, "budget": 1,
        "takes_latest": False, "is_probe": False, "is_try": False,
        "bucket": "", "round": 0, "peer": None, "has_partner": False, "has_fixed_bandwidth": False, "copy_bytes": 0,
    }.items()  # fmt: skip
    assert asyncio.run(rescues.end(Exit(code=93, text="", is_outcome=True))) == []
    assert asyncio.run(rescues.end(Exit(code=1, text="", is_outcome=True, has_failed=True))) == ["training False"]
    asyncio.run(rescues.end(Exit(code=0, text="", is_outcome=True)))
    assert [it.name for it in tmp_path.iterdir()] == ["model.pt"]


@pytest.mark.parametrize(
    ("kind", "how", "is_fault"),
    [
        (model.WORKER_FAILED, {}, True),
        (model.WORKER_FAILED, {"signal": 9}, False),
        (model.WORKER_FAILED, {"exit_code": 143}, False),
        (model.WORKER_FAILED, {"victim": True}, False),
        (model.WORKER_FAILED, {"kind": SPAWN}, False),
        (model.WORKER_HUNG, {}, False),
    ],
)
def test_only_its_own_end_is_a_fault_of_the_script(kind, how, is_fault):
    failure = model.Failure(
        **{"rank": 0, "local_rank": 0, "exit_code": 1, "signal": 0, "text": "", "ended_at": 0} | how
    )
    assert is_fault_of_script(model.Cause(kind=kind, failure=failure)) is is_fault
