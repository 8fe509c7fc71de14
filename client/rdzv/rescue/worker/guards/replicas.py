"""Find the ranks whose weights have come to differ from those of a majority, and report them to the daemon.

Only tensors count that steps have changed alike on all ranks. A head that one rank trains alone is equal at first too.
They are healed only if DDP or a mesh declares them replicas, and the script has not written to them between two
updates. Any other difference is only named.
"""

from __future__ import annotations

import itertools
import zlib
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping
from typing import NamedTuple

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from rdzv.compat import heap, torch_private
from rdzv.page import mine
from rdzv.page.layout import BadNumbers, Word
from rdzv.rescue.observer import spelled
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.guards.reductions import Replication
from rdzv.rescue.worker.replica_groups import Seat
from rdzv.rescue.worker.tensor_keys import OTHER, WEIGHT, Key
from rdzv.state import exchange
from rdzv.state.changes import checksums
from rdzv.state.exchange import Exchange
from rendezvousd.common.alert_kinds import REPLICA
from rendezvousd.common.text import listed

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
        self._before: dict[int, list[int]] = {}  # by optimizer: the versions before its last watched update
        # Its updates since that one, which the owner counts. Each is expected to add as much as the watched one.
        self.skipped = Counter[int]()

    def after_update(self, optimizer: object, weights: list[Tensor]) -> None:
        weights = [*weights, *(local for it in weights if (local := torch_private.local(it)) is not it)]
        self._updated[id(optimizer)] = weights, torch_private.versions(weights)

    def before_update(self, optimizer: object) -> None:
        self.addresses()
        weights, _ = self._updated.pop(id(optimizer), ([], []))
        self._before[id(optimizer)] = torch_private.versions(weights)
        self.skipped[id(optimizer)] = 0

    def addresses(self) -> set[int]:
        """Return those of all weights that were written so far."""
        for key, (weights, updated) in list(self._updated.items()):
            versions = updated
            if (skipped := self.skipped[key]) and len(self._before.get(key, ())) == len(updated):
                versions = [new + skipped * (new - old) for old, new in zip(self._before[key], updated, strict=True)]
            if (now := torch_private.versions(weights)) != versions:
                self._written |= {_address(it) for it, a, b in zip(weights, now, versions, strict=True) if a != b}
        return self._written

    def close(self) -> None:
        self._updated = {}


class Checksums(NamedTuple):
    """Of some tensors of one rank."""

    marks: dict[Key, int]
    healable: dict[Key, int]  # the addresses of those that the script has not written to, if the job may heal any


class ReplicaVote:
    """Follows the comparisons of one training; see rdzv.rescue.worker.sharing. All ranks make the same calls.

    Its methods make an exchange only if replicas differ, and then raise Refused on all ranks if that fails.
    """

    def __init__(self) -> None:
        self.writes = Writes()
        self.odd: frozenset[int] = frozenset()  # ranks whose tensors no rescue may have
        self.outvoted: list[Key] = []  # the tensors in which they differ
        self.odd_shards: frozenset[int] = frozenset()  # ranks whose shards no snapshot may have
        self.shards_were_equal = False
        self.seated: tuple[object, Seat] | None = None  # the last result of a large job, and what it has rested on
        self._common: dict[Key, int] = {}  # at the last comparison, with their marks
        self._alike: set[Key] = set()
        self._were_all_alike = False
        self._has_restored_minority = False
        self._equal_shards: set[Key] = set()
        self._difference = ""  # that is not healed, until it is reported
        self._training = 0
        self._reported: int | None = None  # only later steps are reported

    def count(self, plain: Checksums, common: Container[int], ranks: Exchange) -> None:
        """Compare the tensors that are no shards. `common`: the marks that all ranks have."""
        marks = plain.marks
        now = {key: mark for key, mark in marks.items() if mark in common}
        if self._has_restored_minority:
            self._has_restored_minority = False
            self._alike = set(ranks.of_rank_0(list(marks)))
        drifted = sorted(key for key in self._alike - now.keys() if key[1] != OTHER)
        weights = [key for key in drifted if key[1] == WEIGHT]
        self.odd = frozenset()
        self.outvoted = []
        if weights:
            is_healable = marks.keys() >= {*drifted} and plain.healable.keys() >= {*weights}
            is_healable = is_healable and _declared() >= {plain.healable[key] for key in weights}
            minority = ranks.judged(_crc([marks[key] for key in drifted]) if is_healable else None, _minority)
            if minority is not None:
                self.odd = minority
                self.outvoted = drifted
            else:
                first = [key for key in weights if key in marks][:1]
                self._name(first, ranks.judged(("", {key: marks[key] for key in first}), _differences))
        changed = {key for key, mark in now.items() if key in self._alike or self._common.get(key, mark) != mark}
        self._alike = changed | set(self.outvoted)
        self._common = now
        trained = {key for key in marks if key[1] != OTHER}
        self._were_all_alike = bool(self._alike) and trained <= now.keys()

    @property
    def is_strict(self) -> bool:
        """Whether the weights have changed alike on all ranks, and only by updates. No update may be in progress."""
        return self._were_all_alike and not self.writes.addresses()

    def compare_restored(self, reduced: Mapping[Key, Tensor], saved: Replication, step: int, ranks: Exchange) -> None:
        """Compare the weights that DDP reduces. A later comparison would take those that differ for shards.

        A difference is named, unless the script makes local updates. The next comparison heals it if the last round
        would have. All ranks call this after a restore.
        """
        keys = sorted(reduced)
        marks = dict(zip(keys, checksums([reduced[key] for key in keys]), strict=True))
        own = _crc(marks)
        greatest, least_negated, is_excused = ranks.greatest([own, -own, saved is Replication.LOCAL or not marks])
        if is_excused or greatest == -least_negated:
            return
        differences = ranks.judged(("", marks), _differences)
        self._name(sorted(differences), differences)
        if ranks.judged(own if saved is Replication.STRICT and may_heal() else None, _minority) is not None:
            self._has_restored_minority = True
            self._alert(f"in the restored step {step}", "the majority will replace it within a few steps")
        else:
            self._alert(f"in the restored step {step}")

    def count_shards(self, chunks: Checksums, mesh: str, seat: Seat, ranks: Exchange) -> None:
        """The same for this rank's shards. `mesh`: its place in the meshes, which its replicas have too."""
        self.odd_shards = seat.odd_shards
        self.shards_were_equal |= seat.has_equal_groups
        weights = {key: mark for key, mark in chunks.marks.items() if key[1] == WEIGHT}
        differences = {} if seat.has_equal_meshes else ranks.judged((mesh, weights), _differences)
        if not self.odd_shards:
            self._name(sorted(self._equal_shards & differences.keys()), differences)
        self._equal_shards = weights.keys() - differences.keys()

    def sound_first(self, replicas: Iterable[int]) -> tuple[int, ...]:
        """Return these ranks in the order of a shard's label, whose first rank writes it."""
        return tuple(sorted(replicas, key=self.odd_shards.__contains__))

    def report(self, finished: int) -> None:
        """Report the last comparison, which has followed this step. The first two may repeat an ended training."""
        self._alert(f"after step {finished}")
        if self._reported is None:
            self._reported, self._training = finished + 1, next(_trainings)
        elif finished > self._reported:
            self._reported, odd = finished, self.odd | self.odd_shards
            # By its group, a late report does not meet this step of the next training.
            rank = exchange.rank()
            report_step(finished + 1, rank, group=self._training, value=int(rank in odd), heals=bool(odd))

    def _alert(self, when: str, outcome: str = "nothing is changed, as it may be intended") -> None:
        if difference := self._difference:
            self._difference = ""
            launcher_link.alert(REPLICA, f"{when}, {difference}; {outcome}")

    def _name(self, keys: list[Key], differences: Mapping[Key, str]) -> None:
        if keys and differences.get(keys[0]):
            self._difference = f"{spelled(keys[0][0])} of {differences[keys[0]]} is no longer that of the other ranks"


