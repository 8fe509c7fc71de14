"""Rule "Own load": an object that has loaded its own state owns all that it has set."""

from types import SimpleNamespace

import pytest
import torch

import rdzv
from rdzv.rescue.observer import OwnLoad
from tests.rescue.unit.observer.twins import SEEDS, Process, survey, watching
from tests.rescue.unit.worker import trainer_script


class Source:
    """Its load makes random changes in a random graph."""

    def __init__(self, seed):
        process = Process(seed)
        self.graph = process.root
        self.batches = 0
        vars(self)["__change"] = process.change  # the observer does not follow such a name

    def load_state_dict(self, state):
        for _ in range(state["changes"]):
            vars(self)["__change"]()


@pytest.mark.parametrize("seed", SEEDS[::3])
def test_an_own_load_in_a_random_graph_is_not_undone(seed):
    first, second = (Source(seed) for _ in range(2))
    before, after = map(watching, (first, second))
    before.tensors.carry(before.tensors.all)
    for value in survey(first.graph)[1][:: 1 + seed % 3]:  # as after an earlier resume
        before.carry_members(value)
    first.batches = 5
    state = {"changes": 1 + seed % 8}
    if seed % 2:
        load = OwnLoad(second, state, lambda: None)
    else:
        loader = SimpleNamespace(source=second, load_state_dict=lambda _: None)
        load = OwnLoad(loader, {}, lambda: second.load_state_dict(state))
    loaded = survey(second.graph)[0]
    after.restore(before.capture(is_audit=True)).finish()
    assert survey(second.graph)[0] == loaded
    assert second.batches == 5
    assert "batches" not in load.owned_keys(second, None)


class Shuffler:
    """Its state has the generator as it was before the shuffle, which the next iteration repeats."""

    def __init__(self, rows):
        self.count = len(rows)
        self.generator = torch.Generator().manual_seed(2)
        self.at_shuffle = self.generator.get_state()
        self.done = self.start = 0

    def __len__(self):
        return self.count

    def __iter__(self):
        self.done = self.start
        self.start = 0
        self.at_shuffle = self.generator.get_state()
        for index in torch.randperm(self.count, generator=self.generator).tolist()[self.done :]:
            self.done += 1
            yield index
        self.done = 0
        self.at_shuffle = self.generator.get_state()

    def state_dict(self):
        return {"done": self.done, "generator": self.at_shuffle}

    def load_state_dict(self, state):
        self.start = state["done"]
        self.generator.set_state(state["generator"])


@pytest.mark.filterwarnings("ignore:.set_vital")
@pytest.mark.parametrize("is_by_hand", [False, True], ids=["batches", "next"])
@pytest.mark.parametrize("kind", ["distributed", "own"])
def test_a_sampler_keeps_its_loaded_position_until_the_next_fetch(job, kind, is_by_hand):
    torchdata = pytest.importorskip("torchdata.stateful_dataloader")

    def run(script):
        rows = torch.rand(12, 4)
        sampler = Shuffler(rows) if kind == "own" else torchdata.sampler.StatefulDistributedSampler(rows, 1, 0)
        loader = torchdata.StatefulDataLoader(rows, 2, sampler=sampler)
        for epoch in rdzv.epochs(script.state, range(3)):
            sampler.epoch = epoch
            batches = iter(loader) if is_by_hand else None
            for _, batch in rdzv.batches(script.state, range(6) if is_by_hand else loader):
                script.learn(next(batches) if is_by_hand else batch)

    later = [("backward", step) for step in (5, 6, 9, 11)]
    assert job.resume(run, ("backward", 3), later=later).state.step == 18


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("framework", ["lightning"], indirect=True)
def test_the_same_under_lightning(job, monkeypatch, caplog, framework):
    torchdata = pytest.importorskip("torchdata.stateful_dataloader")

    def make_loader(script):
        rows = torch.arange(48.0).view(12, 4) / 48
        sampler = torchdata.sampler.StatefulDistributedSampler(rows, 1, 0)
        return torchdata.StatefulDataLoader(rows, 2, sampler=sampler, collate_fn=script.collator)

    monkeypatch.setattr(trainer_script.Script, "for_lightning", make_loader)
    trainer_script.resumes_exactly(job, monkeypatch, caplog, framework, "plain", 0, steps=(3, 7))
