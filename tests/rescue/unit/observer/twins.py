"""Random object graphs that several processes make alike, and random changes of them."""

import os
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import torch

from rdzv.rescue.observer import GraphPart, Watch, unpacked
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

    def step(self):
        for _ in range(self.dice.randrange(4)):
            self.change()

    def train(self, steps):
        """Return the last capture as a rescue would store it."""
        for _ in range(steps):
            self.step()
            self.steps += 1
            capture = self.watch.capture(GraphPart, is_audit=is_audit(self.steps))
        self.check_left_out(self.watch.left_out(GraphPart))
        return values.encode((capture, {name: shards.local_of(it).clone() for name, it in self.watch.large().items()}))

    def check_left_out(self, found):
        assert not found

    def restore(self, data):
        capture, large = unpacked(data)
        left = self.watch.restore(capture)
        for name, it in large.items():
            tensors.put_elements(shards.local_of((self.watch.tensors.all | left.large)[name]), it)
        self.watch.tensors.carry(large, as_large=True)
        left.finish()
        assert not left.lost


def watching(root):
    watch = Watch(lambda iterator, _: iterator)
    watch.add([("root", root, GraphPart.OBJECTS)])
    watch.tensors.look(is_audit=True)
    return watch
