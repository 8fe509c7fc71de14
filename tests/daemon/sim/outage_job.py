"""A job through outages: the real cores of the daemon and the launchers, their real messages, and a model of a script.

Each round is checked against these invariants:

- Evidence: A rescue is set aside only if it does not fit, or after one error has ended two resumed rounds, a probe has
  trained, and that error has come again. It has never come without a resume.
- Saved steps stay: The furthest saved step is in use or set aside, and is in use when the job has failed.
"""

from dataclasses import dataclass, field

from rdzv.api.secondary import looks_like_victim
from rdzv.node.agent import facts, orders
from rdzv.node.agent import step as agents
from rdzv.node.agent.console import events
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.connection import convert
from rendezvousd.common.model import NO_RETRY, Outcome
from rendezvousd.common.verdicts import Resume
from rendezvousd.core import assignment, machine
from rendezvousd.core.events import NodeLost, NodeReported, TimePassed
from rendezvousd.core.identity.founding import found
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.core.status import history
from rendezvousd.core.status.explain import explain
from rendezvousd.rpc import replies
from rendezvousd.rpc.convert import read_report
from rendezvousd.rpc.spec import read_spec
from tests.support.slow import HUNT, SEED

TRAINING = "/out/.rescue/training"
SET_UP_S = 3.0
KILL = "kill"
SEGFAULT = "segfault"
SIGNALS = {KILL: 9, SEGFAULT: 11}
UNFIT = "unfit"
STALE = "OSError: Stale file handle"
SEEDS = range(SEED, SEED + (HUNT or 12))


def away(step, seconds, error=STALE):
    """Return an outage that begins when the training first reaches this step."""
    began = []

    def fault(round_):
        if round_.step == step and not began:
            began.append(round_.now)
        return error if began and round_.now < began[0] + seconds else None

    return fault


def once(step, error):
    return away(step, 0.1, error)


def any_of(*faults):
    return lambda round_: next(filter(None, (fault(round_) for fault in faults)), None)


@dataclass
class Round:
    """What the script sees of a round, and what has come of it."""

    nodes: list
    began_at: float
    first: int  # the step that it begins after
    has_resumed: bool
    is_probe: bool
    step: int = 0  # the last finished one
    now: float = 0.0
    error: str = ""
    culprit: str = ""  # the nodes that fail, with commas between them; empty: all do


@dataclass
class Node:
    name: str
    identity: object
    agent: object = None
    lines: list = field(default_factory=list)
    exit: object = None
    seen: events.NodeEventsSeen = field(default_factory=events.NodeEventsSeen)
    notified: list = field(default_factory=list)


