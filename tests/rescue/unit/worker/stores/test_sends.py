"""What a worker lets its mover send to the partner."""

import json
import os
from dataclasses import replace

import pytest
import torch

from rdzv.api import worker
from rdzv.rescue.node.risk import Counters, TrainingRisk
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.stores.slots import remote
from rdzv.rescue.worker.stores.slots.copier import Copier
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.plan import Sender, Vote, decide, first_plan
from rdzv.rescue.worker.stores.slots.reporter import Reporter
from rdzv.rescue.worker.stores.slots.sends import Sends
from rdzv.rescue.worker.stores.slots.step_times import StepTimes
from rdzv.rescue.worker.stores.slots.tail import Tail
from rdzv.rescue.worker.stores.slots.writes import Target, Writes
from rdzv.rescue.worker.tensor_keys import WEIGHT
from rendezvousd.common.memory_file import memory_file
from tests.rescue.unit.mover.movers import label_of
from tests.support.e2e.harness import until


@pytest.fixture
def send(monkeypatch):
    """Send a shard of rank 2, whose node also has rank 3. Return the outlet, and its calls to the mover."""
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    requests = []
    monkeypatch.setattr(remote, "call", lambda request, _: requests.append(request) or 0.0)
    slot = Slot(memory_file("test"))

    def send(replicas=(2,), value=1.0, *, has_partner=True):
        monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"has_partner": has_partner}))
        parts = ShardTensors(found={("layer", WEIGHT): torch.tensor([0.0, value])})
        copier = Copier(parts)
        label = copier.copy(copier.mark(), Tail(b"small"), slot, replace(label_of(1), ranks=replicas, world_size=6))
        sends = Sends(2, parts, StepTimes(), is_local=True, kept=None)
        sends.begin(slot, label)
        sends.wait()
        return sends, requests

    yield send
    os.close(slot.fd)


def test_a_shard_that_is_not_finite_replaces_no_copy(send):
    sends, requests = send(value=torch.nan)
    assert (sends.state(), sends.problem, requests) == (Sender.FAILED, "the state of step 1 is not finite", [])


@pytest.mark.parametrize(("replicas", "is_sent"), [((2,), True), ((2, 3), True), ((3, 2), False), ((2, 4), False)])
def test_tensors_are_sent_once_and_only_if_no_other_host_has_them(send, replicas, is_sent):
    _, (request,) = send(replicas)
    assert request.with_tensors == is_sent


def test_a_node_without_a_partner_does_not_fail_the_transfers_of_the_others(send):
    sends, requests = send(has_partner=False)
    assert (sends.problem, requests) == ("", [])


@pytest.mark.parametrize(("is_local", "writers"), [(False, [0]), (True, [0, 2])])
def test_each_disk_gets_one_replica(monkeypatch, is_local, writers):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    shard = replace(label_of(1), ranks=(0, 1, 2, 3))
    for rank in shard.ranks:
        monkeypatch.setenv("LOCAL_RANK", str(rank % 2))
        assert Files("abc", is_local=is_local).is_written_by(rank, shard) == (rank in writers)


def test_only_the_first_transfer_of_a_round_is_urgent(send):
    sends, requests = send()
    sends.end(0.1, "")
    sends.begin(None, requests[0].shard)
    until(lambda: sends.state() is not Sender.BUSY, "the transfer has ended")
    assert [request.is_urgent for request in requests] == [True, False]


@pytest.mark.parametrize("was_covered", [True, False])
def test_a_cover_that_stays_lost_raises_the_alert(send, monkeypatch, was_covered):
    sends, _ = send()
    sends.end(0.1, "" if was_covered else "no route")
    parts = ShardTensors()
    reporter = Reporter(Writes(Files("abc", is_local=True), 2, parts, Target(), filed_step=0), sends, parts)
    risk = TrainingRisk(Counters(at=0), workers=2, nodes=2)
    reports = []
    monkeypatch.setattr(launcher_link, "send", reports.append)
    plan = first_plan(slot_count=5, tickets_max=1, resumed_step=None)
    partner = {1: Sender.READY, 2: Sender.RESTING if was_covered else Sender.FAILED}
    alerts = []
    for step in range(1, 100):
        vote = Vote(
            reached=step, step=step, lacking_slots=3 if step < 4 else 5, partner=partner.get(step, Sender.RESTING)
        )
        decision = decide(plan, [vote])
        reporter.report(plan, decision, None, finished=step, reading_s=0)
        plan = decision.plan
        risk.note(reports[-1], now := Counters(at=step, updates=step))
        alerts.append(risk.alert(now))
    assert not any(alerts[:60])
    assert alerts[-1].startswith("a dead host would now cost")
