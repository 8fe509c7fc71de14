"""Versions, layouts and devices that no test has are named, and only a missing hook or name is an obstacle."""

import asyncio
import sys
from types import SimpleNamespace

import pytest
import torch

import rdzv
from rdzv.integrations.private_names import PrivateNames
from rdzv.node.agent.failures import hardware
from rdzv.node.cli import devices
from rdzv.node.launcher.health.checks import HealthChecks
from rdzv.rescue.worker import launcher_link
from tests.rescue.unit.worker.loop_job import Script


@pytest.mark.parametrize(("version", "lines"), [("4.52.4", 0), ("5.3.0.dev0", 0), ("4.9", 1), ("6.0rc1", 1), ("?", 1)])
def test_a_version_is_refused_only_for_a_missing_name(worker, caplog, version, lines):
    names = PrivateNames(tested=("4.52", "5.27"), replaced=(), read=("trainer.step",))
    assert names.obstacle("It", version, {"trainer": object()}) == f"It {version} has no trainer.step"
    for _ in range(2):
        assert names.obstacle("It", version, {"trainer": SimpleNamespace(step=0)}) == ""
    assert caplog.text.count(f"--rescue is not tested with It {version}.") == lines


def test_a_trainer_that_has_moved_is_named_at_its_first_update(worker, caplog):
    module = {"__package__": "torchtitan.moved", "update": launcher_link.note_optimizer_step}
    exec("class Trainer:\n def train(self): update(None)\nTrainer().train()", module)
    assert "the hook for the trainer of torchtitan" in caplog.text


def test_a_layer_of_an_untested_package_is_named_and_followed(job, caplog):
    def run(script):
        script.state.layer = type("Layer", (torch.nn.Module,), {"__module__": "fairscale.nn"})()
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)

    job.resume(run, ("backward", 3))
    assert "--rescue is not tested with fairscale" in caplog.text


@pytest.mark.parametrize(("mode", "lines"), [("warn", 1), ("off", 0)])
def test_the_gpus_of_amd_are_named_as_unchecked(monkeypatch, mode, lines):
    monkeypatch.setattr(devices, "_has_node", lambda patterns: "/dev/kfd" in patterns)
    options = SimpleNamespace(health_checks=mode, has_peers=False, service="", nproc_per_node=1, health_command="")
    facts = []
    checks = HealthChecks(options, {}, None, None, facts.append)
    asyncio.run(checks._read(1))
    assert checks.reads_hardware == lines == sum("AMD" in it for it in hardware.warnings(facts[0].reading))


def test_a_restore_that_leaves_a_tensor_unfilled_is_refused(job):
    job.fail(Script.by_epochs, Script(("backward", 3)))
    script = Script()
    script.model.register_buffer("more", torch.zeros(1 << 17))
    with pytest.raises(RuntimeError, match=r"it does not have .*more"):
        script.by_epochs()


def test_the_optimizers_and_the_random_states_of_megatron_are_carried(job, monkeypatch):
    def run(script):
        states = {"parallel": torch.zeros(16, dtype=torch.uint8)}
        module = SimpleNamespace(_CUDA_RNG_STATE_TRACKER=SimpleNamespace(states_=states))
        monkeypatch.setitem(sys.modules, name := "megatron.core.tensor_parallel.random", module)
        del states, module  # a loop's variables are carried anyway
        script.state.optimizer = SimpleNamespace(chained_optimizers=[SimpleNamespace(optimizer=script.optimizer)])
        for i, batch in rdzv.batches(script.state, script.loader):
            script.trained.append(i)
            script.learn(batch * sys.modules[name]._CUDA_RNG_STATE_TRACKER.states_["parallel"].add_(1)[0])

    assert job.resume(run, ("backward", 4)).trained[0] >= 3
