"""Whose steps a job continues, and how long it waits for them."""

import json
from dataclasses import replace

import pytest

from rdzv.node.agent import facts
from rdzv.node.cli.options import parse
from rdzv.rescue.node.active import ActiveRescues
from rdzv.rescue.storage.core import owner, recognition, waiting
from rdzv.rescue.storage.core.entries import Doubt
from rdzv.rescue.storage.core.owner import Kin, Listed, Owner, Seeker
from rdzv.rescue.storage.core.waiting import Action
from rdzv.rescue.worker import messages
from tests.node.unit.agent.agent_node import AgentSim

OURS = Owner(job="now", chain="command", lineage="7", run="up", rescue_dir="s3://up", named="")


@pytest.mark.parametrize(
    ("other", "is_known_run", "is_inside", "kin"),
    [
        ({}, True, False, Kin.CONTINUED),
        ({"run": "down"}, True, False, Kin.OTHER),
        ({"run": "random"}, False, False, Kin.CONTINUED),
        ({"lineage": "8"}, False, False, Kin.OTHER),
        ({"rescue_dir": "s3://down"}, False, False, Kin.ELSEWHERE),
        ({"rescue_dir": "/before/the/move"}, False, True, Kin.CONTINUED),
        ({"rescue_dir": None, "named": None, "run": ""}, False, False, Kin.CONTINUED),
    ],
)
def test_a_requeue_continues_its_own_run_in_its_own_place(other, is_known_run, is_inside, kin):
    seeker = Seeker(owner=OURS, continues=True, is_known_run=is_known_run)
    assert owner.kin_of(seeker, replace(OURS, job="earlier", **other), is_listed=False, is_inside=is_inside) is kin


@pytest.mark.parametrize(
    ("run", "is_partial", "trainings"),
    [("done", False, ""), ("second", False, "ab"), ("other", False, "c"), ("new", False, "abc"), ("new", True, "")],
)
def test_a_known_run_id_gets_only_what_it_has_trained_or_continued(run, is_partial, trainings):
    rows = [("", "done"), ("a", "first"), ("b", "first"), ("a", "second"), ("c", "other")]
    index = [Listed(training, job=of, run=of) for training, of in rows]
    assert owner.recall(run, index, is_partial=is_partial).trainings == list(trainings)


def test_rescue_from_gets_no_newer_run_of_its_lineage():
    records = {
        "named": {"job": "1", "identity": {}},
        "earlier stage": {"job": "2", "identity": {}, "has_ended": True},
        "newer run": {"job": "3", "identity": {}},
        "its sequel": {"job": "4", "identity": {}, "named": "named"},
    }
    assert list(owner.adopted("named", records, "named")) == ["named", "earlier stage", "its sequel"]
    seeker = Seeker(owner=replace(OURS, named="named"), continues=True)
    assert owner.kin_of(seeker, replace(OURS, job="3"), is_listed=True, is_inside=True) is Kin.OTHER
    identity = recognition.Identity(output="/out", shapes="same")
    newer = recognition.Known(
        name="newer", identity=identity, is_of_this_job=True, is_of_this_submission=False, written_ns=9
    )
    named = replace(newer, name="named", is_named=True, is_named_itself=True, written_ns=1)
    assert recognition.recognise(identity, [newer, named], asks_newest=False).known == named


@pytest.mark.parametrize(
    ("is_definite", "waited_s", "may_lose_steps", "action"),
    [
        (False, 119, False, Action.WAIT),
        (False, 120, True, Action.GO_ON),
        (False, 120, False, Action.FAIL),
        (True, 0, True, Action.GO_ON),
    ],
)
def test_a_round_waits_two_minutes_but_not_for_a_refusal(is_definite, waited_s, may_lose_steps, action):
    limit_s = waiting.patience_s(None, automatic_s=0.0)
    ruling = waiting.rule(Doubt("503", is_definite), waited_s=waited_s, limit_s=limit_s, may_lose_steps=may_lose_steps)
    assert (ruling.action, ruling.line[:3]) == (action, "503")


@pytest.mark.parametrize(
    ("option", "fact"), [("--on-step-loss=fail", facts.RescueNews), ("--rescue-from=training", facts.LeaveRequested)]
)
def test_a_job_that_must_resume_ends_without_its_step(tmp_path, monkeypatch, option, fact):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "training.json").touch()
    reported = []
    rescues = ActiveRescues(
        parse(["--standalone", "--rescue", option, __file__], {}), "n", reported.append, pytest.fail
    )
    rescues.follow(AgentSim().running().agent)
    assert json.loads(rescues.describe())["must_resume"]
    rescues._received("round", 0, messages.encode(messages.Unread("503")))
    assert list(map(type, reported)) == [fact]
