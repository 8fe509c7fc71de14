"""Loaders that cannot continue an epoch of Lightning are named."""

import pytest
from torch.utils.data import ChainDataset, DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from rdzv.integrations.lightning_loader import problem

DATA = range(8)


@pytest.mark.filterwarnings("ignore:.*set_vital")
def test_loaders_with_a_fixed_order_or_a_state_are_not_reported():
    shuffled = DataLoader(DATA, sampler=DistributedSampler(DATA, num_replicas=2, rank=0))
    stateful = StatefulDataLoader(DATA, shuffle=True)
    assert [problem(it) for it in (DataLoader(DATA), shuffled, stateful, {"a": stateful})] == [""] * 4


@pytest.mark.parametrize(
    ("loader", "name"),
    [
        (DataLoader(DATA, shuffle=True), "DataLoader with its RandomSampler"),
        (DataLoader(ChainDataset([])), "DataLoader"),
        (DataLoader(DATA, batch_sampler=[[0]]), "DataLoader"),
        ([DataLoader(DATA)] * 2, "list"),
    ],
)
def test_other_loaders_are_named(loader, name):
    assert f"the training's {name} would begin the epoch again" in problem(loader)
