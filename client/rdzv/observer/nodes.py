"""Notice which members of containers and objects are no longer those of the beginning.

A model has thousands of members, and few of them ever change. So one comparison of two lists shows that all *calm*
nodes are as in the last step, and only the others are read.
"""

from __future__ import annotations

import os
import zlib
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import chain, compress
from operator import is_, is_not
from types import FunctionType
from typing import Any

from rdzv.observer import contents, policy, reach, setups
from rdzv.observer.codec import KEPT, Encoded, Encoder, Uncarried, path_of
from rdzv.observer.columns import Columns
from rdzv.observer.decoding import Decoder, unpacked
from rdzv.observer.digests import is_of_script
from rdzv.observer.policy import GLANCE, LONG, SAMPLED, SWEPT
from rdzv.observer.rows import Rows
from rdzv.observer.sweep import Comparison, Sweep
from rdzv.state import values
from rdzv.state.tensors import CONSTANT

ASLEEP = "*"  # the name of the comparison of all sleepy nodes
ABSENT = ("absent",)
ORDER = ("order",)  # the key of the entry that has all keys of a dictionary
_ALL_KEPT: tuple[str, Any] = "kept", []  # the entries of a sequence that has a handle


class Node:
    """A container, or the attributes of an object, that each process of the script makes by itself.

    A member that has changed once stays *dirty*, because the next process may load a checkpoint with any of its values.
    A sequence is dirty as a whole.
    """

    def __init__(self, name: str, members: reach.Members, *, is_sleepy: bool) -> None:
        """`is_sleepy`: it is one of many alike, or large, so not each step looks at it."""
        self.name, (self.place, self._counts), self.is_sleepy = name, members, is_sleepy
        self.is_mapping = isinstance(self.place, Mapping)
        self.has_order = self._counts is None and isinstance(self.place, dict)
        self.begin_anew()
        self.dirty: dict[Any, None] = {}
        self.entries: Any = None  # of the last `read`, with `encoded` and `uncarried`
        self.encoded = Encoded()
        self.uncarried: dict[str, tuple[str, object]] = {}  # by name: what it is, and the value
        self.accepted: dict[Any, object] = {}  # members that belong to the process, by key
        self.static: object = None  # the class or module through which it was found; see statics.py
        self.imported: Container[str] = ()  # the modules of the training's beginning
        self.leaves_setups = False  # in attributes that were empty. A static node does so everywhere
        self._left: dict[Any, object] = {}  # to the process, by the last `read`
        self.guards = setups.Guards(None, name, is_global=False)
        self.has_garbage = False
        self.may_drop_names = False  # its dirty members have got names, which are garbage once they are replaced
        self._sight: reach.Sight | None = None
        self._seen: dict[str, Any] | None = None  # all members at that sight, if none has brought new objects along
        self.columns: Columns | None = None  # if its members have no nodes
        self._rows: Rows | None = None  # if they cannot change
        self._is_stale = False

    def begin_anew(self) -> None:
        """Take the present members for the first ones."""
        self.first: Any = dict(self.pairs()) if self.is_mapping else list(self.place)

    @property
    def is_long(self) -> bool:
        return len(self.first) > LONG and not self.dirty

    def pairs(self) -> list[tuple[Any, Any]]:
        found = list(self.place.items() if self.is_mapping else enumerate(self.place))
        return found if self._counts is None else [it for it in found if self._counts(*it)]

    def handles(self) -> set[Any]:
        """Return the keys at which steps have put something that the next process does not get, such as a log file."""
        entries = self.entries if self.is_mapping and self.entries and not self.uncarried else ()
        return {key for key, it in entries if it is KEPT and type(key) in CONSTANT}

    def missing_handles(self, entries: Any, members: Any) -> list[Any]:
        """Return the keys at which these entries have a handle, and these members of this node have nothing."""
        if not self.is_mapping or type(entries) is not list:
            return [None] * (entries == _ALL_KEPT and len(members) == len(self.first))
        keys = (key if type(key) in CONSTANT else None for key, it in entries if type(it) is tuple and it == KEPT)
        return [key for key in keys if members.get(key) is None]

    def names_in_code(self, keys: Iterable[Any]) -> set[str]:
        """Return the names by which code may get to these members."""
        own = self.guards.own_names if self._counts is None or self.static is not None else ()
        return {*own, *(setups.in_code(it) for it in keys if type(it) is str)}

    def new_handles(self) -> list[str]:
        """Return the names of the members that steps have assigned, and that belong to the process."""
        if not self.is_mapping:
            return [self.name] * (self.entries == _ALL_KEPT)
        return [path_of(self.name, key, {}) for key, it in self.entries or () if it is KEPT]

    def guesses(self) -> list[str]:
        """Return the names of the guards, and of the objects with numbers, that the last `read` has left out."""
        own = (key for key, it in self._left.items() if is_of_script(it) and setups.has_numbers(it))
        return [path_of(self.name, key, {}) for key in (*own, *setups.guards_in(self.entries))]

    def force(self) -> None:
        """Carry all members, whatever they are in the next process."""
        self.dirty |= dict.fromkeys(self.first if self.is_mapping else [None])
        self._sight, self.may_drop_names = None, True

    def accept(self, handles: Mapping[Any, object]) -> None:
        """Leave these members to the process, until they are replaced. A sequence does so with all present ones."""
        if self.is_mapping:
            self.accepted |= handles
        else:
            self.dirty = {}
            self.begin_anew()
        self._sight, self._is_stale = None, True

    def forget(self) -> None:
        """Let go of the members that were replaced, and of the last result."""
        if self.is_mapping:
            self.first |= {key: KEPT for key in self.dirty if type(self.first.get(key)) not in CONSTANT}
        elif self.dirty and len(self.first) <= LONG and self.columns is None:
            self.first = []
        self.has_garbage = False
        self.reread()

    def reread(self) -> None:
        """Call this when objects have got or lost their names."""
        self._sight, self._seen = None if self.dirty else self._sight, None

    def holds(self) -> bool:
        """Return whether the result of the last `read` is still right, apart from its `comparisons`."""
        if self._is_stale or not self.is_long:
            return not self._is_stale and self._sight is not None and self._sight.holds()
        step = len(self.first) // SAMPLED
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
            whole = self._finder(lambda _: self.is_long and (self.is_sleepy or self.holds()) and self.has_changed())
            yield Comparison(self.name, len(self.first), whole)

    def _finder(self, has_changed: Callable[[int], object]) -> Callable[[int], str]:
        def find(at: int) -> str:
            if not has_changed(at):
                return ""
            self._is_stale = True
            return self.name

        return find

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
        if not is_stale and self._read_counters():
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
        self._sight = reach.Sight([self.place, *self.encoded.places]) if is_stable else None
        is_flat = is_stable and not (self.encoded.places or self.encoded.table or self.uncarried)
        has_names = is_flat and type(self.place) is dict and all(type(it) is str for it in self.place)
        self._seen = dict(self.place) if has_names else None

    def _is_reordered(self) -> bool:
        """Return whether the keys have another order than `put` gives them without an entry for that."""
        if not self.has_order:
            return False
        return [it for it in self.first | self.dirty if it in self.place] != list(self.place)

    def _read_counters(self) -> bool:
        """Read the usual change of a step, in which dirty constants get other values. False: it was another one."""
        if self._sight is None or self._seen is None or list(self._seen) != list(now := dict(self.place)):
            return False
        entries = dict(self.entries or ())
        for key, it in compress(now.items(), map(is_not, now.values(), self._seen.values())):
            if type(it) in CONSTANT and type(entries.get(key, ABSENT)) in CONSTANT:
                entries[key] = it
            elif key in entries or self._counts is None or self._counts(key, it):
                return False
        self.entries, self._seen, self._sight = list(entries.items()) or None, now, reach.Sight([self.place])
        return True

    def _entry(self, encoder: Encoder, key: Any, path: str) -> tuple[Any, Any]:
        value = self.place.get(key, ABSENT)
        is_pid = type(value) is int and type(key) is str and "pid" in key and value == os.getpid()
        if is_pid or self.accepted.get(key, KEPT) is value:
            return encoder.encode_key(key, path), KEPT
        try:
            if key is ORDER:
                return ORDER, [encoder.encode_key(it, path) for it in self.place]
            return encoder.encode_key(key, path), value if value is ABSENT else encoder.encode(value, path)
        except Uncarried as what:
            self.uncarried[path] = str(what), value
            return key if type(key) in CONSTANT or key is ORDER else None, KEPT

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
            is_import = isinstance(it, type | FunctionType) and it.__name__ == key
            try:
                if setups.is_of_process(it, encoder, self.imported, may_be_code=is_added or is_import):
                    own[key] = it
            except Uncarried as what:
                refused[path_of(self.name, key, names)] = str(what), it
        if own and self.is_mapping:
            self.accepted |= own
            self._encode(encoder, names)
        elif own:
            self.entries, self.uncarried, encoder.result = _ALL_KEPT, {}, Encoded()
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
            items = [KEPT]
        return _ALL_KEPT if any(it is KEPT for it in items[:LONG]) else ("items", items)

    def decode(self, entries: Any, decoder: Decoder, lost: dict[str, str]) -> Any:
        """Return the argument of `put`. `lost` gets the members that stay as they are. Raises Uncarried."""
        if self.is_mapping != (type(entries) is list):
            raise Uncarried("it has another type")
        if not self.is_mapping:
            how, items = entries
            if how == "order":
                return list(map(self._first_rows().find(items[0]).__getitem__, items[1]))
            return KEPT if how == "kept" else decoder.items(items)
        found: dict[Any, Any] = {}
        for key, it in entries:
            try:
                found[name := ORDER if key == ORDER else decoder.decode(key)] = KEPT
                if not self._is_shared_here(key, it, decoder):
                    found[name] = _mark(it) or (decoder.items if key == ORDER else decoder.decode)(it)
            except Uncarried as why:
                lost[path_of(self.name, key, {})] = str(why)
        if type(self.place) is Columns and KEPT in map(_mark, found.values()):
            found = {key: it for key, it in found.items() if it is not KEPT}
        for column in found.values() if type(self.place) is Columns else ():
            self.place.rows.find(column[0])  # `put` must not fail
        # The id of a process guards a file that the next one must open, or a generator that it must not seed again.
        kept = [key for key, it in found.items() if it is KEPT]
        if len(kept) == 1 and "pid" in str(kept[0]) and any(map(reach.is_generator, found.values())):
            found[kept[0]] = os.getpid()
        return found

    def _is_shared_here(self, key: Any, data: Any, decoder: Decoder) -> bool:
        """Return whether a member was never replaced, and this process has found it under another name first."""
        name = f"{self.name}.{key}"
        return data == ("named", name) and not decoder.knows(name) and type(self.first.get(key)) not in CONSTANT

    def put(self, saved: Any, spared: Iterable[Any] = ()) -> None:
        """Set the members of `decode`, and undo all other changes. None: nothing had changed."""
        self._sight, spared = None, set(spared)
        if self.is_mapping:
            undone = {key: self.first.get(key, ABSENT) for key in self.changed() if not _is_handle(self.place.get(key))}
            self.dirty |= dict.fromkeys(saved or ())
            for key, it in (undone | (saved or {})).items():
                if it is ABSENT and key not in spared:
                    self.place.pop(key, None)
                elif it is not KEPT and key not in spared and key is not ORDER:
                    self.place[key] = it
            self.accepted = {key: it for key, it in self.accepted.items() if self.place.get(key) is it}
            if self.has_order and not spared:
                self._put_order(saved or {})
        elif saved is not KEPT and not spared and (saved is not None or self.changed()):
            self.dirty[None] = None
            self.place.clear()
            add = self.place.update if isinstance(self.place, set) else self.place.extend
            add(self.first if saved is None else saved)

    def _put_order(self, saved: Mapping[Any, Any]) -> None:
        """Release 0.6 has listed all members of an OrderedDict in their order."""
        is_listed = type(self.place) is OrderedDict and ORDER not in saved and self.place.keys() <= saved.keys()
        order = saved if is_listed else saved[ORDER] if type(saved.get(ORDER)) is list else self.first | dict(saved)
        if (keys := [it for it in order if it in self.place]) != list(self.place)[: len(keys)]:
            base: Any = OrderedDict if isinstance(self.place, OrderedDict) else dict
            for key in keys:
                base.__setitem__(self.place, key, base.pop(self.place, key))