class OutageJob:
    def __init__(self, names="a", nnodes=None, *, restarts=3, steps=1000, step_s=10.0, rescue=True, **config):
        self.steps = steps
        self.step_s = step_s
        self.rescue = rescue
        self.reports_steps = True
        self.is_stranded = False
        self.now = 1000.0
        self.job = None
        self.term = 0
        self.saved = self.aside = self.furthest = 0
        self.rounds = []
        self.activities = set()
        self.between_rounds = lambda: None
        least, most = nnodes or (len(names), len(names))
        self.options = {"min_nodes": least, "max_nodes": most, "max_restarts": restarts, "run_id": "run"}
        self.config = {"endpoints": "head", "watches_work": True, "rescue": rescue, **config}
        self.unfit = set()  # names of the nodes that fail their health command
        self.nodes = []
        for name in names:
            self.add(name)

    def add(self, name, **config):
        """Start a launcher. `name` is its uid, and by default also gives the names of the node and its machine."""
        names = {"node_name": name, "machine": f"gpu-{name}", "nproc_per_node": 1}
        names = {key: config.pop(key, default) for key, default in names.items()}
        node = Node(name, convert.identity(NodeOptions(**self.options, **names), name))
        self.nodes.append(node)
        settings = agents.Config(node_uid=name, **names, **self.config, **config)
        node.agent, first_orders = agents.begin(settings, self.now)
        self._execute(node, first_orders)

    def lose(self, name):
        self.nodes = [node for node in self.nodes if node.name != name]
        self.job = machine.step(self.job, NodeLost(uid=name, why="no heartbeat", silent_s=5.0), self.now)
        self._exchange()

    def pass_time(self, seconds):
        """Let the time pass without a step or a failure."""
        until = self.now + seconds
        self._exchange()
        while self.now < until:
            self._wait(until)
            self._exchange()

    @property
    def restarts(self):
        return self.job.watermark.restarts_used

    def starts(self):
        return ["probe" if round_.is_probe else round_.first for round_ in self.rounds]

    def run(self, fault):
        """Return whether the job succeeds. `fault` gets the round before each step, and returns an error or None."""
        while len(self.rounds) < 500:
            self._exchange()
            self.activities.add(history.activity(self.job))
            if self.job.ending is not None:
                return self._end()
            if self.job.running is None:
                self._wait()
            else:
                self._train(fault)
                self._exchange()
                self.between_rounds()
        raise AssertionError("the job never ends")

    def roster(self):
        """Wait for a round, and return its members by group rank."""
        self._exchange()
        while self.job.running is None:
            assert self.job.ending is None, self.job.ending.cause
            self._wait()
            self._exchange()
        return [seat.uid for seat in self.job.running.seats]

    def fail(self, name, error, steps):
        """Let the next round make some steps, and then the worker of this node fail. An empty name means all."""

        def fault(round_):
            round_.culprit = name
            return error if round_.step >= round_.first + steps else None

        self.roster()
        self._train(fault)
        self._exchange()

    def restart_daemon(self):
        """Replace the daemon with one that has no memory."""
        if self.job.ending is None:
            self.job = None
            self.term += 1
            for node in self.nodes:
                self._tell(node, facts.DaemonAway(text="refused"))

    def _end(self):
        verdict = self.nodes[0].agent.remembered.verdict
        if verdict.has_aside or verdict.resume is Resume.TAKE_BACK:
            self._take_back()
        was_unfit = any(round_.error == UNFIT for round_ in self.rounds)
        assert was_unfit or self.saved == self.furthest, "Saved steps stay"
        return self.job.ending.outcome is Outcome.SUCCEEDED

    def _wait(self, until=None):
        awake = (agents.wakes_at(node.agent) for node in self.nodes if node.exit is None)
        instants = [until, machine.wakes_at(self.job), *awake]
        self.now = max(self.now, min(at for at in instants if at is not None))
        self.job = machine.step(self.job, TimePassed(), self.now)
        for node in self.nodes:
            self._tell(node, facts.TimePassed())

    def _train(self, fault):
        members = [node for node in self.nodes if node.name in self.job.running.index]
        (is_probe,) = {node.agent.worker_group.is_probe for node in members}
        first = 0 if is_probe else self.saved
        round_ = Round(
            [seat.uid for seat in self.job.running.seats], self.now, first, self.rescue and first > 0, is_probe
        )
        round_.step = first
        round_.now = self.now + SET_UP_S
        self.rounds.append(round_)
        while round_.step < (1 if is_probe else self.steps) and not round_.error:
            round_.error = fault(round_) or ""
            if not round_.error:
                round_.step += 1
                round_.now += self.step_s
        if round_.step > first and self.reports_steps and self.job.failures.hosts.cases:
            for node in members:
                self._tell(node, facts.WorkersBegan(round_uid=self.job.running.uid, after_step=first, local_rank=0))
            self._exchange()
        self.now = round_.now
        self.job = machine.step(self.job, TimePassed(), self.now)
        if self.job.failures.hosts.cases:
            self._exchange()
        if not is_probe:
            self.saved = round_.step
            self.furthest = max(self.furthest, self.saved)
        assert max(self.saved, self.aside) == self.furthest, "Saved steps stay"
        for node in members:
            self._end_worker(node, round_)

    def _end_worker(self, node, round_):
        uid = node.agent.worker_group.round_uid

        def says(word, text=TRAINING):
            self._tell(node, facts.RescueNews(round_uid=uid, local_rank=0, word=facts.RescueWord(word), text=text))

        if self.rescue and not round_.is_probe:
            self._tell(node, facts.TrainingUsed(TRAINING, is_read_next=True))
            if round_.has_resumed:
                says("resumes")
            says("armed")
            says("disarmed")
        if round_.is_probe and not round_.error:
            says("probed")
        elif not round_.culprit or node.name in round_.culprit.split(","):
            if round_.error == UNFIT:
                says("unfit", "it has another shape")
            ended = facts.WorkerEnded(
                round_uid=uid,
                local_rank=0,
                at=self.now,
                step=self._last_step(),
                exit_code=int(round_.error not in ("", *SIGNALS)),
                signal=SIGNALS.get(round_.error, 0),
                text=round_.error,
                victim=looks_like_victim(round_.error),
                kind=NO_RETRY if round_.error == NO_RETRY else "",
            )
            self._tell(node, ended)

    def _last_step(self):
        if not self.rounds:
            return None
        round_ = self.rounds[-1]
        return round_.step if self.reports_steps and round_.step > round_.first else None

    def _tell(self, node, fact):
        node.agent, given = agents.step(node.agent, fact, self.now)
        node.seen, found = events.find(node.seen, node.agent, self.now)
        if node.agent.hosts.notifier_uid == node.name:
            node.notified += found
        self._execute(node, given)

    def _execute(self, node, given):  # noqa: C901  one case for each order
        for order in given:
            match order:
                case orders.OpenStore():
                    self._tell(node, facts.StoreOpened(offer_id=order.offer_id, port=4000))
                case orders.ReachMaster():
                    self._tell(node, facts.MasterReached(round_uid=order.round_uid))
                case orders.Spawn():
                    self._tell(node, facts.WorkersStarted(round_uid=order.assignment.round_uid))
                case orders.Stop():
                    step = self._last_step()
                    gone = facts.WorkersGone(
                        round_uid=order.round_uid, step=step, reached=step, is_stranded=self.is_stranded
                    )
                    self._tell(node, gone)
                case orders.DropRescue():
                    self._check_evidence()
                    self.aside = max(self.aside, self.saved)
                    self.saved = 0
                case orders.TakeBackRescue():
                    self._take_back()
                case orders.RunHealthCommand():
                    failure = "no fan" if node.name in self.unfit else ""
                    self._tell(node, facts.CommandChecked(number=order.number, failure=failure))
                case orders.Exit():
                    node.exit = order
                    node.notified += filter(None, [events.of_exit(node.agent, order)])
                case orders.LogLine():
                    node.lines.append(order)

    def _take_back(self):
        self.saved = max(self.saved, self.aside)

    def _check_evidence(self):
        *earlier, last = [round_ for round_ in self.rounds if round_.error != KILL]
        if last.error == UNFIT:
            return
        assert not any(round_.error == last.error and not round_.has_resumed for round_ in earlier), "Evidence"
        steps = [(round_.is_probe, round_.error) for round_ in earlier[-3:]]
        assert steps == [(False, last.error), (False, last.error), (True, "")], "Evidence"

    def _exchange(self):
        """Deliver reports and desired states until the job is at rest."""
        while True:
            before = self.job, [node.agent for node in self.nodes]
            for node in self.nodes:
                self._report(node)
            for node in self.nodes:
                self._tell(node, facts.DesiredStateReceived(desired_state=self._desired_state(node)))
            if before == (self.job, [node.agent for node in self.nodes]):
                return

    def _report(self, node):
        message = convert.node_state(node.identity, agents.report(node.agent), address=node.name, age_ms=lambda _: 0)
        report = read_report(message, read_spec(node.identity.spec, Timing(), Limits()), Limits())
        job = self.job or found("run", report, uid="job", seed=str(self.term), now=self.now)
        self.job = machine.step(job, NodeReported(report), self.now)

    def _desired_state(self, node):
        job = self.job
        message = replies.status_pb(assignment.desired_state(job, node.name, self.now), job.spec.max_restarts, "")
        message.term = message.daemon_id = str(self.term)
        message.job_uid = job.uid
        message.lease_ms = 5000
        message.explain = explain(job, self.now)
        message.active_round_uid = assignment.active_round_uid(job)
        message.watermark.CopyFrom(replies.watermark_pb(job.watermark, job.uid))
        if (cause := replies.last_cause_pb(job)) is not None:
            message.break_cause.CopyFrom(cause)
        replies.add_work(message, job)
        replies.add_verdict(message, job)
        replies.add_hosts(message, job, self.now)
        replies.add_alerts(message, job)
        return convert.desired_state(message, self.now)
