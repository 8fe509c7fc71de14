"""The node's part in running one program (No late settings)."""

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import ScriptRead, WorkerEnded, WorkersStarted
from rdzv.node.agent.model import Cause, Failure, JobWork
from rdzv.node.agent.orders import LogLine, Stop
from rdzv.node.agent.report import report
from rdzv.node.processes.facts import ForkedLife
from rendezvousd.common.model import PRELOAD
from rendezvousd.common.program import Program
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = pytest.mark.smoke


def seated(**program):
    node = AgentSim(program=Program(name="train.py", content="v1", **program), role="default", watches_work=True)
    node.opened()
    seat = replace(node.assignment(1), scripts=("v1",), alike_roles=("default",))
    node.desired_state(seat, valid="r1", watermark=1)
    return node


def test_a_node_reports_that_its_round_had_one_command():
    assert report(seated().agent).work.member.program.is_agreed


def test_no_worker_starts_with_a_script_that_has_changed_since_the_round_was_sealed():
    orders = seated().receive(ScriptRead("v2"))
    assert only(orders, Stop).next_round
    assert "train.py has changed" in only(orders, LogLine).text


def test_an_edit_stops_no_workers_that_run_and_no_node_that_is_free():
    node = seated()
    node.receive(WorkersStarted(round_uid="r1"))
    assert none(node.receive(ScriptRead("v2")), Stop)
    assert report(node.agent).work.member.program.content == "v2"
    assert none(seated(is_free=True).receive(ScriptRead("v2")), Stop)
    assert none(seated().receive(ScriptRead("")), Stop)


def test_a_late_setting_uses_no_restart_and_ends_the_forks_of_all_nodes():
    node, other = AgentSim(watches_work=True).running(), AgentSim().running()
    life = ForkedLife(generation=0, ran_s=0.1, is_misfit=False, is_late=True)
    node.receive(WorkerEnded(round_uid="r1", local_rank=0, exit_code=1, signal=0, at=node.now, life=life))
    assert (node.worker_group.failures[0].kind, report(node.agent).work.returned.late_round) == (PRELOAD, 1)
    failure = Failure(rank=9, local_rank=1, exit_code=1, signal=0, text="", ended_at=0.0, kind=PRELOAD)
    cause = Cause(kind="WORKER_FAILED", failure=failure)
    other.desired_state(GATHERING, watermark=1, cause=cause, work=JobWork(late_round=1))
    assert (other.agent.remembered.late_round, other.agent.preload.learned_imports.has_fallen_back) == (1, False)
