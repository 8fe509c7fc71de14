"""Loaders continue an epoch of Lightning, or are named."""

import pytest
import pytorch_lightning  # noqa: F401  the integration then takes this package
import torch
from torch.utils.data import ChainDataset, DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from rdzv.integrations.lightning.loader import problem, with_batches

DATA = range(8)


@pytest.mark.filterwarnings("ignore:.*set_vital")
def test_loaders_with_a_fixed_order_or_a_state_are_not_reported():
    shuffled = DataLoader(DATA, sampler=DistributedSampler(DATA, num_replicas=2, rank=0))
    stateful = StatefulDataLoader(DATA, shuffle=True)
    assert [problem(it) for it in (DataLoader(DATA), shuffled, stateful, {"a": stateful})] == [""] * 4


@pytest.mark.parametrize(
    ("loader", "name"),
    [
        (DataLoader(DATA, shuffle=True, generator=torch.Generator()), "DataLoader with its RandomSampler"),
        (DataLoader(ChainDataset([])), "DataLoader"),
        (DataLoader(DATA, batch_sampler=[[0]]), "DataLoader"),
        ([DataLoader(DATA)] * 2, "list"),
    ],
)
def test_other_loaders_are_named(loader, name):
    assert f"the training's {name} would begin the epoch again" in problem(loader)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize(
    "how",
    [
        {},
        {"shuffle": True},
        {"sampler": DistributedSampler(range(11), num_replicas=3, rank=2, seed=5)},
        {"sampler": DistributedSampler(range(11), num_replicas=3, rank=1, shuffle=False, drop_last=True)},
    ],
)
def test_the_batches_and_random_numbers_are_those_of_torch(how, drop_last):
    def epochs(loader):
        torch.manual_seed(1)
        return [[it.tolist() for it in loader] for _ in range(2)], len(loader), torch.rand(1)

    theirs = DataLoader(range(11), batch_size=2, drop_last=drop_last, **how)
    assert epochs(with_batches(theirs, 2)) == epochs(theirs)
