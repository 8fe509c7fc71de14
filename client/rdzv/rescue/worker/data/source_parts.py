"""Find the objects that a source of batches consists of, and put back the counters with which its pass began.

A capture has only what the training has changed, so it cannot undo what the script has loaded. It also lacks the moment
at which a step has called `iter()`.
"""

from __future__ import annotations

import inspect
import threading
from collections import deque
from collections.abc import Container, Mapping
from types import FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset

from rdzv.compat import bytecode, frames, loader_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import Positioned, attached, detached, is_count, may_name_count, unpacked
from rdzv.rescue.worker.data import cursors, samplers
from rdzv.state import generators, policy, tensors, values

OBJECTS_MAX = 256  # that one search visits
MEMBERS_MAX = 16  # of a container that it enters. A longer one is data
ORDER_MAX = 4096  # indexes in a list that is recorded
GENERATORS_MAX = 32
_OUTSIDE = (Module, Optimizer, Tensor, Positioned, type, ModuleType)


class _Visit(NamedTuple):
    path: str
    value: Any
    names: frozenset[str] = frozenset()  # that the code of the generator around it uses
    is_beside: bool = False  # it is behind an object that has no batches, such as a transform or the trainer


class _Counter(NamedTuple):
    place: dict[str, Any] | FrameType
    key: str

    def get(self) -> Any:
        return (self.place if isinstance(self.place, dict) else frames.locals_of(self.place)).get(self.key)

    def set(self, number: int | None) -> None:
        if isinstance(self.place, dict):
            self.place[self.key] = number
        else:
            frames.assign(self.place, {self.key: number})


