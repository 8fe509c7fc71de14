"""With --rescue, SIGTERM saves the step before it ends the node (Save first)."""

from __future__ import annotations

import math
import signal

import pytest
from msgspec.structs import replace

from rdzv.node.agent.console import events
from rdzv.node.agent.facts import (
    DaemonAway,
    RescueNews,
    RescueWord,
    Signalled,
    StopMissed,
    StopPlanned,
    StopSaved,
    WorkerEnded,
)
from rdzv.node.agent.model import AgreedStop, Ended, JobWork
from rdzv.node.agent.orders import AskHolders, CheckStop, Exit, SignalWorkers, SpareWorkers, Stop
from rdzv.node.agent.rescue.stop_plan import STEP_S
from rdzv.node.agent.step import report, wakes_at
from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.common.hosts import Hosts
from rendezvousd.common.model import Outcome, RescueState, WorkerGroupPhase
from rendezvousd.core.membership.node import Drain
from tests.daemon.unit.core.rescue import rescuing_job as daemon
from tests.daemon.unit.core.stories import Unchecked
from tests.node.unit.agent.agent_node import AgentSim, none, only
from tests.node.unit.agent.rescuing_node import armed, says, wakes

pytestmark = pytest.mark.smoke

TERM = Signalled(signal=int(signal.SIGTERM))


@pytest.mark.parametrize(
    ("drain_signals", "code", "is_outcome"), [((), 143, False), ((signal.SIGTERM,), DRAINED, True)]
)
@pytest.mark.parametrize("is_first", [True, False])
def test_save_first_sigterm_drains_and_the_exit_code_stays(drain_signals, code, is_outcome, is_first):
    sim = armed(rescue=True, drain_signals=frozenset(drain_signals))
    if not is_first:
        sim.desired_state(sim.worker_group.assignment, valid="r1", watermark=1, agreed_stop=AgreedStop(call=0))
    assert only(sim.receive(TERM), SpareWorkers)
    assert report(sim.agent).drain
    assert none(sim.orders, Stop)
    sim.desired_state(Ended(outcome=Outcome.DRAINED, exit_code=DRAINED, cause=None, may_exit=True), watermark=1)
    end = only(sim.gone(), Exit)
    assert (end.code, end.is_outcome) == (code, is_outcome)


@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT])
def test_save_first_a_second_signal_ends_the_workers_at_once(second):
    sim = armed(rescue=True)
    sim.receive(TERM)
    assert only(sim.receive(Signalled(signal=int(second))), Stop).grace_s == 0
    assert only(sim.gone(), Exit).code == 128 + second


def test_save_first_only_if_there_may_be_a_step_to_save():
    without_option, without_daemon = armed(), AgentSim(rescue=True).running()
    without_daemon.receive(DaemonAway(text="gone"))
    for sim in (without_option, without_daemon):
        assert only(sim.receive(TERM), Stop)
    assert only(AgentSim(rescue=True).receive(TERM), Exit).code == 143


def test_save_first_workers_in_a_long_step_are_held_and_those_that_have_stopped_are_not():
    sim = armed(rescue=True)
    sim.receive(TERM)
    assert wakes_at(sim.agent) == sim.now + STEP_S
    assert only(wakes(sim), CheckStop)
    assert none(sim.orders, AskHolders, Stop)
    assert only(sim.receive(StopMissed("r1")), AskHolders)


def test_own_handler_gets_the_signal_after_the_save_and_its_exit_code_does_not_count():
    sim = armed(rescue=True)
    sim.receive(TERM)
    sim.receive(RescueNews(round_uid="r1", local_rank=0, word=RescueWord.DISARMED))
    sim.receive(RescueNews(round_uid="r1", local_rank=1, word=RescueWord.DISARMED))
    stop = only(sim.receive(StopSaved("r1")), Stop)
    assert (stop.signal, stop.grace_s, stop.given_up) == (signal.SIGTERM, sim.agent.config.stop_grace_s, frozenset())
    sim.receive(WorkerEnded(round_uid="r1", local_rank=0, exit_code=143, signal=0, at=sim.now))
    assert (sim.agent.worker_group.phase, sim.agent.worker_group.failures) == (WorkerGroupPhase.DRAINED, ())


def test_own_handler_has_its_time_before_workers_in_a_long_step_are_held():
    sim = armed(rescue=True)
    sim.receive(TERM)
    wakes(sim)
    assert only(sim.receive(StopMissed("r1", has_handlers=True)), SignalWorkers).signal == signal.SIGTERM
    assert wakes_at(sim.agent) == pytest.approx(sim.now + sim.agent.config.stop_grace_s)
    assert only(wakes(sim), CheckStop)
    assert only(sim.receive(StopMissed("r1", has_handlers=True)), AskHolders)


def test_save_first_the_daemon_names_a_writer_for_a_drained_node_that_holds():
    sim, a, b = daemon.armed("ab")
    sim.checker = Unchecked()
    a.drain = Drain("got SIGTERM", 300.0)
    daemon.reports(sim, a, RescueState.HOLDS, 8)
    daemon.reports(sim, b, RescueState.NONE)
    assert (sim.round.cause.text, daemon.writer(sim)) == ("node a is drained: got SIGTERM", a.uid)


@pytest.mark.parametrize("is_notifier", [True, False])
def test_notifier_alone_reports_the_end_of_a_preempted_job(is_notifier):
    sim = armed(rescue=True)
    sim.receive(TERM)
    sim.desired_state(Ended(outcome=Outcome.DRAINED, exit_code=DRAINED, cause=None, may_exit=True), watermark=1)
    end = only(sim.gone(), Exit)
    hosts = Hosts(notifier_uid=sim.agent.config.node_uid if is_notifier else "other", has_others=True)
    agent = replace(sim.agent, desired_state=replace(sim.agent.desired_state, work=JobWork(hosts=hosts)))
    wanted = events.HookEvent(events.END, (end.text,), exit_code=143) if is_notifier else None
    assert events.of_exit(agent, end) == wanted


@pytest.mark.parametrize(("drain_signals", "notice_s"), [((), 30), ((signal.SIGTERM,), math.inf)])
def test_the_plan_of_a_training_with_snapshots_decides_when_its_workers_are_held(drain_signals, notice_s):
    sim = armed(rescue=True, drain_signals=frozenset(drain_signals))
    says(sim, 0, "sharded")
    sim.receive(TERM)
    sim.receive(StopPlanned("r1", holds=False))
    assert (sim.agent.drain.notice_s, wakes_at(sim.agent) > sim.now + STEP_S) == (notice_s, True)
    assert only(sim.receive(StopPlanned("r1", holds=True)), CheckStop)
