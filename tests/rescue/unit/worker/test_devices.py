"""Devices other than the CPU and CUDA, and updates that call no hook."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

import rdzv
from rdzv.rescue.worker.guards.unseen_updates import UNSEEN
from rdzv.rescue.worker.resume_check import ResumeCheck
from rdzv.rescue.worker.saved_step import RankRow
from rdzv.state import exchange, generators
from tests.rescue.unit.worker.loop_job import BATCHES, Script


def pretend_group(monkeypatch, backends, size=2):
    """No group exists, so any collective raises an exception."""
    monkeypatch.setattr(exchange, "size", lambda: size)
    monkeypatch.setattr(exchange, "rank", lambda: 0)
    monkeypatch.setattr(dist, "get_backend_config", lambda: backends)


@pytest.mark.parametrize(("backends", "size"), [("xpu:xccl", 1), ("cpu:gloo,npu:hccl", 2), ("cuda:nccl", 2)])
def test_one_device_or_a_backend_for_the_cpu_is_enough(monkeypatch, backends, size):
    pretend_group(monkeypatch, backends, size)
    assert exchange.obstacle() == ""


def test_a_loop_trains_in_a_group_that_serves_only_another_device(job, monkeypatch, caplog):
    pretend_group(monkeypatch, "xpu:xccl")
    script = Script()
    script.by_epochs()
    assert script.state.step == 3 * BATCHES
    (line,) = caplog.messages
    assert "(xpu:xccl) serves neither the CPU nor CUDA" in line


def test_so_does_a_script_with_rescue_points(worker, monkeypatch, caplog):
    pretend_group(monkeypatch, "npu:hccl")
    worker.train(3)
    (line,) = caplog.messages
    assert "(npu:hccl) serves neither the CPU nor CUDA" in line


def test_the_random_state_of_a_device_is_read_once_the_script_uses_it(monkeypatch):
    generator = torch.Generator()
    monkeypatch.setattr(torch.xpu, "get_rng_state", generator.get_state)
    monkeypatch.setattr(torch.xpu, "set_rng_state", generator.set_state)
    monkeypatch.setattr(torch.xpu, "is_available", lambda: True)
    assert "xpu" not in generators.read()
    monkeypatch.setattr(torch.xpu, "is_initialized", lambda: True)
    states = generators.read()
    wanted = torch.rand(1, generator=generator)
    generators.put(states)
    assert torch.rand(1, generator=generator) == wanted


def test_a_random_state_that_a_plugin_does_not_offer_is_named(monkeypatch, caplog):
    monkeypatch.setattr(torch, "hpu", SimpleNamespace(is_available=lambda: True), raising=False)
    weights = [SimpleNamespace(device=torch.device(kind)) for kind in ("cpu", "hpu")]
    check = ResumeCheck(None, None)
    check.name_unread_generators(SimpleNamespace(parameters=lambda: weights))
    check.left_out.print_new([RankRow(left_out=check.left_out.stored()).stored()])
    assert "rdzv: the random state of hpu (torch cannot read it) is not carried" in caplog.text


@pytest.mark.parametrize("by_hand", [True, False], ids=["updates by hand", "accumulated gradients"])
def test_weights_that_keep_changing_without_an_optimizer_are_named(job, caplog, by_hand):
    script = Script()
    for step, _ in rdzv.batches(script.state, range(40)):
        script.model(torch.randn(3, 4)).square().sum().backward()
        if step < 3:
            script.optimizer.step()
        elif by_hand:
            script.model[0].weight.data.mul_(0.9)
    assert caplog.text.count(UNSEEN) == by_hand
