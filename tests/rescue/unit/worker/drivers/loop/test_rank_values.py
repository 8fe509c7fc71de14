"""The values of each rank survive it, while the ranks make the same steps. Each rank is a thread."""

import math
import os
import time

import pytest
import torch

import rdzv
from rdzv.api.secondary import looks_like_victim
from rdzv.declared import State
from rdzv.inprocess import channel, meeting
from rdzv.inprocess.tracked_state import tracker_of
from rdzv.node.launcher.watch import recorder
from rendezvousd.common.model import COLLECTIVE_FILES
from tests.inprocess.unit.trainings import LARGE, Reader, count, form, learner, step, train, warnings_of


def test_one_survivor_has_the_values_of_all_ranks(monkeypatch, caplog):
    def new(rank):
        return State(total=rdzv.PerRank(0), order=rdzv.PerRank({"samples": torch.full((LARGE,), rank)}))

    states = [new(rank) for rank in range(4)]
    train(form(monkeypatch, states, range(4)), states, count)
    states = [states[2], new(9), new(9), new(9)]
    form(monkeypatch, states, {1, 2, 3})
    assert [(it.step, it.total, int(it.order["samples"][-1])) for it in states] == [(3, 3 * n + 3, n) for n in range(4)]
    assert warnings_of(caplog) == []


@pytest.mark.parametrize("size", [2, 4])
def test_a_hook_redistributes_the_values_of_another_world_size(monkeypatch, size):
    def new():
        return State(total=rdzv.PerRank(0, resize=lambda old, rank, size: sum(old[rank::size])))

    states = [new() for _ in range(3)]
    train(form(monkeypatch, states, range(3)), states, count)
    states = [states[1], *(new() for _ in range(size - 1))]
    form(monkeypatch, states, range(1, size))
    assert [it.total for it in states] == {2: [12, 6], 4: [3, 6, 9, 0]}[size]


def test_another_world_size_without_a_hook_is_reported(monkeypatch, caplog):
    states = [State(total=rdzv.PerRank(0), same=rdzv.PerRank(7)) for _ in range(2)]
    train(form(monkeypatch, states, range(2)), states, count)
    form(monkeypatch, states[1:], ())
    [warning] = warnings_of(caplog)
    assert "state.total differs between the ranks, and their number has changed from 2 to 1" in warning


def test_undeclared_values_that_differ_at_the_start_are_named(monkeypatch, caplog):
    states = [learner(reader=Reader(rank), seed=rank, weights=torch.rand(3), tags={"a", "b"}) for rank in range(2)]
    form(monkeypatch, states, range(2))
    assert [(it.reader.position, it.seed) for it in states] == [(0, 0), (1, 0)]
    assert torch.equal(states[0].weights, states[1].weights)
    assert [text.split()[1] for text in warnings_of(caplog)] == ["state.reader", "state.seed"]
    states[1] = learner(reader=Reader(5), seed=5, weights=torch.rand(3), tags=set())
    form(monkeypatch, states, {1})
    assert states[1].reader.position == 1


def test_an_undeclared_value_that_becomes_different_is_named(monkeypatch, caplog):
    states = [State(total=0) for _ in range(2)]
    train(form(monkeypatch, states, range(2)), states, count)
    [warning] = warnings_of(caplog)
    assert "state.total has become different" in warning


def test_without_a_channel_a_step_waits_for_no_rank_and_a_warning_has_the_reason(monkeypatch, caplog):
    states = [State(total=rdzv.PerRank(0)) for _ in range(2)]
    form(monkeypatch, states, range(2), open_channel=lambda: "refused")
    with step(states[0]):
        states[0].total += 1
    [warning] = warnings_of(caplog)
    assert ([it.step for it in states], "with gloo (refused)" in warning) == ([1, 0], True)


def beat_until(state, is_over):
    """Do what the thread of a rank does while its script is elsewhere."""
    own, until = tracker_of(state).exchange.channel, time.monotonic() + 60
    while not is_over(own) and time.monotonic() < until:
        own.beat()
        os.sched_yield()


@pytest.mark.parametrize("leaves", [False, True])
def test_a_rank_that_steps_alone_stops_waiting_and_names_what_is_lost(monkeypatch, caplog, leaves):
    monkeypatch.setattr(meeting, "SHORT_S", 0)
    monkeypatch.setattr(meeting, "LONG_S", math.inf if leaves else 0)
    states = [State(total=rdzv.PerRank(0)) for _ in range(2)]
    threads = form(monkeypatch, states, range(2))
    train(threads, states, count, steps=1)

    def run(rank):
        if rank == 1:
            leaves and tracker_of(states[1]).exchange.channel.leave(waits=False)
            beat_until(states[1], lambda own: own.is_closed)
        for _ in range(3 - 2 * rank):
            with step(states[rank]):
                count(states[rank], rank)

    threads.each(run)
    [warning] = warnings_of(caplog)
    assert [(it.step, it.total) for it in states] == [(4, 4), (2, 4)]
    assert "have not made step 1 together" in warning
    assert "(state.total)" in warning


def test_a_rank_that_is_late_for_a_step_keeps_its_copies(monkeypatch, caplog):
    monkeypatch.setattr(meeting, "SHORT_S", 0)
    monkeypatch.setattr(meeting, "LONG_S", math.inf)
    states, begun = [State(total=rdzv.PerRank(0)) for _ in range(2)], []
    threads = form(monkeypatch, states, range(2))

    def run(rank):
        if rank == 1:
            beat_until(states[1], lambda _: begun)
        with step(states[rank]):
            begun.append(rank)
            count(states[rank], rank)

    threads.each(run)
    states[1] = State(total=rdzv.PerRank(0))
    form(monkeypatch, states, {1})
    assert (begun, states[1].total, warnings_of(caplog)) == ([0, 1], 2, [])


def test_the_report_of_a_hang_ignores_the_channel_and_counts_a_wait_in_it():
    beat = {"process_group": ["", ""], "collective_seq_id": 9, "profiling_name": "gloo:all_gather", "retired": False}
    assert recorder.last_collectives({"entries": [{**beat, "state": "scheduled"}]}) == ()
    assert any(file in f"{channel.__file__}:1" for file in COLLECTIVE_FILES)


def test_a_rank_that_sends_nothing_is_not_left_behind(monkeypatch):
    """It may be dead, and the step must not count without its values."""
    monkeypatch.setattr(meeting, "SHORT_S", 0)
    monkeypatch.setattr(meeting, "LONG_S", 0)
    states = [State() for _ in range(2)]
    form(monkeypatch, states, range(2))
    tracker_of(states[0]).exchange.channel._silence_s = 0
    with pytest.raises(RuntimeError) as caught, step(states[0]):
        pass
    assert (states[0].step, looks_like_victim(str(caught.value))) == (0, True)
