"""Carry the state of a DataLoader's processes, so that a restart makes each sample as before.

Each batch brings along the state that its process had after it; see rdzv.rescue.worker.data.loader_process. A saved
step has the process and the state with which each batch around it began. The next round recognises these batches by
their indexes, however it has skipped to them.
"""

from __future__ import annotations

import itertools
import json
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple, TypedDict

from torch.utils.data import IterableDataset

from rdzv.compat.loader_private import LoaderProcesses, follow_processes, stop_following
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import LeftOut, unpacked
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.data.forks import Forks
from rdzv.rescue.worker.data.loader_process import CHANGES, LEFT_OUT, SETUP, ProcessState, order
from rdzv.rescue.worker.data.samplers import length_of
from rdzv.state import exchange, values
from rdzv.state.generators import States

PROCESSES_MAX = 512  # of a job: all ranks get the state of each one in each step, which has 10 kB of generators
AHEAD = 2  # batches that a wrapper may have taken from its loader for a later step


class _AskedBatch(NamedTuple):
    key: tuple[int, int]  # the digest of its indexes, and its number in the iteration
    turn: int  # the number of its process
    before: ProcessState


class _SavedLoader(TypedDict):
    seed: int
    fork: bytes | None  # a result of `Forks.read`
    batches: dict[tuple[int, int], tuple[int, States | None]]  # by key: the process, and its states before that batch
    after: list[States | None]  # of each persistent process, for the next epoch


_NOTHING = _SavedLoader(seed=0, fork=None, batches={}, after=[])


class _Loader:
    """The batches that the processes of one loader were asked for."""

    def __init__(self, processes: LoaderProcesses, kind: str, after: list[States | None], fork: bytes | None) -> None:
        self.processes, self.kind, self.seed, self.fork = processes, kind, processes.seed, fork
        self.is_persistent, self.is_stream = processes.is_persistent, isinstance(processes.data, IterableDataset)
        self.last, self.capacity = [ProcessState(it) for it in after], processes.capacity
        self.recent: deque[_AskedBatch] = deque(maxlen=self.capacity + AHEAD)
        self.window: list[_AskedBatch] = []  # those with which the next round may begin
        self.has_numbers = False  # the batches of this iteration have the numbers of the saved ones
        self.has_resumed = False  # it was asked for a saved batch

    def saved(self, earlier: _SavedLoader, pick: Callable[[States | None], States | None]) -> _SavedLoader:
        """`earlier`: that of the iteration before. Without shuffling, it has the same indexes."""
        batches = earlier["batches"] | {it.key: (it.turn, pick(it.before.states)) for it in self.window}
        batches |= {it.key: (it.turn, pick(it.before.states)) for it in list(self.recent) if it.key in batches}
        is_near_end = self.processes.outstanding < self.capacity
        after = [pick(it.states) if is_near_end else None for it in self.last] if self.is_persistent else []
        batches = {key: it for key, it in batches.items() if it[1] is not None}
        return _SavedLoader(seed=self.seed, fork=self.fork, batches=batches, after=after)

    def needed_states(self) -> list[States]:
        """Return the known states on which later batches depend. A stream is read again from its beginning."""
        is_idle = not self.processes.outstanding
        found = [*(it.before for it in list(self.recent)), *(self.last if is_idle or not self.is_stream else ())]
        return [states for it in found if (states := it.states)]


