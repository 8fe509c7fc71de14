"""Notice which members of a container or an object are no longer those of the beginning."""

from __future__ import annotations

import os
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import chain, compress, repeat, starmap
from operator import is_, is_not
from types import FunctionType, MappingProxyType
from typing import Any, NamedTuple

from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.observer import contents, reach, setups
from rdzv.rescue.observer.codec import PAIRS, PROCESS_LOCAL, TOO_LARGE, Encoded, Encoder, Uncarried, path_of
from rdzv.rescue.observer.columns import Columns
from rdzv.rescue.observer.decoding import Decoder
from rdzv.rescue.observer.digests import is_of_script
from rdzv.rescue.observer.equals import is_same
from rdzv.rescue.observer.rows import Rows
from rdzv.rescue.observer.sweep import Comparison
from rdzv.state import policy
from rdzv.state.clock import work_time
from rdzv.state.policy import (
    CHUNK,
    CHUNK_BYTES_A_S,
    GLANCE,
    GLANCED_ITEMS,
    KEYS_SLICE,
    LIST_ITEMS,
    LONG,
    SAMPLED,
    SWEPT,
)
from rdzv.state.tensors import CONSTANT

ABSENT = ("absent",)
ORDER = ("order",)  # the key of the entry that has all keys of a dictionary
ALL = ("all",)  # the key of the only entry of a dictionary that is carried whole
_NOTHING: Mapping[Any, Any] = MappingProxyType({})
_ALL_PROCESS_LOCAL: tuple[str, Any] = "kept", []  # the entries of a sequence that has a handle


class Cost(NamedTuple):
    """The time that a capture has taken for a container, or for one member of an object."""

    seconds: float
    node: Node
    key: object = None


