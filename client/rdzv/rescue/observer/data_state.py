"""What a data set, its collator and its samplers have changed, as bytes that need nothing else of a rescue.

Loaders work ahead of the training, and often in other processes, so this state is read at its own moments.
"""

from __future__ import annotations

import re
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import IterableDataset

from rdzv.compat import native
from rdzv.compat.loader_private import Load
from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.observer import codec, decoding, memory, reach, setups, statics, tables, uses
from rdzv.rescue.observer.codec import path_of
from rdzv.rescue.observer.columns import Columns
from rdzv.rescue.observer.nodes import Node
from rdzv.rescue.observer.row_probes import RowProbe
from rdzv.rescue.observer.sections import entries_and_table
from rdzv.rescue.observer.visits import GraphPart, Visit
from rdzv.rescue.observer.watch import LeftOut, Watch
from rdzv.state import changes, tensors, values
from rdzv.state.errors import Refused, reason
from rdzv.state.policy import (
    BYTES_MAX,
    DROPS_MAX,
    ENTRY_BYTES,
    GLANCED_WORK,
    PROCESS_BYTES_MAX,
    PROCESS_ITEMS,
    RACES,
    SAMPLED,
    SHARED_BYTES,
    SLOW_OBJECTS,
)

_LARGE = LeftOut("a change of large data")
_PART = GraphPart.OBJECTS


