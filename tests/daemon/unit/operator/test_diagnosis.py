"""`rdzvctl why` finds the cause of each state that a job can have. tests/daemon/wire/test_ctl_why.py has the whole
way."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from rdzv.operator import command_line
from rdzv.operator.diagnosis import Facts, why_job, why_node
from rdzv.operator.records import Cause, Event, Job, Node, Progress
from rdzv.operator.topics import Heading

JOB = Job(
    id="job", uid="u", state="waiting", explain="the daemon's line", waits_for="", left_s=None, spares_explain="",
    kept_out=[], cordoned_hosts={}, round=3, node_count=2, round_nodes=0, min_nodes=2, max_nodes=4, target_nodes=0,
    ranks=0, restarts_used=1, max_restarts=3, master="", age_s=900, round_age_s=400, last_break=None, exit_code=None,
    goodput=None, time_spent=[], nodes=[],
)  # fmt: skip


def facts(trouble: str = "", **changes: Any) -> Facts:
    return Facts(job=msgspec.structs.replace(JOB, **changes), trouble=trouble)


def cause(kind: str, text: str = "something broke it") -> Cause:
    return Cause(kind=kind, text=text, node="b", traceback="")


def node(name: str, state: str) -> Node:
    return Node(
        job="job", name=name, uid=name, state=state, state_s=40, silent_s=1, address="", workers=2, alive=0,
        node_rank=None, first_rank=None,
    )  # fmt: skip


def event(kind: str, number: int = 0, why: str = "", unix_s: float = 0) -> Event:
    return Event(
        job="job", seq=number, unix_s=unix_s, kind=kind, text=f"{kind} of b", round=number, node="b", by="", cause=why,
        restarts_used=0,
    )  # fmt: skip


CASES: dict[Heading, list[Facts]] = {
    Heading.TOO_FEW: [
        facts(waits_for="nodes"),
        facts(waits_for="nodes", explain_kind="no-segment"),
        facts(waits_for="nodes", explain_kind="keeps-batch"),
        facts(state="failed", last_break=cause("join-timeout")),
    ],
    Heading.SIMILAR_IDS: [
        replace(
            facts(waits_for="nodes", round=0),
            others=[msgspec.structs.replace(JOB, id="jbo", waits_for="nodes", round=0, node_count=1)],
        )
    ],
    Heading.OPTIONS: [
        replace(facts(waits_for="nodes"), events=[event("node-refused")]),
        replace(facts(state="failed", last_break=cause("join-timeout")), events=[event("node-refused")]),
    ],
    Heading.CORDONED: [
        facts(waits_for="nodes", cordoned_hosts={"gpu-1": "new disk", "gpu-2": ""}),
        facts(state="not-served", cordoned_hosts={"gpu-1": "new disk"}),
        facts(state="failed", last_break=cause("join-timeout"), cordoned_hosts={"gpu-1": "new disk"}),
    ],
    Heading.TOKEN: [
        replace(it, refused=[("10.0.0.7", "it has no token", 5.0)])
        for it in (
            facts(waits_for="nodes"),
            facts(state="running"),
            facts(state="failed", last_break=cause("join-timeout")),
        )
    ],
    Heading.ASKED: [replace(facts(waits_for="nodes"), events=[event("node-removed")])],
    Heading.SAME_ID: [
        facts(waits_for="nodes", kept_out=["node c waits"]),
        facts(state="running", kept_out=["c waits"]),
    ],
    Heading.LOST: [replace(facts(waits_for="nodes"), events=[event("node-lost")]), facts(waits_for="lost-nodes")],
    Heading.WORKER: [facts(state="failed", last_break=cause("worker-failed"))],
    Heading.OUTAGE: [facts(waits_for="ready", outage="3 tries have failed", last_break=cause("worker-failed"))],
    Heading.SHORT: [facts(state="failed", last_break=cause("short-rounds"))],
    Heading.HANG: [facts(state="failed", last_break=cause("worker-hung"))],
    Heading.UNREACHABLE: [
        facts(waits_for="nodes", last_break=cause("network")),
        facts(state="running", last_break=cause("network"), nodes=[node("b", "cooling down")]),
        facts(state="running", last_break=cause("network"), round_age_s=5),
    ],
    Heading.STORE: [facts(waits_for="nodes", last_break=cause("store-lost"))],
    Heading.SITS_OUT: [facts(state="running", nodes=[node("a", "running"), node("b", "cooling down")])],
    Heading.UNFIT: [
        facts(state="running", nodes=[node("a", "running"), node("b", "unfit")]),
        facts(waits_for="nodes", nodes=[node("b", "unfit")]),
        facts(waits_for="stopping", explain_kind="health-checks"),
    ],
    Heading.JOINS: [facts(state="running", nodes=[node("a", "running"), node("b", "spare")])],
    Heading.BUSY: [facts(state="running", busy="on b, rank 1"), facts(waits_for="stopping", busy="on b, rank 1")],
    Heading.STOPPING: [facts(waits_for="stopping", nodes=[node("b", "stopping")])],
    Heading.NOT_READY: [facts(waits_for="ready")],
    Heading.LEASE: [facts(waits_for="worker-lease")],
    Heading.LAST_CALL: [facts(waits_for="last-call")],
    Heading.DAEMON: [facts(waits_for="daemon")],
    Heading.FOLDER: [replace(facts("No space left on device", state="running"), backend="folder")],
    Heading.BACKEND: [facts("etcd has no quorum", waits_for="nodes"), facts("etcd has no quorum", state="running")],
    Heading.SPARE: [facts(state="running", spares_explain="job 'job' is full")],
    Heading.RUNNING: [facts(state="running"), facts(state="running", last_break=cause("network"))],
    Heading.ENDED: [facts(state="succeeded"), facts(state="closed")],
    Heading.NOT_SERVED: [facts(state="not-served")],
}


@pytest.mark.parametrize("topic", CASES)
def test_each_trouble_has_its_answer(topic: Heading) -> None:
    for case in CASES[topic]:
        found = why_job(case)
        assert found.topic == topic, found
        assert found.text.startswith(("job", "All nodes of job"))
        assert found.text.endswith(".")
        assert "{" not in found.text + found.todo


def test_every_topic_is_an_answer() -> None:
    assert set(Heading) - set(CASES) == {Heading.NO_DAEMON}


def test_workers_that_fail_on_every_start_are_told_from_a_single_failure() -> None:
    broken = [
        it
        for number in (1, 2, 3)
        for it in (
            event("round-formed", number, unix_s=100 * number),
            event("round-broke", number, "worker-failed", unix_s=100 * number + 5),
        )
    ]
    runs = facts(state="running", round_age_s=4, last_break=cause("worker-failed", "rank 1 on b exited with code 1"))
    assert why_job(replace(runs, events=broken[-2:])).topic == Heading.RUNNING
    found = why_job(replace(runs, events=broken))
    assert found.topic == Heading.WORKER
    assert "(3 rounds in a row broke soon after their start, always on b)" in found.text
    recovered = facts(state="running", round_age_s=4000, last_break=runs.job.last_break)
    assert why_job(replace(recovered, events=broken)).topic == Heading.RUNNING


@pytest.mark.parametrize(
    ("kind", "topic"),
    [
        ("node-lost", Heading.LOST),
        ("node-refused", Heading.OPTIONS),
        ("node-left", Heading.ASKED),
        ("node-removed", Heading.ASKED),
    ],
)
def test_a_node_that_has_gone_is_explained(kind: str, topic: Heading) -> None:
    assert why_node(replace(facts(), events=[event(kind)]), "b").topic == topic


@pytest.mark.parametrize("name", ["lr 0.1 (v2)", "$(echo x)", "it's {job}", "-x"])
def test_a_suggested_command_can_be_copied_into_a_shell(name):
    [runs, *_] = CASES[Heading.RUNNING]
    command = why_job(replace(runs, job=msgspec.structs.replace(runs.job, id=name))).todo.rpartition("rdzvctl ")[2]
    words = subprocess.check_output(["sh", "-c", f"printf '%s\\n' {command}"], text=True).splitlines()
    assert command_line.parse(words, {}).job == name


@pytest.mark.parametrize(("kind", "topic"), [("stall", Heading.HANG), ("wait", Heading.RUNNING), ("", Heading.RUNNING)])
def test_a_hang_is_suspected_only_after_the_alert_of_a_stall(kind, topic):
    progress = Progress(workers=1, step=7, idle_s=3500, step_s=0.2, phase="", facts={})
    nodes = [msgspec.structs.replace(node("a", "running"), progress=progress)]
    found = facts(state="running", nodes=nodes, alerts={kind: "a text"} if kind else {})
    assert why_job(found).topic == why_node(found, "a").topic == topic


def test_the_details_have_the_place_and_the_type_of_a_long_exception():
    text = '  File "train.py", line 7, in load\n    read()\nKeyError: missing\n' + "key\n" * 50
    failed = facts(
        state="failed", last_break=msgspec.structs.replace(cause("worker-failed"), traceback=f"Traceback\n{text}")
    )
    assert why_job(failed).details.startswith(text[:60])


def test_a_job_that_trains_after_an_outage_does_not_fail_on_every_start():
    progress = Progress(workers=1, step=7, idle_s=0, step_s=1, phase="", facts={})
    trains = facts(
        state="running",
        round_age_s=15,
        last_break=cause("worker-failed", "rank 1 on b exited with code 1; outage: next try in 4 s"),
        tried_cause="rank 1 on b exited with code 1",
        nodes=[msgspec.structs.replace(node("b", "running"), progress=progress)],
    )
    found = why_job(replace(trains, events=[event("round-broke", number, "worker-failed") for number in (1, 2)]))
    assert found.topic == Heading.RUNNING
    assert "next try" not in found.text


def test_a_silent_node_is_named_with_the_command_that_ends_the_wait() -> None:
    found = why_job(facts(state="running", nodes=[node("a", "running"), node("b", "silent")]))
    assert "has received nothing from b" in found.text
    assert found.todo.endswith("rdzvctl remove --job=job b")


def after_two_failures(nodes, round_age_s=5, **changes):
    events = [
        event(kind, number, "worker-failed", 10 * number + after_s)
        for number in (1, 2)
        for kind, after_s in (("round-formed", 0), ("round-broke", 9))
    ]
    found = facts(state="running", last_break=cause("worker-failed"), round_age_s=round_age_s, nodes=nodes, **changes)
    return replace(found, events=events)


@pytest.mark.parametrize("state", ["spare", "cooling down", "unfit"])
def test_a_job_that_has_replaced_a_suspect_runs_and_both_answers_have_its_standing(state):
    oddity = "host b may be bad: it alone has broken 3 rounds"
    suspect = msgspec.structs.replace(node("b", state), oddity=oddity, is_suspect=True)
    older = {"bad-node": "host b may be bad: it alone has broken 2 rounds"}
    explain = "the round is full" if state == "spare" else ""
    found = after_two_failures(
        [node("a", "running"), suspect], alerts=older, alert_is_standing=True, round_nodes=4, spares_explain=explain
    )
    assert why_job(found).text.startswith("job runs")
    for answer in why_job(found), why_node(found, "b"):
        assert answer.text.endswith("Host b may be bad: it alone has broken 3 rounds.")
        assert answer.text.count("may be bad") == 1
        assert "scale" not in answer.todo


@pytest.mark.parametrize(("round_age_s", "topic"), [(5, Heading.WORKER), (30, Heading.RUNNING)])
def test_workers_no_longer_fail_on_every_start_when_they_have_trained_for_longer(round_age_s, topic):
    progress = Progress(workers=2, step=7, idle_s=0.1, step_s=1.0, phase="", facts={})
    member = msgspec.structs.replace(node("b", "running"), progress=progress)
    assert why_job(after_two_failures([member], round_age_s)).topic is topic
