"""Carry the random state of a DataLoader's processes, so that a restart augments each sample as before.

Each batch brings along the state that its process had after it. A saved step has the process and the state with which
each batch around it began. The next round recognises these batches by their indexes, however it has skipped to them.
The states are taken off when they are unpickled, so neither the loader nor the script sees them.
All else that a process changes is lost, so a line names what grows with each of its first batches.
"""

from __future__ import annotations

import functools
import itertools
import os
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypedDict

from torch.utils.data import IterableDataset

from rdzv.rescue import launcher
from rdzv.rescue.data.samplers import length_of
from rdzv.state import exchange, generators, tensors, values
from rdzv.state.generators import States
from rdzv.state.loader_private import LoaderProcesses, around_loads, follow_processes, stop_following
from rdzv.state.objects import codec, decoding, reach, statics

PROCESSES_MAX = 512  # of a job: all ranks get up to 10 kB of each one in each step
AHEAD = 2  # batches that a wrapper may have taken from its loader for a later step
SEARCHED = 2048  # objects of a data set and its collator, for generators of their own
MEMBERS_MAX = 64  # a longer container has samples
CHECKED = 4  # first batches of a process, in each of which a counter or a buffer grows
SETUP = "setup"  # among the states of a process: the indexes of a load that may have made or seeded generators
GROWS = "grows"  # among them on their way: the name of such a counter or buffer


@dataclass
class _Drawn:
    """The generators from which a process has drawn. None: the batch that tells has not arrived."""

    states: States | None = None
    holder: int | None = None  # the id of the processes that have them
    grown: str = ""
    token: int = field(default_factory=itertools.count().__next__)


class _Asked(NamedTuple):
    key: tuple[int, int]  # the digest of its indexes, and its number in the iteration
    turn: int  # the number of its process
    before: _Drawn


class _SavedLoader(TypedDict):
    seed: int
    batches: dict[tuple[int, int], tuple[int, States | None]]  # by key: the process, and its states before that batch
    after: list[States | None]  # of each persistent process, for the next epoch


_NOTHING = _SavedLoader(seed=0, batches={}, after=[])


class _Loader:
    """The batches that the processes of one loader were asked for."""

    def __init__(self, processes: LoaderProcesses, kind: str, after: list[States | None]) -> None:
        self.processes, self.kind, self.seed = processes, kind, processes.seed
        self.is_persistent, self.is_stream = processes.is_persistent, isinstance(processes.data, IterableDataset)
        self.last, self.capacity = [_Drawn(it) for it in after], processes.capacity
        self.recent: deque[_Asked] = deque(maxlen=self.capacity + AHEAD)
        self.window: list[_Asked] = []  # those with which the next round may begin
        self.has_numbers = False  # the batches of this iteration have the numbers of the saved ones

    def saved(self, earlier: _SavedLoader) -> _SavedLoader:
        """`earlier`: that of the iteration before. Without shuffling, it has the same indexes."""
        batches = earlier["batches"] | {it.key: (it.turn, it.before.states) for it in self.window}
        batches |= {it.key: (it.turn, it.before.states) for it in list(self.recent) if it.key in batches}
        is_near_end = self.processes.outstanding < self.capacity
        after = [it.states if is_near_end else None for it in self.last] if self.is_persistent else []
        return _SavedLoader(
            seed=self.seed, batches={key: it for key, it in batches.items() if it[1] is not None}, after=after
        )


