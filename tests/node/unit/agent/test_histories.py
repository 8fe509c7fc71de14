"""What must hold of a node in any order of facts, with any time between them.

The state machine below plays the world around the agent. It runs orders late, or not at all, and its daemon assigns,
breaks, ends, forgets and repeats at random.
"""

from __future__ import annotations

import signal

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from msgspec.structs import replace

from rdzv.node.agent.facts import (
    DaemonAway,
    DesiredStateReceived,
    DrainRequested,
    Fact,
    LeaveRequested,
    LinkClosed,
    LoopChanged,
    MasterReached,
    MasterUnreachable,
    Signalled,
    SpawnFailed,
    StopPromised,
    StoreFailed,
    StoreLost,
    StoreOpened,
    TimePassed,
    WorkerEnded,
    WorkersGone,
    WorkersStarted,
    WorkersStopped,
)
from rdzv.node.agent.model import AgreedStop, Assignment, DesiredState, Ended, LoopPhase, Removed, Status, Waiting
from rdzv.node.agent.orders import (
    CollectEvidence,
    Dismiss,
    DropStore,
    Exit,
    LeaveRound,
    OpenGate,
    OpenStore,
    Order,
    PrepareStop,
    ReachMaster,
    SendReport,
    Spawn,
    Stop,
    StopAt,
)
from rdzv.node.agent.step import Config, begin, report, step, wakes_at
from rendezvousd.common.model import JobWatermark, Outcome, WaitReason, WorkerGroupPhase
from tests.support.slow import HUNT

pytestmark = pytest.mark.smoke

SLOTS = 2
SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT)


