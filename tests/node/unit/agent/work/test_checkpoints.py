"""What a node does about the checkpoints of its script (No overwrite, Failed resume), and when a worker saves."""

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import (
    Alerted,
    CheckpointsSeen,
    DrainRequested,
    LoadFault,
    OverwriteRefused,
    SavesSeen,
    Signalled,
    WorkerEnded,
)
from rdzv.node.agent.model import RESTART_REQUESTED, Cause
from rdzv.node.agent.orders import SendReport, Stop
from rdzv.node.agent.work import checkpoints
from rdzv.node.agent.work.save_watch import PAUSE_S, STILL_S, WRITE_STILL_S, News, SaveWatch
from rendezvousd.common.alert_kinds import RESUME_FAILED
from rendezvousd.common.checkpoints import Checkpoint, Checkpoints, Unsaved
from rendezvousd.common.model import NO_PROGRESS, OVERWRITE
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = pytest.mark.smoke

SAVED = Checkpoints(saved=(Checkpoint(path="/out/last.pt", round=1, mark=50, step=50),))


def began(**fields):
    watch = SaveWatch()
    watch.add(News(kind="begin", mark=5, call="c", path="/out/a.pt", **fields), 0.0)
    return watch


def ended(*, is_unfinished):
    watch = began()
    watch.add(News(kind="end", mark=5, call="c"), 0.0)
    watch.inspected(watch.current, 0.0, is_unfinished=is_unfinished)
    return watch


def saves_at(watch, now, *, mark=5, written_bytes=0, is_alive=True):
    watch.update(now, mark=mark, written_bytes=written_bytes, waits_for_disk=False, is_alive=is_alive)
    return watch.is_saving(now)


@pytest.mark.parametrize(
    ("watch", "limit_s"),
    [
        (began(), WRITE_STILL_S),
        (began(is_sharded=True), STILL_S),
        (ended(is_unfinished=True), STILL_S),
        (ended(is_unfinished=False), PAUSE_S),
    ],
)
def test_a_save_counts_only_while_it_moves(watch, limit_s):
    assert saves_at(watch, limit_s - 0.1, written_bytes=1 << 20)
    assert saves_at(watch, 2 * limit_s - 0.2, written_bytes=1 << 20)
    assert not saves_at(watch, 2 * limit_s, written_bytes=1 << 20)


def test_a_step_ends_a_save_unless_its_call_goes_on():
    assert not saves_at(ended(is_unfinished=True), 0.1, mark=6)
    watch = began(is_async=True, is_sharded=True)
    assert saves_at(watch, 0.1, mark=9)
    assert not watch.delays_step(0.1)
    assert not saves_at(watch, 0.2, is_alive=False)


def test_the_output_of_a_script_does_not_prolong_its_save():
    assert not saves_at(ended(is_unfinished=False), PAUSE_S, written_bytes=500)


def test_the_agent_knows_of_a_save_without_a_report():
    node = AgentSim(watches_work=True).running()
    assert none(node.receive(SavesSeen(round_uid="r1", is_saving=True)), SendReport)
    assert node.agent.is_saving
    assert only(node.ended(1, 1), Stop).save_s == 30
    node.gone()
    assert not node.agent.is_saving


def test_a_sigterm_after_a_notice_ends_the_wait_for_a_save():
    node = AgentSim().running()
    node.receive(DrainRequested(reason="notice", grace_s=300, notice_s=115))
    assert checkpoints.with_limits(node.agent, Unsaved(), node.now + 15) == Unsaved(stop_s=30, notice_s=100)
    node.receive(Signalled(signal=15))
    assert checkpoints.with_limits(node.agent, Unsaved(), node.now).cannot_wait