class ProcessDraws:
    """Follows all loaders of a training from `begin` until `close`."""

    def __init__(self) -> None:
        self._saved: dict[str, _SavedLoader] = {}  # by the kind of loader
        self._loaders: dict[int, _Loader] = {}  # by the id of the first process, the latest last. Any thread adds
        self._has_arrived = self._has_warned = self._has_named_growth = False

    def begin(self, saved: bytes | None) -> None:
        """`saved`: a result of `position` in an earlier round."""
        self._saved = decoding.unpacked(saved) if saved else {}
        follow_processes(self)

    def close(self) -> None:
        stop_following(self)

    def mark(self) -> None:
        """Call this before the fetches that a restart would repeat."""
        self._loaders = {key: it for key, it in list(self._loaders.items()) if it.processes.are_alive}
        for it in (it for it in list(self._loaders.values()) if not it.is_stream):
            it.window = list(it.recent)[-(it.processes.outstanding + AHEAD) :][: len(it.last) + AHEAD]
            if not self._has_named_growth:
                self._name_growth(it)

    def arrive(self) -> None:
        """Call this when those fetches are repeated. Only persistent processes that have yet to start stay saved."""
        started = {it.kind for it in list(self._loaders.values())}
        self._saved = {kind: it for kind, it in self._saved.items() if it["after"] and kind not in started}
        self._has_arrived = True

    def position(self) -> bytes | None:
        """Return what the next round needs for the fetches since `mark`. None: nothing."""
        found = {kind: _SavedLoader(seed=it["seed"], batches={}, after=it["after"]) for kind, it in self._saved.items()}
        for it in filter(self._is_carried, list(self._loaders.values())):
            found[it.kind] = it.saved(found.get(it.kind, _NOTHING))
        return values.encode(found) if found else None

    def _name_growth(self, it: _Loader) -> None:
        """Only a restart could tell a cache from a buffer of samples to mix in."""
        if name := next((at.grown for at in (*it.last, *(at.before for at in list(it.recent))) if at.grown), ""):
            self._has_named_growth = True
            launcher.log_on_rank_0(
                f"`{name}` grows in the loader's processes, and begins again after a failure. That is right for a "
                "cache. If samples depend on it, set num_workers=0. To find out: rdzvrun --rehearse"
            )

    def _is_carried(self, it: _Loader) -> bool:
        if (count := len(it.last) * exchange.size()) <= PROCESSES_MAX:
            return True
        if not self._has_warned and any(at.before.states for at in it.window):
            self._has_warned = True
            launcher.log_on_rank_0(
                f"the {count} loader processes of this job draw random numbers, and a rescue has those of at most "
                f"{PROCESSES_MAX}. After a failure, the same samples get another augmentation"
            )
        return False

    def _kind_of(self, new: LoaderProcesses) -> str:
        """Return a name that the loader has in each round."""
        length = None
        with suppress(Exception):  # a stream may count its samples for this
            length = None if isinstance(new.data, IterableDataset) else length_of(new.data)
        kind = f"{type(new.data).__name__} {length} {new.count} {new.is_persistent}"
        alike = [it for it in list(self._loaders.values()) if it.kind.startswith(kind) and it.processes.are_alive]
        for it in alike:
            if it.processes.loader == new.loader or (
                it.processes.data is new.data and new.is_persistent and not it.recent
            ):
                return it.kind
        taken = {it.kind for it in alike}
        return next(name for at in itertools.count() if (name := f"{kind} {at}") not in taken)

    def seed_of(self, processes: LoaderProcesses) -> int:
        return saved["seed"] if (saved := self._saved.get(self._kind_of(processes))) is not None else processes.seed

    def _loader_of(self, new: LoaderProcesses) -> _Loader:
        after = self._saved.get(kind := self._kind_of(new), _NOTHING)["after"]
        if self._has_arrived:
            self._saved.pop(kind, None)
        # A trainer finishes its epoch with a copy of its loader, and the original goes on from there.
        twins = [it for it in list(self._loaders.values()) if after and it.kind == kind]
        return twins[0] if twins else _Loader(new, kind, after or [{}] * new.count)

    def ask(self, processes: LoaderProcesses, take: Callable[[], object]) -> object:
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
        turn = processes.turn(saved[same][0] if same in saved else None)
        before = _Drawn(saved[same][1]) if same in saved else it.last[turn]
        given = None if before.holder == processes.id else before.states
        if given and saved and same not in saved:
            return _OnArrival(_begin, None, None, indexes)  # it is being skipped
        if is_first or not it.is_stream:  # the next round reads a stream again from its beginning
            it.recent.append(_Asked(key, turn, before))
            it.last[turn] = _Drawn(holder=processes.id)
        if is_first:
            it.window = [*it.window[-2 * (processes.count + AHEAD) :], it.recent[-1]]
        _awaited[token := it.last[turn].token] = it.last[turn]
        return _OnArrival(_begin, token, given, indexes)


_awaited: weakref.WeakValueDictionary[int, _Drawn] = weakref.WeakValueDictionary()


