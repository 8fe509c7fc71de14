"""A recovery leaves the training as it is, or a warning names what prevents that. Each rank is a thread."""

import math
import os
import pickle
import random
import time
from collections import deque
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import rdzv
from rdzv.inprocess import channel, commit, contents, default_generators, torch_private, tracker, undo
from rdzv.inprocess.repeat import Step
from rdzv.inprocess.state import State, tracker_of
from rdzv.launcher import evidence
from rdzv.secondary import looks_like_victim
from rendezvousd.core import hang
from tests.unit.thread_ranks import SideGroup, Threads

LARGE = contents.LARGE_BYTES // 4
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


def test_workers_of_the_last_release_get_all_values_in_one_broadcast(monkeypatch):
    states = [State(step=rank, reader=Reader(rank), order=torch.Generator().manual_seed(rank)) for rank in range(3)]
    monkeypatch.delattr(Threads, "all_gather_single")
    monkeypatch.delattr(Threads, "isend")
    train(form(monkeypatch, states, {0}, has_old_peers=lambda: True), states, lambda *_: None)
    assert {(it.step, it.reader.position, it.order.initial_seed()) for it in states} == {(5, 2, 2)}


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
    monkeypatch.setattr(commit, "SHORT_S", 0)
    monkeypatch.setattr(commit, "LONG_S", math.inf if leaves else 0)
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
    monkeypatch.setattr(commit, "SHORT_S", 0)
    monkeypatch.setattr(commit, "LONG_S", math.inf)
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
    assert evidence.last_collectives({"entries": [{**beat, "state": "scheduled"}]}) == ()
    assert any(file in f"{channel.__file__}:1" for file in hang.COLLECTIVE_FILES)


def test_a_rank_that_sends_nothing_is_not_left_behind(monkeypatch):
    """It may be dead, and the step must not count without its values."""
    monkeypatch.setattr(commit, "SHORT_S", 0)
    monkeypatch.setattr(commit, "LONG_S", 0)
    states = [State() for _ in range(2)]
    form(monkeypatch, states, range(2))
    tracker_of(states[0]).exchange.channel._silence_s = 0
    with pytest.raises(RuntimeError) as caught, step(states[0]):
        pass
    assert (states[0].step, looks_like_victim(str(caught.value))) == (0, True)


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (torch.Generator, lambda it: float(torch.rand(1, generator=it))),
        (random.Random, random.Random.random),
        (numpy.random.default_rng, lambda it: it.normal()),
        (numpy.random.RandomState, lambda it: it.randn()),
    ],
)
def test_a_generator_is_filled_and_draws_the_same_again(make, draw):
    generator, drawn = make(), []
    state = State(generator=generator)
    break_in(state, lambda: drawn.append(draw(generator)))
    assert (state.generator is generator, [draw(generator)]) == (True, drawn)


def test_the_default_generators_keep_a_waiting_normal_variate():
    def draw():
        return random.gauss(0, 1), numpy.random.randn(), float(torch.randn(1))

    draw()
    states, expected = default_generators.read(), draw()
    default_generators.put(states)
    assert draw() == expected


def test_the_scripts_own_names_see_what_is_put_back():
    values = {"seen": {1}, "last": deque([1]), "counts": numpy.ones(1), "options": SimpleNamespace(rate=1)}
    state = State(**values)

    def change():
        state.seen.add(2)
        state.last.append(2)
        state.counts += 1
        state.options.rate = 2
        state.seen = set()

    break_in(state, change)
    assert all(getattr(state, name) is value for name, value in values.items())
    assert (state.seen, list(state.last), list(state.counts), state.options.rate) == ({1}, [1], [1], 1)


def test_a_broken_step_leaves_no_gradient_no_group_and_no_mode():
    state = learner(scale=nn.Parameter(torch.ones(1)), head=nn.Linear(2, 2))
    outside = nn.Parameter(torch.ones(1))
    state.optimizer.add_param_group({"params": [outside]})

    def change():
        (state.scale * outside).sum().backward()
        state.optimizer.add_param_group({"params": state.head.parameters()})
        state.model.eval().requires_grad_(False)

    break_in(state, change)
    assert (state.scale.grad, outside.grad, len(state.optimizer.param_groups)) == (None, None, 2)
    assert (state.model.training, state.model.weight.requires_grad) == (True, True)


@pytest.mark.parametrize("how", ["replace", "insert", "assign"])
def test_a_module_that_is_new_in_a_later_step_is_put_back(how):
    state, norm = State(model=nn.ModuleList([nn.Identity()])), nn.BatchNorm1d(1)
    for _ in range(4):
        with step(state):
            pass
    {
        "replace": lambda: state.model.add_module("0", norm),
        "insert": lambda: state.model.insert(0, norm),
        "assign": lambda: setattr(state, "model", norm),
    }[how]()
    break_in(state, lambda: (norm(torch.rand(2, 1)), norm.eval()))
    assert (int(norm.num_batches_tracked), norm.training) == (0, True)


