"""Find the owner of a tensor's memory, among the named tensors and the state of the optimizers.

A tensor whose elements all belong to an *owner* is an *alias*. A capture has only its place in the owner. A named
tensor is *fixed* while it has the memory of its beginning, and *moved* once the script has assigned its `.data`.
blocks.py handles the tensors that overlap and have no fixed owner.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Mapping
from itertools import compress
from operator import is_, ne
from typing import NamedTuple

from torch import Tensor

from rdzv.rescue.observer import spans
from rdzv.rescue.observer.spans import SpanIndex
from rdzv.state import shards, tensors
from rdzv.state.policy import ITEMS_MAX


class Owner(NamedTuple):
    """A tensor that has all elements of another one."""

    name: str  # or the key of a moment
    tensor: Tensor  # may be a DTensor
    is_moment: bool

    @property
    def local(self) -> Tensor:
        return shards.local_of(self.tensor)


class KnownAlias(NamedTuple):
    """The definition of an alias, for the steps in which something else in its object has changed."""

    alias: weakref.ref[Tensor]
    place: object  # its address, shape and strides
    owner: Owner
    definition: object


class _Addresses:
    """Notices which tensors get other memory."""

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}
        self._last: list[int] = []

    def add(self, name: str, tensor: Tensor) -> None:
        self.tensors[name] = tensor
        self._last.append(tensor.data_ptr())

    def remove(self, names: set[str]) -> None:
        self._last = [address for name, address in zip(self.tensors, self._last, strict=True) if name not in names]
        self.tensors = {name: tensor for name, tensor in self.tensors.items() if name not in names}

    def take_changed(self) -> list[str]:
        before = self._last
        self._last = list(map(Tensor.data_ptr, self.tensors.values()))
        return [] if before == self._last else list(compress(self.tensors, map(ne, before, self._last)))


class Owners:
    """Knows where the named tensors and the moments of one graph are. Call `refresh` before a capture."""

    def __init__(self) -> None:
        self.named: dict[str, Tensor] = {}
        self.weights: set[str] = set()
        self.carried: set[str] = set()
        self.moments: Mapping[str, Tensor] = {}
        self.fixed = self.moved = self.of_moments = self.hidden = SpanIndex[str]({})
        self.once_shared: set[str] = set()  # named tensors that have overlapped another one
        self.entangled_moments: set[str] = set()  # these overlap each other, so none of them is an owner
        self.changes = 0  # of any index
        self.links = weakref.WeakSet[Links]()
        self._known: dict[int, KnownAlias] = {}  # by id, until an index changes
        self._usual = _Addresses()
        self._rare = _Addresses()  # only audits look at these
        self._shards: dict[str, Tensor] = {}  # their framework may move them, and does so in each process
        self._shard_addresses: list[int] = []
        self._moved_names: set[str] = set()
        self._unsteady: set[str] = set()
        self._is_stale = False
        self._named_moments: list[str] | None = None

    def add(self, name: str, tensor: Tensor, *, is_weight: bool, is_rarely_checked: bool, is_shard: bool) -> None:
        """Follow a tensor that has got a name."""
        if not tensors.is_plain(local := shards.local_of(tensor)):
            return
        self.named[name] = tensor
        self._is_stale = True
        if is_weight:
            self.weights.add(name)
        if is_shard:
            self._shards[name] = tensor
        else:
            (self._rare if is_rarely_checked else self._usual).add(name, local)

    def remove(self, names: set[str]) -> None:
        for name in names:
            self.named.pop(name, None)
            self._shards.pop(name, None)
        for found in (self.weights, self.carried, self.once_shared, self._moved_names):
            found.difference_update(names)
        self._usual.remove(names)
        self._rare.remove(names)
        self.fixed = self.moved = SpanIndex({})  # they would keep the tensors alive
        self._is_stale = True

    def hide(self, found: Iterable[object]) -> None:
        """Note the tensors among objects that have no names, so that an alias of them is not taken for a copy."""
        self.hidden = _index({str(id(value)): value for value in found if isinstance(value, Tensor)})

    def refresh(self, *, is_audit: bool) -> None:
        """Read the addresses of the named tensors."""
        changed = self._usual.take_changed()
        if is_audit:
            changed += self._rare.take_changed()
            addresses = list(map(Tensor.data_ptr, shards.locals_of(self._shards.values())))
            self._is_stale |= addresses != self._shard_addresses
            self._shard_addresses = addresses
        if not (changed or self._is_stale):
            return
        if self._is_stale or not self._moved_names.issuperset(changed):
            self._moved_names.update(changed)
            names = sorted(self.named, key=lambda name: name not in self.weights)
            self.fixed = _index({name: self.named[name] for name in names if name not in self._moved_names})
            self.moved = _index({name: self.named[name] for name in names if name in self._moved_names})
            self.once_shared.update(*self.fixed.groups)
            self._named_moments = None
        else:
            self.moved = SpanIndex(self.moved.tensors)
        self._is_stale = False
        self._known = {}
        self.changes += 1

    def note_moments(self, moments: Mapping[str, Tensor]) -> None:
        """Follow the tensors that the optimizers have now, by their keys."""
        before = self.moments
        self.moments = moments
        if before is moments or (before.keys() == moments.keys() and all(map(is_, before.values(), moments.values()))):
            return
        self.of_moments = _index(moments)
        self.entangled_moments = set[str]().union(*self.of_moments.groups)
        self._named_moments = None
        self._known = {}
        self.changes += 1

    def note_update(self) -> None:
        """Call this after an update that follows the capture of the other objects, as that of a trainer does.

        If the update gives an owner new memory, its alias keeps the old elements. It needs a copy from then on.
        """
        for links in list(self.links):
            self._unsteady.update(links.broken())

    def named_moments(self) -> list[str]:
        """Return the moments that share memory with a fixed tensor."""
        if self._named_moments is None:
            found = self.of_moments.tensors.items()
            self._named_moments = [key for key, moment in found if self.fixed.overlaps(moment)]
        return self._named_moments

    def find(self, local: Tensor, *, with_moved: bool = True) -> Owner | None:
        """Return the owner of a plain tensor. That of a named one may be the tensor itself."""
        key = self.of_moments.owner_of(local)
        if key is not None and key not in self.entangled_moments and key not in self._unsteady:
            return Owner(key, self.moments[key], is_moment=True)
        return self.find_named(local, with_moved=with_moved)

    def find_named(self, local: Tensor, *, with_moved: bool = True) -> Owner | None:
        name = self.fixed.owner_of(local)
        if name is None and with_moved:
            name = self.moved.owner_of(local)
        if name is None or name in self._unsteady:
            return None
        return Owner(name, self.named[name], is_moment=False)

    def remember(self, alias: Tensor, owner: Owner, definition: object) -> None:
        if len(self._known) >= ITEMS_MAX:
            self._known = {}
        self._known[id(alias)] = KnownAlias(weakref.ref(alias), _place_of(alias), owner, definition)

    def recall(self, alias: Tensor) -> KnownAlias | None:
        """Return what `remember` has got for a plain tensor, if that still holds."""
        known = self._known.get(id(alias))
        if known is None or known.alias() is not alias or known.owner.name in self._unsteady:
            return None
        return known if known.place == _place_of(alias) else None

    def is_unsteady(self, name: str) -> bool:
        """See `note_update`."""
        return name in self._unsteady

    def overlaps_state(self, local: Tensor) -> bool:
        """Return whether a tensor without an owner overlaps one that changes, and that a restore cannot move."""
        names = self.carried.intersection(self.fixed.overlapping(local))
        names.update(self.of_moments.overlapping(local), self.hidden.overlapping(local))
        return bool(names - self._unsteady - self.entangled_moments)


class Links:
    """Shows whether some aliases still have their owners.

    To an `IdentityCheck`, this is a container whose only member is the answer.
    """

    def __init__(self, owners: Owners) -> None:
        self._owners = owners
        self._tensors: list[Tensor] = []  # aliases and owners
        self._names: list[str] = []  # of the owner, for each of those
        self._addresses: list[int] = []
        self._moments: dict[str, Tensor] = {}
        owners.links.add(self)

    def add(self, alias: Tensor, owner: Owner) -> None:
        for tensor in shards.locals_of((alias, owner.tensor)):
            self._tensors.append(tensor)
            self._names.append(owner.name)
            self._addresses.append(tensor.data_ptr())
        if owner.is_moment:
            self._moments[owner.name] = owner.tensor

    def broken(self) -> list[str]:
        """Return the names of the owners that have lost an alias."""
        moved = compress(self._names, map(ne, map(Tensor.data_ptr, self._tensors), self._addresses))
        present = self._owners.moments
        return [*moved, *(key for key, moment in self._moments.items() if present.get(key) is not moment)]

    def __len__(self) -> int:
        return 1

    def __iter__(self) -> Iterator[bool]:
        yield not self.broken()


def _place_of(tensor: Tensor) -> object:
    return tensor.data_ptr(), tensor.shape, tensor.stride()


def _index(found: Mapping[str, Tensor]) -> SpanIndex[str]:
    local = zip(found, shards.locals_of(found.values()), strict=True)
    return SpanIndex({name: tensor for name, tensor in local if spans.has_memory(tensor)})