class SourceParts:
    """The wrappers, loaders, samplers and data sets of an iterable, by paths that are the same in each round."""

    def __init__(self, iterable: object, *, with_transforms: bool = False) -> None:
        """`with_transforms`: also record the random number generators beside the data sets."""
        self.objects: dict[str, Any] = {}
        self.threads: list[threading.Thread] = []
        self.has_begun = False  # one of its iterators has read its counters
        self._with_transforms = with_transforms
        self._counters: dict[str, _Counter] = {}
        self._lists: dict[str, Any] = {}
        self._generators: dict[str, Any] = {}
        self._states: dict[str, Any] = {}  # that those had when they were found
        self._visits = [_Visit("", iterable)]
        self._seen = {id(iterable)}
        for visit in self._visits:
            with suppress(Exception):  # a script may have any kind of object
                self._visit(visit)
        self._visits = []

    @property
    def loaders(self) -> dict[str, Any]:
        return {path: part for path, part in self.objects.items() if issubclass(type(part), DataLoader)}

    def length(self) -> int | None:
        """Return the length of the source, or else that of its loader. None: it has none."""
        with suppress(Exception):  # the script itself may never ask for it
            tables = [loader for loader in self.loaders.values() if not isinstance(loader.dataset, IterableDataset)]
            own = samplers.length_of(self.objects.get(""))
            return samplers.length_of(tables[0]) if own is None and tables else own
        return None

    def counts(self) -> dict[str, int | None]:
        """Return the present counters. The arguments of generators count only until `forget_arguments`."""
        found = {path: counter.get() for path, counter in self._counters.items()}
        return {path: value for path, value in found.items() if value is None or is_count(value)}

    def forget_arguments(self) -> None:
        """Call this when the source begins. A frame would keep its batches alive."""
        self._counters = {path: counter for path, counter in self._counters.items() if type(counter.place) is dict}

    def put_counts(self, counts: Mapping[str, int | None]) -> dict[str, Any]:
        """Set these counters. Return the earlier values of those that have differed."""
        earlier = {}
        for path in counts.keys() & self._counters.keys():
            present = self._counters[path].get()
            is_pending_state = type(present) is dict and counts[path] is None
            if (present is None or type(present) is int or is_pending_state) and present != counts[path]:
                earlier[path] = present
                self._counters[path].set(counts[path])
        return earlier

    def read_orders(self) -> bytes:
        """Return all else that decides the order: generators, short lists of indexes, and buffers that are empty."""
        short = {path: list(items) for path, items in self._lists.items() if len(items) <= ORDER_MAX}
        lists = {path: items for path, items in short.items() if {int}.issuperset(map(type, items))}
        own = {path: samplers.read(loader) for path, loader in self.loaders.items()}
        return values.encode((lists, self._states, own))

    def put_orders(self, saved: bytes) -> None:
        lists, states, own = unpacked(saved)
        for path in lists.keys() & self._lists.keys():
            self._lists[path].clear()
            self._lists[path].extend(lists[path])
        for path, state in states.items():
            if path in self._generators:
                values.fill_content(self._generators[path], attached(state))
        for path, loader in self.loaders.items():
            samplers.put(loader, own.get(path, {}))

    def _visit(self, visit: _Visit) -> None:
        value = visit.value
        kind = type(value)
        if generators.generator_functions(value) is not None:
            if len(self._generators) < GENERATORS_MAX:
                self._states[visit.path] = detached(values.read_content(value))
                self._generators[visit.path] = value
                self.objects[visit.path] = value
        elif kind is GeneratorType:
            self._visit_generator(visit)
        elif kind in (list, tuple, deque, dict):
            self._visit_container(visit)
        elif kind.__module__ in ("builtins", "itertools"):
            self._enter(visit, dict(enumerate(cursors.nested(value, 1))))
        elif kind.__module__ == DataLoader.__module__ and hasattr(kind, "__next__"):
            self.has_begun |= not (visit.is_beside or loader_private.is_unread(value))
            self._enter(visit, {"data": loader_private.source_of(value), "order": loader_private.index_sampler(value)})
        else:
            self._visit_object(visit)

    def _visit_container(self, visit: _Visit) -> None:
        container = visit.value
        if not visit.is_beside and not visit.names and type(container) in (list, deque):
            self._lists[visit.path] = container
        if len(container) > MEMBERS_MAX:
            return
        if type(container) is dict:
            self._note_counters(visit, container, container)
        self._enter(visit, container if type(container) is dict else dict(enumerate(container)))

    def _visit_generator(self, visit: _Visit) -> None:
        frame = frames.of_generator(visit.value)
        if frame is None or visit.is_beside:
            return
        found = frames.locals_of(frame)
        variables = dict(found)
        frames.release_locals(found)
        code, _ = frames.position_of(frame)
        visit = visit._replace(names=frozenset({"__iter__", *bytecode.names_in(code)}))
        if inspect.getgeneratorstate(visit.value) == inspect.GEN_CREATED:
            self._note_counters(visit, frame, variables)
        else:
            self.has_begun = True
            variables = _only(variables, frames.arguments_of(frame))  # the others have its batches
            self._enter(visit, dict(enumerate(cursors.nested(visit.value, 1))))
        self._enter(visit, variables)
        if not policy.is_library(frames.module_of(frame)):
            used = _only(frames.globals_of(frame), bytecode.globals_in(code))
            self._note_counters(visit, frames.globals_of(frame), used)
            self._enter(visit, used)

    def _visit_object(self, visit: _Visit) -> None:
        kind = type(visit.value)
        members = vars(visit.value)
        is_thread = issubclass(kind, threading.Thread)
        is_foreign = policy.is_foreign(kind.__module__)
        if is_thread and not visit.is_beside:
            self.threads.append(visit.value)
            self.has_begun = True
        if hasattr(kind, "__iter__") or hasattr(kind, "__next__") or hasattr(kind, "__getitem__"):
            inner = visit._replace(names=frozenset())
            if not visit.is_beside:
                self.objects[visit.path] = visit.value
            if is_foreign or issubclass(kind, DataLoader):
                members = loader_private.without_bookkeeping(members)
            if is_foreign:  # such as a progress bar
                members = _only(members, ("iterable", "base_dataloader", "dataset", "batch_sampler"))
        elif is_foreign:
            return
        elif visit.names:  # such as the trainer whose method the generator is
            inner = visit._replace(names=_with_methods(kind, visit.names))
            members = _only(members, inner.names)
        else:
            inner = visit._replace(is_beside=True)
        is_own = not (is_thread or kind.__module__.startswith(("torch.", "rdzv.")))
        if is_own and (not inner.is_beside or len(members) <= MEMBERS_MAX):
            self._note_counters(visit, vars(visit.value), members)
        if self._with_transforms or not inner.is_beside:
            self._enter(inner, members)

    def _note_counters(self, visit: _Visit, place: dict[str, Any] | FrameType, members: Mapping[Any, Any]) -> None:
        for key, value in () if visit.is_beside else list(members.items()):
            if (value is None or type(value) in (int, dict)) and may_name_count(key):
                self._counters[f"{visit.path}.{key}"] = _Counter(place, key)

    def _enter(self, visit: _Visit, members: Mapping[Any, Any]) -> None:
        for key, value in list(members.items()):
            is_part = type(value) not in tensors.CONSTANT and not issubclass(type(value), _OUTSIDE)
            is_new = id(value) not in self._seen and len(self._visits) < OBJECTS_MAX
            if is_part and is_new and not str(key).startswith("__"):
                self._seen.add(id(value))
                self._visits.append(visit._replace(path=f"{visit.path}.{key}", value=value))


def _only(members: Mapping[str, Any], names: Container[str]) -> dict[str, Any]:
    return {name: value for name, value in members.items() if name in names}


def _with_methods(kind: type, names: frozenset[str]) -> frozenset[str]:
    """Add the names that the methods and properties among these use."""
    members = (inspect.getattr_static(kind, name, None) for name in names)
    functions = (member.fget if type(member) is property else member for member in members)
    return names.union(*(bytecode.own_names_of(method) for method in functions if type(method) is FunctionType))
