"""The settings of torchtitan are read by each of their names."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rdzv.rescue.frameworks.torchtitan import adapter, engine
from rdzv.rescue.frameworks.torchtitan.private import UPDATE_GRAPH
from rdzv.rescue.worker import launcher_link


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"enable_cuda_graph": False}, ""),
        ({"enable_accelerator_graph": False}, ""),
        ({"enable_accelerator_graph": True}, "torchtitan with optim.enable_accelerator_graph is not covered"),
        ({}, "torchtitan 9 has no optim.enable_accelerator_graph"),
    ],
)
def test_a_refused_mode_must_be_known_to_be_off(monkeypatch, settings, why):
    monkeypatch.setattr(adapter, "version", lambda: "9")
    assert engine._mode_obstacle(SimpleNamespace(optim=SimpleNamespace(**settings)), UPDATE_GRAPH) == why


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"fsdp_enable_cpu_offloading": False}, []),
        ({"fsdp_enable_cpu_offloading": True}, ["torchtitan's offload"]),
        ({}, ["torchtitan's configuration without parallelism.fsdp_enable_cpu_offloading"]),
    ],
)
def test_another_missing_setting_is_only_not_tested(monkeypatch, settings, named):
    monkeypatch.setattr(launcher_link, "name_untested", (found := []).append)
    sizes = Mock(dp_replicate_enabled=False, cp_enabled=False)
    adapter.name_untested(type("Trainer", (), {})(), sizes, SimpleNamespace(parallelism=SimpleNamespace(**settings)))
    assert found == named