def _mark(data: Any) -> Any:
    if type(data) is not tuple or len(data) != 1 or type(data[0]) is not str:
        return None
    return KEPT if data == KEPT else ABSENT if data == ABSENT else None


def _is_handle(value: object) -> bool:
    return reach.as_tensor(value) is None and (callable(value) or policy.is_foreign(type(value).__module__))


class Section:
    """Nodes that are captured at the same moment."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self._restless: set[Node] = set()  # that have changed since the last audit
        self._hot: list[Node] = []
        self._calm: reach.Sight | None = None  # None: all nodes must be looked at
        self.sweep = Sweep(SWEPT)
        self.records: dict[str, Callable[[object], Rows | None]] = {}  # for an `Encoder`
        self._packed, self._keys = b"", dict[int, str]()  # of the calm nodes
        self._large: dict[str, Any] = {}
        self.guesses: set[str] = set()  # all results of `Node.guesses`
        self.large: dict[str, Any] = {}  # the new large tensors of the last capture, by key

    def wake(self) -> None:
        """Call this when `nodes` has changed, or their members were set."""
        self._calm = None
        self._plan()

    def capture(self, encoder: Encoder, names: Mapping[int, str], *, is_audit: bool) -> dict[str, Any]:
        """Return the dirty members. Small tensors are copied."""
        sorts = is_audit or self._calm is None or not self._calm.holds()
        changed = map(self.nodes.__getitem__, self.sweep.step(is_audit=is_audit))
        sorts = sorts or any(not it.dirty or it not in self._hot or type(it.place) is Columns for it in changed)
        nodes = list(self.nodes.values()) if sorts else self._hot
        stale, opened = {it: it.entries for it in nodes if not it.holds()}, dict[setups.Guards, set[str]]()
        encoder.others = {} if sorts else dict(self._keys)
        for node in (it for it in nodes if it not in stale):
            encoder.others |= node.encoded.keys
        for node in sorted(stale, key=lambda it: it.columns is None):  # these decide how their rows are numbered
            node.read(encoder, names)
            keys = node.missing_handles(node.entries, node.first)
            if keys and (new := set(keys).difference(node.missing_handles(stale[node], node.first))):
                opened[node.guards] = node.names_in_code(new)
        for node, before in stale.items():
            if node.is_mapping and node.entries:
                node.entries = node.guards.tag(node.entries, before, node.first, opened)
                self.guesses.update(node.guesses())
        self._restless |= stale.keys() if self._calm is not None else set()
        if sorts:
            self._sort(is_audit=is_audit)
        hot, large = _joined(self._hot)
        self.large = self._large | large if large else self._large
        return {"calm": self._packed, **hot}

    def uncarried(self) -> dict[str, tuple[str, object]]:
        return {name: it for node in self._hot for name, it in node.uncarried.items()}

    def costliest(self) -> Node | None:
        """Return the node for which each step copies the most objects."""
        return max(self._hot, key=lambda it: len(it.encoded.table), default=None)

    def largest_table(self) -> tuple[int, str]:
        """Return the bytes and the name of the largest table that each step copies."""
        found = [(0, "")]
        for node in (it for it in self.nodes.values() if it.entries):
            found += [(len(it[1]), key) for key, it in node.encoded.table.items() if it[0] == "table"]
            if type(node.place) is contents.TableContent:
                found.append((len(node.entries[0][1] or b""), node.name))
        return max(found)

    def has_garbage(self) -> bool:
        return any(it.has_garbage for it in self._hot)

    def _plan(self) -> None:
        """Once a sleepy node has changed, its like may change in any step."""
        nodes = self.nodes.values()
        asleep = [it for it in nodes if it.is_sleepy and not it.dirty and not it.is_long]
        sight = reach.Sight(it.place for it in asleep) if self._calm is not None else None
        self.records = {it.name: it.place.rows_with for it in nodes if type(it.place) is Columns}
        is_wary = any(it.is_sleepy and it.dirty for it in nodes)

        def find(_slice: int) -> str:
            return "" if sight and sight.holds() else next((it.name for it in asleep if it.has_changed()), "")

        work = 0 if is_wary else sum(contents.size_of(it.place) for it in asleep)
        self.sweep.plan([Comparison(ASLEEP, work, find), *chain.from_iterable(map(Node.comparisons, nodes))])

    def _sort(self, *, is_audit: bool) -> None:
        def is_hot(it: Node) -> bool:
            return it in self._restless or it.encoded.is_volatile or it.is_long or it.has_garbage or bool(it.uncarried)

        awake = [it for it in self.nodes.values() if it.dirty or it.uncarried or not it.is_sleepy]
        self._hot, calm = list(filter(is_hot, awake)), [it for it in awake if not is_hot(it)]
        self._calm = reach.Sight(place for it in calm for place in (it.place, *it.encoded.places))
        data, self._large = _joined(calm)
        self._packed = zlib.compress(values.encode(data), 1)
        self._keys = {at: key for it in calm for at, key in it.encoded.keys.items()}
        self._restless = set() if is_audit else self._restless
        self._plan()


def entries_and_table(captures: Iterable[Mapping[str, Any]]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the entries of all nodes in these results of `Section.capture`, and the new objects behind them."""
    entries, table = {}, {}
    for it in captures:
        calm = unpacked(zlib.decompress(it["calm"]))
        entries.update(calm["entries"] | it["entries"])
        table.update(calm["table"] | it["table"])
    return entries, table


def _joined(nodes: Iterable[Node]) -> tuple[dict[str, Any], dict[str, Any]]:
    entries, table, large = {}, {}, {}
    for it in (it for it in nodes if it.entries is not None):
        entries[it.name] = it.entries
        table.update(it.encoded.table)
        large.update(it.encoded.large)
    return {"entries": entries, "table": table}, large