def test_a_new_worker_gets_the_modes_and_groups_of_the_last_step(monkeypatch):
    old, new = learner(head=nn.Linear(2, 2)), learner(head=nn.Linear(2, 2))
    with step(old):
        old.model.eval().bias.requires_grad_(False)
        old.optimizer.add_param_group({"params": old.head.parameters(), "lr": 3.0})
    old.head.eval()  # for an evaluation
    form(monkeypatch, [old, new], {1})
    assert (new.model.training, new.head.training, new.model.bias.requires_grad) == (False, True, False)
    assert new.optimizer.param_groups[1]["lr"] == 3.0
    assert new.optimizer.param_groups[1]["params"][0] is new.head.weight


def test_the_batch_of_a_broken_step_is_fetched_again_also_after_an_epoch(monkeypatch):
    state, trained, breaks = State(loader=Batches(0), epoch=0), [], {2, 4}
    while state.epoch < 2:
        form(monkeypatch, [state], () if trained else {0})
        with suppress(rdzv.RoundBroken):
            while state.epoch < 2:
                for batch in state.loader:
                    with step(state):
                        if state.step in breaks:
                            breaks.remove(state.step)
                            raise rdzv.RoundBroken
                    trained.append((state.epoch, batch))
                state.epoch += 1
    assert trained == [(epoch, batch) for epoch in range(2) for batch in range(1, 5)]


def test_a_loader_can_still_be_sent_to_loader_processes():
    state = State(loader=Batches(2))
    copy = pickle.loads(pickle.dumps(state.loader))
    assert (type(copy), list(copy), isinstance(state.loader, Batches)) == (Batches, [3, 4], True)


@pytest.fixture
def copies(monkeypatch):
    found, copy = [], undo._Followed._copy
    monkeypatch.setattr(undo._Followed, "_copy", lambda self, it: found.append(it.numel()) or copy(self, it))
    return found


@pytest.mark.parametrize("through_data", [False, True])
def test_a_large_tensor_is_copied_only_if_it_changes_before_the_optimizer(copies, through_data):
    state = learner(average=torch.zeros(LARGE + 1))
    state.model.register_buffer("table", torch.zeros(LARGE + 2))
    state.model.register_buffer("queue", torch.zeros(LARGE + 3))

    def add(tensor):
        (tensor.data if through_data else tensor).add_(1)

    for _ in range(5):
        copies.clear()
        with step(state):
            add(state.model.queue)
            state.optimizer.step()
            add(state.average)
    assert [size for size in copies if size > LARGE] == [LARGE + 3]
    break_in(state, lambda: add(state.model.queue))
    assert ([int(it[0]) for it in (state.model.queue, state.average)], state._is_whole) == ([5, 5], True)


def test_small_tensors_of_all_kinds_are_put_back():
    def make():
        return [torch.ones(2, 3).t(), torch.tensor(2.0), torch.arange(3), torch.ones(0), torch.eye(2).to_sparse()]

    state = State(parts=make())
    break_in(state, lambda: [it.mul_(5) for it in state.parts])
    assert str(state.parts) == str(make())


def test_a_change_through_data_that_begins_later_is_found_by_the_next_comparison():
    state = learner(table=torch.zeros(LARGE))
    for number in range(1, 10):
        with step(state):
            state.table.data[1] += number > 5
            state.optimizer.step()
    break_in(state, lambda: state.table.data[1].add_(1))
    assert (int(state.table[1]), state._is_whole) == (4, True)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_step_has_a_second_exchange_only_if_values_change_after_the_optimizer(monkeypatch, is_late):
    monkeypatch.setattr(default_generators, "read", dict)  # the threads share them
    states = [learner(total=rdzv.PerRank(0)) for _ in range(2)]
    threads = form(monkeypatch, states, range(2))

    def body(state, rank):
        state.total += 1
        state.optimizer.step()
        state.total += is_late * rank

    train(threads, states, body, steps=4)
    before = len(threads.gatherings)
    threads.each(lambda rank: break_in(states[rank]))
    assert len(threads.gatherings) - before == is_late
    states[1] = learner(total=rdzv.PerRank(0))
    form(monkeypatch, states, {1})
    assert states[1].total == 4 + 4 * is_late


def test_a_rare_change_of_a_large_tensor_is_undone_or_tears_the_state():
    state = learner(average=torch.zeros(LARGE), table=torch.zeros(LARGE))
    for _ in range(4):
        with step(state):
            state.optimizer.step()
            state.average += 1
    break_in(state, lambda: state.table.add_(1))
    assert (int(state.table[0]), state._is_whole) == (0, True)
    break_in(state, lambda: state.average.add_(1))
    assert not state._is_whole


