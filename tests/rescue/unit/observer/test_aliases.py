"""Rule "Shared memory": tensors that share memory share it after a restore, however they were made."""

import copy
from itertools import combinations
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import rdzv
from rdzv.rescue.observer import GraphPart
from rdzv.rescue.observer.sections import entries_and_table
from rdzv.state import tensors
from tests.rescue.unit.observer.twins import SEEDS, Process, survey, watching
from tests.support.slow import slow

WAYS = {
    "detach": lambda tensor: tensor.detach(),
    "data": lambda tensor: tensor.data,
    "numpy": lambda tensor: np.atleast_1d(tensor.detach().numpy()),
    "from numpy": lambda tensor: torch.from_numpy(tensor.detach().numpy()),
    "view": torch.no_grad()(lambda tensor: tensor[None]),
    "head": lambda tensor: torch.atleast_1d(tensor.detach())[:2],
    "tail": lambda tensor: torch.atleast_1d(tensor.data)[-2:],
    "gaps": lambda tensor: torch.atleast_1d(tensor.data)[..., ::2],
    "transposed": lambda tensor: tensor.detach().transpose(0, -1),
    "bits": lambda tensor: tensor.detach().view(torch.int32 if tensor.element_size() == 4 else torch.int64),
}


def tensors_in(root):
    return [torch.as_tensor(value) for value in survey(root)[1] if isinstance(value, torch.Tensor | np.ndarray)]


def described(process):
    """Return all values, and which of the tensors have an element in common."""
    root = [process.root, [list(state.values()) for state in process.optimizer.state.values()]]
    arrays = [tensor.detach().numpy() for tensor in tensors_in(root)]
    return survey(root)[0], [np.shares_memory(*pair) for pair in combinations(arrays, 2)]


class Named(Exception):
    """The observer has left a tensor out."""


class Sharing(Process):
    """Also makes aliases of any tensor, moves tensors, and trains a weight."""

    def __init__(self, seed):
        self.weight = torch.nn.Parameter(torch.arange(9.0).view(3, 3))
        self.optimizer = torch.optim.SGD([self.weight], lr=0.5, momentum=0.5)
        super().__init__(seed, lambda: [self.weight, torch.arange(3.0), torch.ones(3)])
        self.watch.add([("optimizer", self.optimizer, GraphPart.SETTINGS)])
        self.watch.tensors.look(is_audit=True)

    def check_left_out(self, found):
        """A tensor is named if it overlaps an older one that does not have all its elements."""
        if found:
            assert all("shares memory" in value.what for value in found.values())
            raise Named

    def some_tensor(self):
        moments = tensors.leaves(self.optimizer.state)
        return self.dice.choice([self.weight, *tensors_in(self.root), *moments])

    def alias_of(self, tensor):
        return self.dice.choice(list(WAYS.values()))(tensor)

    def make(self, depth):
        chance = self.dice.random()
        if not hasattr(self, "root") or chance < 0.4:
            return super().make(depth)
        if chance < 0.85:
            return self.alias_of(self.some_tensor())
        whole = torch.arange(3.0)
        return [self.alias_of(whole), self.alias_of(whole)]

    def change(self):
        chance = self.dice.random()
        if chance < 0.15:
            self.weight.grad = torch.ones(3, 3)
            self.optimizer.step()
        elif chance < 0.25:
            moved = self.dice.choice([self.weight, *(it for it in tensors_in(self.root) if not it.requires_grad)])
            other = self.some_tensor()
            fits = (moved.shape, moved.dtype) == (other.shape, other.dtype)
            moved.data = other.data if fits else moved.data + 1
        else:
            super().change()


def test_shared_memory_stays_shared_in_random_graphs_or_is_named():
    named = []
    for seed in SEEDS:
        try:
            assert_same_sharing(seed)
        except Named:
            named.append(seed)
    assert len(named) <= len(SEEDS) // 20


def assert_same_sharing(seed):
    first, second, third = (Sharing(seed) for _ in range(3))
    second.restore(first.train(3 + seed % 7))
    assert described(second) == described(first), seed
    second.dice.setstate(first.dice.getstate())
    first.train(3)
    third.restore(second.train(3))
    assert described(third) == described(second) == described(first), seed


@pytest.mark.parametrize("is_named", [False, True], ids=["new", "named"])
@pytest.mark.parametrize("way", WAYS)
def test_an_alias_of_a_weight_or_a_moment_adds_no_elements_to_a_capture(way, is_named):
    def saved_tensors(make):
        weight = torch.nn.Parameter(torch.ones(3, 3))
        weight.grad = torch.ones(3, 3)
        root = SimpleNamespace(weight=weight, optimizer=torch.optim.SGD([weight], lr=0.1, momentum=0.9))
        watch = watching(root)
        root.optimizer.step()
        root.aliases = [make(weight), make(root.optimizer.state[weight]["momentum_buffer"])]
        if is_named:
            watch.add([], tag="@")
        for _ in range(3):
            root.optimizer.step()
            capture = watch.capture(GraphPart, is_audit=True)
        assert not watch.left_out()
        inline = tensors.leaves([entries_and_table(capture["parts"].values()), capture["tensors"]])
        return list(watch.large()), list(inline)

    assert saved_tensors(WAYS[way]) == saved_tensors(lambda _: None)