def healable(tensors: Mapping[Key, Tensor], writes: Writes) -> dict[Key, int]:
    """Return `Checksums.healable`. No update may be in progress."""
    if not may_heal():
        return {}
    written = writes.addresses()
    addresses = {key: _address(tensor) for key, tensor in tensors.items() if key[1] == WEIGHT}
    return {key: address for key, address in addresses.items() if address not in written}


def _minority(sums: list[int | None]) -> list[frozenset[int] | None]:
    """Tell all ranks which ones differ from the majority. None: there is none, or a rank may not be healed."""
    value, count = Counter(sums).most_common(1)[0]
    is_decided = None not in sums and 2 * count > len(sums)
    return [frozenset(rank for rank, own in enumerate(sums) if own != value) if is_decided else None] * len(sums)


def _differences(rows: list[tuple[str, dict[Key, int]]]) -> list[dict[Key, str]]:
    """Tell each rank which tensors differ within its group. Only the first of a group also gets the smaller side."""
    groups = defaultdict(list)
    for rank, (group, _) in enumerate(rows):
        groups[group].append(rank)
    answers: list[dict[Key, str]] = [{} for _ in rows]
    for members in groups.values():
        sides = answers[members[0]]
        for key, mark in rows[members[0]][1].items():
            same = [rank for rank in members if rows[rank][1].get(key) == mark]
            if len(same) < len(members):
                odd = [str(rank) for rank in min(sorted({*members} - {*same}), same, key=len)]
                sides[key] = f"ranks {listed(odd)}" if len(odd) > 1 else f"rank {odd[0]}"
        for rank in members[1:]:
            answers[rank] = dict.fromkeys(sides, "")
    return answers


def report_step(step: int, rank: int, *, group: int = 0, value: int = 0, heals: bool = False) -> None:
    """Show the daemon that a retry has passed. An earlier training that a round repeats proves nothing."""
    if (page := mine.page()) is not None and not page.words[Word.IS_RETRY]:
        launcher_link.send(messages.ReplicaSum(rank=rank, step=step, group=group, value=value, heals=heals))


def _declared() -> set[int]:
    """Return the addresses of the weights that DDP keeps equal. A script need not give its wrapper to a rescue."""
    wrappers = heap.instances_of(DistributedDataParallel)
    return {_address(weight) for it in wrappers for weight in torch_private.replicated_weights(it)}


def _address(tensor: Tensor) -> int:
    return int(torch_private.local(tensor).data_ptr())


def may_heal() -> bool:
    return (page := mine.page()) is not None and page.words[Word.BAD_NUMBERS] == BadNumbers.RETRY


def _crc(value: object) -> int:
    return zlib.crc32(repr(value).encode())
