"""Small trainings whose ranks are threads, and steps that break."""

from contextlib import suppress

import pytest
import torch
from torch import nn

import rdzv
from rdzv.declared import State
from rdzv.inprocess.repeat import Step
from rdzv.state.values import LARGE_BYTES
from tests.inprocess.unit.thread_ranks import Threads

LARGE = LARGE_BYTES // 4
with_torchdata = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")


def step(state):
    return Step(state, lambda: None, lambda error: error)


def break_in(state, change=lambda: None):
    with suppress(rdzv.RoundBroken), step(state):
        change()
        raise rdzv.RoundBroken


def learner(**values):
    model = nn.Linear(2, 2)
    return State(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1), **values)


def form(monkeypatch, states, new, **how):
    """Begin a round. `new`: the ranks of new workers."""
    threads = Threads(len(states), monkeypatch)
    threads.run([(state, rank not in new) for rank, state in enumerate(states)], **how)
    return threads


def train(threads, states, body, steps=3):
    def run(rank):
        for _ in range(steps):
            with step(states[rank]):
                body(states[rank], rank)

    threads.each(run)


def warnings_of(caplog):
    """Return the warnings, except that about random numbers: the threads share the default generators."""
    return [text for text in dict.fromkeys(caplog.messages) if "random numbers" not in text]


def count(state, rank):
    state.total += rank + 1


class Reader:
    def __init__(self, position):
        self.position = position

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, saved):
        self.position = saved["position"]


class Batches(Reader):
    def __iter__(self):
        while self.position < 4:
            self.position += 1
            yield self.position
        self.position = 0
