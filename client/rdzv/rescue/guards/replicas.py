"""Find the ranks whose weights have come to differ from those of a majority, and report them to the daemon.

Only tensors count that steps have changed alike on all ranks. A head that one rank trains alone is equal at first too.
They are healed only if DDP or a mesh declares them replicas, and the script has not written to them between two
updates. Any other difference is only named.
"""

from __future__ import annotations

import itertools
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from rdzv.compat import heap, torch_private
from rdzv.observer import spelled
from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue import launcher_link
from rdzv.rescue.identity.fingerprints import digest
from rdzv.rescue.tensor_keys import OTHER, WEIGHT, Key
from rdzv.state import exchange
from rdzv.state.exchange import Exchange
from rendezvousd.common.text import listed
from rendezvousd.common.vitals import REPLICA

COMPARED_STEPS = 128  # between two comparisons at most

_trainings = itertools.count()


def is_due(step: int) -> bool:
    """Return whether the replicas are compared after this step, besides the audits. All ranks must agree on it."""
    return step % COMPARED_STEPS == 0


class Writes:
    """Notices writes to trained weights between two updates, by their version. One through `.data` leaves no trace."""

    def __init__(self) -> None:
        self._updated: dict[int, tuple[list[Tensor], list[int]]] = {}  # by optimizer: its weights and their versions
        self._written: set[int] = set()

    def after_update(self, optimizer: object, weights: list[Tensor]) -> None:
        weights = [*weights, *(local for it in weights if (local := torch_private.local(it)) is not it)]
        self._updated[id(optimizer)] = weights, torch_private.versions(weights)

    def before_update(self, optimizer: object) -> None:
        self.addresses()
        self._updated.pop(id(optimizer), None)

    def addresses(self) -> set[int]:
        """Return those of all weights that were written so far."""
        for weights, versions in list(self._updated.values()):
            if (now := torch_private.versions(weights)) != versions:
                self._written |= {_address(it) for it, a, b in zip(weights, now, versions, strict=True) if a != b}
        return self._written

    def close(self) -> None:
        self._updated = {}


