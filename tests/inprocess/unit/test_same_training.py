"""A recovery leaves the training as it is. Each rank is a thread."""

import pickle
import random
from collections import deque
from contextlib import suppress
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch import nn

import rdzv
from rdzv.declared import State
from rdzv.inprocess.tracked_state import tracker_of
from rdzv.state import changes, generators, tensors
from tests.inprocess.unit.thread_ranks import SideGroup
from tests.inprocess.unit.trainings import LARGE, Batches, break_in, form, learner, step, train, warnings_of
from tests.releases import HERE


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


def test_the_generators_keep_a_waiting_normal_variate():
    def draw():
        return random.gauss(0, 1), numpy.random.randn(), float(torch.randn(1))

    draw()
    states, expected = generators.read(), draw()
    generators.put(states)
    assert draw() == expected


def test_each_draw_from_numpy_shows_in_the_next_reading():
    numpy.random.seed(0)
    for _ in range(4):  # every second variate is a waiting one, and leaves the generator as it is
        states, expected = generators.read(), numpy.random.randn()
        assert generators.differ(states, generators.read())
        generators.put(states)
        assert (generators.read(), numpy.random.randn()) == (states, expected)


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


def test_a_new_worker_gets_the_plain_attributes_that_the_script_has_changed(monkeypatch, caplog):
    def worker(gpu):
        state = learner(dropout=nn.Dropout(0.5))
        vars(state.model).update(gpu=gpu, calls=0, stage="warm-up", losses=[], sizes=[2], rope_cache_length=0)
        vars(state.model).update(mean=torch.zeros(2), seen=[])
        return state

    def change():
        old.dropout.p, old.model.stage, old.model.frozen, old.model.rope_cache_length = 0.0, "main", True, 8
        old.model.calls += 1
        old.model.losses.append(0.5)
        old.model.mean += 1
        old.model.seen.append(SimpleNamespace(loss=0.5))

    old, new = worker("cuda:0"), worker("cuda:1")
    form(monkeypatch, [old], {0})
    with step(old):
        change()
    break_in(old, change)
    form(monkeypatch, [old, new], {1})
    assert (new.dropout.p, new.model.stage, new.model.frozen) == (0.0, "main", True)
    for it in (old.model, new.model):
        assert (it.calls, it.losses, it.mean.tolist()) == (1, [0.5], [1, 1])
    assert (new.model.gpu, new.model.rope_cache_length) == ("cuda:1", 0), "these belong to the process"
    (warning,) = warnings_of(caplog)
    assert "without the value of state.model.seen, because" in warning


def test_an_attribute_that_differs_between_ranks_is_named_and_not_carried_over(monkeypatch, caplog):
    def body(state, rank):
        vars(state.model).setdefault("offset", 100 * rank)
        state.optimizer.step()

    states = [learner(), learner()]
    train(form(monkeypatch, states, {0, 1}), states, body)
    form(monkeypatch, [new := learner(), states[1]], {0})
    assert (hasattr(new.model, "offset"), states[1].model.offset) == (False, 100)
    assert "without the value of state.model.offset" in caplog.text


def test_a_checkpoint_has_the_plain_attributes(monkeypatch, tmp_path):
    old, new = learner(dropout=nn.Dropout(0.5)), learner(dropout=nn.Dropout(0.5))
    with step(old):
        old.dropout.p = 0.1
    old.save(tmp_path / "state.pt")
    new.restore(tmp_path / "state.pt")
    assert new.dropout.p == 0.1


@pytest.mark.parametrize("version", ["0.3", "0.4"])
def test_a_checkpoint_of_a_release_is_restored(version):
    model = nn.Linear(2, 1)
    state = State(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1), seen=rdzv.PerRank([]))
    assert state.restore(HERE / version / "state.pt") == 7
    assert (model.weight.tolist(), model.training, state.seen) == ([[1, 1]], False, [3])
    assert state.optimizer.param_groups[0]["lr"] == 0.5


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
    found, copy = [], changes._Followed._copy
    monkeypatch.setattr(changes._Followed, "_copy", lambda self, it: found.append(it.numel()) or copy(self, it))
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
    assert ([int(it[0]) for it in (state.model.queue, state.average)], tracker_of(state).guard.is_whole) == (
        [5, 5],
        True,
    )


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
    assert (int(state.table[1]), tracker_of(state).guard.is_whole) == (4, True)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_step_has_a_second_exchange_only_if_values_change_after_the_optimizer(monkeypatch, is_late):
    monkeypatch.setattr(generators, "read", dict)  # the threads share them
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
    assert (int(state.table[0]), tracker_of(state).guard.is_whole) == (0, True)
    break_in(state, lambda: state.average.add_(1))
    assert not tracker_of(state).guard.is_whole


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
    assert (state.step, int(state.average[0]), tracker_of(state).guard.is_whole) == (5, 5, True)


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
    assert (torch.equal(state.encoder.weight, before), tracker_of(state).guard.is_whole) == (True, True)


def test_a_survivor_whose_step_was_cut_short_gets_the_state_of_one_that_finished_it(monkeypatch, caplog):
    states = [learner(rate=1) for _ in range(2)]
    break_in(states[0], states[0].optimizer.step)
    with step(states[1]):
        states[1].optimizer.step()
        states[1].rate = 2
    form(monkeypatch, states, ())
    assert ([(it.step, it.rate) for it in states], warnings_of(caplog)) == ([(1, 2)] * 2, [])


def test_what_cannot_belong_to_a_rank_is_refused():
    with pytest.raises(TypeError, match=r"state\.head cannot be PerRank"):
        tracker_of(State(head=rdzv.PerRank(nn.Linear(1, 1))))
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
    ranks = [{"value/total": b"I7\n.", "resume/torch": tensors.bytes_of(torch.Generator().manual_seed(5).get_state())}]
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
    assert (state.step, tracker_of(state).guard.is_whole) == (0, True)
