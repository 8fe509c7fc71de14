"""Protect what an iterable has set when it loaded its own state, from the restores that follow.

A loader often keeps a loaded position in an attribute until its next fetch. No capture has that value.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from rdzv.compat import patching, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import reach
from rdzv.rescue.observer.equals import is_same
from rdzv.rescue.observer.nodes import ORDER
from rdzv.state import tensors, values
from rdzv.state.policy import LONG, SAMPLED
from rdzv.state.tensors import CONSTANT

_MISSING = object()
_pending: weakref.WeakSet[OwnLoad | OwnReading] = weakref.WeakSet()

_Members = dict[int, dict[Any, Any]]  # by the id of their object. The key None stands for all items or elements


class OwnLoad:
    """Loads a state into an iterable. Restores respect the result for as long as this object lives."""

    def __init__(self, iterable: Any, state: Any, begin: Callable[[], object]) -> None:
        """`begin` makes the iterator. torchdata passes the state to its sampler and data set only then.

        Rule "Own load": An object that has loaded its own state owns all that it has set. No restore writes to those
        members until the next fetch.
        Why: A capture describes a running iterator, and a loaded one may keep its position elsewhere.
        Checked in tests/rescue/unit/observer/test_own_loads.py.
        """
        self._objects = _reached_by([iterable])
        self._owned: dict[int, set[Any]] = {}
        self._calls: dict[int, tuple[Any, dict[Any, Any]]] = {}  # by id: the state, and the members after its load
        self._before = self._read()
        kinds = {type(value) for value in self._objects.values() if value is not iterable}
        with ExitStack() as patches:
            for kind in kinds:
                if inspect.isfunction(inspect.getattr_static(kind, "load_state_dict", None)):
                    patches.enter_context(patching.wrap(kind, "load_state_dict", self._load))
            self._load(lambda _, content: iterable.load_state_dict(content), iterable, state)
            begin()
        after = self._read()
        self._changed = _changes(self._before, after)
        self._unused = [
            (self._objects[at], content)
            for at, (content, members) in self._calls.items()
            if _begins_late(self._objects[at]) and not _changed_keys(members, after[at])
        ]
        _pending.add(self)

    def owned_keys(self, value: object, saved: Any) -> set[Any]:
        """Return the members of an object that keep their values. `saved` has those that a restore would set.

        `iter()` may also have changed members outside of any load. A restore may bring these up to date, but must not
        put their earlier values back.
        """
        found = set(self._owned.get(id(value), ()))
        for key in self._changed.get(id(value), ()):
            before = self._before[id(value)].get(key, _MISSING)
            if isinstance(saved, dict):
                is_undone = is_same(saved.get(key, before), before)
            else:
                is_undone = saved is None or is_same(tuple(saved), before)
            if is_undone:
                found.add(key)
        return found

    def repeat(self) -> None:
        """Load each state again that its object has not used yet.

        No comparison shows that a load has set a value which was already there, such as the seed of this epoch.
        """
        for value, content in self._unused:
            value.load_state_dict(values.snapshot(content))

    def _load(self, stock: Callable[..., Any], value: object, *args: Any, **named: Any) -> Any:
        before = self._read()
        given = values.snapshot([*args, *named.values()])
        result = stock(value, *args, **named)
        after = self._read()
        for at, keys in _changes(before, after).items():
            self._owned.setdefault(at, set()).update(keys)
        if len(given) == 1 and id(value) in after:
            self._calls[id(value)] = given[0], after[id(value)]
        return result

    def _read(self) -> _Members:
        return {at: _members_of(value) for at, value in self._objects.items()}


class OwnReading:
    """Keeps restores from the objects of a source while that is read again, and after `end` from what has changed."""

    def __init__(self, parts: Iterable[object]) -> None:
        self._objects = _reached_by(parts)
        self._before = {at: _members_of(value) for at, value in self._objects.items()}
        self._changed: dict[int, set[Any]] | None = None
        _pending.add(self)

    def end(self) -> None:
        self._changed = _changes(self._before, {at: _members_of(value) for at, value in self._objects.items()})

    def owned_keys(self, value: object, saved: Any) -> set[Any]:
        if self._changed is not None or id(value) not in self._objects:
            return (self._changed or {}).get(id(value), set())
        return {None, *_members_of(value), *(saved if isinstance(saved, dict) else ())}


def owned_keys(value: object, saved: Any = None) -> set[Any]:
    """Return the `OwnLoad.owned_keys` of all pending loads."""
    if not _pending:
        return set()
    return set().union(*(load.owned_keys(value, saved) for load in _pending))


def is_loaded(value: object) -> bool:
    """Return whether a pending load has set the content of a tensor or of a random number generator."""
    return None in owned_keys(value, {None: _MISSING})


def repeat_pending() -> None:
    """Call this at the end of a restore."""
    for load in list(_pending):
        if isinstance(load, OwnLoad):
            load.repeat()


def _begins_late(value: object) -> bool:
    return inspect.isgeneratorfunction(inspect.unwrap(getattr(type(value), "__iter__", iter)))


def _changes(before: _Members, after: _Members) -> dict[int, set[Any]]:
    return {at: keys for at in before if (keys := _changed_keys(before[at], after[at]))}


def _changed_keys(before: Mapping[Any, Any], after: Mapping[Any, Any]) -> set[Any]:
    keys = {key for key in {*before, *after} if not is_same(before.get(key, _MISSING), after.get(key, _MISSING))}
    return keys or ({ORDER} if list(before) != list(after) else set())


def _members_of(value: Any) -> dict[Any, Any]:
    if (tensor := reach.as_tensor(value)) is not None:
        return {None: (torch_private.version(tensor), tensors.is_small(tensor) and tensors.fingerprint(tensor))}
    if reach.is_generator(value):
        return {None: values.encode(values.read_content(value))}
    if (members := reach.members_of(value)) is None:
        return {}
    return dict(members.place) if isinstance(members.place, Mapping) else {None: tuple(members.place)}


def _reached_by(roots: Iterable[object]) -> dict[int, Any]:
    """Return the nearest objects by id, without models and without the rows of long containers."""
    found = {id(root): root for root in roots}
    order = list(found.values())
    for value in order:
        for part in _parts_of(value):
            if id(part) not in found and len(found) < LONG:
                with suppress(Exception):  # leave out a container of the script that cannot list its members
                    _members_of(part)
                    found[id(part)] = part
                    order.append(part)
    return found


def _parts_of(value: object) -> Iterator[object]:
    if reach.is_iterator(value):  # that of a loader leads to its sampler
        value = getattr(value, "__dict__", None)
    if issubclass(type(value), Tensor) or (members := reach.members_of(value)) is None:
        return
    if members.counts is None and len(members.place) > SAMPLED:
        return
    for part in list(members.place.values() if isinstance(members.place, Mapping) else members.place):
        if type(part) not in CONSTANT and not issubclass(type(part), Module | Optimizer):
            yield part