def test_the_update_of_a_scaler_takes_the_place_of_the_optimizer_that_it_skips():
    state = learner(scaler=torch.amp.GradScaler("cpu"), average=torch.zeros(LARGE))

    def skip():
        state.scaler.scale(state.model(torch.ones(2)).sum() * torch.inf).backward()
        state.scaler.step(state.optimizer)
        state.scaler.update()
        state.average += 1

    break_in(state, skip)
    assert (state.step, int(state.average[0]), state.scaler.get_scale()) == (1, 1, 2**15)
    assert pickle.loads(pickle.dumps(state.scaler)).update.__func__ is torch.amp.GradScaler.update


def test_a_step_without_its_optimizer_does_not_confuse_an_average(monkeypatch):
    state = learner(average=torch.zeros(LARGE), ema=nn.BatchNorm1d(1))
    form(monkeypatch, [state], {0})

    def run(*, skips):
        with step(state):
            skips or state.optimizer.step()
            state.average += 1
            state.ema.num_batches_tracked += 1
            if state.step == 4:
                monkeypatch.setattr(SideGroup, "allgather", lambda *_: 1 / 0)

    for skips in (False, True, False, False):
        run(skips=skips)
    assert tracker_of(state).own.buffers == {}, "a new worker would get the count from before its last change"
    with pytest.raises(ZeroDivisionError):
        run(skips=True)
    assert (state.step, int(state.average[0]), state._is_whole) == (5, 5, True)


def test_parameters_that_no_optimizer_changes_are_put_back():
    """Like the momentum encoder of MoCo."""
    state = learner(encoder=nn.Linear(200, 200))

    def follow():
        state.encoder.weight.data = state.encoder.weight.data + 1

    with step(state):
        follow()
        state.optimizer.step()
    before = state.encoder.weight.clone()
    break_in(state, follow)
    assert (torch.equal(state.encoder.weight, before), state._is_whole) == (True, True)


def test_a_survivor_whose_step_was_cut_short_gets_the_state_of_one_that_finished_it(monkeypatch, caplog):
    states = [learner(rate=1) for _ in range(2)]
    break_in(states[0], states[0].optimizer.step)
    with step(states[1]):
        states[1].optimizer.step()
        states[1].rate = 2
    form(monkeypatch, states, ())
    assert ([(it.step, it.rate) for it in states], warnings_of(caplog)) == ([(1, 2)] * 2, [])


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


def test_what_cannot_belong_to_a_rank_is_refused():
    with pytest.raises(TypeError, match=r"state\.head cannot be PerRank"):
        State(head=rdzv.PerRank(nn.Linear(1, 1)))
    with pytest.raises(TypeError, match="resize: need a function"):
        rdzv.PerRank(1, resize=3)
    with pytest.raises(TypeError, match=r"state\.call cannot be sent"), step(State(call=rdzv.PerRank(lambda: 1))):
        pass


def test_a_checkpoint_has_the_whole_state_and_is_loaded_only_if_it_is_newer(tmp_path):
    path, old, new = tmp_path / "state.pt", learner(total=rdzv.PerRank(0)), learner(total=rdzv.PerRank(0))
    assert new.restore(path) == 0
    with step(old):
        old.total += 1
        old.model.eval()
    old.save(path)
    expected = torch.rand(1)
    assert (new.restore(path), new.total, new.model.training, torch.rand(1)) == (1, 1, False, expected)
    assert torch.equal(new.model.weight, old.model.weight)
    with step(new):
        new.total += 1
    assert (new.restore(path), new.total, [it.name for it in tmp_path.iterdir()]) == (2, 2, ["state.pt"])


def test_a_checkpoint_of_version_1_is_read(tmp_path):
    """Its values are in pickle's protocol 0 here, so that the test shows them."""
    layout = {"training": {}, "requires_grad": {}, "groups": {}, "gradients": []}
    ranks = [{"value/total": b"I7\n.", "resume/torch": contents.bytes_of(torch.Generator().manual_seed(5).get_state())}]
    torch.save(
        {"rdzv.State": 1, "step": 3, "values": {"epoch": 2}, "layout": layout, "ranks": ranks}, tmp_path / "1.pt"
    )
    state = State(epoch=0, total=0)
    assert (state.restore(tmp_path / "1.pt"), state.epoch, state.total, torch.initial_seed()) == (3, 2, 7, 5)


def test_a_wrong_checkpoint_is_refused_and_changes_nothing(tmp_path):
    path, state = tmp_path / "state.pt", learner()
    for write, error in [
        (lambda: path.write_text("text"), "is not a checkpoint of state.save"),
        (lambda: torch.save({"model": 1}, path), "is not a checkpoint of state.save"),
        (lambda: torch.save({"rdzv.State": 2}, path), "upgrade rendezvousd"),
        (lambda: State(step=5).save(path), r"has no state\.model"),
    ]:
        write()
        with pytest.raises(ValueError, match=error):
            state.restore(path)
    with pytest.raises(RuntimeError, match="between two steps"), step(state):
        state.save(path)
    assert (state.step, tracker_of(state).commit.is_whole) == (0, True)
