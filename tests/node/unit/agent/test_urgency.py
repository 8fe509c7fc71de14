"""Rule "Few reports", by the messages of a real agent and session whose eight workers act one after the other."""

import pytest

from rdzv.node.agent import facts
from rdzv.node.agent.urgency import SMALL_ROUND_MAX
from rdzv.node.connection.tracebacks import SentTracebacks
from rendezvousd.common.vitals import ReplicaSum
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench.recording import TRACEBACK, WORKERS, ScriptedNode, record, restart_of

pytestmark = pytest.mark.smoke


def training(nodes=2, **options):
    node = ScriptedNode(in_bursts=False, nodes=nodes)
    node.join()
    node.start(**options)
    node.end_stage()
    return node


def sent(node):
    return [pb.NodeReport.FromString(report) for report in node.end_stage().reports]


def test_few_reports_make_a_restart():
    stages = record(writes=False, in_bursts=False)
    failed, holds, offers, runs = map(pb.NodeReport.FromString, restart_of(stages))
    assert failed.worker_group.phase == pb.FAILED
    assert holds.work.rescue.state == pb.Rescue.HOLDS
    assert (offers.offer.after_round_uid, offers.work.recap.step) == ("r1", 100)
    assert (runs.worker_group.assignment.round, runs.worker_group.phase) == (2, pb.RUNNING)
    assert pb.NodeReport.FromString(stages["round 2"].heartbeat).work.rescue.state == pb.Rescue.ARMED


def test_the_writer_adds_its_result():
    reports = restart_of(record(writes=True, in_bursts=False))
    assert len(reports) == 5
    assert pb.NodeReport.FromString(reports[2]).work.rescue.state == pb.Rescue.SAVED


@pytest.mark.parametrize(("has_shards", "count"), [(False, 3), (True, 2)])
def test_a_node_that_holds_nothing_reports_that_at_once_if_another_may_write(has_shards, count):
    node = training(has_shards=has_shards)
    node.learn_of_break()
    node.lose_peers()
    node.news("holds nothing")
    node.stop()
    node.start(has_shards=has_shards)
    assert len(sent(node)) == count


def test_each_traceback_is_sent_once():
    stages = record(writes=False, in_bursts=False)
    assert b"".join(restart_of(stages)).count(TRACEBACK.encode()) == WORKERS
    assert TRACEBACK.encode() not in stages["holds"].heartbeat


def test_a_traceback_is_repeated_while_the_daemon_may_be_recovering_the_round():
    node = training()
    tracebacks = SentTracebacks()  # of a new stream

    def next_text():
        tracebacks.received(node.agent.desired_state, node.agent.worker_group)
        group = pb.WorkerGroupStatus(assignment=pb.Assigned(round_uid="r1"), failures=[pb.Failure(text="text")])
        tracebacks.leave_out(group)
        return group.failures[0].text

    assert [next_text(), next_text()] == ["text", "text"]
    node.learn_of_break()
    assert next_text() == ""


def test_the_first_failure_is_reported_at_once_after_those_of_its_victims():
    node = training()
    node.lose_peers([1, 2])
    node.kill([0])
    assert [len(report.worker_group.failures) for report in sent(node)] == [1, 3]


def test_a_node_whose_last_holder_dies_reports_that_at_once():
    node = training()
    node.learn_of_break()
    node.news("holds", 100)
    node.learn_of_break(writer_uid="n")
    node.kill(range(WORKERS))
    assert not sent(node)[-1].work.rescue.state


def test_checksums_are_urgent_from_an_odd_replica_until_all_are_equal():
    node = training()
    for step, heals in enumerate([False, True, False, False], 200):
        node.apply(*(facts.Measured("r1", ReplicaSum(rank=rank, step=step, heals=heals)) for rank in range(WORKERS)))
    assert [report.work.vitals.sums[0].step for report in sent(node)] == [201, 202]


def test_victims_wait_in_a_large_round_and_send_one_traceback():
    stages = record(writes=False, in_bursts=False, nodes=SMALL_ROUND_MAX + 1)
    holds, offers, _ = map(pb.NodeReport.FromString, restart_of(stages))
    assert [(failure.local_rank, failure.text) for failure in holds.worker_group.failures] == [(0, TRACEBACK)]
    assert [(failure.local_rank, failure.text) for failure in offers.worker_group.failures] == [(0, "")]
    assert pb.NodeReport.FromString(stages["fails"].heartbeat).worker_group.failures[0].text == TRACEBACK


def test_in_a_large_round_each_failure_that_may_be_the_root_cause_is_sent():
    node = training(nodes=SMALL_ROUND_MAX + 1)
    lost = TRACEBACK + " [10.0.0.{}]:4000"
    timeout = TRACEBACK.replace("Connection closed by peer", "Timed out waiting 600000ms for recv operation")
    for rank, text in {1: lost.format(1), 2: lost.format(2), 3: timeout}.items():
        node.apply(facts.CollectiveFailed(round_uid="r1", local_rank=rank, text=text, kind=""))
    node.kill([0])
    (report,) = sent(node)
    assert {failure.local_rank: failure.text for failure in report.worker_group.failures} == {
        0: "",
        1: lost.format(1),
        3: timeout,
    }
