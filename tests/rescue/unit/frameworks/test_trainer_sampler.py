"""A Trainer that resumes in a later epoch gets that epoch's order of samples."""

from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler

from rdzv.rescue.frameworks.transformers.rescue import TransformersAdapter


def loader_with(generator):
    return DataLoader(range(50), 50, sampler=RandomSampler(range(50), generator=generator))


def epoch(loader, saved=None):
    resumed = saved and SimpleNamespace(shared={"epoch_random": saved})
    run = SimpleNamespace(resumed=resumed, loaders=SimpleNamespace(gather=lambda it: [it]))
    rescue = SimpleNamespace(run=run, _epoch_random=[])
    TransformersAdapter._keep_epoch_random(rescue, SimpleNamespace(process_index=0), loader)
    return [it.tolist() for it in loader], rescue._epoch_random


@pytest.mark.parametrize(("make", "fields"), [(torch.Generator, 3), (lambda: None, 2)], ids=["own", "release 0.5"])
def test_a_sampler_draws_the_order_of_the_rescued_epoch(make, fields):
    loader = loader_with(make())
    (first, _), (second, [saved]) = epoch(loader), epoch(loader)
    assert epoch(loader_with(make()), [saved[:fields]])[0] == second != first
