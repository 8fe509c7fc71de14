"""One rank with real slots, and its launcher."""

import logging
import os

import pytest
import torch

from rdzv.rescue.node.slots import Slots
from rdzv.rescue.storage.places import slots
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.worker.stores.slots import finding, pace, pressure
from rdzv.rescue.worker.stores.slots.filler import SlotFiller, Start
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.plan import Destination
from rdzv.state.exchange import Exchange


class Rank:
    """A training of one worker, whose slots are those of a real launcher."""

    def __init__(self, training, start=None):
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(40, 300), torch.nn.Linear(300, 1))
        self.optimizer, self.files = torch.optim.AdamW(self.model.parameters()), Files(training)
        self.parts = ShardTensors(found=self.tensors())
        self.filler = SlotFiller(self.files, slots.of_this_worker(), self.parts, Exchange(), start or Start())
        self.writes = self.filler.voter.outlets[Destination.STORAGE]
        self.steps, self.states = 0, {}

    def tensors(self):
        weights, state = dict(self.model.named_parameters()), self.optimizer.state
        return {(name, key): it for name, own in weights.items() for key, it in {"": own, **state.get(own, {})}.items()}

    def step(self, count=1):
        for _ in range(count):
            self.model(torch.randn(4, 40)).sum().backward()
            self.filler.before_update()
            self.optimizer.step()
            self.steps += 1
            self.parts.found = self.tensors()
            self.states[self.steps] = {key: it.detach().clone() for key, it in self.parts.found.items()}
            self.filler.mark()
            self.filler.end_step(self.steps, lambda: {"ranks": {0: {}}})

    def found(self):
        """Return the step that the next round would resume from, whose tensors must be those of that step."""
        self.filler.wait()
        if (newest := finding.Search(self.files.training, Exchange()).newest) is None:
            return None
        state = self.states[step := newest.name.step]
        assert newest.own.table.keys() == state.keys()
        assert all(torch.equal(newest.own.tensor(key), it) for key, it in state.items())
        return step


@pytest.fixture
def launcher(monkeypatch):
    warnings = []
    it = Slots(warnings.append)
    fds = it.connect(0, {}, after=0)
    monkeypatch.setenv("RENDEZVOUSD_RESCUE_SLOTS", ",".join(f"{fd}:{os.fstat(fd).st_ino}" for fd in fds))
    monkeypatch.setattr(pace, "FREE_S", 60.0)
    it.warnings = warnings
    yield it
    pressure.stop()
    it.close()


@pytest.fixture
def rank(launcher, tmp_path, caplog):
    caplog.set_level(logging.WARNING)
    (tmp_path / "it.json").write_text('{"version": 2}')
    it = Rank(str(tmp_path / "it"))
    yield it
    it.filler.file_now()


def lose_host():
    for it in slots.of_this_worker():
        it.free()