class AgentHistory(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        # the daemon
        self.term, self.revision, self.round, self.valid = 1, 0, 0, ""
        self.desired_states: list[DesiredState] = []
        # the node's world
        self.opening: set[str] = set()
        self.stores: set[str] = set()
        self.minted: set[str] = set()
        self.used_offers: set[str] = set()
        self.reaching: set[str] = set()
        self.spawned: list[str] = []
        self.alive: dict[str, set[int]] = {}  # round → local ranks
        self.stopping: set[str] = set()
        self.failed: set[str] = set()  # rounds with a failure that no stop caused
        self.exit: Exit | None = None
        self.asked = ""  # the round whose workers wait behind a gate
        self.agreed_stop: AgreedStop | None = None  # in the next desired states
        self.loops: dict[int, LoopPhase] = {}  # of live workers that may go on, by local rank
        self.leaving_round: dict[str, float] = {}  # round → since when its workers are asked to leave it
        self.sigterms = 0

    @initialize(in_process=st.booleans(), drains=st.frozensets(st.sampled_from(SIGNALS)), trains=st.booleans())
    def begins(self, in_process: bool, drains: frozenset[int], trains: bool) -> None:
        config = Config(node_uid="n", endpoints="head", in_process=in_process, drain_signals=drains)
        self.agent, orders = begin(config, self.now)
        self.last_report = report(self.agent)
        self.run_orders(orders)
        if trains:  # few random histories get this far
            self.store_opens(well=True)
            self.deals(mine=True, group_rank=0)
            self.start_is_over(well=True)
            for rank in self.loops:
                self.move(rank, LoopPhase.IN)

    # ------------------------------------------------------------------------------------------------ the world

    def receive(self, fact: Fact) -> None:
        before = self.agent
        self.agent, orders = step(before, fact, self.now)
        if before.exited:
            assert orders == []
        self.run_orders(orders)
        for rank in (rank for order in orders if isinstance(order, Spawn) for rank in order.survivors):
            self.move(rank, LoopPhase.IN)

    def move(self, rank: int, phase: LoopPhase) -> None:
        self.loops[rank] = phase
        self.receive(LoopChanged(round_uid=self.spawned[-1], local_rank=rank, phase=phase))

    def in_phase(self, phase: LoopPhase) -> set[int]:
        return {rank for rank, it in self.loops.items() if it is phase}

    def of_survivors(self, order: Order) -> None:
        waiting, inside = self.in_phase(LoopPhase.OUT), self.in_phase(LoopPhase.IN)
        match order:
            case Spawn():
                assert order.survivors == waiting, "each rank has one process"
                if self.agent.config.in_process:
                    self.loops = dict.fromkeys(range(SLOTS), LoopPhase.STARTS)
            case LeaveRound():
                assert order.local_ranks <= inside
                self.leaving_round.setdefault(self.spawned[-1], self.now)
            case Dismiss():
                self.loops = {}
            case Stop():
                assert (order.survivors, order.given_up) == (waiting, inside), "exactly those that wait are kept"
                if inside:
                    due_at = self.leaving_round[self.spawned[-1]] + self.agent.config.leave_round_s
                    assert self.now >= due_at or self.agent.skips_grace, "killed too early"
                    self.loops = {rank: it for rank, it in self.loops.items() if rank not in inside}
                self.leaving_round.pop(order.round_uid, None)
                self.loops = dict.fromkeys(waiting, LoopPhase.OUT)
            case Exit():
                assert (order.last_stop is not None) == bool(waiting), "no worker waits for ever"

    def run_orders(self, orders: list[Order]) -> None:
        for order in orders:
            assert self.exit is None, "an order after the exit"
            self.of_survivors(order)
            match order:
                case OpenStore() | DropStore():
                    self.of_stores(order)
                case ReachMaster(round_uid=uid):
                    self.reaching.add(uid)
                case Spawn(seat):
                    self.spawn(seat)
                case Stop(round_uid=uid):
                    assert uid in self.alive, "a stop of workers that were never started"
                    assert uid not in self.stopping
                    self.stopping.add(uid)
                case SendReport(report=last_report):
                    self.last_report = last_report
                case Exit():
                    assert not self.alive, "an exit over living workers"
                    self.exit = order
                case CollectEvidence() | PrepareStop() | StopAt() | OpenGate():
                    self.of_live_workers(order)

    def of_stores(self, order: OpenStore | DropStore) -> None:
        if isinstance(order, OpenStore):
            assert order.offer_id not in self.minted
            self.minted.add(order.offer_id)
            self.opening.add(order.offer_id)
        else:
            self.stores.discard(order.offer_id)
            self.opening.discard(order.offer_id)

    def of_live_workers(self, order: CollectEvidence | PrepareStop | StopAt | OpenGate) -> None:
        if isinstance(order, CollectEvidence):
            assert order.round_uid == self.valid, "a check of a round that is over"
            assert order.round_uid not in self.stopping
            return
        if isinstance(order, PrepareStop):
            assert order.round_uid in self.alive, "a question to workers that do not run"
            self.asked = order.round_uid
            return
        if isinstance(order, StopAt) and not self.alive.get(order.round_uid):
            return  # workers that have ended need no promise
        assert order.round_uid == self.asked, "they have promised nothing"
        if isinstance(order, OpenGate):
            self.asked = ""

    def spawn(self, seat: Assignment) -> None:
        assert seat.round_uid == self.agent.desired_state.active_round_uid  # type: ignore[union-attr]
        assert seat.round_uid not in self.spawned, "started twice"
        assert not self.alive, "started beside another round"
        assert self.agent.leaving is None
        self.spawned.append(seat.round_uid)
        self.alive[seat.round_uid] = set(range(seat.slots))

    # ------------------------------------------------------------------------------------------------ the daemon

    def desired_state(self, status: Status) -> None:
        self.revision += 1
        uid = f"r{self.round}" if self.round else ""
        watermark = JobWatermark(job_uid="j", round=self.round, round_uid=uid, restarts_used=self.round // 2)
        desired_state = DesiredState(
            term=str(self.term),
            revision=self.revision,
            job_uid="j",
            active_round_uid=self.valid,
            watermark=watermark,
            status=status,
            lease_s=5,
            hang_check=self.revision % 3,
            agreed_stop=self.agreed_stop,
        )
        self.desired_states.append(desired_state)
        self.receive(DesiredStateReceived(desired_state=desired_state))

    @rule(mine=st.booleans(), group_rank=st.integers(0, 1))
    def deals(self, mine: bool, group_rank: int) -> None:
        offer = self.last_report.offer
        if offer is None or offer.after != (f"r{self.round}" if self.round else ""):
            return  # only nodes with a valid offer get a seat
        assert offer.offer_id not in self.used_offers, "an offer that was used before"
        self.used_offers.add(offer.offer_id)
        self.round += 1
        self.valid = f"r{self.round}"
        self.desired_state(
            Assignment(
                round=self.round,
                round_uid=self.valid,
                group_rank=0 if mine else group_rank,
                group_size=2,
                first_rank=0,
                slots=SLOTS,
                world_size=4,
                role_first_rank=0,
                role_world_size=4,
                restart_count=0,
                max_restarts=3,
                master_addr="h",
                master_port=1,
                master_offer_id=offer.offer_id if mine else "another's",
            )
        )

    @rule()
    def deals_to_others(self) -> None:
        if self.valid == "":
            self.round += 1
            self.valid = f"r{self.round}"
            if self.last_report.offer is not None:
                self.used_offers.add(self.last_report.offer.offer_id)  # it may have been used, so it counts as used
            self.desired_state(Waiting(reason=WaitReason.SPARE))

    @rule()
    def breaks(self) -> None:
        self.valid = ""
        self.desired_state(Waiting(reason=WaitReason.GATHERING))

    @rule()
    def starts_again(self) -> None:
        self.term += 1
        self.revision = 0
        self.receive(DaemonAway(text="gone"))

    @precondition(lambda self: self.desired_states)
    @rule(data=st.data())
    def repeats_itself(self, data: st.DataObject) -> None:
        desired_state = data.draw(st.sampled_from(self.desired_states[-5:]))
        if desired_state.term == str(self.term):
            self.receive(DesiredStateReceived(desired_state=desired_state))

    @rule(outcome=st.sampled_from(Outcome), may_exit=st.booleans())
    def ends(self, outcome: Outcome, may_exit: bool) -> None:
        self.valid = ""
        self.desired_state(Ended(outcome=outcome, exit_code=outcome is not Outcome.SUCCEEDED, may_exit=may_exit))

    @rule()
    def removes(self) -> None:
        self.valid = ""
        self.desired_state(Removed(by="operator", reason="", exit_code=1))

    # ------------------------------------------------------------------------------------------------ the node

    @precondition(lambda self: self.opening)
    @rule(well=st.sampled_from([True, True, True, False]))
    def store_opens(self, well: bool) -> None:
        offer_id = min(self.opening)
        self.opening.discard(offer_id)
        if well:
            self.stores.add(offer_id)
            self.receive(StoreOpened(offer_id=offer_id, port=1))
        else:
            self.receive(StoreFailed(offer_id=offer_id, text="no port"))

    @rule()
    def stores_die(self) -> None:
        self.stores.clear()
        self.receive(StoreLost(offer_id="", text="killed"))

    @precondition(lambda self: self.reaching)
    @rule(well=st.booleans())
    def master_answers(self, well: bool) -> None:
        uid = self.reaching.pop()
        self.receive(MasterReached(round_uid=uid) if well else MasterUnreachable(round_uid=uid, text="timeout"))

    @precondition(lambda self: self.spawned)
    @rule(well=st.sampled_from([True, True, False]))
    def start_is_over(self, well: bool) -> None:
        uid = self.spawned[-1]
        if well:
            self.receive(WorkersStarted(round_uid=uid))
        elif uid in self.alive and uid not in self.stopping | self.leaving_round.keys():
            self.failed.add(uid)
            self.receive(SpawnFailed(round_uid=uid, local_rank=0, text="exec"))

    @rule(call=st.integers(0, 3))
    def wants_an_agreed_stop(self, call: int) -> None:
        self.agreed_stop = AgreedStop(call=call)

    @rule(well=st.booleans())
    def workers_promise(self, well: bool) -> None:
        if self.asked:
            self.receive(StopPromised(round_uid=self.asked, call=well, refusal="" if well else "rank 0 never asked"))

    @rule(grace_s=st.sampled_from([1.0, 60.0]))
    def receives_a_request_to_drain(self, grace_s: float) -> None:
        self.receive(DrainRequested(reason="got SIGUSR1", grace_s=grace_s))

    @precondition(lambda self: any(self.alive.values()))
    @rule(code=st.integers(0, 1), late=st.floats(0, 1), stopped=st.booleans())
    def worker_ends(self, code: int, late: float, stopped: bool) -> None:
        uid, ranks = next((uid, ranks) for uid, ranks in self.alive.items() if ranks)
        rank = ranks.pop()
        if self.loops.pop(rank, None) is not None:
            self.receive(LinkClosed(local_rank=rank))
        if code and uid not in self.stopping | self.leaving_round.keys():
            self.failed.add(uid)
        self.receive(
            WorkerEnded(
                round_uid=uid,
                local_rank=rank,
                exit_code=code,
                signal=0,
                at=max(0.0, self.now - late),
                stopped=stopped,
            )
        )

    @precondition(lambda self: self.stopping)
    @rule()
    def all_are_gone(self) -> None:
        uid = self.stopping.pop()
        del self.alive[uid]
        self.receive(WorkersGone(round_uid=uid))

    @precondition(lambda self: self.alive.keys() - self.stopping and not self.agent.config.in_process)
    @rule()
    def workers_are_stopped_without_an_order(self) -> None:
        (uid,) = self.alive.keys() - self.stopping
        del self.alive[uid]
        self.receive(WorkersStopped(round_uid=uid))

    @rule(seconds=st.sampled_from([0.1, 1, 6, 100, 700]))
    def time_passes(self, seconds: float) -> None:
        until = self.now + seconds
        while (wakes := wakes_at(self.agent)) is not None and wakes <= until and self.exit is None:
            self.now = max(self.now, wakes)
            self.receive(TimePassed())
            after = wakes_at(self.agent)
            assert after is None or after > self.now or self.exit is not None, "a timer that never stops firing"
        self.now = until

    @rule()
    def daemon_is_away(self) -> None:
        self.receive(DaemonAway(text="refused"))

    @precondition(lambda self: self.in_phase(LoopPhase.STARTS))
    @rule()
    def worker_reaches_its_loop(self) -> None:
        self.move(min(self.in_phase(LoopPhase.STARTS)), LoopPhase.IN)

    @precondition(lambda self: self.in_phase(LoopPhase.IN))
    @rule(phase=st.sampled_from([LoopPhase.OUT, LoopPhase.OUT, LoopPhase.DONE, LoopPhase.LEFT]))
    def worker_leaves_its_round(self, phase: LoopPhase) -> None:
        self.move(min(self.in_phase(LoopPhase.IN)), phase)

    @precondition(lambda self: self.exit is None)
    @rule(number=st.sampled_from(SIGNALS))
    def receives_a_signal(self, number: int) -> None:
        before, stopping = self.agent, set(self.stopping)
        self.sigterms += number == signal.SIGTERM
        self.receive(Signalled(signal=number))
        if number == signal.SIGTERM and self.sigterms > 1:
            assert self.agent.leaving is not None, "a second SIGTERM does not wait"
        elif number != signal.SIGINT and before.drain is not None:
            after = (self.agent.leaving, self.agent.skips_grace, self.stopping)
            assert after == (before.leaving, before.skips_grace, stopping), "a save is interrupted"

    @precondition(lambda self: self.now > 50)
    @rule()
    def receives_a_request_to_leave(self) -> None:
        self.receive(LeaveRequested(signal=15, reason="SIGTERM"))

    # ------------------------------------------------------------------------------------------------ always

    @invariant()
    def the_report_has_the_actual_state(self) -> None:
        if self.exit is None:
            assert replace(self.last_report) == report(self.agent)

    @invariant()
    def no_offer_over_living_processes_nor_without_a_store(self) -> None:
        offer = self.last_report.offer
        if offer is not None and not self.agent.exited:
            assert not self.alive
            assert offer.offer_id in self.stores
            assert offer.offer_id not in self.used_offers

    @invariant()
    def only_valid_workers_live_on(self) -> None:
        desired_state = self.agent.desired_state
        for uid in self.alive:
            may_leave = uid in self.leaving_round and self.now < self.leaving_round[uid] + 10
            assert (
                may_leave
                or uid in self.stopping
                or (desired_state is not None and desired_state.active_round_uid == uid)
            )

    @invariant()
    def the_dead_are_not_counted_as_alive_nor_the_living_as_dead(self) -> None:
        worker_group = self.last_report.worker_group
        if worker_group is not None:
            assert (worker_group.alive > 0) == (worker_group.round_uid in self.alive)
            assert worker_group.alive <= SLOTS

    @invariant()
    def a_failure_is_reported_until_the_next_round(self) -> None:
        worker_group = self.last_report.worker_group
        if worker_group is not None and worker_group.round_uid in self.failed:
            assert worker_group.phase is WorkerGroupPhase.FAILED
            assert worker_group.failures

    @invariant()
    def few_stores_are_open(self) -> None:
        assert len(self.stores | self.opening) <= 2, "at most one store that serves a round, and one on offer"

    @invariant()
    def a_free_node_always_has_something_to_wait_for(self) -> None:
        """Check that the node is not stuck: it has an offer, a store that is being opened or a timer, or waits for the
        daemon."""
        agent = self.agent
        if agent.exited or agent.desired_state is None or not agent.no_processes:
            return
        waits = agent.offer is not None or wakes_at(agent) is not None
        has_saved = agent.is_current and agent.worker_group.phase is WorkerGroupPhase.DRAINED  # others still may
        assert waits or agent.succeeded or has_saved or self.reaching


AgentHistory.TestCase.settings = settings(max_examples=HUNT or 80, stateful_step_count=40, deadline=None)
TestAnyHistory = AgentHistory.TestCase
