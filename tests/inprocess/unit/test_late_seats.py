"""The rule "Set up": workers that start while a round runs without their node."""

from __future__ import annotations

import os

import pytest
from msgspec.structs import replace

from rdzv.inprocess import before_loop
from rdzv.node.agent.facts import DesiredStateReceived, LoopChanged, Signalled, SpawnFailed, WorkerEnded, WorkersGone
from rdzv.node.agent.model import Cause, LoopPhase, Waiting
from rdzv.node.agent.orders import Exit, LogLine, Spawn, Stop
from rdzv.node.agent.step import report
from rdzv.node.cli.options import UsageError, parse
from rendezvousd.common.model import NO_RETRY, LateSeat, WaitReason
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = [pytest.mark.smoke, pytest.mark.forked(False)]  # a simulation, which needs no warm parent

UID = "set-up-1"


@pytest.fixture
def sim() -> AgentSim:
    """A node of two workers that set up. The first has reached its loop."""
    sim = AgentSim(in_process=True, late_seats=True, nproc_per_node=2, watches_work=True)
    assert none(sim.desired_state(GATHERING), Spawn)
    spawn = only(sim.desired_state(Waiting(reason=WaitReason.GROWING), valid="r1", watermark=1), Spawn)
    assert not spawn.assignment.is_seat
    sim.opened()
    arrives(sim, 0)
    assert late_seat(sim) == LateSeat()
    return sim


def arrives(sim: AgentSim, rank: int) -> None:
    sim.receive(LoopChanged(round_uid=UID, local_rank=rank, phase=LoopPhase.OUT, holds_state=False))


def late_seat(sim: AgentSim) -> LateSeat | None:
    return report(sim.agent).work.member.late_seat


def test_workers_that_have_set_up_go_on_in_the_round(sim: AgentSim) -> None:
    arrives(sim, 1)
    assert late_seat(sim) == LateSeat(is_ready=True)
    assert only(sim.seat(2), Spawn).survivors == {0, 1}
    assert late_seat(sim) is None


@pytest.mark.parametrize(("rank", "at_start"), [(0, False), (1, True)])
def test_only_a_new_worker_can_fail_at_its_start(sim: AgentSim, rank: int, at_start: bool) -> None:
    sim.agent = sim.agent.with_work(reached_step=(1, 50))
    sim.seat(2)
    assert only(sim.receive(WorkersGone(round_uid=UID)), Spawn).survivors == {0}
    sim.ended(rank, 1)
    assert [failure.at_start for failure in sim.worker_group.failures] == [at_start]


def test_a_seat_ends_the_set_up_first(sim: AgentSim) -> None:
    orders = sim.seat(2)
    assert (only(orders, Stop).survivors, none(orders, Spawn)) == ({0}, True)
    arrives(sim, 1)
    spawn = only(sim.receive(WorkersGone(round_uid=UID)), Spawn)
    assert (spawn.assignment.round, spawn.survivors) == (2, {0})


@pytest.mark.parametrize(
    ("fact", "code"),
    [
        (WorkerEnded(round_uid=UID, local_rank=1, exit_code=0, signal=9, at=0.0), 137),
        (SpawnFailed(round_uid=UID, local_rank=1, text="it hangs"), 1),
    ],
)
def test_a_failed_set_up_is_repeated_when_the_daemon_has_used_a_restart(sim: AgentSim, fact, code) -> None:
    only(sim.receive(fact), Stop)
    assert none(sim.receive(WorkersGone(round_uid=UID)), Spawn)
    assert (late_seat(sim).exit_code, late_seat(sim).restarts_used) == (code, 0)
    desired = sim.agent.desired_state
    desired = replace(desired, watermark=replace(desired.watermark, restarts_used=1))
    spawn = only(sim.receive(DesiredStateReceived(desired_state=desired)), Spawn)
    assert (spawn.assignment.restart_count, spawn.survivors, late_seat(sim)) == (1, {0}, LateSeat())


@pytest.mark.parametrize(
    "fact",
    [
        LoopChanged(round_uid=UID, local_rank=1, phase=LoopPhase.STARTS, text="reads RANK"),
        WorkerEnded(round_uid=UID, local_rank=1, exit_code=0, signal=0, at=0.0),
        WorkerEnded(round_uid=UID, local_rank=1, exit_code=42, signal=0, at=0.0, kind=NO_RETRY),
    ],
)
def test_a_script_that_needs_a_round_gets_a_line_and_no_further_set_up(sim: AgentSim, fact) -> None:
    orders = sim.receive(fact)
    assert "--late-seats has no effect" in only(orders, LogLine).text
    only(orders, Stop)
    assert none(sim.receive(WorkersGone(round_uid=UID)), Spawn)
    assert late_seat(sim) is None


def test_a_restart_by_an_operator_starts_the_set_up_again(sim: AgentSim) -> None:
    arrives(sim, 1)
    spare, cause = Waiting(reason=WaitReason.SPARE), Cause(kind="RESTART_REQUESTED")
    assert not only(sim.desired_state(spare, valid="r2", watermark=2, cause=cause), Stop).survivors
    assert not only(sim.receive(WorkersGone(round_uid=UID)), Spawn).survivors
    assert none(sim.desired_state(spare, valid="r2", watermark=2, cause=cause), Stop)


def test_a_node_that_leaves_stops_its_set_up() -> None:
    sim = AgentSim(in_process=True, late_seats=True)
    only(sim.desired_state(Waiting(reason=WaitReason.SPARE), valid="r1", watermark=1), Spawn)
    assert only(sim.receive(Signalled(signal=15)), Exit).last_stop is not None


@pytest.mark.parametrize(
    ("has_round", "module", "code", "need"),
    [
        (False, "__main__", "os.getenv('RANK', '0')", "reads RANK at train.py:1"),
        (True, "__main__", "dict(os.environ); os.environ['WORLD_SIZE']", "reads WORLD_SIZE at train.py:1"),
        (False, "torch.distributed.rendezvous", "os.environ.get('RANK')", "makes a process group at "),
        (True, "__main__", "os.environ.copy(); dict(os.environ); os.getenv('LOCAL_RANK')", ""),
        (False, "torch._logging", "os.getenv('RANK')", ""),
    ],
)
def test_a_question_for_the_rank_is_noticed(monkeypatch, has_round, module, code, need) -> None:
    for name in ("RENDEZVOUSD_ROUND_UID", "RANK", "WORLD_SIZE") * has_round:
        monkeypatch.setenv(name, "1")
    reports = []
    monkeypatch.setattr(before_loop, "_report", lambda _, text, waits: reports.append((text[: len(need)], waits)))
    before_loop.watch()
    try:
        exec(compile(code, "train.py", "exec"), {"__name__": module, "os": os})
    finally:
        before_loop.end()
    assert reports == [(need, not has_round)] * bool(need)


@pytest.mark.parametrize("line", [[], ["--recovery=inprocess", "--no-python"]])
def test_the_option_needs_a_script_that_recovers_inside_its_process(line: list[str]) -> None:
    with pytest.raises(UsageError, match="--late-seats"):
        parse(["--late-seats", *line, __file__], {})
