"""Two processes make the same random objects. One changes them, and the other must be its equal after a restore."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from tests.rescue.unit.observer.twins import SEEDS, Process, survey, watching
from tests.support.slow import mostly_slow


def assert_twins(seed, weights=lambda: ()):
    """The second process trains on and fails too, so a restored graph must be followed like the first."""
    first, second, third = (Process(seed, weights) for _ in range(3))
    second.restore(first.train(1 + seed % 7))
    assert survey(second.root)[0] == survey(first.root)[0]
    second.dice.setstate(first.dice.getstate())
    first.train(3)
    third.restore(second.train(3))
    assert survey(third.root)[0] == survey(second.root)[0] == survey(first.root)[0]


@pytest.mark.parametrize("seed", mostly_slow(SEEDS))
def test_a_restored_graph_has_the_same_values_aliases_and_orders(seed):
    assert_twins(seed)


@pytest.fixture
def mesh():
    module = pytest.importorskip("torch.distributed.tensor")
    if not hasattr(module, "DTensor"):
        pytest.skip("this torch has no public DTensor")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield module, dist.device_mesh.init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


def test_the_same_with_sharded_parameters(mesh):
    module, devices = mesh

    def weights():
        made = (module.distribute_tensor(torch.full((2, 2), float(it)), devices, [module.Shard(0)]) for it in range(3))
        return map(torch.nn.Parameter, made)

    for seed in SEEDS[: len(SEEDS) // 4]:
        assert_twins(seed, weights)


def test_aliases_of_a_sharded_parameter_stay_aliases(mesh):
    module, devices = mesh
    sharded = (module.distribute_tensor(torch.zeros(2, 2), devices, [module.Shard(0)]) for _ in range(2))
    first, second = (SimpleNamespace(weight=torch.nn.Parameter(tensor)) for tensor in sharded)
    watch = watching(first)
    first.aliases = [first.weight.detach(), first.weight.detach().to_local()[1]]
    assert not watching(second).restore(watch.capture(is_audit=True)).large
    for alias in second.aliases:
        alias.add_(1)
    assert second.weight.full_tensor().tolist() == [[1, 1], [2, 2]]


@pytest.mark.parametrize("kind", [SimpleNamespace, torch.nn.Identity])
@pytest.mark.parametrize("name", ["ds_index", "_optimizer_steps", "_hf_hooks_seen"])
def test_an_attribute_that_only_begins_like_one_of_a_framework_is_carried(kind, name):
    first, second = (kind() for _ in range(2))
    for root in (first, second):
        vars(root).update({name: 0, f"{name}_log": []})
    watch = watching(first)
    vars(first)[name] = 3
    vars(first)[f"{name}_log"].append(3)
    watching(second).restore(watch.capture(is_audit=True))
    assert (vars(second)[name], vars(second)[f"{name}_log"]) == (3, [3])


def test_an_object_behind_such_an_attribute_keeps_the_name_that_older_rescues_have():
    rows = []
    watch = watching(SimpleNamespace(ds_train=rows, loader=SimpleNamespace(dataset=rows)))
    assert watch.names[id(rows)] == "root.loader.dataset"
