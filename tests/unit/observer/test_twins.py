"""Two processes make the same random objects. One changes them, and the other must be its equal after a restore."""

import os
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist

from rdzv.observer import GraphPart, Watch, beginning, unpacked
from rdzv.state import shards, tensors, values
from rdzv.state.changes import is_audit

SEEDS = range(int(os.environ.get("RDZV_TWINS", "60")))
NAMES = "pqrstu"
Point = namedtuple("Point", "p q")


class Plain:
    pass


@dataclass(slots=True, eq=False)
class Slim:
    p: object
    q: object


OWNERS = Plain, Slim, SimpleNamespace


def members(value):
    if isinstance(value, dict):
        return list(value.items())
    if isinstance(value, OWNERS):
        return [(it, getattr(value, it)) for it in NAMES if hasattr(value, it)]
    return list(enumerate(value)) if isinstance(value, list | tuple | deque) else []


def content(value):
    if isinstance(value, torch.Tensor):
        return shards.local_of(value).tolist(), value.dtype
    if isinstance(value, np.ndarray):
        return value.tolist()
    if isinstance(value, random.Random):
        return hash(value.getstate()[1])
    return sorted(value) if type(value) is set else (getattr(value, "maxlen", 0), getattr(value, "default_factory", 0))


def survey(root):
    """Return a description of a graph, with the order of its keys and its aliases, and the objects that can change."""
    lines, found = [], {}

    def visit(path, value):
        if type(value) in (int, float, str, bool, type(None)):
            lines.append((path, repr(value)))
        elif id(value) in found:
            lines.append((path, "is", found[id(value)][0]))
        else:
            if not isinstance(value, tuple):
                found[id(value)] = path, value
            lines.append((path, type(value).__name__, content(value)))
            for key, it in members(value):
                visit(f"{path}/{key}", it)

    visit("", root)
    return lines, [it for _, it in found.values()]


class Process:
    """Makes a graph from a seed, and watches it."""

    def __init__(self, seed, weights=lambda: ()):
        self.dice, self.steps = random.Random(seed), 0
        self.root = SimpleNamespace(p=self.make(3), q=self.make(3), r=self.make(2), s=list(weights()))
        for _ in range(4):
            self.change()
        self.watch = Watch(lambda it, _: it)
        self.watch.add([("root", self.root, GraphPart.OBJECTS)])
        self.watch.tensors.look(is_audit=True)

    def make(self, depth):
        dice = self.dice
        number = dice.randrange(100)
        if not depth or dice.random() < 0.25:
            leaves = number, number / 7, f"text {number}", None, number > 50, {number}, random.Random(number)
            return dice.choice([*leaves, torch.tensor([number, 0.5]), torch.tensor(number), np.array([number, 0.5])])
        parts = [self.make(depth - 1) for _ in range(3)]
        some = dict(zip(dice.sample(NAMES, dice.randrange(4)), parts, strict=False))
        vars(plain := Plain()).update(some)
        mappings = some, OrderedDict(some), defaultdict(int, some), Counter(NAMES[: number % 4])
        rows = parts, tuple(parts), deque(parts, dice.choice([None, 3])), Point(*parts[:2]), []
        return dice.choice([*mappings, *rows, plain, Slim(*parts[:2]), SimpleNamespace(**some)])

    def change(self):
        dice, found = self.dice, survey(self.root)[1]
        place, key = dice.choice(found), dice.choice(NAMES)
        new = dice.choice(found) if dice.random() < 0.25 else self.make(2)
        keys = [at for at, _ in members(place)]
        if isinstance(place, torch.Tensor):
            shards.local_of(place.detach()).add_(1)
        elif isinstance(place, np.ndarray):
            place[0] += 1
        elif isinstance(place, random.Random):
            place.random()
        elif type(place) is set:
            place ^= {dice.randrange(4)}
        elif isinstance(place, OWNERS):
            key = dice.choice("pq") if type(place) is Slim else key
            is_deleted = key in keys and place is not self.root and dice.random() < 0.3
            delattr(place, key) if is_deleted else setattr(place, key, new)
        elif keys and (kind := dice.randrange(4)) < 3:
            self.rearrange(place, dice.choice(keys), new, kind)
        elif isinstance(place, dict):
            place[key] = dice.randrange(9) if type(place) is Counter else new
        else:
            place.append(new)

    @staticmethod
    def rearrange(place, key, new, kind):
        old = place[key]
        if kind == 0:
            place[key] = old + 1 if type(place) is Counter else new
            return
        del place[key]
        if kind == 1:  # to the end
            place.__setitem__(key, old) if isinstance(place, dict) else place.append(old)

    def train(self, steps):
        """Return the last capture as a rescue would store it."""
        for _ in range(steps):
            for _ in range(self.dice.randrange(4)):
                self.change()
            self.steps += 1
            capture = self.watch.capture(is_audit=is_audit(self.steps))
        assert not self.watch.left_out()
        return values.encode((capture, {name: shards.local_of(it).clone() for name, it in self.watch.large().items()}))

    def restore(self, data):
        capture, large = unpacked(data)
        left = self.watch.restore(capture)
        for name, it in large.items():
            tensors.writable(shards.local_of((self.watch.tensors.all | left.large)[name])).copy_(it)
        self.watch.tensors.carry(large, as_large=True)
        left.finish()
        assert not left.lost


def assert_twins(seed, weights=lambda: ()):
    """The second process trains on and fails too, so a restored graph must be followed like the first."""
    first, second, third = (Process(seed, weights) for _ in range(3))
    second.restore(first.train(1 + seed % 7))
    assert survey(second.root)[0] == survey(first.root)[0]
    second.dice.setstate(first.dice.getstate())
    first.train(3)
    third.restore(second.train(3))
    assert survey(third.root)[0] == survey(second.root)[0] == survey(first.root)[0]


@pytest.mark.deep
@pytest.mark.parametrize("seed", SEEDS)
def test_a_restored_graph_has_the_same_values_aliases_and_orders(seed):
    assert_twins(seed)


@pytest.fixture
def mesh():
    module = pytest.importorskip("torch.distributed.tensor")
    if not hasattr(module, "DTensor"):
        pytest.skip("this torch has no public DTensor")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield module, dist.device_mesh.init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


def test_the_same_with_sharded_parameters(mesh):
    module, devices = mesh

    def weights():
        made = (module.distribute_tensor(torch.full((2, 2), float(it)), devices, [module.Shard(0)]) for it in range(3))
        return map(torch.nn.Parameter, made)

    for seed in SEEDS[: len(SEEDS) // 4]:
        assert_twins(seed, weights)


def test_a_capture_is_applied_to_the_numbers_of_its_own_beginning():
    """The second process has loaded a later checkpoint, which differs in values that the capture does not have."""

    def watched(epoch):
        root = SimpleNamespace(epoch=epoch, rates=[0.5**epoch], best=torch.tensor(epoch), log=[1] * epoch, step=0)
        (watch := Watch(lambda it, _: it)).add([("root", root, GraphPart.OBJECTS)])
        watch.tensors.look(is_audit=True)
        return root, watch

    (first, before), (second, after) = watched(0), watched(1)
    at_beginning = beginning.read(before)
    first.step = 5
    assert beginning.put(after, at_beginning) == []
    after.restore(before.capture(is_audit=True)).finish()
    assert vars(second) == vars(first)
