"""A trainer whose loader is at a wrong position steps aside."""

from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from tests.rescue.unit.worker.data_sets import end_loader_processes
from tests.rescue.unit.worker.loop_job import Broken, Script
from tests.support.slow import slow

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.parametrize("framework", ["lightning"], indirect=True),
]

ROWS = torch.arange(96.0).view(-1, 4).sin()


class Forgetful(DataLoader):
    def state_dict(self):
        return {"epoch": 0}

    def load_state_dict(self, saved):
        pass


class Stream(IterableDataset):
    def __iter__(self):
        yield from ROWS


def stateful(*arguments, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(*arguments, **options)


LOADERS = {
    "a state without a position": lambda: Forgetful(ROWS, 2),
    "processes": lambda: Forgetful(ROWS, 2, num_workers=1),
}


def train(script, make, accumulation=1):
    import pytorch_lightning as lightning

    from rdzv.rescue.frameworks.lightning import rescue

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = script.model

        def training_step(self, batch):
            if self.global_step == script.breaks_at:
                raise Broken
            return (self.net(batch) - batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.net.parameters())

    options = {"max_epochs": 2, "barebones": True, "accumulate_grad_batches": accumulation}
    try:
        rescue.fit(lightning.Trainer.fit, lightning.Trainer(default_root_dir="trained", **options), Model(), make())
    finally:
        end_loader_processes()


@pytest.mark.parametrize("accumulation", [1, slow(2)])
@pytest.mark.parametrize("loader", [slow(name) if name == "processes" else name for name in LOADERS])
def test_a_loader_at_another_batch_steps_aside(job, framework, loader, accumulation):
    run = partial(train, make=LOADERS[loader], accumulation=accumulation)
    job.fail(run, Script(4))
    assert "has another batch than before" in job.steps_aside(run, Script())


def test_a_loader_in_its_place_resumes(job, framework):
    job.resume(partial(train, make=lambda: stateful(ROWS, 2)), 4, later=[12])


@pytest.mark.parametrize(
    ("step", "accumulation", "workers"),
    [
        (4, 1, 0),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in [(11, 1, 0), (12, 1, 0), (13, 1, 0), (6, 2, 1)]),
    ],
)
def test_a_stream_keeps_the_batch_that_lightning_has_read_ahead(job, framework, step, accumulation, workers):
    job.resume(partial(train, make=lambda: stateful(Stream(), 2, num_workers=workers), accumulation=accumulation), step)