class ProcessStates:
    """Saves and restores the worker processes of all DataLoaders of a training, from `begin` until `close`."""

    def __init__(self) -> None:
        self.forks = Forks()
        self.is_at_top = True  # of an epoch, whose data the next round has when it forks
        self._fork: bytes | None = None  # of the processes that are starting
        self._saved: dict[str, _SavedLoader] = {}  # by the kind of loader
        self._loaders: dict[int, _Loader] = {}  # by the id of the first process, the latest last. Any thread adds
        self._has_arrived = self._has_warned = False

    def begin(self, saved: bytes | None) -> None:
        """`saved`: a result of `position` in an earlier round."""
        self._saved = unpacked(saved) if saved else {}
        follow_processes(self)

    def close(self) -> None:
        stop_following(self)

    def mark(self) -> None:
        """Call this before the fetches that a restart would repeat."""
        self._loaders = {key: it for key, it in list(self._loaders.items()) if it.processes.are_alive}
        for it in (it for it in list(self._loaders.values()) if not it.is_stream):
            it.window = list(it.recent)[-(it.processes.outstanding + AHEAD) :][: len(it.last) + AHEAD]

    def forget(self, loaders: Iterable[object]) -> None:
        """Call this before others replace these loaders, whose processes may live on until a collection."""
        gone = set(map(id, loaders))
        self._loaders = {key: it for key, it in list(self._loaders.items()) if it.processes.loader not in gone}

    def arrive(self) -> None:
        """Call this when those fetches are repeated. Only persistent processes that have yet to start stay saved."""
        started = {it.kind for it in list(self._loaders.values())}
        self._saved = {kind: it for kind, it in self._saved.items() if it["after"] and kind not in started}
        self._has_arrived = True

    def position(self) -> bytes | None:
        """Return what the next round needs for the fetches since `mark`. None: nothing."""
        found = {kind: it | {"batches": {}} for kind, it in self._saved.items()}
        for it in list(self._loaders.values()):
            found[it.kind] = it.saved(found.get(it.kind, _NOTHING), self._carried_of(it))
        return values.encode(found) if found else None

    def left_out(self) -> dict[str, LeftOut]:
        """Return what the states of the last batches lack."""
        found = {at.get(LEFT_OUT) for it in list(self._loaders.values()) for at in it.needed_states()}
        own = {name: LeftOut(*it) for text in found if text for name, it in json.loads(text).items()}
        return self.forks.left_out() | dict(sorted(own.items()))

    def _carried_of(self, it: _Loader) -> Callable[[States | None], States | None]:
        """Return a function that picks what is saved of a process."""
        states, count = it.needed_states(), len(it.last) * exchange.size()
        if count <= PROCESSES_MAX:
            return lambda at: at
        if not self._has_warned and any(at.keys() - {SETUP, CHANGES, LEFT_OUT} for at in states):
            self._has_warned = True
            launcher_link.log_on_rank_0(
                f"the {count} loader processes of this job draw random numbers, and a rescue has those of at most "
                f"{PROCESSES_MAX}. After a failure, the same samples get another augmentation"
            )
        return lambda at: {name: at[name] for name in at.keys() & {SETUP, CHANGES}} if at and at.get(CHANGES) else None

    def _kind_of(self, new: LoaderProcesses) -> str:
        """Return a name that the loader has in each round."""
        length = None
        with suppress(Exception):  # a stream may count its samples for this
            length = None if isinstance(new.data, IterableDataset) else length_of(new.data)
        kind = f"{type(new.data).__name__} {length} {new.count} {new.is_persistent}"
        alike = [it for it in list(self._loaders.values()) if it.kind.startswith(kind) and it.processes.are_alive]
        alike = [it for it in alike if it.is_persistent or it.processes.outstanding]  # others have no batch left
        for it in alike:
            is_unused = it.processes.data is new.data and new.is_persistent and not it.recent
            if it.processes.loader == new.loader or is_unused:
                return it.kind
        taken = {it.kind for it in alike}
        return next(name for at in itertools.count() if (name := f"{kind} {at}") not in taken)

    def seed_of(self, processes: LoaderProcesses) -> int:
        if (saved := self._saved.get(self._kind_of(processes))) is not None:
            self._fork = saved["fork"]
            self.forks.lend(processes.data, self._fork)
            return saved["seed"]
        self._fork = self.forks.read(processes.data) if processes.is_persistent or not self.is_at_top else None
        return processes.seed

    def _loader_of(self, new: LoaderProcesses) -> _Loader:
        after = self._saved.get(kind := self._kind_of(new), _NOTHING)["after"]
        if self._has_arrived:
            self._saved.pop(kind, None)
        # A trainer finishes its epoch with a copy of its loader, and the original goes on from there.
        twins = [it for it in list(self._loaders.values()) if after and it.kind == kind]
        return twins[0] if twins else _Loader(new, kind, after or [{}] * new.count, self._fork)

    def ask(self, processes: LoaderProcesses, take: Callable[[], object]) -> object:
        self.forks.take_back()
        known = self._loaders.pop(processes.id, None)
        it = self._loaders[processes.id] = self._loader_of(processes) if known is None else known
        it.processes, indexes, is_first = processes, take(), processes.asked < processes.count
        if it.is_stream and (processes.has_state or not it.is_persistent):
            return indexes  # it loads its own state, or is read again with its seed
        key = (processes.asked, 0) if it.is_stream else (zlib.crc32(repr(indexes).encode()), processes.number)
        saved = {} if self._has_arrived else self._saved.get(it.kind, _NOTHING)["batches"]
        # A sampler may leave out batches without a count, so until a number fits, the indexes decide.
        it.has_numbers = key in saved or (it.has_numbers and processes.asked > 0)
        is_exact = it.has_numbers or processes.skipped == 0
        same = min((at for at in saved if at[0] == key[0] and at >= key and not is_exact), default=key)
        has_gap = bool(it.recent) and key[1] > it.recent[-1].key[1] + 1
        if same in saved and (has_gap or not it.has_resumed):  # the earlier ones were only skipped
            it.has_resumed, it.window = True, []
            it.recent.clear()
        turn = processes.turn(saved[same][0] if same in saved else None)
        before = ProcessState(saved[same][1]) if same in saved else it.last[turn]
        if it.is_stream and not is_first and before.holder is None:  # it has begun before the training
            before = it.last[turn] = ProcessState(holder=processes.id)
        given = None if before.holder == processes.id else before.states
        # A persistent process has begun in an earlier epoch, with another batch than its first one of this round.
        own = (at for number, at in saved.values() if number == turn and it.is_persistent and same not in saved)
        setup = next(({SETUP: at[SETUP]} for at in (*own, given) if at and SETUP in at), {})
        if given and saved and same not in saved:
            return order(indexes, None, setup)  # it is being skipped
        if is_first or not it.is_stream:  # the next round reads a stream again from its beginning
            it.recent.append(_AskedBatch(key, turn, before))
            it.last[turn] = ProcessState(holder=processes.id)
        if is_first:
            it.window = [*it.window[-2 * (processes.count + AHEAD) :], it.recent[-1]]
        return order(indexes, it.last[turn], setup | (given or {}))
