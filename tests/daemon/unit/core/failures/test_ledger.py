"""The ledger is bounded, and reaches the next daemon in a memo or a record."""

import json
import os
import subprocess
import sys

import pytest
from msgspec.structs import replace

from rendezvousd.core.failures import bad_hosts
from rendezvousd.core.failures.ledger import HOST_FAULTS_MAX, Fault, FaultKind, FaultLedger
from rendezvousd.core.failures.standing import TABLE, chance
from rendezvousd.core.failures.streak import Streak
from rendezvousd.core.job import Job
from rendezvousd.core.membership.host import HostKey
from rendezvousd.core.membership.node import Node, NodeSpec
from rendezvousd.core.persistence import memo
from rendezvousd.core.persistence.record_reader import load
from rendezvousd.core.persistence.record_writer import dump
from tests import releases
from tests.support.job_sim import JobSim, failure, job_spec

JOB = Job(run_id="run", uid="job", seed="", spec=job_spec("512"), began_at=0.0)
PASS_ON = """
import sys
from rendezvousd.core.persistence.memo import from_memo, to_memo
kept = from_memo(sys.stdin.buffer.read())
sys.stdout.buffer.write(to_memo(kept.streak, kept.ledger))
"""


def adopted(data):
    kept = memo.from_memo(data)
    return bad_hosts.adopt(JOB, kept.ledger, kept.streak.round, 0.0)


def standings(job):
    verdicts = (case.verdict for case in job.failures.hosts.cases)
    return {verdict.machine: (verdict.evidence, verdict.is_confirmed, verdict.may_exit) for verdict in verdicts}


def with_each_kind():
    job = JOB
    for kind in [*FaultKind, *FaultKind]:
        job = bad_hosts.add(job, HostKey("node", kind.name), kind, "text", 0.0)
    return job


@pytest.mark.smoke
def test_the_table_has_a_row_for_each_kind():
    assert TABLE.keys() == set(FaultKind)


@pytest.mark.smoke
@pytest.mark.parametrize(("count", "others", "expected"), [(2, 0, 1 / 8), (3, 0, 1 / 64), (2, 2, 1 - (7 / 8) ** 3)])
def test_chance_counts_the_faults_of_other_hosts(count, others, expected):
    last = Fault(host=HostKey("a"), kind=FaultKind.CRASH, round=1)
    assert chance([replace(last, others=others)] * (count - 1) + [last], 1 / 8) == pytest.approx(expected)


@pytest.mark.smoke
def test_many_faults_displace_no_verdict_and_fit_into_the_memo():
    job = bad_hosts.add(JOB, HostKey("slow"), FaultKind.SLOW, "probe", 0.0)
    for number in range(200):
        job = bad_hosts.add(job, HostKey("n" * 253, f"{number // 2:0253}"), FaultKind.ERROR, "€" * 9000, 0.0)
    assert standings(adopted(memo.to_memo(Streak(), job.failures.hosts)))["slow"] == ("slow", True, False)


@pytest.mark.smoke
def test_a_memo_with_extreme_numbers_is_bounded_too():
    fault = Fault(host=HostKey("a"), kind=FaultKind.CRASH, round=1, share=0.5, follows_progress=True)
    faults = tuple(replace(fault, others=(300 - number) << 50) for number in range(300))
    assert len(adopted(memo.to_memo(Streak(), FaultLedger(faults=faults))).failures.hosts.faults) == HOST_FAULTS_MAX


@pytest.mark.smoke
def test_the_next_daemon_has_the_same_ledger_and_repeats_no_alert():
    job = with_each_kind()
    later = adopted(memo.to_memo(Streak(), job.failures.hosts))
    assert (later.failures.hosts.faults, standings(later), later.diagnosis.alerts) == (
        job.failures.hosts.faults,
        standings(job),
        (),
    )


def test_the_last_release_reads_the_memo_and_passes_each_standing_on(tmp_path):
    job = with_each_kind()
    passed = subprocess.check_output(
        [sys.executable, "-c", PASS_ON],
        input=memo.to_memo(Streak(round=7), replace(job.failures.hosts, cleared=("gpu-7",))),
        env=os.environ | releases.check_out(releases.LAST, tmp_path),
        cwd=tmp_path,
    )
    assert (memo.from_memo(passed).streak.round, standings(adopted(passed))) == (7, standings(job))
    assert memo.from_memo(passed).ledger.cleared == ("gpu-7",)


@pytest.mark.smoke
def test_a_record_has_the_suspects_as_earlier_releases_wrote_them():
    sim = JobSim("1:2", max_restarts=1)
    _, node = sim.run("a", "b")
    for _ in range(2):
        node.fail(sim.now, failure(1))
        sim.exchange()
    record = dump(sim.job)
    assert json.loads(record.parts["suspects"]) == [
        {"name": "b", "rounds": 2, "pauses": 1, "round": 2, "sits_out": True}
    ]
    stored = b'[{"name":"b","rounds":4,"pauses":3,"round":2,"sits_out":true,"why":"spawn"},'
    stored += b'{"name":"c","rounds":3,"pauses":1}]'
    job = load(record.head, {**record.parts, "suspects": stored}, seed="", now=0.0)
    assert dump(job).parts["suspects"] == stored
    successor = Node(uid="b2", name="b", arrival=9, spec=NodeSpec())
    assert job.nodes[node.uid].cooling_until_at == bad_hosts.with_pause(job, successor, 0.0).cooling_until_at == 20
