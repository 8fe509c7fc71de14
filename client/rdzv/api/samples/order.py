"""The samples of each step, and their split into micro-batches. Pure.

The epochs form one stream, and step n takes the positions from n times the global batch on. The order must never
change: a checkpoint stores only the step.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

_ROUNDS = 8
_HALF_BITS_MIN = 4  # a smaller network reaches too few permutations
_MASK = 2**64 - 1


class MicroBatch(NamedTuple):
    """Some positions of the stream, and the factor for their mean loss."""

    positions: range
    weight: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """The stream of one training. `epochs`: None for no end."""

    samples: int
    global_batch: int
    seed: int
    shuffle: bool
    epochs: int | None

    @property
    def steps(self) -> int | None:
        """The number of steps. The last one may have fewer samples."""
        return None if self.epochs is None else -(-self.epochs * self.samples // self.global_batch)

    def positions(self, step: int) -> range:
        first = step * self.global_batch
        end = first + self.global_batch
        return range(first, end if self.epochs is None else min(end, self.epochs * self.samples))

    def index(self, position: int) -> int:
        """Return the index in the data set of the sample at this position. The time does not depend on its size."""
        epoch, offset = divmod(position, self.samples)
        return _permuted(offset, self.samples, _keys(self.seed, epoch)) if self.shuffle else offset

    def micro_batches(self, step: int, rank: int, size: int, most: int | None) -> list[MicroBatch]:
        """Return what one of `size` ranks trains in a step, in parts of at most `most` samples.

        All ranks get the same number of parts, because each forward pass may have collectives. A part for which no
        sample is left repeats one with the weight 0.
        """
        positions = self.positions(step)
        count = len(positions)
        parts = 1 if most is None else -(-count // (size * most))
        each, longer = divmod(count, parts * size)
        found = []
        for number in range(rank, parts * size, size):
            first = number * each + min(number, longer)
            own = positions[first : first + each + (number < longer)]
            found.append(MicroBatch(own or positions[:1], len(own) * size / count))
        return found


def seed_of(seed: int, position: int) -> int:
    """Return 32 random bits for the sample at this position."""
    return int.from_bytes(hashlib.blake2b(f"sample {seed} {position}".encode(), digest_size=4).digest(), "little")


@lru_cache(maxsize=8)
def _keys(seed: int, epoch: int) -> tuple[int, ...]:
    digest = hashlib.blake2b(f"epoch {seed} {epoch}".encode(), digest_size=8 * _ROUNDS).digest()
    return tuple(int.from_bytes(digest[at : at + 8], "little") for at in range(0, len(digest), 8))


def _permuted(value: int, count: int, keys: tuple[int, ...]) -> int:
    """Return the image of `value` under a permutation of range(count): a Feistel network with cycle walking."""
    bits = max(_HALF_BITS_MIN, ((count - 1).bit_length() + 1) // 2)
    mask = (1 << bits) - 1
    while True:
        left, right = value >> bits, value & mask
        for key in keys:
            mixed = (right ^ key) * 0xBF58476D1CE4E5B9 & _MASK
            mixed = (mixed ^ mixed >> 31) * 0x94D049BB133111EB & _MASK
            left, right = right, left ^ mixed >> (64 - bits)
        value = left << bits | right
        if value < count:
            return value
