"""The log of a node has each thing once. A real agent writes to a real console."""

import signal

import pytest
from msgspec.structs import replace

from rdzv.node.agent.console import waits
from rdzv.node.agent.facts import DaemonAway, Signalled
from rdzv.node.agent.model import AgreedStop, Cause, Waiting
from rdzv.node.agent.orders import LogLine
from rendezvousd.common.explanations import About
from rendezvousd.common.hosts import BREAKS, BadHost, Hosts
from rendezvousd.common.model import WaitReason
from rendezvousd.common.vitals import Alert
from tests.node.unit.agent.agent_node import AgentSim
from tests.node.unit.output.printed import read

FULL = "job 'j' has been running for {} and is full; it runs on {}; this node waits as a spare"
HOW_TO_END = "; to end that job: rdzvctl close --endpoint=head:29400 j"
STOPPING = "waiting for workers to stop on a"
RESTARTED = "the daemon was restarted: 1 of 2 nodes of round 1 came back, 9 s left for the others"
SUSPICION = "host b may be bad: it alone has broken 2 rounds"
ALERT = Alert("bad-node", f"{SUSPICION}; in the last one, rank 1 on b exited with code 1: OSError", 1)


class LoggedNode(AgentSim):
    def __init__(self, **config):
        super().__init__(node_name="b", machine="b", host_hint="start a daemon", run_id="j", **config)
        self.timed_lines = []

    def receive(self, fact):
        orders = super().receive(fact)
        self.timed_lines += [(order, self.now) for order in orders if isinstance(order, LogLine)]
        return orders

    def waits(self, seconds, reason, explain, *, about=None, cause=None, valid="", **work):
        usual = About.NO_ROOM if reason is WaitReason.SPARE else About.ROUTINE if explain == STOPPING else About.OTHER
        more = {"about": about or usual}
        if work:
            more["work"] = replace(self.agent.desired_state.work, **work)
        if cause:
            more |= {"cause": cause, "cause_at": len(explain)}
            explain += "; round 1 broke because rank 0 on a failed (not final yet)"
        for _ in range(seconds):
            self.desired_state(Waiting(reason=reason), explain=explain, valid=valid, watermark=1, **more)
            self.now += 1

    def lacks_daemon(self, seconds):
        for _ in range(seconds):
            self.receive(DaemonAway(text="refused"))
            self.now += 1

    def log(self):
        def story(console):
            for line, now in self.timed_lines:
                console.log(line, now)

        return [line.removeprefix("[node] ") for line in read(story)]


@pytest.fixture
def spare():
    node = LoggedNode()
    node.waits(40, WaitReason.SPARE, FULL.format("5 s", "a, c"))
    return node


def test_a_planned_spare_prints_one_line_through_the_faults_of_others(spare):
    spare.waits(20, WaitReason.GATHERING, STOPPING, alerts=(ALERT,), went_back="round 2 went back")
    spare.waits(40, WaitReason.SPARE, FULL.format("2 min", "a, d"))
    spare.lacks_daemon(20)
    spare.waits(9, WaitReason.RECOVERING, RESTARTED)
    spare.waits(40, WaitReason.SPARE, FULL.format("more than 9 s", "a, d"))
    assert spare.log() == ["waiting: " + FULL.format("5 s", "a, c") + HOW_TO_END]


def test_a_spare_prints_a_lasting_loss_of_the_daemon_without_advice_and_then_its_end(spare):
    spare.lacks_daemon(3 * int(waits.BYSTANDER_S))
    spare.waits(3, WaitReason.SPARE, FULL.format("4 min", "a, c"))
    _, lost, back = spare.log()
    assert lost.startswith("waiting for a daemon")
    assert back.endswith(f"waits as a spare{HOW_TO_END}")


@pytest.mark.parametrize(("seconds", "advice"), [(10, []), (20, ["  start a daemon"])])
def test_a_node_that_is_only_early_prints_no_advice(seconds, advice):
    node = LoggedNode()
    node.lacks_daemon(seconds)
    assert [line for line in node.log() if not line.startswith("waiting for a daemon")] == advice


def test_a_node_behind_another_submission_learns_how_to_end_that_job():
    node, why = LoggedNode(), "job 'j' ran another command; this node waits until its 2 nodes are gone"
    node.waits(3, WaitReason.GATHERING, why, about=About.BEHIND_JOB)
    assert node.log() == [f"waiting: {why}{HOW_TO_END}"]


def test_a_suspect_prints_why_it_has_no_seat_and_not_its_error_again():
    node = LoggedNode().running()
    node.waits(1, WaitReason.GATHERING, STOPPING)
    node.gone()
    reason, repeated = ALERT.text.partition(": ")[2], len(ALERT.text) - len(SUSPICION)
    hosts = Hosts(bad=(BadHost(node_name="b", machine="b", evidence=BREAKS, reason=reason, fault_chars=repeated),))
    node.waits(90, WaitReason.SPARE, FULL.format("5 s", "a, c"), hosts=hosts, alerts=(ALERT,))
    assert node.log()[1:] == ["waiting: this node is a spare, because its host may be bad", f"warning: {SUSPICION}"]


def test_an_unfit_node_does_not_print_each_round_of_the_others():
    node = LoggedNode()
    for number in (2, 3):
        explain = f"round {number} runs: 2 nodes, 2 ranks; b is unfit: no GPU"
        node.waits(40, WaitReason.COOLDOWN, explain, about=About.OWN_UNFIT)
        node.waits(3, WaitReason.COOLDOWN, STOPPING)
    assert len(node.log()) == 1


@pytest.mark.parametrize(("seconds", "lines"), [(5, []), (90, [STOPPING])])
def test_a_usual_wait_is_printed_only_if_it_lasts_and_names_no_provisional_cause(seconds, lines):
    node = LoggedNode()
    node.waits(seconds, WaitReason.GATHERING, STOPPING, cause=Cause(kind="WORKER_FAILED", final=False))
    assert node.log() == lines


def test_a_node_that_trains_does_not_wait_for_a_restarted_daemon():
    node = LoggedNode().running()
    node.waits(20, WaitReason.RECOVERING, RESTARTED, valid="r1")
    assert node.log()[1:] == []


def test_sigterm_before_the_first_step_promises_no_saved_step():
    node = LoggedNode(rescue=True).running()
    node.receive(Signalled(signal=signal.SIGTERM))
    node.seat(1, agreed_stop=AgreedStop(call=0, reason="node b is drained"))
    assert node.worker_group.stop_prepared
    assert "save a step first if they can" in node.log()[-1]
