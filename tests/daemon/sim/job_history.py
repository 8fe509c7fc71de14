"""Random histories of one job, as a state machine of Hypothesis."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from rendezvousd.common.model import Grow, OnDaemonLoss, WorkerGroupPhase
from rendezvousd.core.membership.node import Drain, Failure
from tests.support.fake_node import LIVE
from tests.support.job_sim import FakeNode, JobSim

NODES_MAX = 7  # more launchers at a time find no further errors
WHO = st.integers(0, NODES_MAX - 1)
LATE = st.sampled_from([False, False, True])
SECONDS = st.sampled_from([0.0, 0.2, 1.0, 1.0, 3.0, 5.0, 10.0, 35.0, 70.0])
AGES = st.sampled_from([0.0, 0.0, 0.1, 2.0, 30.0])
# A job that can recover does so within this time: stop grace and lease, the time to offer, a pause, the last call or
# the growth limit, and the time in which unreachable workers may live.
HEALED_S = 35.0 + 30.0 + 60.0 + 30.0 + 30.0 + 10.0
T = TypeVar("T")


def pick(among: Sequence[T], index: int) -> T:
    return among[index % len(among)]


def any_node(like: Callable[[FakeNode], bool]) -> Callable[[Any], Any]:
    """Let a rule run only while there is a node like this."""
    return precondition(lambda self: bool(self.some(like)))


class JobHistory(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.sim = JobSim()

    @initialize(
        size=st.sampled_from(["1", "2", "1:2", "2:3", "3:4", "1:4"]),
        max_restarts=st.integers(0, 3),
        grow=st.sampled_from(Grow),
        short_rounds_max=st.sampled_from([3, 20]),
        join_s=st.sampled_from([20.0, 600.0]),
        nodes=st.integers(0, 4),
        loss=st.sampled_from(OnDaemonLoss),
    )
    def begin(
        self,
        size: str,
        max_restarts: int,
        grow: Grow,
        short_rounds_max: int,
        join_s: float,
        nodes: int,
        loss: OnDaemonLoss,
    ) -> None:
        wishes = {"max_restarts": max_restarts, "grow": grow, "short_rounds_max": short_rounds_max, "join_s": join_s}
        self.sim = JobSim(size, on_daemon_loss=loss, **wishes)  # type: ignore[arg-type]
        if nodes:
            for number, node in enumerate(self.sim.run(*"abcd"[:nodes])):
                node.calls = 1 if join_s > 20 else number  # all of them ask, or all but the first

    # ------------------------------------------------------------------------------------------- the nodes

    def nodes(self) -> list[FakeNode]:
        return [p for p in self.sim.nodes if not p.exited]

    def some(self, like: Callable[[FakeNode], bool]) -> list[FakeNode]:
        return [p for p in self.nodes() if like(p)]

    @precondition(lambda self: len(self.nodes()) < NODES_MAX)
    @rule(
        name=st.sampled_from("abcdef"),
        slots=st.integers(1, 3),
        token=st.sampled_from(["", "", "", "s1", "s2"]),
        age_s=st.sampled_from([0.0, 0.0, 100.0]),
        rank=st.none() | st.integers(0, 3),
        grace_s=st.sampled_from([1.0, 30.0]),
        calls=st.integers(0, 2),
    )
    def enters(
        self, name: str, slots: int, token: str, age_s: float, rank: int | None, grace_s: float, calls: int
    ) -> None:
        (node,) = self.sim.start(name, slots=slots, submission=token, age_s=age_s, node_rank=rank, stop_grace_s=grace_s)
        node.calls = calls

    @any_node(lambda p: not p.cut_off)
    @rule(who=WHO, late=LATE)
    def speaks(self, who: int, late: bool) -> None:
        node = pick(self.some(lambda p: not p.cut_off), who)
        node.outbox.append(node.state(self.sim.now))
        if not late:
            self.flush(node)

    def flush(self, node: FakeNode) -> None:
        while node.outbox and not node.refused:
            self.sim.deliver(node.outbox.pop(0))

    def listening(self) -> list[FakeNode]:
        """Return the nodes that can receive a message: they have reported, and are not cut off."""
        if self.sim.job_or_none is None:
            return []
        return self.some(lambda p: not p.cut_off and p.uid in self.sim.reported_at)

    @precondition(lambda self: bool(self.listening()))
    @rule(who=WHO, late=LATE)
    def is_told(self, who: int, late: bool) -> None:
        node = pick(self.listening(), who)
        node.inbox.append(self.sim.message(node))
        while node.inbox and not late and not node.exited:
            node.receive(node.inbox.pop(0))

    @any_node(lambda p: not p.cut_off)
    @rule(who=WHO, then_reports=st.booleans())
    def behaves(self, who: int, then_reports: bool) -> None:
        """Receive a message, change to the desired state, and usually report."""
        node = pick(self.some(lambda p: not p.cut_off), who)
        self.sim.act(node, reports=then_reports)

    @any_node(lambda p: p.worker_group is not None and p.worker_group.phase is WorkerGroupPhase.RUNNING)
    @rule(who=WHO, then_reports=st.booleans())
    def finishes(self, who: int, then_reports: bool) -> None:
        node = pick(
            self.some(lambda p: p.worker_group is not None and p.worker_group.phase is WorkerGroupPhase.RUNNING), who
        )
        node.finish()
        if then_reports:
            self.say_so(node)

    @any_node(lambda p: p.alive > 0)
    @rule(
        who=WHO,
        age_s=AGES,
        victim=st.booleans(),
        alive=st.integers(0, 1),
        signal=st.sampled_from([0, 9]),
        kind=st.sampled_from(["", "", "", "spawn"]),
        then_reports=st.booleans(),
    )
    def fails(
        self, who: int, age_s: float, victim: bool, alive: int, signal: int, kind: str, then_reports: bool
    ) -> None:
        node = pick(self.some(lambda p: p.alive > 0), who)
        if node.worker_group is None or node.worker_group.phase not in (*LIVE, WorkerGroupPhase.FAILED):
            return  # it is being stopped, so no exit of its workers is a failure
        rank = 10 * self.sim.nodes.index(node) + len(node.worker_group.failures)
        failure = Failure(rank=rank, age_s=age_s, likely_secondary=victim, signal=signal, exit_code=3, kind=kind)
        node.fail(self.sim.now, failure, alive=alive)
        if then_reports:
            self.say_so(node)

    def say_so(self, node: FakeNode) -> None:
        if not node.cut_off:
            node.outbox.append(node.state(self.sim.now))
            self.flush(node)

    @any_node(lambda p: p.alive > 0)
    @rule(who=WHO, state=st.sampled_from(["S", "S", "T", "t"]), moves_data=st.booleans(), then_reports=st.booleans())
    def hangs(self, who: int, state: str, moves_data: bool, then_reports: bool) -> None:
        node = pick(self.some(lambda p: p.alive > 0), who)
        node.suspects(process_state=state, moves_data=moves_data)
        if then_reports:
            self.say_so(node)

    @any_node(lambda p: bool(p.does))
    @rule(who=WHO)
    def goes_on(self, who: int) -> None:
        pick(self.some(lambda p: bool(p.does)), who).goes_on()

    @any_node(lambda p: p.worker_group is not None and p.worker_group.phase in LIVE)
    @rule(who=WHO)
    def loses_its_store(self, who: int) -> None:
        pick(self.some(lambda p: p.worker_group is not None and p.worker_group.phase in LIVE), who).store_dies()

    @any_node(lambda p: p.worker_group is not None and p.worker_group.phase is WorkerGroupPhase.STARTING)
    @rule(who=WHO)
    def cannot_reach_its_peers(self, who: int) -> None:
        pick(
            self.some(lambda p: p.worker_group is not None and p.worker_group.phase is WorkerGroupPhase.STARTING), who
        ).cannot_reach_master()

    @any_node(lambda p: not p.leaving_for_good)
    @rule(who=WHO, then_reports=st.booleans())
    def leaves(self, who: int, then_reports: bool) -> None:
        node = pick(self.some(lambda p: not p.leaving_for_good), who)
        node.leave("got SIGTERM")
        if then_reports:
            self.say_so(node)

    # --------------------------------------------------------------------------------------------- faults

    @any_node(lambda p: not p.cut_off)
    @rule(who=WHO, dies=st.booleans(), noticed=st.booleans())
    def is_cut_off(self, who: int, dies: bool, noticed: bool) -> None:
        node = pick(self.some(lambda p: not p.cut_off), who)
        node.cut_off = True
        if noticed:
            self.sim.break_stream(node)
        if dies:
            self.sim.die(node)

    @any_node(lambda p: not p.cut_off)
    @rule(who=WHO)
    def stream_breaks(self, who: int) -> None:
        self.sim.break_stream(pick(self.some(lambda p: not p.cut_off), who))

    @any_node(lambda p: p.cut_off)
    @rule(who=WHO, then_reports=st.booleans())
    def returns(self, who: int, then_reports: bool) -> None:
        node = pick(self.some(lambda p: p.cut_off), who)
        node.cut_off = False
        node.outbox.clear()  # messages on their way are lost with the stream
        node.inbox.clear()
        if then_reports:
            self.say_so(node)

    def silent(self) -> list[FakeNode]:
        job = self.sim.job_or_none
        return [p for p in self.sim.nodes if (p.cut_off or p.exited) and job is not None and p.uid in job.nodes]

    @precondition(lambda self: bool(self.silent()))
    @rule(who=WHO, silent_s=st.sampled_from([0.0, 1.0, 5.0]))
    def is_given_up(self, who: int, silent_s: float) -> None:
        self.sim.lose(pick(self.silent(), who), silent_s=silent_s)

    def quotable(self) -> list[FakeNode]:
        """Return the nodes whose old reports may be repeated: attended nodes, and removed ones."""
        job, spoken = self.sim.job_or_none, self.sim.checker.spoken
        if job is None:
            return []
        return [p for p in self.sim.nodes if p.uid in spoken and (p.uid in job.gone or p.uid in job.nodes)]

    @precondition(lambda self: bool(self.quotable()))
    @rule(who=WHO, which=WHO)
    def says_old_things_again(self, who: int, which: int) -> None:
        """Deliver a report twice, or after a newer one. The next report is current again."""
        node = pick(self.quotable(), who)
        gone = node.uid in self.sim.job.gone
        if node.cut_off and not gone:
            return
        self.sim.deliver(pick(self.sim.checker.spoken[node.uid], which))
        if not gone:
            self.say_so(node)

    @any_node(lambda p: True)
    @rule(who=WHO, sure=st.integers(0, 2), how=st.sampled_from(["removed", "drained", "asks itself"]))
    def is_removed(self, who: int, sure: int, how: str) -> None:
        node = pick(self.nodes(), who)
        if sure or self.sim.job_or_none is None:
            return
        if how == "removed":
            self.sim.remove(node)
        elif how == "drained":
            self.sim.drain(node, grace_s=10.0)
        else:
            node.drain = Drain("got SIGTERM", 60.0)
            self.say_so(node)

    @precondition(lambda self: self.sim.job_or_none is not None and self.sim.job.running is not None)
    @rule(grace_s=st.sampled_from([0.0, 10.0]))
    def operator_restarts(self, grace_s: float) -> None:
        self.sim.restart(grace_s=grace_s)

    @precondition(lambda self: self.sim.job_or_none is not None)
    @rule(sure=st.integers(0, 30), success=st.booleans())
    def operator_closes(self, sure: int, success: bool) -> None:
        if not sure:
            self.sim.close(success=success)

    # ------------------------------------------------------------------------------------------------ time

    @rule(seconds=SECONDS)
    def time_passes(self, seconds: float) -> None:
        self.sim.wait(seconds)
        self.forget()

    @precondition(lambda self: self.sim.job_or_none is not None)
    @rule()
    def time_comes(self) -> None:
        self.sim.wait_for_wake()
        self.forget()

    @rule(times=st.integers(1, 4))
    def all_behave(self, times: int) -> None:
        self.sim.exchange(times)

    @rule(seconds=SECONDS)
    def all_behave_for_a_while(self, seconds: float) -> None:
        self.sim.exchange(3)
        self.sim.wait(seconds)
        self.forget()
        self.sim.exchange(3)

    def forget(self) -> None:
        """Drop an ended job in time, as the engine does. Its remaining nodes exit."""
        job = self.sim.job_or_none
        if job is None or job.ending is None or self.sim.now < job.ending.at + job.spec.timing.ended_job_ttl_s:
            return
        for node in self.nodes():
            if node.uid in self.sim.checker.spoken:
                node.refuse()
        self.sim.forget()

    def may_take_part(self, node: FakeNode) -> bool:
        """Return whether the node stays, and does not belong to another submission."""
        job = self.sim.job_or_none
        waits = job is not None and job.identity.exclusive and node.submission not in ("", job.identity.exclusive)
        return not (waits or node.leaving_for_good or node.uid in self.sim.checker.barred)

    def fill_up(self) -> None:
        willing = sum(self.may_take_part(node) for node in self.nodes())
        self.sim.join(*"uvwxyz"[: max(0, self.sim.spec.min_nodes - willing)])

    def teardown(self) -> None:
        """Let the faults stop, with enough healthy nodes. The job must then run or have ended."""
        sim = self.sim
        if not sim.checker.content:
            return  # an error was found before
        for node in list(sim.nodes):
            if node.exited and sim.job_or_none is not None and node.uid in sim.job.nodes:
                sim.lose(node)
            node.cut_off = False
        end_at = sim.now + HEALED_S
        while sim.now < end_at and (sim.job_or_none is None or sim.job.gathering):
            self.fill_up()
            sim.exchange(3)
            sim.wait(1.0)
        note(f"peace: {sim.explanation}")
        assert sim.job.running is not None or sim.job.ending is not None, sim.explanation


LEARNER, ACTOR = {"role": "learner", "entry": "learn"}, {"role": "actor", "entry": "act"}
SERVER = {"service": "server"}


class LineupHistory(JobHistory):
    """The same for a job with a service, or with two roles that run different commands, or with both."""

    @initialize(
        size=st.sampled_from(["2", "2:3", "1:4"]),
        max_restarts=st.integers(0, 3),
        grow=st.sampled_from(Grow),
        servers=st.integers(0, 2),
        has_roles=st.booleans(),
        order=st.randoms(use_true_random=False),
    )
    def begin(self, size: str, max_restarts: int, grow: Grow, servers: int, has_roles: bool, order: Any) -> None:  # type: ignore[override]
        needs = {"server": servers} if servers else {}
        self.sim = JobSim(size, needs=needs, max_restarts=max_restarts, grow=grow)
        self.kinds = [*([LEARNER, ACTOR] if has_roles or not servers else [{}, {}]), *[SERVER] * servers]
        for name, kind in zip("abcd", order.sample(self.kinds, len(self.kinds)), strict=False):
            self.sim.join(name, **kind)[0].calls = 1
        self.sim.run()

    @precondition(lambda self: len(self.nodes()) < NODES_MAX)
    @rule(name=st.sampled_from("abcdef"), who=WHO, calls=st.integers(0, 2))
    def enters(self, name: str, who: int, calls: int) -> None:  # type: ignore[override]
        self.sim.start(name, **pick([*self.kinds, {"service": "other"}], who))[0].calls = calls

    def fill_up(self) -> None:
        left = [node.spec.role for node in self.nodes() if self.may_take_part(node)]
        for name, kind in zip("uvwxyz", self.kinds, strict=False):
            role = kind.get("service") or kind.get("role", "")
            if role in left:
                left.remove(role)
            else:
                self.sim.join(name, **kind)
