"""What a data set, its collator and its samplers have changed, as bytes that need nothing else of a rescue.

Loaders work ahead of the training, and often in other processes, so this state is read at its own moments.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from types import MethodType
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import IterableDataset

from rdzv.rescue.data.caches import Caches, is_handle
from rdzv.state import generators, tensors, values
from rdzv.state.changes import AUDITED, checksums, is_audit
from rdzv.state.errors import Refused, reason
from rdzv.state.loader_private import Load
from rdzv.state.objects import codec, decoding, reach, setups, statics, uses
from rdzv.state.objects.codec import path_of
from rdzv.state.objects.graph import GraphPart, ObjectGraph, Visit, spelled
from rdzv.state.objects.nodes import SAMPLED, Node, entries_and_table
from rendezvousd.common.text import size_text

BYTES_MAX = 16_000_000  # of the changes, such as the order of an epoch
PROCESS_BYTES_MAX = 300_000  # the same in a loader's process. All ranks get those of several batches in each step
WHOLE_BYTES = 256 << 20  # of an array that a process compares whole. Each epoch may start new processes
RACES = 8  # loads. Shared memory may change in one of them, because a new epoch has been set
_PART = GraphPart.OBJECTS
_OF_CACHE, _OF_ROWS = "If it is only a cache, use functools.cache", "Copy a row before a load changes it"


class _Counted(reach.Positioned):
    """Stands for an iterator, to notice that it advances."""

    def __init__(self, iterator: Iterator[Any]) -> None:
        self._iterator, self._index = iterator, 0

    def __iter__(self) -> _Counted:
        return self

    def __next__(self) -> Any:
        self._index += 1
        return next(self._iterator)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._iterator, name)

    def state_dict(self) -> dict[str, Any]:
        return {"index": self._index}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        raise Refused("an iterator of its data cannot be restored")


class _DataGraph(ObjectGraph):
    """Leaves out the models of the training, and what a forked process cannot read."""

    _collects = _leaves_setups = False

    def __init__(self, is_foreign: Callable[[Any], bool], carried: Container[int] | None, *, is_process: bool) -> None:
        super().__init__(lambda it, _: _Counted(it))
        self.followed: dict[str, tuple[reach.Positioned, int]] = {}  # iterators, with their first index
        self.shared: dict[str, Tensor] = {}  # memory that other processes have too
        self.sampled: dict[str, tuple[Tensor, list[int]]] = {}  # some elements of huge data, and their checksum
        self._borrowed: dict[MethodType, reach.Members] = {}  # the attributes of a model that its method uses
        self._rewinds_globals = not is_process
        self._is_foreign, self._carried, self._is_process = is_foreign, carried, is_process
        self.reaches_training = False

    def replace(self, roots: Iterable[tuple[str, Any, GraphPart]]) -> None:
        """New objects get the names of those that they replace."""
        self._roots = list(roots)
        if self.named:
            self.collect()
        self.add([], with_globals=True)

    def _visit(self, it: Visit, tag: str | None) -> list[Visit]:
        value, kind = it.value, type(it.value)
        if kind is MethodType and issubclass(type(value.__self__), Module) and self._is_left_out(value.__self__):
            used = uses.attributes_of(value) - {"training"}
            members = reach.Members(vars(value.__self__), lambda name, _: name in used)
            own = it._replace(name=f"{it.name}.self", value=self._borrowed.setdefault(value, members))
            return [*super()._visit(it, tag), own]
        if tag is not None and id(value) in self.names:  # the next round lacks what has been added to it
            pass
        elif issubclass(kind, reach.Positioned):
            self.followed.setdefault(it.name, (value, value.state_dict()["index"]))
        elif self._is_left_out(value):
            self.reaches_training |= kind is not reach.Members
        elif not self._is_process or (found := reach.as_tensor(value, as_bytes=True)) is None:
            return super()._visit(it, tag)
        elif is_shared(value):
            self.shared |= {it.name: found} if found.nbytes <= WHOLE_BYTES else {}
        elif tensors.is_plain(found) and found.nbytes > WHOLE_BYTES:
            self.sampled.setdefault(it.name, (some := tensors.sample(found, AUDITED), checksums([some])))
        else:
            return super()._visit(it, tag)
        return []

    def _is_left_out(self, value: Any) -> bool:
        if self._is_foreign(value):
            # A module has the variables of the training too. Those of a class, and single ones, may steer the loads.
            return type(value) is not reach.Members or not (uses.is_variable(value) or statics.is_of_class(value))
        if (carried := self._carried) is None or issubclass(type(value), torch.optim.Optimizer):
            return _is_of_training(value)
        parts = value.modules() if issubclass(type(value), Module) else [value]
        return _is_of_training(value) and any(id(it) in carried for it in parts)

    def _has_own_state(self, value: object) -> bool:
        return (_is_data_set(type(value)) and values.has_state_dict(type(value))) or super()._has_own_state(value)


class DataState:
    """Follows some objects from now on. `sources` has them by name."""

    def __init__(
        self,
        sources: Mapping[str, object],
        *,
        is_process: bool = False,
        is_foreign: Callable[[Any], bool] = lambda _: False,
        carried: Container[int] | None = None,
        bytes_max: int = BYTES_MAX,
    ) -> None:
        """`is_process`: this is a loader's process. `is_foreign` returns whether to leave an object out.
        `carried` has the ids of the models and tensors of GPUs that the training carries. None: it carries all."""
        self._graph = _DataGraph(is_foreign, carried, is_process=is_process)
        self._bytes_max = PROCESS_BYTES_MAX if is_process else bytes_max
        self._problem, self._first, self.loads, self._races_until = "", b"", 0, 1
        self._caches, self._first_elements = Caches(self._graph), dict[str, Tensor]()  # of the smallest tensors
        self.follow(sources)

    @property
    def caches(self) -> list[object]:
        return self._caches.places

    @property
    def reaches_training(self) -> bool:
        """Whether a load can get at a model or its trainer."""
        return self._graph.reaches_training

    def follow(self, sources: Mapping[str, object]) -> None:
        """Follow other sources. What they share with the earlier ones keeps its changes."""
        self._is_stream = isinstance(sources.get("dataset"), IterableDataset)
        with self._noting_problem():
            self._graph.replace((name, it, _PART) for name, it in sources.items())
            self._caches.look()
            self._first_elements = _copy_smallest(self._graph.tensors.all, self._bytes_max)
            if sources and not self._first:
                self._first = self._packed(is_audit=True)[0]

    def load(self, load: Load, indexes: object) -> object:
        """Return a batch, and note what its load does."""
        self.loads += 1
        is_due = self.loads <= RACES and is_audit(self.loads)
        shared = {name: it for name, it in self._graph.shared.items() if is_due or tensors.is_small(it)}
        sums, drawn = checksums(list(shared.values())), self._caches.may_have_any and self._draws()

        def on_samples(samples: list[object]) -> None:
            with self._noting_problem():
                self._caches.after_load(samples, lambda: drawn != self._draws())

        batch = load(indexes, on_samples)
        with self._noting_problem():
            found = zip(shared, sums, checksums(list(shared.values())), strict=True)
            if name := next((name for name, old, new in found if old != new), ""):
                self._note_race(name)
            self._caches.after_load([], bool)  # a collator may have one too
        return batch

    def after_other_loads(self) -> None:
        """Call this if batches were made without `load`."""
        self._caches.put_off()

    def read(self, *, is_audit: bool, may_be_late: bool = False) -> bytes:
        """Empty: nothing has changed. `may_be_late`: no earlier result is used. Raises Refused."""
        with self._noting_problem():
            data, largest = self._packed(is_audit=is_audit)
            if largest:  # it may be an object that was replaced
                self._graph.collect()
                data, largest = self._packed(is_audit=False)
            late = self._graph.take_late()
            name, what = self._uncarried([] if may_be_late else late)
        if self._problem:
            raise Refused(self._problem)
        if largest:
            name, what = largest, f"over {size_text(self._bytes_max)} of changes"
        if name:
            raise Refused(f"{spelled(name)} of its data gets {what}, which a rescue cannot save. {self._cure(name)}")
        return b"" if data == self._first else data

    @property
    def first(self) -> bytes:
        """The state that an empty result of `read` stands for. Empty: it has no generator and no `state_dict()`."""
        return self._first if self._graph.with_own_state(_PART) else b""

    def read_whole(self) -> bytes:
        """The same without a limit, for a result that stays in this process."""
        limit, self._bytes_max = self._bytes_max, sys.maxsize
        try:
            return self.read(is_audit=True, may_be_late=True)
        finally:
            self._bytes_max = limit

    def watch_members(self) -> Callable[[], str]:
        """Return a function that names a small object or tensor that has changed since. Empty: none has."""
        nodes = (it for it in self._graph.section(_PART).nodes.values() if not it.is_sleepy)
        seen = [(it, dict(it.pairs())) for it in nodes if len(it.place) <= SAMPLED]
        names, found = islice(self._first_elements, SAMPLED), self._graph.tensors.all
        small = {name: found[name] for name in names if name in found and tensors.is_small(found[name])}
        sums = checksums(list(small.values()))

        def find() -> str:
            names = [path_of(it.name, key, {}) for it, old in seen for key in _differing(old, dict(it.pairs()))]
            names += _differing(*(dict(zip(small, it, strict=True)) for it in (sums, checksums(list(small.values())))))
            return spelled(names[0]) if names else ""

        return find

    def put(self, saved: bytes) -> None:
        """Make a result of `read` the present state. Raises Refused."""
        capture, elements = decoding.unpacked(saved or self._first)
        left, watch = self._graph.put({_PART.value: capture}), self._graph.tensors
        for name in (*left.lost, *(elements.keys() - left.large.keys() - watch.all.keys())):
            raise Refused(f"{spelled(name)} of its data is not restored: {left.lost.get(name, 'it is not made')}")
        for name, it in left.large.items():
            tensors.writable(it).copy_(elements.pop(name))
        later = (watch.small.keys() | watch.large.keys()) - elements.keys()  # they had not changed by then
        for name in sorted(later - self._first_elements.keys()):
            raise Refused(f"{spelled(name)} of its data is not restored: it is too large to undo its changes")
        watch.put({name: self._first_elements[name] for name in later} | elements)
        left.finish()

    def put_numbers(self, saved: bytes, spared: tuple[str, ...]) -> str:
        """Put back only the attributes that are numbers or texts, except those of the `spared` sources. All else may
        be the share of one rank. Return the name of such a change. Empty: there is none."""
        (capture, elements), nodes = decoding.unpacked(saved or self._first), self._graph.section(_PART).nodes
        (entries, _), left = entries_and_table([capture]), [*elements]
        left += (name for name, it in self._graph.with_own_state(_PART).items() if values.has_state_dict(it))
        for name, found in (it for it in entries.items() if not it[0].startswith(spared)):
            for key, it in found if type(found) is list and name in nodes else [(None, found)]:
                if type(key) is str and type(it) in tensors.CONSTANT:
                    nodes[name].place[key] = it
                elif it != codec.KEPT and key not in list(setups.guards_in(found)):
                    left.append(name if key is None else f"{name}.{key}")
        return next((spelled(it) for it in left if not it.startswith(spared)), "")

    @contextmanager
    def _noting_problem(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  a data set may have any kind of object
            self._problem = f"its data set cannot be read ({reason(error)})"

    def _note_race(self, name: str) -> None:
        if self.loads <= self._races_until:
            self._problem = (
                f"{spelled(name.removesuffix('._obj'))} is shared between the loader's processes, and changes while "
                "they load. Take it from the epoch and the indexes, or set num_workers=0. If it is only a cache, give "
                "the data set an empty state_dict() and load_state_dict()"
            )
        self._races_until = self.loads + RACES

    def _packed(self, *, is_audit: bool) -> tuple[bytes, str]:
        """Return the present state, and the name of its largest part if it is too large."""
        capture, watch = self._graph.capture(_PART, is_audit=is_audit), self._graph.tensors
        section = self._graph.section(_PART)
        if [it for it in section.nodes.values() if it.entries and _accept_handles(it)]:
            section.wake()
            capture = self._graph.capture(_PART, is_audit=False)
        watch.look(is_audit=is_audit)
        elements = watch.small | watch.large | self._graph.new_large(_PART)
        size = sum(it.nbytes for it in elements.values())
        if size <= self._bytes_max or not self._first:
            size = len(data := values.encode((capture, elements))) - len(self._first or data)
        return (data, "") if size <= self._bytes_max else (b"", self._largest(capture, elements))

    def _draws(self) -> bytes:
        own = [values.read_content(it) for it in self._graph.with_own_state(_PART).values() if reach.is_generator(it)]
        return values.encode((generators.of_host(), own))

    def _uncarried(self, late: list[str]) -> tuple[str, str]:
        """Return the name of a change that the last capture lacks, and what it is. A stream opens its files again."""
        graph = self._graph
        found = [(name, what) for name, (what, _) in graph.uncarried([_PART]).items()]
        moved = [name for name, (it, index) in graph.followed.items() if it.state_dict()["index"] != index]
        found += [(name, "another position") for name in moved]
        found += [(name, "other elements") for name, (it, first) in graph.sampled.items() if checksums([it]) != first]
        found += [(name, "a change that was found late") for name in late]
        found += [(self._caches.misused, "other changes than a cache")] * bool(self._caches.misused)
        for node in () if self._is_stream else graph.section(_PART).nodes.values():
            if node.encoded.has_code:
                found += [(name, "a new handle") for name, it in node.encoded.table.items() if it is codec.KEPT]
        return found[0] if found else ("", "")

    def _cure(self, name: str) -> str:
        """A job has several data sets, so this names the class."""
        kinds = [type(it) for at, it in self._graph.named.items() if name.startswith(f"{at}.")]
        owner = next(
            (it.__name__ for it in reversed(kinds) if _is_data_set(it) and not issubclass(it, Mapping | tuple)),
            "the data set",
        )
        cure = _OF_ROWS if re.search(r"\[\d*\]", name) else _OF_CACHE
        return f"{cure}. Otherwise give {owner} state_dict() and load_state_dict()"

    def _largest(self, capture: dict[str, Any], elements: Mapping[str, Tensor]) -> str:
        nodes = self._graph.section(_PART).nodes.values()
        parts = capture["states"] | capture["table"] | {it.name: it.entries for it in nodes if it.entries}
        parts |= {name: part for it in nodes for name, part in it.encoded.table.items()}
        sizes = Counter[str]()
        for name, it in (*parts.items(), *elements.items()):
            sizes[re.sub(r"(\[\d*\])*(\*.*)?$", "", name)] += (
                it.nbytes if isinstance(it, Tensor) else len(values.encode(it))
            )
        return sizes.most_common(1)[0][0]


def is_shared(value: Any) -> bool:
    """Return whether this is memory that forked processes change for all."""
    return reach.is_shared_value(value) or (type(value) is Tensor and bool(value.is_shared()))


def _copy_smallest(found: Mapping[str, Tensor], bytes_left: int) -> dict[str, Tensor]:
    readable = sorted((it for it in found.items() if tensors.is_readable(it[1])), key=lambda it: it[1].nbytes)
    return {
        name: it.detach().to("cpu", copy=True) for name, it in readable if (bytes_left := bytes_left - it.nbytes) >= 0
    }


def _accept_handles(node: Node) -> bool:
    """Leave out the files that loads have opened in empty places. Return whether there were new ones."""
    if not (node.encoded.has_code or node.uncarried):
        return False
    if node.is_mapping:
        empty = (it for it in node.dirty if node.first.get(it) is None and it not in node.accepted)
        found = {key: it for key in empty if is_handle(it := node.place.get(key))}
    else:
        pairs = [it for it in zip(node.first, node.place, strict=False) if it[0] is not it[1]]
        is_filled = len(node.first) == len(node.place) and all(old is None and is_handle(new) for old, new in pairs)
        found = {None: node.place} if is_filled else {}
    if found:
        node.accept(found)
    return bool(found)


def _differing(old: Mapping[Any, object], new: Mapping[Any, object]) -> list[Any]:
    """Return the keys with other values. A script may assign an equal number again."""
    pairs = ((key, old.get(key), new.get(key)) for key in {**old, **new})
    return [
        key
        for key, one, other in pairs
        if one is not other and not (type(one) is type(other) and type(one) in tensors.CONSTANT and one == other)
    ]


def _is_data_set(kind: type) -> bool:
    """Return whether this is the class of one with indexes."""
    return (
        hasattr(kind, "__getitem__") and kind not in reach.CONTAINERS and not issubclass(kind, Module | IterableDataset)
    )


def _is_of_training(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, Tensor | torch.Generator):
        return bool(value.device.type != "cpu" or issubclass(kind, torch.nn.Parameter))
    is_trained = issubclass(kind, Module) and any(it.requires_grad for it in value.parameters())
    return is_trained or issubclass(kind, torch.optim.Optimizer)