class ReplicaVote:
    """Follows the comparisons of one training; see rdzv.rescue.sharing. All ranks make the same calls."""

    def __init__(self) -> None:
        self.writes = Writes()
        self.odd: frozenset[int] = frozenset()  # ranks whose tensors no rescue may have
        self.outvoted: list[Key] = []  # the tensors in which they differ
        self.odd_shards: frozenset[int] = frozenset()  # ranks whose shards no snapshot may have
        self.shards = ""  # the checksum of the shards that this rank should have
        self._shards_were_equal = False
        self._common: dict[Key, int] = {}  # at the last comparison, with their marks
        self._alike: set[Key] = set()
        self._equal_shards: set[Key] = set()
        self._difference = ""  # that is not healed, until it is reported
        self._training = 0
        self._reported: int | None = None  # only later steps are reported

    def count(
        self, found: Mapping[Key, Tensor], marks: Mapping[Key, int], of_ranks: Sequence[set[int]], ranks: Exchange
    ) -> None:
        """`marks`: the checksums of this rank's tensors that are no shards. `of_ranks`: all checksums of each rank.
        Raises Refused."""
        common = set.intersection(*of_ranks)
        now = {key: it for key, it in marks.items() if it in common}
        drifted = sorted(it for it in self._alike - now.keys() if it[1] != OTHER)
        self.odd, self.outvoted = frozenset(), []
        if weights := [it for it in drifted if it[1] == WEIGHT]:
            may_heal = _may_heal() and marks.keys() >= {*drifted}
            may_heal = may_heal and _declared() - self.writes.addresses() >= {_address(found[it]) for it in weights}
            rows = ranks.values(_crc([marks[it] for it in drifted]) if may_heal else None)
            value, count = Counter(rows).most_common(1)[0]
            if None not in rows and 2 * count > len(rows):
                self.odd, self.outvoted = frozenset(at for at, it in enumerate(rows) if it != value), drifted
            else:
                self._name(weights, marks, dict(enumerate(of_ranks)))
        changed = {key for key, it in now.items() if key in self._alike or self._common.get(key, it) != it}
        self._alike, self._common = changed | set(self.outvoted), now

    def count_shards(
        self,
        found: Mapping[Key, Tensor],
        marks: Mapping[Key, int],
        of_ranks: Sequence[set[int]],
        place: tuple[object, object],
        ranks: Exchange,
    ) -> None:
        """The same for this rank's shards. `place`: in the meshes, and its other own state, which a rank must have too
        if it stands in for this one."""
        trained = _crc(sorted(it for key, it in marks.items() if key[1] != OTHER))
        group, mine = digest(place), (trained, digest(sorted(marks.values())))
        written = self.writes.addresses()
        may_heal = _may_heal() and not any(_address(found[it]) in written for it in marks)
        rows = ranks.values((group, mine, may_heal, mesh := digest(place[0])))
        sizes, votes = Counter(row[0] for row in rows), Counter(row[:2] for row in rows)
        right = {of: value for (of, value), count in votes.items() if 2 * count > sizes[of]}
        odd = frozenset(at for at, (of, value, *_) in enumerate(rows) if of not in right or right[of][0] != value[0])
        self._shards_were_equal |= not odd
        heals = self._shards_were_equal and len(right) == len(sizes) and all(row[2] for row in rows)
        self.odd_shards = odd if heals else frozenset()
        _, self.shards = right[group] if exchange.rank() in self.odd_shards else mine
        replicas = {at: of_ranks[at] for at, row in enumerate(rows) if row[3] == mesh}
        common = set.intersection(*replicas.values())
        equal = {key for key, it in marks.items() if key[1] == WEIGHT and it in common}
        self._name([] if self.odd_shards else sorted(self._equal_shards - equal), marks, replicas)
        self._equal_shards = equal

    def sound_first(self, replicas: Iterable[int]) -> tuple[int, ...]:
        """Return these ranks in the order of a shard's label, whose first rank writes it."""
        return tuple(sorted(replicas, key=self.odd_shards.__contains__))

    def report(self, finished: int) -> None:
        """Report the last comparison, which has followed this step. The first two may repeat an ended training."""
        if difference := self._difference:
            self._difference = ""
            launcher_link.alert(
                REPLICA, f"after step {finished}, {difference}; nothing is changed, as it may be intended"
            )
        if self._reported is None:
            self._reported, self._training = finished + 1, next(_trainings)
        elif finished > self._reported:
            self._reported, odd = finished, self.odd | self.odd_shards
            # By its group, a late report does not meet this step of the next training.
            rank = exchange.rank()
            report_step(finished + 1, rank, group=self._training, value=int(rank in odd), heals=bool(odd))

    def _name(self, keys: list[Key], marks: Mapping[Key, int], replicas: Mapping[int, set[int]]) -> None:
        """The first of the replicas names the first of these tensors, and the smaller side."""
        if (keys := [it for it in keys if it in marks]) and exchange.rank() == min(replicas):
            same = [at for at, it in replicas.items() if marks[keys[0]] in it]
            odd = [str(it) for it in min(sorted(replicas.keys() - same), same, key=len)]
            who = f"rank{'s' * (len(odd) > 1)} {listed(odd)}"
            self._difference = f"{spelled(keys[0][0])} of {who} is no longer that of the other ranks"


def report_step(step: int, rank: int, **fields: int) -> None:
    """Show the daemon that a retry has passed. An earlier training that a round repeats proves nothing."""
    if (page := mine.page()) is not None and not page.words[Word.IS_RETRY]:
        launcher_link.report("sum", "", rank=rank, step=step, **fields)


def _declared() -> set[int]:
    """Return the addresses of the weights that DDP keeps equal. A script need not give its wrapper to a rescue."""
    wrappers = heap.instances_of(DistributedDataParallel)
    return {_address(weight) for it in wrappers for weight in torch_private.replicated_weights(it)}


def _address(tensor: Tensor) -> int:
    return int(torch_private.local(tensor).data_ptr())


def _may_heal() -> bool:
    return (page := mine.page()) is not None and page.words[Word.BAD_NUMBERS] == BadNumbers.RETRY


def _crc(value: object) -> int:
    return zlib.crc32(repr(value).encode())
