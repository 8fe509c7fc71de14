"""A warning names each habit that a recovery cannot repeat. Each rank is a thread."""

import random
from contextlib import suppress
from functools import partial

import numpy
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import rdzv
from rdzv.compat import torch_private
from rdzv.declared import State
from rdzv.inprocess import tracker
from rdzv.inprocess.tracked_state import attach
from tests.inprocess.unit.trainings import LARGE, count, form, learner, step, train, warnings_of, with_torchdata

HABITS = {
    "state.total changes after optimizer.step()": "optimizer count",
    "random numbers are drawn after": "optimizer draw",
    "a collective follows state.optimizer.step()": "optimizer collective",
    "a collective is between state.optimizer.step()": "optimizer collective other",
    "computed gradients for state.optimizer": "backward",
    "state.epoch changes between two steps": "optimizer | collective epoch",
    "state.order belongs to a rank, and 1 MB": "shuffle optimizer",
    "": "count draw collective backward optimizer other epoch | collective",
}


@pytest.mark.parametrize("warning", HABITS)
def test_a_habit_that_a_recovery_cannot_repeat_is_named_once(monkeypatch, caplog, warning):
    state, collectives = learner(total=rdzv.PerRank(0), epoch=0, order=rdzv.PerRank(torch.zeros(1 << 18))), []
    state.other = torch.optim.SGD(state.model.parameters(), lr=0.1) if "other" in HABITS[warning] else None
    monkeypatch.setattr(torch_private, "collectives", lambda: len(collectives))
    actions = {
        "optimizer": state.optimizer.step,
        "other": lambda: state.other.step(),
        "count": lambda: count(state, 0),
        "draw": random.random,
        "collective": lambda: collectives.append(1),
        "backward": lambda: state.model(torch.ones(2)).sum().backward(),
        "epoch": lambda: setattr(state, "epoch", state.epoch + 1),
        "shuffle": lambda: state.order.add_(1),
    }
    inside, _, after = HABITS[warning].partition("|")
    for _ in range(4):
        with step(state):
            for name in inside.split():
                actions[name]()
        for name in after.split():
            actions[name]()
    assert [warning in text for text in caplog.messages] == ([True] if warning else [])


@pytest.mark.parametrize("what", ["parameters", "buffers", "large buffers", ""])
def test_a_model_that_becomes_different_between_ranks_is_named(monkeypatch, caplog, what):
    monkeypatch.setattr(tracker, "BUFFER_BYTES", 0 if what == "buffers" else 1000)
    states = [learner() for _ in range(2)]
    for state in states:
        state.model.register_buffer("mean", torch.zeros(LARGE if what == "large buffers" else 2))

    def body(state, rank):
        state.model.mean += rank + 1
        state.optimizer.step()
        state.model.bias.data += rank * (what == "parameters")

    train(form(monkeypatch, states, range(2)), states, body, steps=2)
    expected = [f"rdzv: the {what.split()[-1]} of state.model"] if what else []
    assert [text.partition(" have become different")[0] for text in warnings_of(caplog)] == expected


def test_steps_outside_of_world_step_are_named_before_a_fault(monkeypatch, caplog):
    with_optimizer, without = learner(), State(total=rdzv.PerRank(0))
    for state in (with_optimizer, without):
        form(monkeypatch, [state], {0})
    with_optimizer.optimizer.step()
    without.step += 1
    found = [text.partition(" outside of world.step()")[0] for text in caplog.messages]
    assert found == ["rdzv: an optimizer of the state makes a step", "rdzv: state.step grows"]


class Noisy:
    def __init__(self, draw):
        self.draw = draw

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return index + float(self.draw())


class SavesTorch(Noisy):
    def state_dict(self):
        return {"generator": torch.get_rng_state()}

    def load_state_dict(self, saved):
        torch.set_rng_state(saved["generator"])


@with_torchdata
@pytest.mark.parametrize(
    ("dataset", "warns"),
    [
        (Noisy(int), False),
        (Noisy(random.random), True),
        (Noisy(partial(torch.rand, 1)), True),
        (SavesTorch(partial(torch.rand, 1)), False),
        (SavesTorch(numpy.random.rand), True),
    ],
)
def test_random_numbers_of_loader_processes_are_named_in_the_first_steps(caplog, dataset, warns):
    state = State(loader=StatefulDataLoader(dataset, num_workers=1))
    attach(state)  # as rdzv.rounds() does
    collate = state.loader.collate_fn
    for _ in state.loader:
        with step(state):
            pass
    assert ["the processes of state.loader draw" in text for text in caplog.messages] == [True] * warns
    assert state.loader.collate_fn is collate


@with_torchdata
def test_a_data_set_that_saves_its_generator_draws_the_same_after_a_break(monkeypatch):
    """The warning recommends this."""

    def run(breaks):
        torch.manual_seed(1)
        state, batches = State(loader=StatefulDataLoader(SavesTorch(partial(torch.rand, 1)), num_workers=1)), []
        while state.step < 4:
            form(monkeypatch, [state], () if batches else {0})
            with suppress(rdzv.RoundBroken):
                for batch in state.loader:
                    with step(state):
                        if state.step in breaks:
                            breaks.clear()
                            raise rdzv.RoundBroken
                    batches.append(float(batch))
        return batches

    assert run([2]) == run([])


@pytest.mark.parametrize("is_seeded", [False, True])
def test_the_step_sampler_names_a_data_set_that_draws_in_loader_processes(caplog, is_seeded):
    sampler = rdzv.StepSampler(dataset := Noisy(random.random), 1, epochs=1)
    loader = DataLoader(sampler.seeded_dataset() if is_seeded else dataset, batch_sampler=sampler, num_workers=1)
    assert len(list(sampler.steps(loader))) == 4
    assert ["loader processes of Noisy draw" in text for text in caplog.messages] == [True] * (not is_seeded)


def test_parameters_outside_of_the_state_are_named(caplog):
    with step(State(adam=torch.optim.Adam(nn.Linear(1, 1).parameters()))):
        pass
    assert "state.adam has parameters that are in no module or tensor of the state" in caplog.text
