"""Deliberate bugs that the simulation must find.

Each changes the source of our functions, as in test_mutations.py, and names a seed that finds it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

from rdzv.node.agent.membership import drains as node_agreed_stop
from rdzv.node.agent.membership import lease_end, offers
from rdzv.node.agent.membership.state import Member
from rdzv.node.agent.report import report as node_report
from rdzv.node.agent.rescue import last_step as node_rescue
from rdzv.node.connection.driver import NodeDriver
from rdzv.node.connection.session import Session
from rdzv.node.launcher.launcher import Launcher
from rdzv.node.launcher.survivors import Survivors
from rendezvousd.backends import etcd
from rendezvousd.core.failures import ruling
from rendezvousd.core.identity import founding, instances
from rendezvousd.core.membership import (
    admit,
    all_lost,
    breaking,
    counts,
    lease_math,
    member_ends,
    node_loss,
    ranks,
    recover,
    seating,
    shape,
    waits,
)
from rendezvousd.core.rescue import rescue
from rendezvousd.core.scaling import drains
from rendezvousd.core.store.kv import Namespace
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.node_leases import Clock, NodeLease
from rendezvousd.leader.election import Election
from rendezvousd.rpc.durable import Durable
from rendezvousd.rpc.render import Renderer
from tests.sim.world import wide
from tests.sim.world.plan import Plan
from tests.support.mutations import Mutation, mutated

MARGIN = 40


@dataclass(frozen=True)
class Bug:
    changes: tuple[Mutation, ...]
    first: int  # a seed that finds it; when the code has changed, one near it may
    faults_of: int | None = None  # a seed whose rare plan the bug needs; `seeds` then vary only the timing

    @property
    def seeds(self) -> range:
        return range(self.first, self.first + MARGIN)

    def plan(self, seed: int) -> Plan:
        return wide.plan(seed) if self.faults_of is None else replace(wide.plan(self.faults_of), seed=seed)

    def planted(self) -> ExitStack:
        """Return a scope in which the code has this bug."""
        stack = ExitStack()
        for change in self.changes:
            stack.enter_context(mutated(*change))
        return stack


def _bug(first: int, function: Callable[..., Any], guard: str, instead: str, faults_of: int | None = None) -> Bug:
    return Bug(((function, guard, instead),), first, faults_of)


BUGS: dict[str, Bug] = {
    "the guard against news of an older round is dropped": _bug(
        15,
        member_ends.reports_on_seat,
        " and worker_group.round_uid == round_.uid",
        "",
        faults_of=963,
    ),
    "an offer counts whatever round it names as over": _bug(
        139, counts.offer_counts, " and node.offer.after == job.watermark.round_uid", ""
    ),
    "a spare is seated before a member": _bug(
        202,
        seating._chosen,
        "return [",
        "survivors = sorted(survivors, key=lambda n: n.arrival)[: max(0, size - len(candidates))]\n    return [",
    ),
    "a round's number is taken for its identity": _bug(
        0,
        Member.is_current.fget,  # type: ignore[attr-defined]
        "self.desired_state.active_round_uid == self.worker_group.round_uid",
        "self.desired_state.watermark.round == self.worker_group.assignment.round",
    ),
    "the loss of a node is charged": _bug(
        18,
        ruling._why,
        "not cause.kind.is_failure",
        "not cause.kind.is_failure and cause.kind is not CauseKind.NODE_LOST",
    ),
    "a pause of the daemon is taken for silence": _bug(
        146, Clock.now, "min(self._time() - self._ticked_at, CREDIT_MAX_S)", "self._time() - self._ticked_at"
    ),
    "a node that left because of a late answer counts as dead": _bug(
        23855, NodeLease.record_stream_ended, "not was_late", "True"
    ),
    "a dead joiner is sealed in": _bug(50, node_loss.stream_broke, "node is None or node.offer is None", "True"),
    "nodes receive a change before it is durable": _bug(
        0,
        Engine._commit,
        "before = None if job_entry is None else job_entry.job\n",
        "before = None if job_entry is None else job_entry.job\n"
        "    if job_entry is not None:\n"
        "        job_entry.job = job\n"
        "        self._delivery.send_to_all(job_entry)\n",
    ),
    "a round's number is used again after a restart": Bug(
        (
            (
                founding.found,
                "watermark = report.watermark if report.watermark.job_uid else JobWatermark(job_uid=uid)",
                "watermark = JobWatermark(job_uid=report.watermark.job_uid or uid)",
            ),
            (recover.merge_watermark, "if watermark.job_uid != mine.job_uid or (", "if True or ("),
        ),
        first=2,
    ),
    "ranks have a gap": _bug(
        1, ranks.assign_ranks, "first_rank += node.spec.slots", "first_rank += node.spec.slots + 1"
    ),
    "a waiting node finds no other daemon": _bug(0, Session._run_streams, "turn += 1", "turn += 0"),
    "a repeated report gets no reply": _bug(
        152,
        Engine._commit,
        "self._delivery.answer(job_entry, envelopes)\n        job_entry.wakes_at",
        "job_entry.wakes_at",
    ),
    "a daemon acts after losing its lease": _bug(
        78, Election._renew, "max(term.valid_until, sent_at + left_s)", "max(term.valid_until, sent_at + left_s + 3.0)"
    ),
    "a daemon answers without looking whether it leads": _bug(
        330, Renderer.desired_state, "self.engine.check_lead()", "pass"
    ),
    "a node offers itself while its workers live": _bug(0, offers._offerable, "not node.no_processes or ", ""),
    "a candidate whose lease has ended gives up": _bug(
        300946, Election._take, "if not lease_ended(refusal):", "if True:"
    ),
    # These need a daemon that a launcher hosts.
    "a member that is late is taken for the host of the last daemon": _bug(
        927, recover._returned_host, "seat > 0 and seat - 1 not in ranks", "True"
    ),
    "a host that returns does not get its rank": _bug(61, ranks.order, " and not host_returns", ""),
    "the loss of a host is charged": _bug(479, recover._lost_at, "return now - ", "return now - 0.0 * "),
    "a host that waits for the others is busy": _bug(66, NodeDriver._arm, "if self._exit.done():", "if False:"),
    # These need workers that survive a round.
    "a worker that has only reached its loop counts as one that waits": _bug(
        1013, Survivors._received, 'LoopPhase(body["is"])', 'LoopPhase("out" if body["is"] == "in" else body["is"])'
    ),
    "workers that wait are stopped with the others": _bug(
        1041, Launcher._stop_processes, "keep=order.survivors", "keep=frozenset()"
    ),
    "a worker goes on with the environment of its last round": _bug(
        1013, Survivors.begin_round, "if worker.env.get(name) != value", "if False"
    ),
    "a worker that waits outlives its lease": _bug(
        1599, lease_end.watchdog_ends_at, "not has_waiting_workers or ", "True or "
    ),
    # These need workers that call should_stop().
    "workers stop at the first promise": _bug(39, drains.advance, "call = max(", "call = min("),
    "workers have no time to save their state": _bug(
        3, drains.advance, "round_.trainers_in(round_.ends) >= len(round_.seats)", "round_.stop.call > 0"
    ),
    "a drained node that was lost returns": Bug(
        (
            (node_loss.lose, "if node.drain is not None:", "if False:"),
            (node_agreed_stop.adopt_drain, "if wanted is None:", "if True:"),
        ),
        first=767,
    ),
    "the loss of a drained node is charged": _bug(
        6059, node_loss._lose_drained, "if round_ is not None and node.uid in round_.index", "if False"
    ),
    "a job ends with its drained nodes although others may return": _bug(
        5431, drains._finish, "lost = any(", "lost = False and any("
    ),
    "a drained node waits for a daemon for too long": _bug(
        0,
        node_agreed_stop.given_up_at,
        "node.drain_until + SLACK_S",
        "node.drain_until + 100 * SLACK_S",
        faults_of=4707,
    ),
    # These need world/rescuers.py.
    "the survivor that is behind writes": _bug(2_000_392, rescue._preference, " it.step,", " -it.step,"),
    "each holder writes": _bug(2_000_042, node_rescue._wait, "plan.writer != agent.config.node_uid", "not plan.writer"),
    "holders do not wait for the next leader": _bug(
        2_000_084, node_rescue.due_at, "agent.config.join_timeout_s", "(60.0 if away is None else 0.0)"
    ),
    "a holder does not wait for the outcome": _bug(
        2_000_042, node_rescue.before_stop, "if it.writing is not None and plan", "if plan"
    ),
    "a worker lease ends during the rescue": _bug(
        2_003_941, node_rescue.keeps_lease, " and is_last and", " and False and"
    ),
    # These need world/shapes.py.
    "a round has any number of nodes": _bug(1_000_040, shape.seatable, "fit(job, able)", "able"),
    "segments mix racks": _bug(1_000_080, seating._trainers, "if job.spec.segment_size:", "if False:"),
    "a round forms without its services": _bug(5_000_000, seating._services, "in job.lineup.needs:", "in ():"),
    "an unfit node gets a seat": _bug(
        1_000_020, counts._derive, "if node.health is not None or node.unfit:", "if False:"
    ),
    "a node offers itself before its check has ended": _bug(
        1_000_085, node_report, "withholds_offer=agent.is_checking", "withholds_offer=False"
    ),
    "the root cause waits for no health check": _bug(
        1_000_405, member_ends.awaits_check, "node.health.is_checking", "False"
    ),
    # These need world/wide.py: other jobs, tokens and options, and its sequences.
    "a job whose nodes fell silent is kept for too short": _bug(
        217, all_lost.may_return, "job.spec.timing.recovery_max_s", "1.0"
    ),
    "a job whose nodes fell silent gives way to another submission at once": _bug(
        106, instances.in_the_way, "or all_lost.expected(job, now)", ""
    ),
    "a launcher of another submission joins a job that runs": _bug(
        69,
        instances.kept_apart,
        "return report.exclusive and bool(job.identity.exclusive) and report.submission != job.identity.exclusive",
        "return False",
    ),
    "a job gives way to a stale launcher at any time": _bug(
        118, recover.yields_to, "now < job.provisional_until_at", "job.provisional_until_at > 0"
    ),
    "a straggler stops a round that runs": _bug(
        17,
        recover.merge_watermark,
        "learning = job.running is None or now < job.spec.timing.recovery_max_s or is_sole_member(report)",
        "learning = True",
    ),
    "no round waits for workers that end with their lease": _bug(
        528, waits.wait_of, "elif job.unreachable_waits:", "elif False:"
    ),
    "a member of another round counts as one of the learned round": _bug(
        2, recover.add_report, "report.worker_group.round_uid != recovery.uid", "False"
    ),
    "the store answers before it is durable": _bug(
        33, Durable.settled, "while self._written < number:", "while False:"
    ),
    "the store repeats an addition that is tried again": _bug(
        110, Namespace.add, 'done = self._done(op_id, "add", key)', "done = None"
    ),
    "a record is written at once whatever its size": _bug(
        523,
        etcd._fits,
        "return len(parts) < OPERATIONS_MAX // 2 and sum(map(len, parts)) <= BYTES_MAX",
        "return True",
    ),
    "an option that a node does not give counts as given": _bug(
        5893, admit.disagreement, "for name in node.given:", "for name in job.timing.__struct_fields__:"
    ),
    "the pause of a node has no limit": _bug(38, lease_math.pause_s, "min(max(0, times), DOUBLINGS_MAX)", "times"),
    "a loss does not come before its consequences": _bug(782, breaking._order, ", cause.at)", ", -cause.at)"),
}
