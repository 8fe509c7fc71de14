"""Health gate: when a node checks itself, and what it reports meanwhile."""

import pytest

from rdzv.node.agent.facts import CommandChecked, HardwareRead, TimePassed, Unreaped, WorkerEnded, WorkersGone
from rdzv.node.agent.failures import gate
from rdzv.node.agent.hardware_readings import GpuReading, HardwareReading
from rdzv.node.agent.orders import EndChecks, LogLine, OpenStore, ReadHardware, RunHealthCommand, Spawn
from rdzv.node.agent.step import report, wakes_at
from rdzv.node.cli.options import Options
from tests.node.unit.agent.agent_node import GATHERING, AgentSim, none, only

pytestmark = pytest.mark.smoke


def gpu(xids=(), **state):
    return HardwareReading(
        gpus={0: GpuReading(name="GPU 0", **{"used_bytes": 0, "total_bytes": 80 << 30, **state})}, xids=xids
    )


class Node(AgentSim):
    def __init__(self, mode="on", **more):
        options = Options(training_script="", training_script_args=(), health_checks=mode)
        super().__init__(reads_hardware=True, enforced_checks=options.enforced_checks, **more)

    def read(self, reading):
        number = [order for order in self.orders if isinstance(order, ReadHardware)][-1].number
        return self.receive(HardwareRead(number=number, reading=reading))

    def failed(self):
        """Return this node after a healthy start, a round and a failure."""
        self.read(gpu())
        self.running()
        self.ended(0, 1)
        self.desired_state(GATHERING, watermark=1)
        self.gone()
        self.opened()
        return self

    def wake(self):
        self.now = wakes_at(self.agent)
        return self.receive(TimePassed())

    @property
    def findings(self):
        return [it.text for it in report(self.agent).health.findings]


def test_the_offer_waits_for_the_check_and_the_store_does_not():
    node = Node()
    only(node.last, OpenStore)
    node.opened()
    assert (report(node.agent).offer, report(node.agent).health.is_checking) == (None, True)
    node.read(gpu())
    assert report(node.agent).offer is not None


def test_a_check_also_follows_the_end_of_workers_that_set_up_without_a_round():
    node = Node(in_process=True, late_seats=True)
    node.read(gpu())
    uid = only(node.desired_state(GATHERING, valid="r1", watermark=1), Spawn).assignment.round_uid
    node.opened()
    node.receive(WorkerEnded(round_uid=uid, local_rank=0, exit_code=1, signal=0, at=node.now))
    assert only(node.receive(WorkersGone(round_uid=uid)), ReadHardware)
    assert report(node.agent).offer is None
    node.read(gpu(trouble="is lost"))
    assert node.findings


def test_the_first_report_of_the_end_of_its_workers_says_that_it_checks():
    node = Node().failed()
    reports = [order.report for order in node.orders if hasattr(order, "report")]
    first = next(it for it in reports if it.worker_group is not None and it.worker_group.terminated)
    assert first.health.is_checking


def test_an_unfit_node_releases_its_gpus_and_checks_again_until_it_is_fit():
    node, began_at = Node().failed(), 100.0
    orders = node.read(gpu((("GPU 0", 79),), trouble="is lost"))
    assert only(orders, LogLine).text == "health check failed: GPU 0 is lost"
    assert not only(orders, EndChecks).listens
    assert (node.findings, report(node.agent).health.is_fault) == (["GPU 0 is lost"], True)
    only(node.wake(), ReadHardware)
    assert node.now - began_at <= 30
    assert none(node.read(gpu(trouble="is lost")), LogLine)
    node.wake()
    assert only(node.read(gpu()), LogLine).text == "this node passes its health checks again"
    assert (node.findings, report(node.agent).offer is not None) == ([], True)
    assert only(node.seat(2), EndChecks).listens
    assert not report(node.agent).health.is_fault, "the Xid belongs to the round before"


def test_with_warnings_only_nothing_is_enforced():
    node = Node("warn").failed()
    node.read(gpu((("GPU 0", 79),), trouble="is lost"))
    health = report(node.agent).health
    assert (health.findings, health.warning, health.is_fault) == ((), "GPU 0 is lost", False)
    assert "Xid 79" in health.event


def test_a_spare_checks_again_and_a_seat_ends_its_check():
    node = Node(has_health_command=True)
    node.opened()
    node.receive(CommandChecked(number=only(node.read(gpu()), RunHealthCommand).number, failure=""))
    node.desired_state(GATHERING)
    node.wake()
    number = only(node.read(gpu()), RunHealthCommand).number
    assert (node.now, report(node.agent).offer is not None) == (130, True)
    only(node.seat(1), EndChecks)
    node.receive(CommandChecked(number=number, failure="it was killed"))
    assert node.findings == []


def test_a_little_memory_that_stays_in_use_is_normal():
    node = Node().failed()
    assert none(node.read(gpu(used_bytes=3 << 30)), LogLine)
    assert report(node.agent).offer is not None


def test_memory_is_waited_for_only_while_its_use_falls():
    node = Node().failed()
    began_at = node.now
    for gib in (70, 40):
        node.read(gpu(used_bytes=gib << 30))
        assert report(node.agent).health.is_checking
        node.wake()
    warning = only(node.read(gpu(used_bytes=40 << 30)), LogLine).text
    assert warning == "GPU 0 has 40960 MiB more in use than before the first round"
    assert node.now - began_at < 3 * gate.MEMORY_POLL_S
    assert (node.findings, report(node.agent).offer is not None) == ([], True)


@pytest.mark.parametrize("fails", [False, True], ids=["it was stopped", "its worker has failed"])
def test_a_port_that_goes_down_degrades_the_node_and_explains_no_failure_of_its_own(fails):
    node = Node()
    node.read(HardwareReading(ports={"mlx5_0:1": True}))
    node.running()
    if fails:
        node.ended(0, 1)
    node.desired_state(GATHERING, watermark=1)
    node.gone()
    node.opened()
    node.read(HardwareReading(ports={"mlx5_0:1": False}))
    health = report(node.agent).health
    assert (health.findings, health.is_degraded, health.warning) == ((), True, "port mlx5_0:1 is down")
    assert (health.is_fault, report(node.agent).offer is not None) == (not fails, True)


def test_there_is_no_offer_until_killed_workers_are_reaped_even_without_checks():
    node = AgentSim().running()
    node.ended(0, 1)
    node.desired_state(GATHERING, watermark=1)
    node.receive(Unreaped(1))
    assert none(node.gone(), OpenStore)
    assert [it.text for it in report(node.agent).health.findings] == ["1 killed process has not ended yet"]
    only(node.receive(Unreaped(0)), OpenStore)
    assert report(node.agent).health is None