class _DataGraph(Watch):
    """Leaves out the models of the training, and what a forked process cannot read."""

    _collects = _leaves_setups = _seals_dicts = False

    def __init__(self, is_foreign: Callable[[Any], bool], carried: Container[int] | None, *, is_process: bool) -> None:
        graph = weakref.proxy(self)  # a cycle would keep a loader and its persistent processes until a collection
        super().__init__(partial(_DataGraph._leave_iterator, graph))
        self.followed: dict[str, tuple[reach.Positioned, int]] = {}  # iterators, with their first index
        self.shared: dict[str, Tensor] = {}  # memory that other processes have too
        self.row_probes: dict[str, RowProbe] = {}  # at the large data of a loader's process
        self.files = memory.MappedFiles()
        self._items_left = PROCESS_ITEMS
        self._borrowed: dict[MethodType, reach.Members] = {}  # the attributes of a model that its method uses
        self._rewinds_globals = not is_process
        self._is_foreign, self._carried, self._is_process = is_foreign, carried, is_process

    def replace(self, roots: Iterable[tuple[str, Any, GraphPart]]) -> None:
        """New objects get the names of those that they replace."""
        self._roots, self.files = list(roots), memory.MappedFiles()
        if self.named:
            self.collect()
        self.add([], with_globals=True)
        rows = max(1, sum(it.length for it in self.row_probes.values()))
        for it in self.row_probes.values():
            it.begin(GLANCED_WORK * it.length // rows)

    def drop(self, name: str, what: str) -> None:
        """Leave out the container with this name, or else all attributes of the object that has it. These may depend on
        each other, as a shard does on its number."""
        nodes = self.section(_PART).nodes
        owner = max((it for it in nodes if name == it or name.startswith((f"{it}.", f"{it}["))), key=len, default=None)
        if (node := nodes.get(owner or "")) is None or name in self.named:
            self.refuse(name, self.named.get(name.removesuffix("()")))
        elif node.place is self.named[node.name] or type(node.place) is Columns:
            self.refuse(node.name, self.named[node.name])
        else:
            self._dropped |= {path_of(node.name, key, {}): what for key in node.dirty}
            self.section(_PART).remove([node.name])

    def _leave_iterator(self, iterator: Any, name: str) -> Any:
        self._dropped[name] = "the position of an iterator"
        return iterator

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
            return []
        elif not (self._is_process and self._sets_aside(it, is_new=tag is not None)):
            return super()._visit(it, tag)
        return []

    def _sets_aside(self, it: Visit, *, is_new: bool) -> bool:
        """Return whether a loader's process gives a value no node, because it is shared or large."""
        if (name := self.names.get(id(value := it.value))) is not None or not is_new:
            return name in self.row_probes
        if (found := reach.as_tensor(value, as_bytes=True)) is not None:
            if is_shared(value) and found not in self.files:
                if found.nbytes <= SHARED_BYTES:
                    self.shared[it.name] = found
                else:
                    self.row_probes[it.name] = RowProbe(found, is_shared=True)
                return True
            is_large = tensors.is_plain(found) and found.nbytes > PROCESS_BYTES_MAX
        elif tables.is_table(value) or (issubclass(type(value), reach.CONTAINERS) and reach.members_of(value)):
            count = value.size if tables.is_table(value) else len(value)
            is_large = count > max(SAMPLED, self._items_left)
            self._items_left -= 0 if is_large or count <= SAMPLED else count
        else:
            return False
        if is_large:
            name = it.name
            while name in self.named:
                name += "'"
            self.named[name], self.names[id(value)] = value, name
            self.row_probes[name] = RowProbe(value if found is None else found)
        return is_large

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
    """Captures and restores what a data set changes while it loads.

    Follows some objects from now on. `sources` has them by name.
    """

    def __init__(
        self,
        sources: Mapping[str, object],
        *,
        is_process: bool = False,
        is_for_forks: bool = False,
        is_foreign: Callable[[Any], bool] = lambda _: False,
        carried: Container[int] | None = None,
        bytes_max: int = BYTES_MAX,
    ) -> None:
        """`is_process`: this is a loader's process. `is_foreign` returns whether to leave an object out.
        `carried` has the ids of the models and tensors of GPUs that the training carries. None: it carries all.
        `is_for_forks`: leave out the memory that forked processes share."""
        self._graph = _DataGraph(
            lambda it: (is_for_forks and is_shared(it)) or is_foreign(it), carried, is_process=is_process
        )
        self._bytes_max = PROCESS_BYTES_MAX if is_process else bytes_max
        self._first, self.loads, self._races_until = b"", 0, 1
        self._first_elements: dict[str, Tensor] = {}  # of the smallest tensors
        self.left_out: dict[str, LeftOut] = {}  # by all results of `read` so far, and by `put`
        self.follow(sources)

    @property
    def refused(self) -> list[object]:
        """The objects that have too many changes."""
        return list(self._graph.refused.values())

    def follow(self, sources: Mapping[str, object]) -> None:
        """Follow other sources. What they share with the earlier ones keeps its changes."""
        self._is_stream = isinstance(sources.get("dataset"), IterableDataset)
        with self._noting_problem():
            self._graph.replace((name, it, _PART) for name, it in sources.items())
            self._first_elements = _copy_smallest(self._graph.tensors.all, self._bytes_max, self._graph.files)
            if sources and not self._first:
                self._first = self._packed(is_audit=True)

    def load(self, load: Load, indexes: object) -> object:
        """Return a batch, and note what its load does."""
        self.loads += 1
        is_due = self.loads <= RACES and changes.is_audit(self.loads)
        shared = {name: it for name, it in self._graph.shared.items() if is_due or tensors.is_small(it)}
        row_probes = self._graph.row_probes if changes.is_audit(self.loads) else {}

        def sums() -> dict[str, int]:
            found = {name: memory.tensor_checksum(it) for name, it in shared.items()}
            with self._noting_problem():
                found |= {name: it.rows(indexes) for name, it in row_probes.items()}
            return found

        before, batch = sums(), load(indexes)
        for name in (name for name, it in sums().items() if before.get(name, it) != it):
            if name in self._graph.named:
                self.left_out[name] = _LARGE
                continue
            if self.loads <= self._races_until:
                self.left_out[name.removesuffix("._obj")] = LeftOut("shared between the processes that load")
            self._races_until = self.loads + RACES
        return batch

    def read(self, *, is_audit: bool, may_be_late: bool = False) -> bytes:
        """Empty: nothing has changed. `may_be_late`: no earlier result is used."""
        data, graph, is_due = self._first, self._graph, is_audit or changes.is_audit(self.loads)
        with self._noting_problem():
            data, late = self._packed(is_audit=is_audit), graph.take_late()
            moved = [name for name, (it, index) in graph.followed.items() if it.state_dict()["index"] != index]
            changed = [name for name, it in graph.row_probes.items() if not it.is_unchanged(with_rows=is_due)]
            self.left_out |= graph.left_out() | dict.fromkeys(moved, LeftOut("the position of an iterator"))
            self.left_out |= dict.fromkeys(changed + late * (not may_be_late), _LARGE)
        return b"" if data == self._first else data

    @property
    def first(self) -> bytes:
        """The state that an empty result of `read` stands for. Empty: it has no generator and no `state_dict()`."""
        return self._first if self._graph.with_own_state(_PART) else b""

    def unread(self) -> dict[str, float]:
        """See `Watch.unread`."""
        return self._graph.unread()

    def read_whole(self) -> bytes:
        """The same without a limit, for a result that stays in this process."""
        limit, self._bytes_max = self._bytes_max, sys.maxsize
        try:
            return self.read(is_audit=True, may_be_late=True)
        finally:
            self._bytes_max = limit

    def put(self, saved: bytes) -> None:
        """Make a result of `read` the present state, as far as it fits."""
        if not (saved or self._first):
            return
        capture, elements = decoding.unpacked(saved or self._first)
        self._graph.tensors.reshape(elements)
        left, watch = self._graph.restore_parts({_PART.value: capture}), self._graph.tensors
        for name, it in left.large.items():
            tensors.put_elements(it, elements.pop(name))
        later = (watch.small.keys() | watch.large.keys()) - elements.keys()  # they had not changed by then
        lost = left.lost | dict.fromkeys(later - self._first_elements.keys(), "too large to undo its changes")
        self.left_out |= {name: LeftOut(why) for name, why in lost.items()}
        watch.put({name: self._first_elements[name] for name in later - lost.keys()} | elements)
        left.finish()

    def restore_numbers(self, saved: bytes, spared: tuple[str, ...]) -> str:
        """Put back only the attributes that are numbers or texts, except those of the `spared` sources. All else may
        be the share of one rank. Return the name of such a change. Empty: there is none."""
        (capture, elements), nodes = decoding.unpacked(saved or self._first), self._graph.section(_PART).nodes
        (entries, _), left = entries_and_table([capture]), [*elements]
        left += (name for name, it in self._graph.with_own_state(_PART).items() if values.has_state_dict(it))
        for name, found in (it for it in entries.items() if not it[0].startswith(spared)):
            for key, it in found if type(found) is list and name in nodes else [(None, found)]:
                if type(key) is str and type(it) in tensors.CONSTANT:
                    nodes[name].place[key] = it
                elif it != codec.PROCESS_LOCAL and key not in list(setups.guards_in(found)):
                    left.append(name if key is None else f"{name}.{key}")
        return next((it for it in left if not it.startswith(spared)), "")

    @contextmanager
    def _noting_problem(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  a data set may have any kind of object
            self.left_out["dataset"] = LeftOut(reason(error))

    def _packed(self, *, is_audit: bool) -> bytes:
        """Return the present state. What cannot be a part of it is left out from now on."""
        graph, section, has_collected = self._graph, self._graph.section(_PART), False
        for _ in range(DROPS_MAX):
            capture = graph.capture_parts([_PART], is_audit=is_audit)[_PART.value]
            if [it for it in section.nodes.values() if it.entries and _accept_handles(it)]:
                section.wake()
                capture = graph.capture_parts([_PART], is_audit=False)[_PART.value]
            graph.tensors.look(is_audit=is_audit)
            elements, (name, what) = graph.tensors.small | graph.large(), self._uncarried()
            if not name and (not self._first or sum(it.nbytes for it in elements.values()) <= self._bytes_max):
                data = values.encode((capture, elements))
                if len(data) - len(self._first or data) <= self._bytes_max:
                    return data
            if name or has_collected:
                graph.drop(name or self._largest(capture, elements), what or codec.TOO_LARGE)
            else:
                graph.collect()  # it may be an object that was replaced
            is_audit, has_collected = False, has_collected or not name
        raise Refused(codec.TOO_LARGE)

    def _uncarried(self) -> tuple[str, str]:
        """Return the name of a change that the last capture lacks, or that slows each load, and what it is. A stream
        opens its files again."""
        found = [(name, what) for name, (what, _) in self._graph.uncarried([_PART]).items() if what != codec.TOO_LARGE]
        for node in (it for it in self._graph.section(_PART).nodes.values() if it.encoded.table):
            if node.encoded.has_code and not self._is_stream:
                found += [
                    (name, "a new handle") for name, it in node.encoded.table.items() if it is codec.PROCESS_LOCAL
                ]
            size = sum(it.nbytes for it in node.encoded.alive if isinstance(it, Tensor)) if node.has_order else 0
            if self._bytes_max < sys.maxsize and (size > ENTRY_BYTES or len(node.encoded.table) > SLOW_OBJECTS):
                found.append((node.name + "." * (node.place is not self._graph.named[node.name]), codec.TOO_LARGE))
        return found[0] if found else ("", "")

    def _largest(self, capture: dict[str, Any], elements: Mapping[str, Tensor]) -> str:
        nodes = self._graph.section(_PART).nodes.values()
        parts = capture["states"] | capture["table"] | {it.name: it.entries for it in nodes if it.entries}
        parts |= {name: part for it in nodes for name, part in it.encoded.table.items()}
        sizes = Counter[str]()
        for name, it in (*parts.items(), *elements.items()):
            size = it.nbytes if isinstance(it, Tensor) else len(values.encode(it))
            sizes[re.sub(r"(\(\).*|\[\d+\].*|\*.*)$", lambda end: "*" * end[0].startswith("*"), name)] += size
        return sizes.most_common(1)[0][0]


def is_shared(value: Any) -> bool:
    """Return whether this is memory that forked processes change for all."""
    return native.is_shared_value(value) or (type(value) is Tensor and bool(value.is_shared()))


def _copy_smallest(found: Mapping[str, Tensor], bytes_left: int, files: memory.MappedFiles) -> dict[str, Tensor]:
    readable = [it for it in found.items() if tensors.is_readable(it[1]) and it[1] not in files]
    readable.sort(key=lambda it: it[1].nbytes)
    return {
        name: it.detach().to("cpu", copy=True) for name, it in readable if (bytes_left := bytes_left - it.nbytes) >= 0
    }


def _accept_handles(node: Node) -> bool:
    """Leave out the files that loads have opened in empty places. Return whether there were new ones."""
    if not (node.encoded.has_code or node.uncarried):
        return False
    if node.is_mapping:
        empty = (it for it in node.dirty if node.first.get(it) is None and it not in node.accepted)
        found = {key: it for key in empty if _is_handle(it := node.place.get(key))}
    else:
        pairs = [it for it in zip(node.first, node.place, strict=False) if it[0] is not it[1]]
        is_filled = len(node.first) == len(node.place) and all(old is None and _is_handle(new) for old, new in pairs)
        found = {None: node.place} if is_filled else {}
    if found:
        node.accept(found)
    return bool(found)


def _is_handle(value: object) -> bool:
    """Return whether this belongs to its process, as an open file or a database does. An object that only has such a
    member may have state beside it."""
    if isinstance(value, partial | MethodType) or tables.is_image(value):
        return False
    encoder = codec.Encoder({}, {}, codec.always)
    try:
        encoder.encode(value, "")
    except codec.Uncarried:
        log_swallowed()
        return (hasattr(value, "read") and hasattr(value, "seek")) or reach.is_native_data(value)
    [own, *_] = *encoder.result.table.values(), ("constant",)
    return own is codec.PROCESS_LOCAL or own[0] == "memmap"


def _is_data_set(kind: type) -> bool:
    """Return whether this is the class of one with indexes."""
    is_other = kind in reach.CONTAINERS or issubclass(kind, Module | IterableDataset)
    return hasattr(kind, "__getitem__") and not is_other


def _is_of_training(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, Tensor | torch.Generator):
        return bool(value.device.type != "cpu" or issubclass(kind, torch.nn.Parameter))
    is_trained = issubclass(kind, Module) and any(it.requires_grad for it in value.parameters())
    return is_trained or issubclass(kind, torch.optim.Optimizer)
