"""What a node does about workers that make no progress (Hang)."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from rdzv.node.agent.diagnosis.hang_limits import (
    LEARNT_MIN_S,
    TICK_MAX_S,
    TICK_S,
    HangLimits,
    IdleTime,
    ProgressWatch,
    WorkerReading,
)
from rdzv.node.agent.facts import EvidenceCollected, HangSuspected, LoopChanged, WorkerEnded
from rdzv.node.agent.failures.no_progress import Steps
from rdzv.node.agent.model import WORKER_FAILED, WORKER_HUNG, Cause, LoopPhase
from rdzv.node.agent.orders import CollectEvidence, SendReport, Stop
from rdzv.node.agent.report import report
from rendezvousd.common.model import NO_PROGRESS, Hang, WorkerEvidence
from tests.node.unit.agent.agent_node import GATHERING, AgentSim

pytestmark = pytest.mark.smoke

EVIDENCE = (WorkerEvidence(rank=0, local_rank=0),)


def test_a_node_replies_once_to_each_check() -> None:
    sim = AgentSim().running()
    sim.receive(HangSuspected(round_uid="r1", suspected=True))
    assert any(isinstance(order, SendReport) and order.at_once for order in sim.last)
    check = CollectEvidence(round_uid="r1", check=1)
    assert check in sim.seat(1, hang_check=1)
    assert check not in sim.seat(1, hang_check=1), "the message was repeated"
    sim.receive(EvidenceCollected(round_uid="r1", check=1, workers=EVIDENCE))
    group = report(sim.agent).worker_group
    assert group is not None
    assert group.hang == Hang(suspected=True, check=1, workers=EVIDENCE)
    assert CollectEvidence(round_uid="r1", check=2) in sim.seat(1, hang_check=2)
    sim.receive(EvidenceCollected(round_uid="r0", check=3, workers=()))
    assert report(sim.agent).worker_group == group, "it is about another round"


def test_workers_that_hang_have_a_second_to_stop() -> None:
    """Their Python signal handlers do not run inside a collective."""
    for kind, grace_s in ((WORKER_HUNG, 1.0), ("OPERATOR", 30.0)):
        sim = AgentSim().running()
        orders = sim.desired_state(GATHERING, watermark=1, cause=Cause(kind=kind, text="why"))
        assert [order.grace_s for order in orders if isinstance(order, Stop)] == [grace_s]


def test_no_worker_keeps_its_process_if_an_operator_wants_a_restart() -> None:
    for kind, keep in (("RESTART_REQUESTED", False), ("OPERATOR", True)):
        sim = AgentSim(in_process=True).running()
        sim.receive(LoopChanged(round_uid="r1", local_rank=0, phase=LoopPhase.OUT))
        orders = sim.desired_state(GATHERING, watermark=1, cause=Cause(kind=kind, text="why"))
        assert [bool(order.survivors) for order in orders if isinstance(order, Stop)] == [keep]


def test_no_progress_rounds_in_a_row_without_a_greater_step_end_the_job() -> None:
    failed, lost = Cause(kind=WORKER_FAILED), Cause(kind="NODE_LOST")

    def ends(*rounds: tuple[int | None, Cause], limit: int = 3) -> int | None:
        """Return the number of the round that ends the job. Each reaches this step, and breaks for this cause."""
        steps, group = Steps(), AgentSim().running().agent.worker_group
        assert group is not None
        for number, (step, cause) in enumerate(rounds, 1):
            if cause is failed and steps.are_stuck(step, limit):
                return number
            steps = steps.after(replace(group, step=step), cause)
        return None

    assert ends(*[(5, failed)] * 9) == 4, "the first round made progress"
    assert ends((5, failed), (5, failed), (9, failed), (7, failed), (7, failed), (9, failed)) == 6
    assert ends(*[(step, failed) for step in range(9)]) is None
    assert ends(*[(None, failed)] * 9) is None, "no step is reported"
    assert ends(*[(5, failed)] * 9, limit=0) is None
    assert ends((5, failed), (5, lost), (5, failed), (5, lost), (5, failed), (5, failed)) == 6, "losses do not count"


@pytest.mark.parametrize(
    ("step", "victim", "kind"), [(5, False, NO_PROGRESS), (6, False, ""), (5, True, ""), (None, False, "")]
)
def test_no_progress_a_worker_that_fails_at_the_same_step_is_hopeless(
    step: int | None, victim: bool, kind: str
) -> None:
    """The failure of a victim is no reason to end the job."""
    sim = AgentSim()
    sim.agent = replace(sim.agent, config=replace(sim.agent.config, no_progress_restarts=1)).with_failures(
        steps=Steps(greatest=5)
    )
    sim.running()
    sim.receive(WorkerEnded(round_uid="r1", local_rank=0, exit_code=1, signal=0, at=sim.now, step=step, victim=victim))
    group = report(sim.agent).worker_group
    assert group is not None
    assert [failure.kind for failure in group.failures] == [kind]


# ------------------------------------------------------------------------------------------------ progress


class Clock:
    """Looks at one worker at each tick."""

    def __init__(self, **limits: object) -> None:
        self.watch = ProgressWatch(HangLimits(**limits))  # type: ignore[arg-type]
        self.now = 50.0
        self.changed = 1

    def look(self, **reading: object) -> IdleTime:
        return self.watch.update({0: WorkerReading(**{"changed": self.changed, **reading})}, self.now)[0]  # type: ignore[arg-type]

    def passes(self, seconds: float, **reading: object) -> IdleTime:
        """Let time pass without progress, and return the last look."""
        idle = self.look(**reading)
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            idle = self.look(**reading)
        return idle

    def steps(self, seconds: float, **reading: object) -> None:
        """Make progress after this time."""
        self.passes(seconds, **reading)
        self.changed += 1


def test_a_worker_without_progress_for_the_timeout_is_overdue() -> None:
    clock = Clock(steps_s=10.0)
    for _ in range(3):
        clock.steps(9.0)
    assert not clock.passes(9.5).is_overdue
    assert clock.passes(1.0).is_overdue
    clock.changed += 1
    assert not clock.look().is_overdue


def test_time_in_which_the_launcher_did_not_run_does_not_count() -> None:
    clock = Clock(steps_s=10.0)
    clock.look()
    clock.now += 3600.0
    assert clock.look().idle_s == TICK_MAX_S


@pytest.mark.parametrize(
    "reading",
    [
        pytest.param({"changed": 0}, id="it never reported"),
        pytest.param({"done": True}, id="it has finished"),
        pytest.param({"phase": "checkpoint"}, id="a phase without its own limit"),
        pytest.param({"phase": "checkpoint", "phase_limit_s": 9000.0}, id="a longer phase"),
    ],
)
def test_no_alarm_without_a_limit(reading: dict[str, object]) -> None:
    assert not Clock(steps_s=10.0).passes(3000, **reading).is_overdue


def test_a_phase_and_the_start_have_their_own_limits() -> None:
    assert Clock(steps_s=1000.0).passes(11, phase="x", phase_limit_s=10.0).is_overdue
    assert Clock(start_s=10.0).passes(11, changed=0).is_overdue
    assert not Clock(start_s=10.0).passes(11, phase="x", phase_limit_s=10.0).is_overdue, "without --hang-timeout"


def test_short_uninterruptible_sleeps_do_not_add_up() -> None:
    clock = Clock(sleep_s=10.0)
    for _ in range(3):
        assert not clock.passes(9, changed=0, sleeps=True).is_overdue
        clock.look(changed=0)
    assert clock.passes(11, done=True, sleeps=True).is_overdue, "whatever the worker has reported"


def test_learnt_limits_follow_the_longest_time_seen() -> None:
    clock = Clock(learns=True)
    clock.steps(1.0)
    assert clock.look().limit_s == LEARNT_MIN_S
    clock.steps(800.0)
    assert clock.look().limit_s >= 2400.0
    assert clock.look(phase="checkpoint").limit_s == 0.0, "this phase was never seen"
    clock.steps(700.0, phase="checkpoint")
    clock.look()
    assert clock.look(phase="checkpoint").limit_s >= 2100.0
    clock.watch.begin_round()
    assert clock.look().limit_s >= 2400.0, "it is kept for the next round"


def training_day(
    checkpoint_s: float, evaluation_s: float, *, declared: bool
) -> Iterator[tuple[float, dict[str, object]]]:
    """Yield how long each part of a day takes, and what the worker reports meanwhile."""
    for hour in range(24):
        for _ in range(10):
            yield 1.0, {}
        yield evaluation_s, {"phase": "evaluation"} if declared else {}
        if hour % 3 == 0:
            yield checkpoint_s, {"phase": "checkpoint"} if declared else {}


@settings(max_examples=20, deadline=None)
@given(st.floats(100, 290), st.floats(1, 290), st.booleans())
def test_no_alarm_in_simulated_days(checkpoint_s: float, evaluation_s: float, declared: bool) -> None:
    """Undeclared parts are at most a third of the least learnt limit."""
    clock = Clock(learns=True)
    for seconds, reading in training_day(checkpoint_s, evaluation_s, declared=declared):
        assert not clock.passes(seconds, **reading).is_overdue
        clock.changed += 1
