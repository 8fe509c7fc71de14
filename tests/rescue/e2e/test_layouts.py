"""Each sharding, and each version that recipes pin, ends with the same bits after kills. tests/cuda has more."""

import os

import pytest

from tests.support.e2e import rescue_plans
from tests.support.e2e.harness import ROOT
from tests.support.e2e.layouts import differences, run, verdict

pytestmark = pytest.mark.timeout(900)
LOOPS = (
    "fsdp1 fsdp1+orig+bf16+evaluated fsdp1+grad_op+evaluated fsdp2+muon+evaluated fsdp2+factored+bf16 pipeline experts"
)


def use(monkeypatch, *names):
    folders = [max(ROOT.glob(f"build/{it}"), default=None) for it in names]
    if None in folders:
        pytest.skip("needs other versions of the frameworks: .ci/run packages")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, (*folders, ROOT))))


def test_a_kill_changes_no_loop_with_fsdp1_or_fsdp2(jobs):
    jobs.daemon()
    assert differences(jobs, ["loop:fsdp1", "loop:fsdp2+muon+evaluated"], "", faults="worker-4") == []


@pytest.mark.slow
def test_kills_change_no_loop_with_any_layout(jobs):
    jobs.daemon()
    assert differences(jobs, [f"loop:{it}" for it in LOOPS.split()], "") == []


@pytest.mark.slow
@pytest.mark.parametrize("layout", LOOPS.split())
def test_each_layout_passes_its_rehearsal(jobs, layout):
    assert "rehearsal passed" in verdict(jobs, f"loop:{layout}", "")


@pytest.mark.slow
def test_kills_change_no_pipeline_and_no_experts_of_torchtitan_0_3(jobs, monkeypatch):
    use(monkeypatch, "torchtitan-0.3", "torch-2.*")
    jobs.daemon()
    assert differences(jobs, ["titan:pipeline+saves", "titan:experts"], "") == []


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["pipeline", "experts"])
def test_torchtitan_0_3_passes_its_rehearsal(jobs, monkeypatch, layout):
    use(monkeypatch, "torchtitan-0.3", "torch-2.*")
    assert "rehearsal passed" in verdict(jobs, f"titan:{layout}", "")


@pytest.mark.slow
@pytest.mark.parametrize("version", ["4.52", "4.57"])
def test_kills_change_no_training_of_transformers_4(jobs, monkeypatch, version):
    use(monkeypatch, f"transformers-{version}")
    jobs.daemon()
    fixed = {"lora": False, "compile": False, "resumes": False, "precision": "fp32"}
    with_short_step = {"accumulation": 2, "samples": 88, "best": True, "calls": 2, "stream": False}
    cases = enumerate((with_short_step, {"stream": True}), 1)
    plans = [rescue_plans.plan_of(seed, "trainer", (1, 2), **fixed, **it) for seed, it in cases]
    assert rescue_plans.differences(jobs, plans, "--no-learn-imports") == []


@pytest.mark.slow
def test_a_kill_changes_no_training_of_torchtitan_0_4(jobs, monkeypatch):
    use(monkeypatch, "torchtitan-0.4", "torch-2.*", "frameworks")
    jobs.daemon()
    assert differences(jobs, ["titan_engine:saves+average"], "", faults="worker-5") == []
    assert any("the same as before" in log.read_text() for log in jobs.directory.glob("faulty-*.log"))


@pytest.mark.slow
def test_kills_change_no_layout_of_torchtitan_0_4(jobs, monkeypatch):
    use(monkeypatch, "torchtitan-0.4", "torch-2.*", "frameworks")
    jobs.daemon()
    layouts = [f"titan_engine:{layout}" for layout in ("replicas+average", "pipeline+saves", "tp")]
    assert differences(jobs, layouts, "", faults="worker-4") == []


@pytest.mark.slow
def test_torchtitan_0_4_trains_without_a_rescue_if_it_captures_its_updates(jobs, monkeypatch):
    use(monkeypatch, "torchtitan-0.4", "torch-2.*", "frameworks")
    jobs.daemon()
    assert "optim.enable_cuda_graph is not covered" in run(jobs, "off", ["titan_engine:graph"], "", "--rescue")
