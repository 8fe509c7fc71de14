"""Whether the workers of a round stop together, and whether drained nodes leave."""

from __future__ import annotations

import signal
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.sim.world.machines import Process
from tests.sim.world.services import is_service
from tests.sim.world.training import Worker

if TYPE_CHECKING:
    from tests.sim.world.checker import HistoryChecker
    from tests.sim.world.round_record import ObservedRound

# The daemon's clock may be fast, it checks its timers ten times a second, and a commit takes time.
SLACK_S, COMMITS_S = 1.0, 2.0
SILENT_S = 3.0  # a node that is silent for longer may be lost
SIGNALLED = 128  # and the number of the signal: the exit code of a launcher that was stopped
GIVE_UP_S = 5.0  # after the grace, a node that has no answer of the daemon leaves
FOLD_S = 1.5  # from a request until it counts, with a commit of several transactions


@dataclass
class ObservedStop:
    """What is known of the calls of should_stop() in one round."""

    wanted_at: float | None = None  # a daemon sent it to a node
    reason: str = ""
    refused: bool = False  # some workers could not take part
    stopped: dict[Worker, int] = field(default_factory=dict)  # the call that returned True
    passed: dict[Worker, int] = field(default_factory=dict)  # the last one that returned False


class AgreedStops:
    def __init__(self, checker: HistoryChecker) -> None:
        self._checker = checker
        self._of: dict[str, ObservedStop] = {}  # by round
        self._drained: dict[str, dict[str, float]] = {}  # by node: the daemons that know of it, and since when
        self._ended: set[str] = set()  # jobs
        self.requested: set[str] = set()  # nodes that an operator or a scheduler wants to drain
        self._grace_ends: dict[str, float] = {}  # by node
        self.terminated: set[str] = set()  # nodes that got SIGTERM, which drains them during an agreed stop
        self._terminated_in_stop: set[str] = set()  # no daemon may be left to learn of their drain
        self._drained_by_sigterm: set[str] = set()

    def _stop(self, round_uid: str) -> ObservedStop:
        return self._of.setdefault(round_uid, ObservedStop())

    def drained(self, uid: str, daemon: Process) -> None:
        """A daemon has accepted the request to drain this node, by an operator or by the node itself."""
        scope = "" if self._checker.cluster.etcd is not None else daemon.name
        self._drained.setdefault(uid, {}).setdefault(scope, self._checker.world.now)
        self._begin_grace(uid)

    def _begin_grace(self, uid: str) -> None:
        self._grace_ends.setdefault(uid, self._checker.world.now + self._checker.job.plan.wide.grace_s)

    def is_past_grace(self, uid: str) -> bool:
        """Return whether this node was drained, and its time is over or nearly so."""
        return uid in self._grace_ends and self._checker.world.now > self._grace_ends[uid] - SLACK_S

    def was_drained(self, uids: set[str]) -> bool:
        """Return whether a daemon has accepted the request to drain one of these nodes."""
        return not uids.isdisjoint(self._drained)

    def warned(self, node: Any) -> None:
        """A launcher knows that its host is about to be taken away. Its workers must end in time, also if no daemon
        answers."""
        plan, world = self._checker.job.plan, self._checker.world
        self._begin_grace(node.uid)
        world.after(plan.wide.grace_s + GIVE_UP_S + plan.grace_s + SLACK_S, self._ended_in_time, node, node.process)

    def terminate(self, node: Any) -> None:
        """A launcher gets SIGTERM."""
        self.terminated.add(node.uid)
        if any(self._stop(it.round_uid).wanted_at is not None for it in node.living()):
            self._terminated_in_stop.add(node.uid)

    def _ended_in_time(self, node: Any, process: Process) -> None:
        if node.process is process and not process.dead and not process.pauses and node.living():
            self._checker.world.fail("Agreed stop", f"{node.living()[0]} lives, long after the grace of {node.uid}")

    def read(self, daemon: Process, report: Any) -> None:
        """A daemon has read a report."""
        if report.HasField("drain"):
            self.drained(report.node_uid, daemon)
        if report.drain.reason == "got SIGTERM":
            self._drained_by_sigterm.add(report.node_uid)
        if report.stop_promise.refusal or (report.HasField("drain") and report.work.rescue.state == pb.Rescue.HOLDS):
            self._stop(report.worker_group.assignment.round_uid).refused = True
        asked = self._stop(report.worker_group.assignment.round_uid).wanted_at is not None
        asked = asked or self._checker.job.plan.wide.rescue > 0  # with --rescue, SIGTERM begins a drain
        if report.HasField("drain") and asked and report.node_uid in self.terminated:
            self.requested.add(report.node_uid)

    def sent(self, daemon: Process, desired_state: Any) -> None:
        """A daemon sends a node its desired state."""
        if desired_state.WhichOneof("status") == "ended" and desired_state.job_uid not in self._ended:
            self._ended.add(desired_state.job_uid)
            self._job_ends(daemon, desired_state)
        stop = self._stop(desired_state.active_round_uid)
        if desired_state.HasField("agreed_stop") and stop.wanted_at is None:
            stop.wanted_at, stop.reason = self._checker.world.now, desired_state.agreed_stop.reason

    def called(self, worker: Worker, stops: bool) -> None:
        """A call of should_stop() has returned."""
        stop, call = self._stop(worker.round_uid), worker.caller.call
        if worker.node.pages.went_on:
            return  # it has waited for a daemon for too long
        (stop.stopped if stops else stop.passed)[worker] = call
        calls = set(stop.stopped.values())
        late = [str(it) for it, passed in stop.passed.items() if passed >= min(calls, default=passed + 1)]
        if len(calls) > 1:
            self._checker.world.fail("Agreed stop", f"{worker} stops at call {call}, others at {sorted(calls)}")
        elif late and not stop.refused:
            self._checker.world.fail("Agreed stop", f"{', '.join(late)} went on after call {calls}, others stopped")

    def broke(self, round_uid: str, cause: Any) -> None:
        """Check that a round breaks for an agreed stop only when its workers have ended, or had enough time."""
        stop, checker = self._stop(round_uid), self._checker
        if stop.wanted_at is None or stop.refused or cause.text != stop.reason:
            return
        if cause.kind == pb.RESTART_REQUESTED and any(
            it.what == "restart" and not it.number for it in checker.job.plan.faults
        ):
            return  # another restart, without a grace
        trainers = [node for node in checker.job.nodes.values() if not is_service(node.name)]
        living = [str(it) for node in trainers for it in node.living() if it.round_uid == round_uid]
        slack_s = SLACK_S + (COMMITS_S if checker.cluster.etcd is not None else 0.0)
        if living and checker.world.now < stop.wanted_at + checker.job.plan.wide.grace_s - slack_s:
            checker.world.fail("Agreed stop", f"{round_uid[:6]} breaks ({cause.text}) while {', '.join(living)} live")

    def seated(self, record: ObservedRound, uid: str) -> None:
        """Check that a node with a seat in this round was not drained before."""
        scope = "" if self._checker.cluster.etcd is not None else record.daemon.name
        at = self._drained.get(uid, {}).get(scope)
        if at is not None and at < record.sealed_at - FOLD_S and self._checker.cluster.calm_backend():
            self._checker.world.fail("Agreed stop", f"{uid} was drained, and has a seat in {record.uid[:6]}")

    def exited(self, node: Any, code: int, line: str) -> None:
        """Check the exit code of drained nodes."""
        if (
            code == DRAINED
            and node.uid not in self.requested | self._terminated_in_stop
            and not line.startswith(("job drained", "job interrupted"))
        ):
            self._checker.world.fail("Agreed stop", f"{node.uid} exits with {code}: {line}; and it was not drained")
        if code == DRAINED and node.options.rescue and node.uid in self._drained_by_sigterm:
            self._checker.world.fail("Agreed stop", f"{node.uid} was stopped by SIGTERM, and exits with {code}")
        if code > SIGNALLED and line.startswith("left the job: got SIGUSR1"):
            self._checker.world.fail("Agreed stop", f"{node.uid} was drained, and exits with {code}")

    def code_of_job(self, node: Any, code: int) -> int:
        """Return the job's exit code. A node that SIGTERM has drained has the code of that signal instead."""
        is_own = code == SIGNALLED + signal.SIGTERM and node.uid in self.terminated
        return DRAINED if is_own else code

    def _job_ends(self, daemon: Process, desired_state: Any) -> None:
        """Check that a job ends as drained only if all its nodes are, also those that are only cut off."""
        if desired_state.ended.outcome != pb.OUTCOME_DRAINED:
            return
        checker = self._checker
        nodes = {uid for uid, job_uid in checker.instances.of.items() if job_uid == desired_state.job_uid}
        now, words = checker.world.now, checker.words.get(daemon.name, {})
        there = {uid for uid, word in words.items() if word.over_at is None and now - word.at < SILENT_S}
        there |= {uid for uid in checker.instances.last_members(daemon) if checker.is_up(uid)}
        others = sorted(it for it in (nodes & there) - self.requested - checker.barred.keys() if not is_service(it))
        if others:
            self._checker.world.fail("Outcome", f"the job ends as drained, and {', '.join(others)} was not drained")