def test_a_tensor_that_reaches_beyond_a_carried_one_is_left_out_and_named():
    whole = torch.zeros(4)
    first, second = (SimpleNamespace(part=part, whole=None) for part in (whole[:2], torch.zeros(2)))
    watch = watching(first)
    watch.tensors.carry(["root.part"])
    first.whole = whole
    watching(second).restore(watch.capture(is_audit=True))
    assert "shares memory" in watch.left_out()["root.whole"].what
    assert second.whole is None


def test_an_alias_whose_owner_has_another_layout_in_the_next_process_is_named():
    first, second = (SimpleNamespace(table=torch.zeros(size), row=None) for size in (8, 4))
    watch = watching(first)
    first.row = first.table.detach()[6:]
    left = watching(second).restore(watch.capture(is_audit=True))
    assert "shares memory" in left.lost["root.row"]
    assert second.row is None


@pytest.mark.parametrize(("way", "count"), [("detach", 1), ("head", 1), ("data", 0), ("tail", 0)])
def test_torch_counts_a_write_to_a_restored_alias_as_before(way, count):
    first, second = (SimpleNamespace(table=torch.zeros(4)) for _ in range(2))
    watch = watching(first)
    first.alias = WAYS[way](first.table).add_(1)
    watching(second).restore(watch.capture(is_audit=True))
    second.alias.add_(1)
    assert second.table._version == first.table._version == count


def test_a_view_of_a_weight_still_passes_its_gradient_on():
    first, second = (SimpleNamespace(weight=torch.nn.Parameter(torch.ones(2, 3))) for _ in range(2))
    watch = watching(first)
    first.column = first.weight[:, 1]
    watching(second).restore(watch.capture(is_audit=True))
    second.column.sum().backward()
    assert second.weight.grad.tolist() == [[0, 1, 0]] * 2


def pairs_of_models(script, average):
    return [
        (slow.detach(), fast.detach())
        for slow, fast in zip(average.parameters(), script.model.parameters(), strict=True)
    ]


def pairs_with_moments(script, average):
    return [(average[0].weight.data[1:], script.optimizer.state[script.model[0].weight]["exp_avg"].detach()[1:])]


def pairs_in_new_memory(script, average):
    whole = torch.zeros(2 * tensors.SMALL)
    return [(whole[:4], script.model[0].bias.data), (whole[1:], whole.new_ones(1)), (average[0].bias.data, whole[2:6])]


@pytest.mark.parametrize("in_each_epoch", [False, slow(True)], ids=["once", "in each epoch"])
@pytest.mark.parametrize("find_pairs", [pairs_of_models, pairs_with_moments, pairs_in_new_memory])
def test_an_average_that_caches_its_tensors_goes_on_after_resumes(job, caplog, find_pairs, in_each_epoch):
    ends = []

    def run(script):
        average = copy.deepcopy(script.model)
        pairs = None
        for _ in rdzv.epochs(script.state, range(3)):
            if in_each_epoch and script.optimizer.state:
                pairs = find_pairs(script, average)
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch)
                pairs = pairs or find_pairs(script, average)
                for mean, weight in pairs:
                    mean.lerp_(weight, 0.5)
        ends.append([weight.tolist() for weight in average.parameters()])

    job.resume(run, ("backward", 3), later=[("backward", 6), ("backward", 9), ("backward", 14)])
    assert ends[0] == ends[-1]
    assert "not carried" not in caplog.text


def read_only(array):
    view = array[:]
    view.flags.writeable = False
    return view


@pytest.mark.parametrize("is_new", [False, True], ids=["named", "new"])
@pytest.mark.parametrize("make_view", [read_only, np.flip])
def test_a_view_that_torch_cannot_express_still_follows_its_array(make_view, is_new):
    first, second = (SimpleNamespace(table=np.arange(4.0)) for _ in range(2))
    watch = watching(first)
    if is_new:
        first.table = np.arange(5.0)
    first.view = make_view(first.table[1:])
    watching(second).restore(watch.capture(is_audit=True))
    for root in (first, second):
        root.table += 1
    assert second.view.tolist() == first.view.tolist()
    assert second.view.flags.writeable == first.view.flags.writeable


@pytest.mark.parametrize("make_view", [read_only, np.flip])
def test_such_a_view_from_the_top_of_an_epoch_still_follows_its_weight(job, make_view):
    def run(script):
        for _ in rdzv.epochs(script.state, range(2)):
            view = make_view(script.model[0].weight.detach().numpy())
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch * float(view[0, 0]))

    job.resume(run, ("backward", 8))


def test_an_alias_of_an_old_item_of_a_growing_list_is_named():
    root = SimpleNamespace(history=[])
    watch = watching(root)
    for _ in range(4):
        root.history.extend(torch.zeros(40, 3))
        root.best = root.history[0]
        watch.capture(is_audit=True)
    assert not watch.left_out()
    root.part = root.history[1][1:]
    watch.capture(is_audit=True)
    assert list(watch.left_out()) == ["root.part*"]


def test_overlapping_slices_from_the_top_of_an_epoch_are_named_if_a_restore_parts_them(job, caplog):
    def slices_of(whole):
        return whole[:3], whole[1:]

    def run(script):
        for _ in rdzv.epochs(script.state, range(2)):
            head, tail = slices_of(script.model[0].weight.detach().sum(0))
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch * head.dot(tail))

    job.resume(run, ("backward", 8))
    assert "`head` (the top of its epoch has made another)" in caplog.text
