"""Find the ranks whose weights have come to differ from those of a majority, and report checksums to the daemon.

Only tensors count that steps have changed alike on all ranks. A head that one rank trains alone is equal at first too.
Under HSDP, the mesh defines which ranks must have the same shards.
"""

from __future__ import annotations

import itertools
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue import launcher
from rdzv.rescue.fingerprints import digest
from rdzv.rescue.shards.parts import OTHER, Key
from rdzv.state import exchange
from rdzv.state.exchange import Exchange

COMPARED_STEPS = 128  # between two comparisons at most

_trainings = itertools.count()


class ReplicaVote:
    """Follows the comparisons of one training; see rdzv.rescue.sharing. All ranks make the same calls."""

    def __init__(self) -> None:
        self.odd: frozenset[int] = frozenset()  # ranks whose tensors no rescue may have
        self.outvoted: list[Key] = []  # the tensors in which they differ
        self.odd_shards: frozenset[int] = frozenset()  # ranks whose shards no snapshot may have
        self.shards = ""  # the checksum of the shards that this rank should have
        self._shards_were_equal = False
        self._common: dict[Key, int] = {}  # at the last comparison, with their marks
        self._alike: set[Key] = set()
        self._sum = self._group = self._training = 0
        self._reported: int | None = None  # only later steps are reported

    def count(
        self, marks: Mapping[Key, int], common: Collection[int], places: Mapping[Key, object], ranks: Exchange
    ) -> None:
        """`marks`: this rank's checksums. `common`: those that all ranks have. `places`: of its shards. Raises
        Refused."""
        now = {key: it for key, it in marks.items() if it in common and key not in places}
        self._sum = _crc([marks.get(key) for key in sorted({*self._alike, *places}) if key[1] != OTHER])
        self._group = _crc(sorted(set(map(repr, places.values()))))
        drifted, self.odd, self.outvoted = sorted(self._alike - now.keys()), frozenset(), []
        if any(kind != OTHER for _, kind in drifted):
            rows = ranks.values(
                _crc([marks[it] for it in drifted]) if _may_heal() and marks.keys() >= {*drifted} else None
            )
            value, count = Counter(rows).most_common(1)[0]
            if None not in rows and 2 * count > len(rows):
                self.odd, self.outvoted = frozenset(at for at, it in enumerate(rows) if it != value), drifted
        changed = {key for key, it in now.items() if key in self._alike or self._common.get(key, it) != it}
        self._alike, self._common = changed | set(self.outvoted), now

    def count_shards(self, marks: Mapping[Key, int], rest: object, ranks: Exchange) -> None:
        """Call this after `count`. `marks`: of this rank's shards. `rest`: its other own state, which a rank must have
        too if it stands in for this one. Raises Refused."""
        trained = _crc(sorted(it for key, it in marks.items() if key[1] != OTHER))
        group, mine = digest((self._group, rest)), (trained, digest(sorted(marks.values())))
        rows = ranks.values((group, mine, _may_heal()))
        sizes, votes = Counter(row[0] for row in rows), Counter(row[:2] for row in rows)
        right = {of: value for (of, value), count in votes.items() if 2 * count > sizes[of]}
        odd = frozenset(at for at, (of, value, _) in enumerate(rows) if of not in right or right[of][0] != value[0])
        self._shards_were_equal |= not odd
        heals = self._shards_were_equal and len(right) == len(sizes) and all(row[2] for row in rows)
        self.odd_shards = odd if heals else frozenset()
        _, self.shards = right[group] if exchange.rank() in self.odd_shards else mine

    def sound_first(self, replicas: Iterable[int]) -> tuple[int, ...]:
        """Return these ranks in the order of a shard's label, whose first rank writes it."""
        return tuple(sorted(replicas, key=self.odd_shards.__contains__))

    def report(self, finished: int) -> None:
        """Report the last comparison, which has followed this step. The first two may repeat an ended training."""
        if self._reported is None:
            self._reported, self._training = finished + 1, next(_trainings)
        elif finished > self._reported:
            self._reported, heals = finished, bool(self.odd or self.odd_shards)
            group = _crc((self._group, self._training))  # a late report must not meet this step of the next training
            launcher.report("sum", rank=exchange.rank(), step=finished + 1, group=group, value=self._sum, heals=heals)


def _may_heal() -> bool:
    return (page := mine.page()) is not None and page.words[Word.BAD_NUMBERS] == BadNumbers.RETRY


def _crc(value: object) -> int:
    return zlib.crc32(repr(value).encode())
