"""The layouts that need a GPU end with the same bits after kills of a worker and of a node."""

import pytest

from tests.support.e2e.layouts import differences, verdict

ONE_QUEUE = {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}


@pytest.fixture(autouse=True)
def _time_to_compile_cpu_adam(monkeypatch):
    monkeypatch.setattr("tests.support.e2e.harness.LIMIT_S", 600.0)


@pytest.mark.slow
def test_a_kill_changes_no_lightning_with_fsdp1_or_zero3(jobs, stand_ins):
    jobs.daemon()
    layouts, env = ["fit:fsdp1+orig", "fit:zero3"], lambda it: stand_ins(it).env | ONE_QUEUE
    assert differences(jobs, layouts, "pytorch_lightning", faults="worker-4", env=env) == []


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("kind", "preloaded", "layouts"),
    [
        ("trainer", "transformers.trainer", "fsdp1 fsdp1+orig+bf16 zero2+offload zero3+offload"),
        ("trainer", "transformers.trainer", "fsdp1+offload zero2+offload+cpu_adam zero3+offload+cpu_adam"),
        ("fit", "pytorch_lightning", "fsdp1+orig fsdp1+offload zero2 zero3+offload"),
        ("loop", "", "fsdp1+orig+offload fsdp2+offload"),
    ],
)
def test_kills_change_no_training_with_fsdp1_or_offload(jobs, stand_ins, kind, preloaded, layouts):
    jobs.daemon()
    names = [f"{kind}:{it}" for it in layouts.split()]
    assert differences(jobs, names, preloaded, env=lambda it: stand_ins(it).env | ONE_QUEUE) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout", ["trainer:fsdp1", "fit:fsdp1+offload", "fit:zero2", "trainer:zero2+offload+cpu_adam"]
)
@pytest.mark.timeout(1200)
def test_they_pass_their_rehearsal(jobs, stand_ins, layout):
    preloaded = "pytorch_lightning" if layout.startswith("fit") else "transformers.trainer"
    assert "rehearsal passed" in verdict(jobs, layout, preloaded, env=lambda it: stand_ins(it).env | ONE_QUEUE)
