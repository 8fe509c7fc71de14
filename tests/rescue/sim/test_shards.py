"""Random histories of a sharded training, with the real choice of snapshots (One snapshot).

test_plan.py has the choice of slots.

Invariants:

- Whole state: all ranks resume from the state that one round had after one step, and each gets its own shard of it.
- Two steps: if each shard is still on some node, the round resumes at most one step before the last finished one.
- Dropped for good: no round resumes from a state that was computed before a drop.
- Few files: a shard goes through the folder only if a rank that needs it does not have it.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from itertools import count

import pytest

from rdzv.rescue.storage.core import choice
from rdzv.rescue.storage.core.label import Label, Name
from tests.support.mutations import mutated
from tests.support.slow import HUNT, SEED

ROUNDS = 12


@dataclass(frozen=True)
class Shard:
    label: Label
    state: tuple[int, int]  # the round that has computed it, and its step
    part: int


@dataclass
class Node:
    """It has one worker."""

    slots: list[Shard | None] = field(default_factory=lambda: [None] * 3)

    def held(self) -> list[Shard]:
        return [it for it in self.slots if it is not None]


class History:
    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.parts, self.is_portable = self.chance.choice((2, 3)), self.chance.random() < 0.5
        self.nodes = [Node() for _ in range(self.parts * self.chance.choice((1, 2)))]
        self.left_out: list[Node] = []
        self.folder: list[Shard] = []
        self.away: list[Node] = []  # they keep their slots, and may return
        self.step, self.floor = 0, 0
        self.generations, self.dropped_round = choice.Generations(), 0

    def run(self) -> None:
        for number in range(1, ROUNDS):
            self.train(number, *self.resume())
            if self.chance.random() < 0.15:
                self.drop(number)
            self.disturb()

    def resume(self) -> tuple[int, list[int | None]]:
        """Return the generation, and the slot from which each rank has resumed."""
        promised = [it for node in self.left_out for it in node.held()]
        held = [[it.label for it in node.held()] for node in self.nodes]
        found = choice.Found(held=held, filed=[it.label for it in self.folder], promised=[it.label for it in promised])
        plan, safe = choice.choose(found.without_dropped(self.generations)), [None] * len(self.nodes)
        self.step = 0 if plan is None else plan.name.step
        assert self.step >= self.floor, "Two steps"
        if plan is not None:
            assert not any(plan.in_memory.issuperset(it.ranks) for it in plan.writers.values()), "Few files"
            self.folder += [
                it for at, wanted in plan.writers.items() for it in self.nodes[at].held() if it.label == wanted
            ]
            self.folder += [it for it in promised if it.label in plan.awaited]
            loaded = [self.load(plan, rank) for rank in range(len(self.nodes))]
            assert len({it.state for row in loaded for it in row}) == 1, "Whole state"
            assert loaded[0][0].state[0] > self.dropped_round, "Dropped for good"
            safe = [node.slots.index(row[0]) if at in plan.in_memory else None
                    for at, (node, row) in enumerate(zip(self.nodes, loaded, strict=True))]  # fmt: skip
        self.away, self.left_out = [*self.away, *self.left_out], []
        self.generations = self.generations.after_begin(choice.last_generation(found.all()))
        return self.generations.last, safe

    def drop(self, number: int) -> None:
        """Some nodes have sat out the rounds that have failed."""
        seen = choice.last_generation(it.label for it in self.nodes[0].held())
        self.left_out += [it for it in self.nodes[1:] if self.chance.random() < 0.6]
        self.generations, self.dropped_round = self.generations.after_drop(seen), number
        self.nodes, self.folder, self.floor = [Node() for _ in self.nodes], [], 0

    def load(self, plan: choice.Sources, rank: int) -> list[Shard]:
        if plan.shards[0].world_size != len(self.nodes):
            assert self.is_portable, "Whole state"
            loaded = [next((it for it in self.folder if it.label == wanted), None) for wanted in plan.shards]
            assert None not in loaded, "Whole state"
            assert {it.part for it in loaded} == set(range(len(loaded))), "Whole state"
            return loaded
        if rank in plan.in_memory:
            own = next(it for it in self.nodes[rank].held() if it.label.name == plan.name)
        else:
            wanted = plan.shard_of(rank)
            own = next((it for it in self.folder if it.label == wanted), None)
        assert own is not None, "Whole state"
        assert own.part == rank % self.parts, "Whole state"
        return [own]

    def train(self, number: int, generation: int, safe: list[int | None]) -> None:
        """The round breaks during a copy. A write takes several steps."""
        written, writing = None, []
        for copies in count(1):
            self.floor, self.step = self.step, self.step + 1
            name = Name(generation=generation, number=copies, step=self.step, token=f"{self.chance.random()}")
            breaks = self.chance.random() < 0.3
            slots = [min({0, 1, 2} - {slot, written and writing[rank]}) for rank, slot in enumerate(safe)]
            for rank, slot in enumerate(slots):
                self.copy(rank, slot, name, number, is_torn=breaks and self.chance.random() < 0.4)
            if breaks:
                return
            safe = slots
            if written is not None and self.chance.random() < 0.3:
                shards = [node.slots[at] for node, at in zip(self.nodes, writing, strict=True)]
                assert {it.label.name.step for it in shards} == {written}, "Whole state"
                self.folder, written = shards[: self.parts], None
            elif written is None and self.chance.random() < 0.5:
                written, writing = self.step, slots

    def copy(self, rank: int, slot: int, name: Name, number: int, *, is_torn: bool) -> None:
        size, part = len(self.nodes), rank % self.parts
        ranks = tuple(range(part, size, self.parts))
        label = Label(name=name, training="it", ranks=ranks, world_size=size, is_portable=self.is_portable)
        self.nodes[rank].slots[slot] = None if is_torn else Shard(label, (number, name.step), part)

    def disturb(self) -> None:
        kind, at = (
            self.chance.choice(("worker", "host", "gpu", "ranks", "size")),
            self.chance.randrange(len(self.nodes)),
        )
        if kind == "gpu":
            self.left_out.append(self.nodes[at])
        if kind in ("gpu", "host"):
            self.nodes[at] = self.away.pop() if self.away and self.chance.random() < 0.5 else Node()
        if self.away and self.chance.random() < 0.3:  # a slow write ends
            self.folder += self.chance.choice(self.away).held()
        if kind == "host":  # it may have had the only copy
            self.floor = 0
        if kind == "ranks":
            self.chance.shuffle(self.nodes)
        if kind == "size":
            self.parts, nodes = 5 - self.parts, [*self.nodes, *(Node() for _ in range(3))]
            self.nodes, self.left_out = nodes[: self.parts], nodes[self.parts :]
            self.floor *= self.is_portable


def complaints(seeds: range) -> set[str]:
    found = set()
    for seed in seeds:
        try:
            History(seed).run()
        except (StopIteration, KeyError):  # a rank has no shard
            found.add("Whole state")
        except AssertionError as error:
            found.add(str(error).partition("\n")[0])
    return found


def test_one_snapshot():
    assert complaints(range(SEED, SEED + (HUNT or 300))) == set()


BUGS = {
    "equal steps of two rounds are mixed": (
        (choice._by_name, "found[it.name]", "found[next((n for n in found if n.step == it.name.step), it.name)]"),
        "Whole state",
    ),
    "a survivor takes its shard to another rank": ((choice._plan, " if rank in it.ranks", ""), "Whole state"),
    "a snapshot lacks a shard": ((choice.choose, " if is_complete(shards)", ""), "Whole state"),
    "flat shards are loaded at another size": ((choice.choose, " and fits", ""), "Whole state"),
    "all shards go through the folder": ((choice._plan, " if not in_memory.issuperset(it.ranks)", ""), "Few files"),
    "a node brings a dropped snapshot back": ((choice.Generations.kept, "> self.dropped", "> 0"), "Dropped for good"),
    "generations begin again": ((choice.Generations.after_begin, "max(self.last, seen)", "seen"), "Two steps"),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name):
    mutation, invariant = BUGS[name]
    with mutated(*mutation):
        assert invariant in complaints(range(100))