class Node:
    """A container, or the attributes of an object, that each process of the script makes by itself.

    A member that has changed once stays *dirty*, because the next process may load a checkpoint with any of its values.
    A sequence is dirty as a whole, and so is a dictionary that has grown like a log.
    """

    # Most nodes never change, and a model may have 100,000. So they share these until `_open`.
    dirty: Any = _NOTHING  # the keys
    entries: Any = None  # of the last `read`, with `encoded` and `uncarried`
    encoded = Encoded()
    uncarried: Any = _NOTHING  # by name: what it is, and the value
    accepted: Any = _NOTHING  # members that belong to the process, by key
    static: object = None  # the class or module through which it was found; see statics.py
    imported: Container[str] = ()  # the modules of the training's beginning
    owner: type | str | None = None  # see `Guards`
    leaves_setups = False  # in attributes that were empty. A static node does so everywhere
    is_of_layer = False  # it belongs to an inner layer of a model
    was_read = has_garbage = False
    may_drop_names = False  # its dirty members have got names, which are garbage once they are replaced
    columns: Columns | None = None  # if its members have no nodes
    _left: Any = _NOTHING  # to the process, by the last `read`
    _identities: reach.IdentityCheck | None = None
    _seen: dict[str, Any] | None = None  # all members at that moment, if none has brought new objects along
    _rows: Rows | None = None  # if its members cannot change
    _first_pairs: tuple[list[Any], list[Any]] | None = None  # of a long dictionary
    _is_stale = False
    _may_be_whole = True  # until one of its members needs its own entry
    _refused: frozenset[Any] = frozenset()  # the keys of members that cost too much
    _seconds: Any = _NOTHING  # by key, since `take_costs`

    def __init__(self, name: str, members: reach.Members, *, is_rarely_checked: bool) -> None:
        """`is_rarely_checked`: it is one of many alike, or large, so not each step looks at it."""
        self.name, (self.place, self._counts), self.is_rarely_checked = name, members, is_rarely_checked
        self.is_mapping = isinstance(self.place, dict | Mapping)
        self.has_order = self._counts is None and isinstance(self.place, dict)
        self.begin_anew()

    @cached_property
    def guards(self) -> setups.Guards:
        return setups.Guards(self.owner, self.name, is_global=self.static is not None)

    def _open(self) -> None:
        if self._seconds is _NOTHING:
            self.dirty, self.uncarried, self.accepted, self._seconds = {}, {}, {}, {}

    def begin_anew(self) -> None:
        """Take the present members for the first ones."""
        is_plain = type(self.place) in (dict, defaultdict) and self._counts is None
        self.first: Any = dict(self.place) if is_plain else dict(self.pairs()) if self.is_mapping else list(self.place)
        if len(self.first) > SWEPT and self.has_order and not isinstance(self.place, OrderedDict):
            self._first_pairs = list(self.place), list(self.place.values())

    @property
    def is_long(self) -> bool:
        return len(self.first) > LONG and not self.dirty

    @property
    def must_be_read(self) -> bool:
        """Whether its entries may be out of date although its members stay as they are."""
        return self._is_stale or (self._identities is None and bool(self.dirty or self.entries))

    def pairs(self) -> list[tuple[Any, Any]]:
        found = list(self.place.items() if self.is_mapping else enumerate(self.place))
        return found if self._counts is None else list(compress(found, starmap(self._counts, found)))

    def handles(self) -> set[Any]:
        """Return the keys at which steps have put something that the next process does not get, such as a log file."""
        entries = self.entries if self.is_mapping and self.entries and not self.uncarried else ()
        return {key for key, it in entries if it is PROCESS_LOCAL and type(key) in CONSTANT}

    def missing_handles(self, entries: Any, members: Any) -> list[Any]:
        """Return the keys at which these entries have a handle, and these members of this node have nothing."""
        if not self.is_mapping or type(entries) is not list:
            return [None] * (entries == _ALL_PROCESS_LOCAL and len(members) == len(self.first))
        keys = (
            key if type(key) in CONSTANT else None for key, it in entries if type(it) is tuple and it == PROCESS_LOCAL
        )
        return [key for key in keys if members.get(key) is None]

    def names_in_code(self, keys: Iterable[Any]) -> set[str]:
        """Return the names by which code may get to these members."""
        own = self.guards.own_names if self._counts is None or self.static is not None else ()
        return {*own, *(setups.in_code(it) for it in keys if type(it) is str)}

    def new_handles(self) -> list[str]:
        """Return the names of the members that steps have assigned, and that belong to the process."""
        if not self.is_mapping:
            return [self.name] * (self.entries == _ALL_PROCESS_LOCAL)
        return [path_of(self.name, key, {}) for key, it in self.entries or () if it is PROCESS_LOCAL]

    def guesses(self) -> list[str]:
        """Return the names of the guards, and of the objects with numbers, that the last `read` has left out."""
        own = (key for key, it in self._left.items() if is_of_script(it) and setups.has_numbers(it))
        return [path_of(self.name, key, {}) for key in (*own, *setups.guards_in(self.entries))]

    def force(self) -> None:
        """Carry all members, whatever they are in the next process."""
        self._open()
        self.dirty |= dict.fromkeys(self.first if self.is_mapping else [None])
        self._identities, self.may_drop_names = None, True

    def accept(self, handles: Mapping[Any, object]) -> None:
        """Leave these members to the process, until they are replaced. A sequence does so with all present ones."""
        self._open()
        if self.is_mapping:
            self.accepted |= handles
        else:
            self.dirty = {}
            self.begin_anew()
        self._identities, self._is_stale = None, True

    def refuse(self, key: Any) -> None:
        """Leave out this member from now on."""
        self._refused |= {key}
        self.reread()

    def take_costs(self, seconds: float) -> dict[str, Cost]:
        """Return the costs of the last `read`, which has taken this long, by name."""
        found, self._seconds = self._seconds, {}
        if self.has_order or not self.is_mapping or isinstance(self.place, contents.SweptContent):
            return {self.name: Cost(seconds + found.get(None, 0) + self.encoded.chunk_bytes / CHUNK_BYTES_A_S, self)}
        return {path_of(self.name, key, {}): Cost(it, self, key) for key, it in found.items()}

    def forget(self) -> None:
        """Let go of the members that were replaced, and of the last result."""
        if self.is_mapping:
            self.first |= {key: PROCESS_LOCAL for key in self.dirty if type(self.first.get(key)) not in CONSTANT}
        elif self.dirty and len(self.first) <= LONG and self.columns is None:
            self.first = []
        self.has_garbage = False

    def reread(self) -> None:
        """Call this when objects have got or lost their names."""
        self._identities, self._seen = None if self.dirty else self._identities, None

    def is_unchanged(self) -> bool:
        """Return whether the result of the last `read` is still right, apart from its `comparisons`."""
        if self._is_stale or not self.is_long:
            return not self._is_stale and self._identities is not None and self._identities.is_unchanged()
        step = len(self.first) // GLANCED_ITEMS
        has_samples = type(self.place) is not list or all(map(is_, self.place[::step], self.first[::step]))
        return len(self.place) == len(self.first) and has_samples

    def comparisons(self) -> Iterator[Comparison]:
        """Yield those that may cost too much for each step. After one has found a change, the node does not hold."""
        if isinstance(content := self.place, contents.SweptContent):
            whole = self._finder(lambda at: content.looks_unchanged() and content.has_changed(at))
            glance = self._finder(lambda _: not content.looks_unchanged() and content.has_changed())
            yield Comparison(self.name, content.work, whole, content.slices)
            yield Comparison(f"{self.name}?", GLANCE, glance)
        elif self.is_long:
            whole = self._finder(
                lambda at: self.is_long and (self.is_rarely_checked or self.is_unchanged()) and self._differs_in(at)
            )
            work = len(self.first) // (LIST_ITEMS if isinstance(self.place, list) else 1)
            yield Comparison(self.name, work, whole, -(-work // KEYS_SLICE) if self._first_pairs else 1)

    def _finder(self, has_changed: Callable[[int], object]) -> Callable[[int], str]:
        def find(at: int) -> str:
            began = work_time()
            if not has_changed(at):
                return ""
            self._open()
            self._is_stale, self._seconds[None] = True, work_time() - began
            return self.name

        return find

    def _differs_in(self, at: int) -> bool:
        """Compare a slice of a long dictionary, or all of another container."""
        part, place = slice(at * KEYS_SLICE, (at + 1) * KEYS_SLICE), self.place
        if len(place) != len(self.first):
            return True
        if isinstance(place, list):
            # Only this comparison leaves the items alone, whose pages a loader's process shares. An item that was
            # replaced by an equal one counts as unchanged.
            try:
                return list.__ne__(place, self.first)
            except Exception:  # noqa: BLE001  such as the comparison of two tensors
                log_swallowed()
                return True
        if self._first_pairs is None:
            return self.has_changed()
        keys, members = self._first_pairs
        has_members = all(map(is_, map(place.get, keys[part], repeat(ABSENT)), members[part]))
        return not has_members or next(reversed(place)) is not keys[-1]

    def has_changed(self) -> bool:
        return bool(self.changed()) or self._is_reordered()

    def changed(self) -> list[Any]:
        """Return the keys whose members are not the first ones."""
        first = self.first
        if type(self.place) is Columns:
            return list(self.place)
        if not self.is_mapping:
            return [] if len(first) == len(self.place) and all(map(is_, first, self.place)) else [None]
        is_long = len(first) == len(self.place) > LONG
        if is_long and all(map(is_, chain(first, first.values()), chain(self.place, self.place.values()))):
            return []
        other = [pair for pair in list(self.place.items()) if first.get(pair[0], ABSENT) is not pair[1]]
        keys = [key for key, it in other if self._counts is None or self._counts(key, it)]
        return keys + [key for key in first if key not in self.place]

    def read(self, encoder: Encoder, names: Mapping[int, str]) -> None:
        is_stale, self._is_stale = self._is_stale, False
        self.was_read = True
        self._open()
        if (not is_stale and self._read_counters()) or self._read_whole(encoder):
            return
        if new := [it for it in self.changed() if it not in self.dirty]:
            self.dirty |= dict.fromkeys(new)
            old = map(self.first.get, new) if self.is_mapping else self.first
            self.has_garbage |= not CONSTANT.issuperset(map(type, old))
        if self.is_mapping:
            self.dirty = {key: None for key in self.dirty if key in self.place or key in self.first or key is ORDER}
            self.dirty |= {ORDER: None} if ORDER not in self.dirty and self._is_reordered() else {}
        self._encode(encoder, names)
        late, self._left = [it for it in encoder.result.modules if it not in self.imported], {}
        if (encoder.result.has_code or self.uncarried or late) and (self.static is not None or self.leaves_setups):
            self._leave_setups(encoder, names)
        late = [it for it in late if it in encoder.result.modules and it.partition(".")[0] not in self.imported]
        if late and self.leaves_setups and not self.uncarried:
            self.uncarried[self.name] = f"{setups.LATE_IMPORT} {min(late)}", self.place
        self.encoded = encoder.take()
        self.encoded.is_volatile |= type(self.place) is Columns and bool(self.place)
        if self.may_drop_names and self.encoded.table:
            self.has_garbage, self.may_drop_names = True, False
        is_stable = not (self.encoded.is_volatile or self.is_long)
        self._identities = reach.IdentityCheck([self.place, *self.encoded.places]) if is_stable else None
        is_flat = is_stable and not (self.encoded.places or self.encoded.table or self.uncarried)
        seen = dict(self.place) if is_flat and type(self.place) is dict else None  # a thread may add keys meanwhile
        self._seen = seen if seen is not None and all(type(it) is str for it in seen) else None

    def _read_whole(self, encoder: Encoder) -> bool:
        """Read a dictionary that grows like a log. False: this is none."""
        first, gain = self.first, len(self.place) - len(self.first)
        if ALL not in self.dirty:
            is_log = (
                self.has_order
                and self._may_be_whole
                and gain > (2 * CHUNK if len(first) <= LONG else 0)
                and not self.accepted
            )
            if not is_log or encoder.logs is None or dict not in encoder.logs.kinds:
                return False
            self._may_be_whole = len(first) <= SAMPLED or CONSTANT.issuperset(map(type, first.values()))
        encoder.result = Encoded()
        try:
            items = encoder.items(self.place, self.name) if self._may_be_whole else [PROCESS_LOCAL]
        except Uncarried:
            log_swallowed()
            items = [PROCESS_LOCAL]
        if encoder.result.has_code or any(it is PROCESS_LOCAL for it in items):
            self._may_be_whole, self.dirty = False, dict.fromkeys(first) if ALL in self.dirty else self.dirty
            return False
        self.dirty, self.entries, self.uncarried = {ALL: None}, [(ALL, (PAIRS, items))], {}
        self.encoded, self._seen = encoder.take(), None
        self._identities = None if self.encoded.is_volatile else reach.IdentityCheck([self.place, *self.encoded.places])
        return True

    def _is_reordered(self) -> bool:
        """Return whether the keys have another order than `put` gives them without an entry for that."""
        if not self.has_order:
            return False
        if type(self.place) is OrderedDict and self.place and self.place.keys() <= self.dirty.keys():
            return True  # without the entry, `_put_order` would take these for a list of all members
        return not _are_same_keys([it for it in self.first | self.dirty if it in self.place], list(self.place))

    def _read_counters(self) -> bool:
        """Read the usual change of a step, in which dirty constants get other values. False: it was another one."""
        if self._identities is None or self._seen is None or list(self._seen) != list(now := dict(self.place)):
            return False
        entries = dict(self.entries or ())
        for key, it in compress(now.items(), map(is_not, now.values(), self._seen.values())):
            if type(it) in CONSTANT and type(entries.get(key, ABSENT)) in CONSTANT:
                entries[key] = it
            elif key in entries or self._counts is None or self._counts(key, it):
                return False
        self.entries, self._seen, self._identities = (
            list(entries.items()) or None,
            now,
            reach.IdentityCheck([self.place]),
        )
        return True

    def _entry(self, encoder: Encoder, key: Any, path: str) -> tuple[Any, Any]:
        value = self.place.get(key, ABSENT)
        is_pid = type(value) is int and type(key) is str and "pid" in key and value == os.getpid()
        if is_pid or self.accepted.get(key, PROCESS_LOCAL) is value:
            return encoder.encode_key(key, path), PROCESS_LOCAL
        began, size = work_time(), encoder.result.chunk_bytes
        try:
            if key is ORDER:
                return ORDER, [encoder.encode_key(it, path) for it in list(self.place)]
            if key in self._refused:
                raise Uncarried(TOO_LARGE)  # noqa: TRY301
            return encoder.encode_key(key, path), value if value is ABSENT else encoder.encode(value, path)
        except Uncarried as what:
            self.uncarried[path] = str(what), value
            return key if type(key) in CONSTANT or key is ORDER else None, PROCESS_LOCAL
        finally:
            if not self.has_order and type(value) not in CONSTANT:
                copied_s = (encoder.result.chunk_bytes - size) / CHUNK_BYTES_A_S
                self._seconds[key] = work_time() - began + copied_s

    def _encode(self, encoder: Encoder, names: Mapping[int, str]) -> None:
        self.uncarried, encoder.result = {}, Encoded()
        if self.is_mapping:
            self.entries = [self._entry(encoder, key, path_of(self.name, key, names)) for key in self.dirty] or None
        else:
            self.entries = self._items(encoder) if self.dirty else None

    def _leave_setups(self, encoder: Encoder, names: Mapping[int, str]) -> None:
        """Take the values that belong to the process out of the last `_encode`. A list goes by its last item."""
        new = [(key, self.place.get(key)) for key in self.dirty] if self.is_mapping else self.pairs()[-1:]
        if self.static is None:
            new = [] if self._counts is None else [it for it in new if self.first.get(it[0]) is None]
        own, refused = self._left, dict[str, tuple[str, object]]()
        for key, it in (it for it in new if type(it[1]) not in CONSTANT and self.accepted.get(it[0]) is not it[1]):
            is_added = self._counts is None and not (self.is_mapping and key in self.first)
            is_import = issubclass(type(it), type | FunctionType) and it.__name__ == key
            try:
                if setups.is_of_process(it, encoder, self.imported, may_be_code=is_added or is_import):
                    own[key] = it
            except Uncarried as what:
                refused[path_of(self.name, key, names)] = str(what), it
            except Exception:  # noqa: BLE001  it cannot list its members, and `_encode` has named it
                log_swallowed()
        if own and self.is_mapping:
            self.accepted |= own
            self._encode(encoder, names)
        elif own:
            self.entries, self.uncarried, encoder.result = _ALL_PROCESS_LOCAL, {}, Encoded()
        self.uncarried |= refused if self.static is not None else {}

    def _first_rows(self) -> Rows:
        self._rows = self.columns.rows if self.columns is not None else self._rows or Rows(self.first)
        return self._rows

    def _items(self, encoder: Encoder) -> tuple[str, Any] | None:
        is_data = self.columns is not None or (len(self.first) > LONG and type(self.first[0]) not in CONSTANT)
        if is_data and (rows := self._first_rows()).items and rows.ids.issuperset(map(id, self.place)):  # a shuffle
            rows.basis[0] = True
            encoder.result.places.append(rows.basis)
            return "order", rows.numbers(self.place)
        if self.columns is not None:  # the items are carried whole: the next process may begin with other ones
            self.columns.reset()
        try:
            items = encoder.items(self.place, self.name)
        except Uncarried as what:
            self.uncarried[self.name] = str(what), self.place
            items = [PROCESS_LOCAL]
        return _ALL_PROCESS_LOCAL if any(it is PROCESS_LOCAL for it in items[:LONG]) else ("items", items)

    def decode(self, entries: Any, decoder: Decoder, lost: dict[str, str]) -> Any:
        """Return the argument of `put`. `lost` gets the members that stay as they are. Raises Uncarried."""
        if self.is_mapping != (type(entries) is list):
            raise Uncarried("it has another type")
        if not self.is_mapping:
            how, items = entries
            if how == "order":
                return list(map(self._first_rows().find(items[0]).__getitem__, items[1]))
            return PROCESS_LOCAL if how == "kept" else decoder.items(items)
        if entries and entries[0][0] == ALL:
            members = dict(decoder.pairs(entries[0][1]))
            return dict.fromkeys(self.first.keys() - members.keys(), ABSENT) | members | {ORDER: list(members)}
        return self._decode_members(entries, decoder, lost)

    def _decode_members(self, entries: list[Any], decoder: Decoder, lost: dict[str, str]) -> dict[Any, Any]:
        found: dict[Any, Any] = {}
        for key, it in entries:
            try:
                found[name := ORDER if key == ORDER else decoder.decode(key)] = PROCESS_LOCAL
                if not self._is_shared_here(key, it, decoder):
                    found[name] = _mark(it) or (decoder.items if key == ORDER else decoder.decode)(it)
            except Uncarried as why:
                lost[path_of(self.name, key, {})] = str(why)
        if type(self.place) is Columns and PROCESS_LOCAL in map(_mark, found.values()):
            found = {key: it for key, it in found.items() if it is not PROCESS_LOCAL}
        for column in found.values() if type(self.place) is Columns else ():
            self.place.rows.find(column[0])  # `put` must not fail
        # The id of a process guards a file that the next one must open, or a generator that it must not seed again.
        kept = [key for key, it in found.items() if it is PROCESS_LOCAL]
        if len(kept) == 1 and "pid" in str(kept[0]) and any(map(reach.is_generator, found.values())):
            found[kept[0]] = os.getpid()
        return found

    def _is_shared_here(self, key: Any, data: Any, decoder: Decoder) -> bool:
        """Return whether a member was never replaced, and this process has found it under another name first."""
        name = f"{self.name}.{key}"
        return data == ("named", name) and not decoder.knows(name) and type(self.first.get(key)) not in CONSTANT

    def counterparts(self, entries: Any) -> Iterator[tuple[Any, object]]:
        """Yield saved members, each with the present member in its place."""
        if isinstance(self.place, contents.SweptContent) or self.is_mapping != (type(entries) is list):
            return
        if self.is_mapping:
            yield from ((data, self.place.get(key)) for key, data in entries if type(key) in CONSTANT)
        elif entries[0] == "items":
            yield from zip(entries[1], self.place, strict=False)

    def put(self, saved: Any, spared: Iterable[Any] = ()) -> None:
        """Set the members of `decode`, and undo all other changes. None: nothing had changed.

        Rule "Equal stays": A restore writes nothing that is already equal: no member, no container, and no tensor in
        host memory.
        Why: A write can have effects. It ends the iteration over a deque, runs a `__setitem__`, or hits read-only
        memory.
        Checked in tests/rescue/unit/observer/test_equal_values.py.
        """
        if saved is None and not (self.dirty or self.has_changed()):
            return
        self._open()
        self._identities, spared = None, set(spared)
        if self.is_mapping:
            undone = {key: self.first.get(key, ABSENT) for key in self.changed() if not _is_handle(self.place.get(key))}
            self.dirty = dict.fromkeys(self.first) if ALL in self.dirty else self.dirty
            self.dirty |= dict.fromkeys(saved or ())
            for key, it in (undone | (saved or {})).items():
                if it is not PROCESS_LOCAL and key not in spared and key is not ORDER:
                    self._put_member(key, it)
            self.accepted = {key: it for key, it in self.accepted.items() if self.place.get(key) is it}
            if self.has_order and not spared:
                self._put_order(saved or {})
        elif saved is not PROCESS_LOCAL and not spared and (saved is not None or self.changed()):
            self.dirty[None] = None
            self._put_items(self.first if saved is None else saved)

    def _put_member(self, key: Any, member: object) -> None:
        is_current = not isinstance(self.place, contents.SweptContent)  # its members lag behind its data
        if is_current and is_same(self.place.get(key, ABSENT), member):
            return
        if member is ABSENT:
            self.place.pop(key, None)
        else:
            self.place[key] = member

    def _put_items(self, items: list[Any]) -> None:
        if isinstance(self.place, set):
            if self.place != set(items):
                self.place.clear()
                self.place.update(items)
        elif not is_same(tuple(self.place), tuple(items)):
            self.place.clear()
            self.place.extend(items)

    def _put_order(self, saved: Mapping[Any, Any]) -> None:
        """A capture without ORDER that lists all members of an OrderedDict has them in their order."""
        is_listed = type(self.place) is OrderedDict and ORDER not in saved and self.place.keys() <= saved.keys()
        order = saved if is_listed else saved[ORDER] if type(saved.get(ORDER)) is list else self.first | dict(saved)
        keys = [it for it in order if it in self.place]
        if not _are_same_keys(keys, list(self.place)[: len(keys)]):
            base: Any = OrderedDict if isinstance(self.place, OrderedDict) else dict
            for key in keys:
                base.__setitem__(self.place, key, base.pop(self.place, key))


def _are_same_keys(one: list[Any], other: list[Any]) -> bool:
    """Compare as a dictionary does, by the hashes first. The `==` of two tensors would compare their elements."""
    if len(one) == len(other) and all(map(is_, one, other)):
        return True
    return list(map(hash, one)) == list(map(hash, other)) and one == other


def _mark(data: Any) -> Any:
    if type(data) is not tuple or len(data) != 1 or type(data[0]) is not str:
        return None
    return PROCESS_LOCAL if data == PROCESS_LOCAL else ABSENT if data == ABSENT else None


def _is_handle(value: object) -> bool:
    return reach.as_tensor(value) is None and (callable(value) or policy.is_foreign(type(value).__module__))