class _OnArrival:
    """The process that unpickles this gets the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def _note(token: int, states: States, batch: object) -> object:
    if (drawn := _awaited.get(token)) is not None:
        drawn.grown = states.pop(GROWS, b"").decode()
        drawn.states = states
    return batch


def _begin(token: int | None, states: States | None, indexes: object) -> object:
    _sender(os.getpid()).order = token, states
    return indexes


@functools.cache
def _sender(_process: int) -> _Sender:
    around_loads((made := _Sender()).load)
    return made


class _Sender:
    """Sets and reads the generators of a loader's process."""

    def __init__(self) -> None:
        self.order: tuple[int | None, States | None] | None = None  # the arguments of `_begin` for the next batch
        self._first: States = {}
        self._setup: States = {}
        self._counts: list[dict[str, int]] = []  # after each of the first batches

    def load(self, load: Callable[[object], object], indexes: object, sources: list[object]) -> object:
        if self.order is None:  # the training has ended, or the data set has a loader inside
            return load(indexes)
        (token, given), self.order = self.order, None
        if is_first := not self._first:
            self._sources = sources
            self._now = _Reached(sources)
            self._first = self._read()
        reached = self._now
        batch = self._load_with(load, indexes, given or {})
        drawn = {name: it for name, it in self._read().items() if self._first.get(name) != it}
        is_setup = self._now is not reached and (is_first or self._now.generators.keys() - reached.generators.keys())
        if not (isinstance(sources[0], IterableDataset) or values.has_state_dict(sources[0])):
            if is_setup and self._now.generators:
                with suppress(codec.Uncarried):
                    self._setup = {SETUP: values.encode(codec.detached(indexes))}
            drawn |= self._growth()
        return batch if token is None else _OnArrival(_note, token, drawn | self._setup, batch)

    def _growth(self) -> States:
        if len(counts := self._counts) == CHECKED:
            return {}
        counts.append((now := _Reached(self._sources)).counts)
        for name in counts[0] if len(counts) == CHECKED else ():
            steps = {new.get(name, 0) - old.get(name, 0) for old, new in itertools.pairwise(counts)}
            if min(steps) > 0 and (len(steps) == 1 or name in now.containers):  # a drawn number may grow by chance
                return {GROWS: name.replace("own 0", "dataset").replace("own 1", "collate_fn").encode(errors="replace")}
        return {}

    def _load_with(self, load: Callable[[object], object], indexes: object, given: States) -> object:
        if SETUP in given and not self._setup:
            generators.put(given := self._read() | given)
            with suppress(Exception):  # these samples may be gone
                load(decoding.attached(decoding.unpacked(given[SETUP])))
            self._now = _Reached(self._sources)
        generators.put(given)
        for name in given.keys() & self._now.generators.keys():
            values.fill_content(self._now.generators[name], decoding.attached(decoding.unpacked(given[name])))
        return load(indexes)

    def _read(self) -> States:
        if not self._now.sight.holds():
            self._now = _Reached(self._sources)
        found = self._now.generators
        own = {name: values.encode(codec.detached(values.read_content(it))) for name, it in found.items()}
        return generators.of_host() | own


class _Reached:
    """What a data set and its collator reach now. `generators` has those by path, and is right while `sight` holds."""

    def __init__(self, sources: list[object]) -> None:
        found: list[tuple[str, Any]] = [(f"own {at}", it) for at, it in enumerate(sources)]
        seen, places, self.generators = set(map(id, sources)), [], dict[str, Any]()
        self.counts, beside = dict[str, int](), []  # its integers, and the lengths of its containers
        self.containers: set[str] = set()
        for name, it in itertools.islice(found, SEARCHED):
            beside += statics.beside(it, name)
            inner: list[tuple[str, Any]] = []
            if reach.is_generator(it):
                self.generators |= {name: it} if str(getattr(it, "device", "cpu")) == "cpu" else {}
            elif reach.as_tensor(it) is None and (members := reach.members_of(it)) is not None:
                places.append(place := members.place)
                self.counts[name] = len(place)
                self.containers.add(name)
                if len(place) <= MEMBERS_MAX or members.counts is not None:
                    pairs = list(place.items() if isinstance(place, Mapping) else enumerate(place))
                    pairs = [at for at in pairs if type(it) is not reach.Members or not it.counts or it.counts(*at)]
                    inner = [(codec.path_of(name, key, {}), at) for key, at in pairs]
            self.counts |= {path: at for path, at in inner if type(at) is int}
            if it is found[-1][1]:  # global variables come last, because they reach much else
                inner, beside = inner + beside, []
            new = {id(at[1]): at for at in inner if id(at[1]) not in seen and type(at[1]) not in tensors.CONSTANT}
            seen |= new.keys()
            found += new.values()
        self.sight = reach.Sight(it for it in places if len(it) <= SEARCHED)