@pytest.mark.parametrize(
    ("config", "max_restarts", "cause", "is_guarded"),
    [
        ({}, 0, "NODE_LOST", True),
        ({}, 1, "NODE_LOST", False),
        ({}, 0, RESTART_REQUESTED, False),
        ({"max_nodes": 2}, 0, "NODE_LOST", True),
        ({"max_nodes": 2}, 1, "NODE_LOST", False),
        ({"max_nodes": 2}, 0, "GROWTH", False),
        ({"rescue": True}, 0, "NODE_LOST", False),
        ({"in_process": True}, 0, "NODE_LOST", False),
    ],
)
def test_no_overwrite_applies_only_to_a_restart_that_was_not_allowed(config, max_restarts, cause, is_guarded):
    node = AgentSim(**config).running()
    node.receive(CheckpointsSeen(SAVED))
    node.desired_state(GATHERING, watermark=1, cause=Cause(kind=cause))
    seat = replace(node.worker_group.assignment, round=2, max_restarts=max_restarts)
    assert checkpoints.guarded_paths(node.agent, seat) == (["/out/last.pt"] if is_guarded else [])
    assert [checkpoints.has_gone_on(node.agent, count) for count in (0, 25, 50)] == [False, False, True]


def test_no_overwrite_covers_what_was_saved_after_a_step_in_a_round_that_gets_its_words():
    node = AgentSim().running()
    saved = (
        Checkpoint(path="/out/net.bin", round=1, mark=9, lacks_optimizer=True),
        Checkpoint(path="/out/torn.pt", round=1, mark=9, is_torn=True),
        Checkpoint(path="/out/init.pt", round=1),
    )
    node.receive(
        CheckpointsSeen(Checkpoints(saved=saved, resume_round=2, resume_path="/out/a.pt", resume_is_file=True))
    )
    seat = replace(node.worker_group.assignment, round=2, max_restarts=3)
    assert checkpoints.guarded_paths(node.agent, seat) == ["/out/net.bin", "/out/a.pt"]


def test_no_overwrite_outlasts_a_growth_that_comes_before_the_resume():
    node = AgentSim(max_nodes=2).running()
    node.receive(CheckpointsSeen(SAVED))
    node.desired_state(GATHERING, watermark=1, cause=Cause(kind="GROWTH"))
    seat = replace(node.worker_group.assignment, round=3, max_restarts=0)
    assert checkpoints.guarded_paths(node.agent, seat, owes_resume=True)


def test_a_step_does_not_end_the_save_of_a_thread():
    watch = began(is_async=True)
    watch.add(News(kind="end", mark=6, call="c"), 0.0)
    watch.inspected(watch.current, 0.0, is_unfinished=False)
    assert saves_at(watch, PAUSE_S - 0.1, mark=9)
    assert not watch.delays_step(PAUSE_S - 0.1)
    assert not saves_at(watch, PAUSE_S, mark=9)


def test_no_overwrite_stops_the_workers_at_once():
    node = AgentSim().running()
    assert only(node.receive(OverwriteRefused(round_uid="r1", local_rank=0, path="/out/last.pt")), Stop).save_s == 0
    (failure,) = node.worker_group.failures
    assert (failure.kind, failure.exit_code) == (OVERWRITE, 92)
    assert "/out/last.pt" in failure.text
    assert "--resume-args" in failure.text


@pytest.mark.parametrize(
    ("fault", "texts", "last_kind"),
    [
        (LoadFault.TORN, "aaa", NO_PROGRESS),
        (LoadFault.REFUSED, "baaa", NO_PROGRESS),
        (LoadFault.REFUSED, "aaba", ""),
        (LoadFault.MAY_PASS, "aaaa", ""),
    ],
)
def test_failed_resume_ends_the_job_after_three_equal_failures(fault, texts, last_kind):
    node, kinds = AgentSim(slots=1, no_progress_restarts=3), []
    for number, text in enumerate(texts, 1):
        node.running(number)
        node.now += 10
        node.receive(Alerted(RESUME_FAILED, text))
        end = WorkerEnded(round_uid=f"r{number}", local_rank=0, exit_code=1, signal=0, at=node.now, load_fault=fault)
        node.receive(end)
        kinds.append(node.worker_group.failures[0].kind)
        node.gone()
        node.desired_state(GATHERING, watermark=number)
    assert kinds == [""] * (len(texts) - 1) + [last_kind]
