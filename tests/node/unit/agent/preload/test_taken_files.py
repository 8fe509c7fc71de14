"""When a round is tried again without the files of the compile cache (Without taken files)."""

import signal

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import FilesTaken, WorkerEnded
from rdzv.node.agent.model import WORKER_HUNG, Cause, Failure
from rdzv.node.agent.preload.taken_files import FIRST_STEP_S, TakenFiles
from rendezvousd.common.model import OOM, PRELOAD
from tests.node.unit.agent.agent_node import GATHERING, AgentSim

pytestmark = pytest.mark.smoke
FAILED = Failure(rank=9, local_rank=1, exit_code=1, signal=0, text="", ended_at=0.0)
SUSPECTED = Cause(kind="WORKER_FAILED", failure=replace(FAILED, kind=PRELOAD), final=True)


def node_with(*, are_unproven):
    node = AgentSim().running()
    node.receive(FilesTaken(are_unproven=are_unproven))
    return node


@pytest.mark.parametrize(
    ("are_unproven", "end", "kind"),
    [
        (True, {}, PRELOAD),
        (True, {"exit_code": 0, "signal": signal.SIGILL}, PRELOAD),
        (True, {"victim": True}, PRELOAD),
        (True, {"exit_code": 0, "signal": signal.SIGKILL}, ""),
        (True, {"kind": OOM}, OOM),
        (True, {"at": 2 * FIRST_STEP_S}, ""),
        (False, {}, ""),
    ],
)
def test_without_taken_files_only_after_an_early_failure(are_unproven, end, kind):
    node = node_with(are_unproven=are_unproven)
    fact = WorkerEnded(round_uid="r1", local_rank=0, exit_code=1, signal=0, at=node.now)
    node.receive(replace(fact, **end))
    assert node.worker_group.failures[0].kind == kind


@pytest.mark.parametrize(
    ("are_unproven", "cause", "is_off"),
    [
        (True, SUSPECTED, True),
        (True, Cause(kind=WORKER_HUNG, final=True), True),
        (True, replace(SUSPECTED, failure=replace(FAILED, victim=True)), True),
        (True, replace(SUSPECTED, final=False), False),
        (True, replace(SUSPECTED, failure=FAILED), False),
        (False, SUSPECTED, False),
    ],
)
def test_without_taken_files_on_each_node_whose_files_are_unproven(are_unproven, cause, is_off):
    node = node_with(are_unproven=are_unproven)
    node.desired_state(GATHERING, watermark=1, cause=cause)
    assert node.agent.preload.taken_files.is_off is is_off


def test_the_cause_of_an_earlier_round_removes_no_files():
    node = node_with(are_unproven=True)
    node.desired_state(node.worker_group.assignment, valid="r1", watermark=1, cause=SUSPECTED)
    assert node.agent.preload.taken_files == TakenFiles(are_unproven=True)
