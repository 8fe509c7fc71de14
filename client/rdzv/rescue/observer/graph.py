"""Name all objects that a training reaches at its beginning, and capture what it has changed since.

Each process of a script makes the same objects before its training, so the path to an object names it in all of them.
A *capture* has the members that were assigned, the new objects behind them, and the state of generators and iterators.
It names large tensors, but does not have their elements.
"""

from __future__ import annotations

import re
import sys
from collections import ChainMap, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, NoReturn, cast

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from rdzv.compat import fsdp, heap, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import blocks, codec, contents, equals, loads, reach, statics, uses
from rdzv.rescue.observer.codec import Encoder, Uncarried, path_of
from rdzv.rescue.observer.columns import Columns, columns_of
from rdzv.rescue.observer.decoding import Decoder
from rdzv.rescue.observer.nodes import ALL, Node
from rdzv.rescue.observer.sections import Section, entries_and_table
from rdzv.rescue.observer.setups import loads_first
from rdzv.rescue.observer.spans import SpanIndex
from rdzv.rescue.observer.tensor_watch import Idle, TensorWatch
from rdzv.rescue.observer.visits import (
    GraphPart,
    InnerLayers,
    Visit,
    has_hidden_state,
    has_iterator,
    has_own_object,
    is_entered,
    is_needed,
    is_of_weights,
    parts_in,
    visits_beside,
    without_none,
)
from rdzv.state import generators, shards, tensors, values
from rdzv.state.errors import Refused, reason
from rdzv.state.policy import (
    DEPTH,
    FAMILY,
    LAYER_DEPTH,
    LONG,
    NAMED_LAST,
    PARTS_MAX,
    REGISTRIES,
    SAMPLED,
    STATIC_DEPTH,
)
from rdzv.state.tensors import CONSTANT


@dataclass
class Restoring:
    """What is left to do after `ObjectGraph.restore_parts`: fill the large tensors, and then call `finish`."""

    large: dict[str, Tensor] = field(default_factory=dict)  # new ones
    lost: dict[str, str] = field(default_factory=dict)  # by name: why
    loads: list[tuple[Any, Any]] = field(default_factory=list)

    def finish(self) -> None:
        for value, content in self.loads:
            if loads.is_loaded(value):
                continue
            if isinstance(value, torch.amp.GradScaler):
                torch_private.load_scaler_state(value, content)
                continue
            value.seek(content) if reach.is_input_file(value) else values.fill_content(value, content)
        loads.repeat_pending()


class ObjectGraph:
    """Gives each object of a training a name, and captures and restores its changes. The base of `Watch`."""

    _collects = True  # a capture lets go of the objects that were replaced, after which `put` cannot bring them back
    _leaves_setups = True  # see `Node.leaves_setups`
    _seals_dicts = True  # see `Logs`
    _rewinds_globals = False  # it follows each global variable that code reads, and `put` undoes later changes

    def __init__(
        self, follow: Callable[[Any, str], reach.Positioned], hidden: Iterable[object] = (), *, hides_main: bool = False
    ) -> None:
        """`follow` returns what stands for an iterator with this name from now on. `hidden`: objects that are not
        followed. `hides_main`: the same for the global variables of the script, which the caller adds by itself."""
        self.named: dict[str, Any] = {}
        self.names: dict[int, str] = {}
        self.tensors = TensorWatch()
        self.skips_named_last = False  # no walk passes an attribute of `NAMED_LAST`. Set it before the first `add`
        self._follow, self._hidden = follow, {id(it): it for it in (*hidden, *statics.of_main() * hides_main)}
        with_dicts = (GraphPart.OBJECTS, GraphPart.OUTER) if self._seals_dicts else ()
        self._sections = {it: Section(seals_dicts=it in with_dicts) for it in GraphPart}
        self._sweeps = [self.tensors.sweep, self.tensors.sweep_of_weights]
        self._sweeps += (at for it in self._sections.values() for at in it.sweeps)
        self._layers = InnerLayers()
        self._kinds: dict[Any, dict[str, Any]] = {}  # the results of `of_kind`
        self._skipped: set[int] = set()  # by the present walk
        self._new: list[str] = []  # the names that the last walk has given
        self._logs: set[int] = set()  # the ids of the containers whose items that walk does not name
        self._roots: list[tuple[str, Any, GraphPart]] = []
        self._declared: set[int] = set()
        self.imported = set(sys.modules)  # by each process, before its training
        self._stateful: dict[GraphPart, dict[str, Any]] = {it: {} for it in GraphPart}
        self._of_stateful: dict[GraphPart, dict[str, Tensor]] = {it: {} for it in GraphPart}  # the large ones
        self._unbegun: list[contents.SweptContent] = []  # new ones, until the walk has named all objects
        self.followers: dict[int, object] = {}  # by the id of the iterator, of the last walk
        self.refused: dict[int, object] = {}  # too large to be carried
        self._dropped: dict[str, str] = {}  # the names of those, and of states that cannot be read, with the reason
        self._unseen: set[str] = set()  # the names of objects with memory in an extension
        self.unreadable: dict[str, str] = {}  # the names of objects whose visit has raised, with the error
        self._of_new_tensors: dict[str, str] = {}  # see `Encoder.dropped`
        self._unjoined: set[str] = set()  # the names of tensors that a restore would part from another one
        self._in_states: dict[GraphPart, dict[str, Tensor]] = {}  # all tensors of the objects with their own state
        self._early_moments: dict[str, Tensor] = {}  # made for their aliases, until the optimizers get them
        self._put_off: list[Visit] = []  # by the present walk; see `NAMED_LAST`
        self.tensors.owners.hide(self._hidden.values())

    def add(
        self,
        roots: Iterable[tuple[str, Any, GraphPart]],
        declared: Iterable[object] = (),
        tag: str = "",
        *,
        with_globals: bool = False,
        skips_logs: bool = False,
    ) -> list[str]:
        """Name all objects that these roots and the earlier ones reach now. Return the new names, which end with `tag`.
        `declared`: objects whose `state_dict()` has their state. `with_globals`: also the global objects that their
        code reads. Ask for those only before the training, when each process has the same ones.
        `skips_logs`: the items of named containers that have grown get no names. Do not ask for that before a `put`."""
        self._roots += roots
        self._declared |= set(map(id, declared))
        self._logs = {at for it in self._sections.values() for at in it.logs.containers()} if skips_logs else set()
        with heap.without_collections():
            self._walk(tag, with_globals=with_globals)
        self.tensors.owners.refresh(is_audit=False)
        for kind, found in self._kinds.items():
            if new := {name: it for name in self._new if issubclass(type(it := self.named[name]), kind)}:
                self._kinds[kind] = found | new
        return self._new

    def remove(self, roots: list[object], names: Collection[str]) -> None:
        """Take back an `add`. Those of its objects that live on count as new ones."""
        self._roots = [it for it in self._roots if id(it[1]) not in map(id, roots)]
        self._drop({it for it in names if it in self.named})

    def carry_members(self, value: object) -> None:
        """Carry all members of this container or object, whatever they are in the next process."""
        for section in self._sections.values():
            if (node := section.nodes.get(self.names.get(id(value), ""))) is not None:
                node.force()
                section.look_at([node])

    def hide(self, found: Iterable[object]) -> None:
        """Follow these objects no further."""
        self._hidden |= {id(it): it for it in found}
        self._layers = InnerLayers()
        self.collect()

    def refuse(self, name: str, value: object) -> None:
        """Carry this object no further, because it has too many changes."""
        self.refused[id(value)], self._dropped[name] = value, codec.TOO_LARGE
        self.hide([value])

    def reached_by(self, found: Iterable[object], beyond: Iterable[object]) -> set[str]:
        """Return the names of all that these objects and their code reach, without passing those in `beyond`."""
        seen = {id(it): it for it in beyond} | self._hidden
        left_out = set(seen)
        roots = {id(it): it for it in found if id(it) not in seen and type(it) not in CONSTANT}
        seen |= roots
        self._spread([Visit("", it, GraphPart.OBJECTS) for it in roots.values()], seen, None, InnerLayers(), True)
        return {self.names[at] for at in (seen.keys() - left_out) & self.names.keys()}

    def of_kind(self, kind: Any) -> Mapping[str, Any]:
        """Return the objects of this class by name. The result is the same object until they change."""
        if kind not in self._kinds:
            self._kinds[kind] = {name: it for name, it in self.named.items() if issubclass(type(it), kind)}
        return self._kinds[kind]

    def node_of(self, value: object) -> Node | None:
        name = self.names.get(id(value), "")
        return next((it.nodes[name] for it in self._sections.values() if name in it.nodes), None)

    def rebind(self, name: str, content: Tensor) -> bool:
        """Give a tensor other memory, or put another array in the place of one. Return False if that cannot be done."""
        if (old := self.named[name]) is self.tensors.all[name]:
            old.data = content
            return True
        nodes = (it for it in self._sections[GraphPart.OBJECTS].nodes.values() if len(it.place) <= LONG)
        places = [] if isinstance(old, Tensor) else [(it, at) for it in nodes for at, part in it.pairs() if part is old]
        if not places:
            return False
        new = self.named[name] = content.numpy().view(old.dtype)
        self.names[id(new)], self.tensors.all[name].data = self.names.pop(id(old)), content
        for node, key in places:
            node.place[key] = new
            if node.is_mapping and node.first.get(key) is old:
                node.first[key] = new
        return True

    def capture_parts(self, parts: Iterable[GraphPart], *, is_audit: bool) -> dict[str, Any]:
        """Return the changes of these parts as data, with the memory that their tensors share."""
        owners = self.tensors.owners
        owners.refresh(is_audit=is_audit)
        parts = list(parts)
        if GraphPart.SETTINGS in parts and GraphPart.MOMENTS not in parts:
            self._moments()
        found: dict[str, Any] = dict.fromkeys(part.value for part in parts)
        for part in sorted(parts, key=lambda part: part is not GraphPart.MOMENTS):  # others may have aliases of them
            found[part.value] = self.capture_part(part, is_audit=is_audit)
        if GraphPart.OBJECTS not in parts:
            owners.note_update()
        self.tensors.confirm_aliases()
        if is_audit:
            self._name_aliases_of_states()
            objects = self._sections[GraphPart.OBJECTS]
            self._unjoined.update(objects.logs.parted(objects.new_tensors()))
        if shared := self._find_blocks(parts):
            found[parts[0].value]["blocks"] = shared
        return found

    def _find_blocks(self, parts: list[GraphPart]) -> list[list[Any]]:
        owners = self.tensors.owners
        new: dict[str, Tensor] = {}
        for part in parts:
            if part is GraphPart.MOMENTS:
                new |= {key: owners.of_moments.tensors[key] for key in sorted(owners.entangled_moments)}
            else:
                new |= self._sections[part].new_tensors()
        if not (new or owners.moved.tensors):
            return []
        found, undescribed = blocks.find(owners, new, self._encoder(GraphPart.OBJECTS))
        self._unjoined.update(undescribed)
        return found

    def _name_aliases_of_states(self) -> None:
        """A `load_state_dict()` decides by itself where its tensors are. A shared scalar is usually just a loss."""
        loaded = SpanIndex({key: tensor for found in self._in_states.values() for key, tensor in found.items()})
        new = self._sections[GraphPart.OBJECTS].new_tensors()
        self._unjoined.update(key for key, tensor in new.items() if tensor.ndim and loaded.overlaps(tensor))

    def _encoder(self, part: GraphPart) -> Encoder:
        encoder = Encoder(self.named, self.names, codec.always if part is GraphPart.MOMENTS else codec.is_large)
        encoder.records = self._sections[GraphPart.OBJECTS].records
        encoder.refused = self.refused
        encoder.dropped = self._of_new_tensors
        encoder.owners = self.tensors.owners
        return encoder

    def capture_part(self, part: GraphPart, *, is_audit: bool) -> dict[str, Any]:
        """Return the changes of one part as data."""
        section = self._sections[part]
        encoder = self._encoder(part)
        found = section.capture(encoder, self.names, is_audit=is_audit)
        if self._collects and section.with_garbage():
            self.collect()
            if section.has_lost_owners(self.named):
                encoder = self._encoder(part)
                found = section.capture(encoder, self.names, is_audit=False)
        if part is GraphPart.MOMENTS:
            self._early_moments = {}
            self.tensors.owners.note_moments(section.large)
            found["named moments"] = self.tensors.owners.named_moments()
        encoder.owners = None  # a load may copy its tensors before their owners are restored
        found["states"] = {}
        for name, it in self._stateful[part].items():
            try:
                found["states"][name] = encoder.encode(_state_of(it), f"{name}()")
            except Exception as error:  # the state of an update is needed, and any other one is left out
                if part is not GraphPart.OBJECTS:
                    raise
                self._dropped[name] = str(error) if isinstance(error, Uncarried) else reason(error)
        found["table"] |= encoder.result.table
        self._of_stateful[part] = encoder.result.large
        self._in_states[part] = encoder.result.tensors
        return found

    def new_large(self, part: GraphPart) -> dict[str, Tensor]:
        """Return the large tensors of the last capture that the training has made."""
        found, more = self._sections[part].large, self._of_stateful[part]
        return found | more if more else found

    def with_own_state(self, part: GraphPart) -> dict[str, Any]:
        """Return the objects whose state is read by a call, by name."""
        return self._stateful[part]

    def uncarried(self, parts: Iterable[GraphPart]) -> dict[str, tuple[str, object]]:
        """Return what the last captures lack, by name: what it is, and the value."""
        return {name: it for part in parts for name, it in self._sections[part].uncarried().items()}

    def take_late(self) -> list[str]:
        """Return the changes since the last call that may be older than the capture which has found them."""
        found: list[str] = []
        for sweep in self._sweeps:
            found, sweep.late = found + sweep.late, []
        return found

    def has_compared_all(self) -> bool:
        """Return whether the last captures have skipped no comparison."""
        return all(it.is_whole for it in self._sweeps)

    def overlooked(self, until: float) -> list[str]:
        """Return the changes in the host's data that the last captures have not looked for; see `Sweep`."""
        return [name for it in self._sweeps for name in it.overlooked(until)]

    def section(self, part: GraphPart) -> Section:
        return self._sections[part]

    def changes(self) -> dict[tuple[str, Any], object]:
        """Return the members that are not the first ones, by the name of their node and their key."""
        (section := self._sections[GraphPart.OBJECTS]).compare_swept()
        found: dict[tuple[str, Any], object] = {}
        for it in (
            it for it in section.awake() if type(it.place) is not Columns and (it.dirty or not it.is_unchanged())
        ):
            if it.is_mapping and ALL not in it.dirty:
                found |= {(it.name, key): it.place.get(key) for key in it.changed()}
            elif it.dirty or it.changed():
                found[it.name, None] = len(it.place)
        return found

    def restore_parts(
        self, captures: Mapping[str, Any], spared: Callable[[Node], Iterable[Any]] | None = None
    ) -> Restoring:
        """Make these captures the present state, by part. With `spared`, which returns the keys that stay as they are,
        only members are set."""
        (entries, table), left = entries_and_table(captures.values()), Restoring()
        states = {name: state for it in captures.values() if spared is None for name, state in it["states"].items()}
        follow = self._follow if spared is None else _refuse
        self.tensors.owners.refresh(is_audit=True)
        decoder = Decoder(self.named, table, self.reusable_moments(captures.get(GraphPart.MOMENTS.value)), follow)
        left.lost |= blocks.join(blocks.stored_in(captures.values()), self.tensors.owners, decoder)
        nodes = {name: it for part in captures for name, it in self._sections[GraphPart(part)].nodes.items()}
        self._open_files(nodes, entries)
        _restore_states(states, decoder, left)  # iterators first, because they may change anything on their way
        self.tensors.owners.refresh(is_audit=False)
        members = (pair for name in entries if name in nodes for pair in nodes[name].counterparts(entries[name]))
        decoder.keep(equals.present_equals(members, table, self._encoder(GraphPart.OBJECTS), decoder.taken()))
        decoded = {}
        for name in entries:
            try:
                decoder.decode(("named", name))
                if name in nodes:
                    decoded[name] = nodes[name].decode(entries[name], decoder, left.lost)
            except Uncarried as why:
                left.lost[name] = str(why)
        _take_guards(nodes, entries, decoded)
        for name, node in nodes.items():
            if name not in left.lost and (node.static is None or name in decoded or self._rewinds_globals):
                owned = loads.owned_keys(self.named[name], decoded.get(name))
                node.put(decoded.get(name), owned if spared is None else owned.union(spared(node)))
        for section in self._sections.values():
            section.wake()
        if GraphPart.MOMENTS.value in captures:
            self._early_moments = {}
        self._moments()
        left.large = decoder.large
        return left

    def restore_sharing(self, capture: Mapping[str, Any]) -> None:
        """Join and part the named tensors as in a capture. Call this if they get elements before its restore."""
        if found := blocks.stored_in(capture["parts"].values()):
            self.tensors.owners.refresh(is_audit=True)
            blocks.join(found, self.tensors.owners, Decoder(self.named, {}, self.reusable_moments(), _refuse))

    def reusable_moments(self, capture: Mapping[str, Any] | None = None) -> ChainMap[str, Tensor]:
        """Return the `reused` of a `Decoder`. `capture`: that of the moments, if they are about to be restored.

        An optimizer that has made its state keeps those tensors. They may be in special memory, or have aliases.
        """
        present = self._moments()
        if capture is not None and "named moments" in capture:  # without that key, all of them are kept
            for key in set(self.tensors.owners.named_moments()).difference(capture["named moments"]):
                present.pop(key, None)
                self._early_moments.pop(key, None)
        return ChainMap(self._early_moments, present)

    def collect(self) -> None:
        """Let go of the objects that the training has replaced."""
        replaced = (it.name for section in self._sections.values() for it in section.with_garbage())
        if any(id(self.named[it]) in self._layers.own for it in replaced):
            self._layers = InnerLayers()
        self._logs, skipped = set(), self._layers.entries
        seen = self._walk(None, with_globals=True)
        if not skipped <= seen.keys():  # a whole layer is gone
            self._layers = InnerLayers()
            seen = self._walk(None, with_globals=True)
        gone = (self.names.keys() - self._layers.own - seen.keys()) | (self.names.keys() & self._hidden.keys())
        self._drop({self.names[it] for it in gone})

    def _open_files(self, nodes: Mapping[str, Node], entries: Mapping[str, Any]) -> None:
        """Let a data set load a sample if it has yet to open a file. That may also make objects which a rescue has."""
        for name in (it for it in entries if it in nodes and _lacks_file(self.named[it], nodes[it], entries[it])):
            states = generators.of_host()
            with suppress(Exception):  # it may have other indexes
                self.named[name][0]
            generators.put(states)

    def _moments(self) -> dict[str, Tensor]:
        """Read the state of the optimizers outside of a capture, and return its tensors."""
        section = self._sections[GraphPart.MOMENTS]
        section.capture(self._encoder(GraphPart.MOMENTS), self.names, is_audit=True)
        self.tensors.owners.note_moments(section.large | self._early_moments)
        return dict(section.large)

    def _drop(self, names: set[str]) -> None:
        ids = {id(self.named.pop(it)) for it in names}
        for at in ids:
            del self.names[at]
        self._declared -= ids
        self._unseen -= names
        self.unreadable = {name: error for name, error in self.unreadable.items() if name not in names}
        self._layers.drop(ids)
        for kind, found in self._kinds.items():
            if not found.keys().isdisjoint(names):
                self._kinds[kind] = {name: it for name, it in found.items() if name not in names}
        if not names.isdisjoint(self.tensors.all):
            self.tensors.keep_only(self.named)
            self.tensors.owners.refresh(is_audit=False)
        for part, section in self._sections.items():
            self._stateful[part] = {name: it for name, it in self._stateful[part].items() if name in self.named}
            section.remove(names)
            for node in section.awake():
                node.forget()
            section.rename((), names)

    def _walk(self, tag: str | None, *, with_globals: bool) -> dict[int, object]:
        """Return all that the roots reach, by id, apart from the layers that it skips. With a tag, objects that have
        no name get one."""
        seen, self.followers, self._new = {id(it[1]): it[1] for it in self._roots} | self._hidden, {}, []
        # The variables around an epoch are those of its beginning, so a later walk finds nothing new there.
        found = (it for it in self._roots if tag is None or it[2] is not GraphPart.OUTER or id(it[1]) not in self.names)
        roots, layers = [Visit(*it) for it in found], self._layers
        beside = list(layers.others.values())
        for part, section in self._sections.items():
            section.compare_swept()
            changed = (it for it in section.awake() if id(self.named[it.name]) in layers.own)
            beside += (Visit(it.name, self.named[it.name], part, 1, modules=LAYER_DEPTH) for it in changed)
        self._spread(roots, seen, tag, layers, with_globals, beside)
        while self._unbegun:
            self._unbegun.pop().begin(self.names)
        gained = {id(self.named[it]) for it in self._new}
        for section in self._sections.values() if tag is not None else ():
            section.settle()
            section.rename(gained, set())
            for node in section.awake():
                node.may_drop_names = bool(node.dirty)
        return seen

    def _spread(
        self,
        roots: list[Visit],
        seen: dict[int, object],
        tag: str | None,
        layers: InnerLayers,
        with_globals: bool,
        beside: Iterable[Visit] = (),
    ) -> None:
        """Global objects come last, so that each object keeps the name that a root gives it. `beside`: where to go on
        for the layers that are skipped."""
        codes, users, self._skipped = set[int](), list[object](), layers.own.copy()
        more = [it for it in beside if id(it.value) not in seen]
        seen |= {id(it.value): it.value for it in more}
        for root in (roots := [*roots[:1], *more, *roots[1:]]):
            for it in self._below(root, seen, tag, layers):
                if it.depth <= STATIC_DEPTH and id(it.value) in self.names and it.is_of_layer:
                    code = uses.code_of(it.value)
                    layers.codes[id(code)] = code
                elif it.depth <= STATIC_DEPTH and id(it.value) in self.names:
                    users.append(it.value)
            if root is roots[-1] and with_globals:
                declared = {id(it) for part in self._stateful.values() for it in part.values()}
                users = [*layers.codes.values(), *(it for it in users if id(it) not in declared)]
                found = uses.globals_of(users, codes, with_variables=self._rewinds_globals)
                for name, value in (it for it in found if id(it[1]) not in seen):
                    seen[id(value)] = value
                    depth = STATIC_DEPTH if issubclass(type(value), reach.CONTAINERS) else STATIC_DEPTH // 2
                    roots.append(Visit(name, value, GraphPart.OBJECTS, depth, static=value))
                users = []
            while root is roots[-1] and self._put_off:
                if id((visit := self._put_off.pop(0)).value) not in seen:
                    seen[id(visit.value)] = visit.value
                    roots.append(visit)

    def _below(self, root: Visit, seen: dict[int, object], tag: str | None, layers: InnerLayers) -> Iterator[Visit]:
        """Visit all that a root reaches, the nearest first."""
        queue = deque([root])
        while queue:
            of = queue.popleft()
            for it in self._try_visit(of, tag):
                if type(it.value) not in CONSTANT and it.depth < DEPTH:
                    is_first = (at := id(it.value)) not in seen and not it.is_named_last
                    if it.is_named_last and not self.skips_named_last:
                        self._put_off.append(it._replace(is_named_last=False, modules=0))
                    if is_first:
                        seen[at] = it.value
                        queue.extend(() if at in self._skipped else (it,))
                    if (it.is_of_layer or of.is_of_layer) and (tag is not None or at in self.names):
                        layers.note(of, it, is_first=is_first)
            yield of

    def _try_visit(self, visit: Visit, tag: str | None) -> list[Visit]:
        """Name a value, and return all that it leads to.

        Rule "Odd object": If the visit of an object raises, only that object is left out, and its variable is named.
        Models, their weights and optimizers cannot be left out.
        Why: A script may have any kind of object, and most of them do not affect the training.
        Checked in tests/rescue/unit/worker/drivers/loop/test_odd_objects.py.
        """
        try:
            return [*self._visit(visit, tag), *visits_beside(visit)]
        except Exception as error:
            if is_needed(visit) or isinstance(error, Refused):
                raise
            self.unreadable[self.names.get(id(visit.value), visit.name)] = reason(error)
            return []

    def _is_long(self, node: Node) -> bool:
        """Return whether the members of a node are too many to give each one its own."""
        if (
            issubclass(type(rows := node.place), list | dict)
            and SAMPLED < len(rows) <= LONG
            and (node.has_order or not node.is_mapping)
        ):
            if self.node_of(rows) is node:  # a shuffle must not change the answer
                return node.columns is not None
            parts = accumulate(map(parts_in, rows.values() if node.is_mapping else rows))
            return not is_of_weights(rows) and any(it > PARTS_MAX for it in parts)
        return len(rows) > LONG and not is_of_weights(rows)

    def _visit(self, it: Visit, tag: str | None) -> list[Visit]:
        """Name a value, and return its members."""
        value, name = it.value, self.names.get(id(it.value))
        if is_new := name is None and tag is not None:
            name = f"{it.name}{tag}"
            while name in self.named:
                name += "'"
            self.named[name], self.names[id(value)] = value, name
            self._new.append(name)
        it = it if name is None or name == it.name else it._replace(name=name)
        if type(value) is dict:  # most objects of a model
            return self._visit_node(it, reach.Members(value, None), tag, is_new=is_new)
        return self._visit_object(it, tag, is_new=is_new)

    def _visit_object(self, it: Visit, tag: str | None, *, is_new: bool) -> list[Visit]:
        value = it.value
        if reach.is_proxy(value):
            return [it._replace(value=reach.behind_proxy(value), is_named_last=True)]
        if is_new:
            getattr(value, "__class__", None)  # if that raises, so would each later `isinstance`
            fsdp.show_shards(value)
        if (tensor := reach.as_tensor(value, as_bytes=True)) is not None:
            inner = self._visit_tensor(it, tensor, is_new=is_new)
            if (members := statics.of_weight(value)) is None:
                return inner
        elif self._has_own_state(value):
            self._stateful[it.part] |= {it.name: value} if is_new else {}
            return []
        else:
            if is_new and reach.has_compiled_state(cast(Hashable, type(value))):
                self._unseen.add(it.name)
            if (members := contents.members_of(value) or reach.members_of(value)) is None:
                return []
        return self._visit_node(it, members, tag, is_new=is_new)

    def _has_own_state(self, value: object) -> bool:
        """Return whether a call reads the state of a value, in the place of its members."""
        return id(value) in self._declared or has_hidden_state(value)

    def _visit_node(self, it: Visit, members: reach.Members, tag: str | None, *, is_new: bool) -> list[Visit]:
        name, value = it.name, it.value
        part = GraphPart.SETTINGS if issubclass(type(value), torch.optim.Optimizer) else it.part
        if is_new or (node := self.node_of(value)) is None:
            if members.place and name.endswith(f"._parameters{tag}") and shards.is_sharded(without_none(value)):
                members = reach.Members(dict(value), None)  # FSDP puts whole weights there while it needs them
            is_large = len(members.place) == 1 and contents.size_of(members.place) > LONG
            node = Node(name, members, is_rarely_checked=it.is_rarely_checked or is_large)
            node.has_order &= bool(it.depth or it.name)  # the variables of a loop have none
            node.is_of_layer = it.is_of_layer
            node.static, node.imported, node.leaves_setups = it.static, self.imported, self._leaves_setups
            node.owner = statics.owner_of(value)
        it, is_empty = it if part is it.part else it._replace(part=part), type(node.place) is dict and not node.place
        found = [] if part is GraphPart.MOMENTS or is_empty else self._members(node, it, tag, is_new=is_new)
        if type(value) is not dict and (flat := fsdp.flat_of(value)) is not None:
            found.append(Visit(f"{it.name}.flat", flat, part))
        if is_new and (not isinstance(node.place, tuple) or node.columns is not None):
            self._sections[part].add(node)
            node.first = {} if part is GraphPart.MOMENTS else node.first  # so a loaded state counts as a new one
        return found

    def _visit_tensor(self, it: Visit, tensor: Tensor, *, is_new: bool) -> list[Visit]:
        if hasattr(tensor, "__tensor_flatten__") and not shards.is_distributed(tensor):
            return [
                it._replace(name=f"{it.name}.{at}", value=getattr(tensor, at)) for at in tensor.__tensor_flatten__()[0]
            ]
        if is_new and not fsdp.is_borrowed(it.value) and not reach.is_of_forward_pass(tensor):
            is_shard = shards.is_distributed(tensor) or (isinstance(it.value, Tensor) and tensor is not it.value)
            if reach.is_view_of_weight(tensor):
                tensor = tensor.detach()
            own = tensor if shards.is_distributed(tensor) else tensors.plain_alias(tensor)
            is_weight = isinstance(it.value, Parameter) or (tensor.requires_grad and tensor.is_leaf)
            if own.layout is torch.strided:
                own = own if own.grad_fn is None else own.detach()
                idle = Idle() if is_weight else Idle(it.is_rarely_checked, it.family)
                self.tensors.add(it.name, own, idle, is_weight=is_weight, is_shard=is_shard)
                self.tensors.flat |= {it.name: it.value} if fsdp.is_flat(it.value) else {}
        return []

    def _members(self, node: Node, of: Visit, tag: str | None, *, is_new: bool) -> list[Visit]:
        kind, count = type(of.value), len(node.place)
        stem = of.name if tag is None else node.name.removesuffix(tag)
        is_registry = stem.endswith(REGISTRIES)
        is_long = not is_registry and self._is_long(node)
        is_deep = of.depth + 1 >= DEPTH and of.static is None and not issubclass(kind, Module)
        is_deepest = is_deep and has_own_object(of.value, node)
        if isinstance(node.place, contents.SweptContent):
            self._unbegun += [node.place] if is_new else []
            return []
        if is_new and (is_long or is_deepest) and not issubclass(kind, set):
            node.columns = columns_of(node.first)
            self._unseen.update([node.name] if is_deepest and reach.leads_to_extension(of.value) else ())
        columns = [] if node.columns is None else [Visit(f"{stem}[]", node.columns, of.part)]
        if is_long or is_deepest or issubclass(kind, set) or (not is_new and id(of.value) in self._logs):
            return columns
        stem, step = stem.rpartition(".")[0] if is_registry else stem, 1 + count // SAMPLED
        is_uniform = node.place is of.value and not is_registry and of.depth > 0
        handles, family = node.handles(), of.family or stem * (is_uniform and count > FAMILY)
        has_attributes = node.place is not of.value and kind is not reach.Members and kind.__module__ != "rdzv.declared"
        is_added = kind is reach.Members and type(of.value.counts) is reach.Added  # so stored names stay valid
        inner, entries = self._skipped, self._layers.entries
        depth, found = 1 if issubclass(kind, Module) else of.depth + 1, columns
        for at, (key, value) in enumerate(list(node.first.items()) if is_new and node.is_mapping else node.pairs()):
            if id(value) in inner and id(value) not in entries:  # such as the weights of an optimizer
                continue
            if not is_entered(of, value) or (key in handles and id(value) not in self.names):
                continue
            name, part = path_of(stem, key, self.names), GraphPart.OBJECTS if of.part is GraphPart.OUTER else of.part
            if tag is not None and has_iterator(value) and not isinstance(node.place, tuple):
                value = self._put_follower(node, key, value, name + tag)
                if is_new:
                    node.first[key] = value
            if issubclass(kind, torch.optim.Optimizer) and key == "state":
                part = GraphPart.MOMENTS
            is_rarely_checked = of.is_rarely_checked or (is_uniform and at % step > 0)
            modules = of.modules + issubclass(type(value), Module) * (LAYER_DEPTH if count > FAMILY else 1)
            is_last = is_added or (has_attributes and type(key) is str and key.startswith(NAMED_LAST))
            found.append(Visit(name, value, part, depth, is_rarely_checked, of.static, family, modules, is_last))
        return found

    def _put_follower(self, node: Node, key: Any, value: Any, name: str) -> Any:
        """Return the new member. An iterator that cannot be replaced is left out."""
        try:
            node.place[key] = follower = self._followed(value, name)
        except Exception as error:  # noqa: BLE001  it may have no `__iter__`, or its holder may be frozen
            self._dropped[name] = reason(error)
            return value
        return follower

    def _followed(self, value: Any, name: str) -> Any:
        if type(value) is tuple and has_iterator(value):
            names = (f"{name}[{at}]" for at in range(len(value)))
            return tuple(map(self._followed, value, names))
        if reach.is_iterator(value) and id(value) not in self.followers:
            self.followers[id(value)] = self._follow(value, name)
        return self.followers.get(id(value), value)


def _restore_states(states: Mapping[str, Any], decoder: Decoder, left: Restoring) -> None:
    """Bring the iterators to their positions, and leave the other states to `Restoring.finish`."""
    for name, state in states.items():
        try:
            owner = decoder.decode(("named", name))
            if isinstance(owner, reach.Positioned):
                owner.load_state_dict(decoder.decode(state))
            else:
                left.loads.append((owner, decoder.decode(state)))
        except Uncarried as why:
            left.lost[name] = str(why)


def _take_guards(nodes: Mapping[str, Node], entries: Mapping[str, Any], decoded: Mapping[str, Any]) -> None:
    """Take the guards that this process must not get out of the results of `Node.decode`."""
    found = [(nodes[it], entries[it]) for it in decoded]
    lacking = {it.guards: it.names_in_code(keys) for it, own in found if (keys := it.missing_handles(own, it.place))}
    for node, own in found:
        for key in node.guards.unset(own, lacking):
            decoded[node.name][key] = codec.PROCESS_LOCAL


def _lacks_file(owner: object, node: Node, entries: Any) -> bool:
    """Return whether a data set had a handle and new objects, and does not have that handle in this process."""
    if node.place is owner or not loads_first(type(owner)) or type(entries) is not list:
        return False
    is_closed = any(
        it == codec.PROCESS_LOCAL and node.place.get(key) is None for key, it in entries if type(key) is str
    )
    return is_closed and any(type(it) is tuple and it[0] == "new" for _, it in entries)


def spelled(name: str) -> str:
    """Return a name without its tags, for people."""
    tags = r"[@^*]|<\w+>(?=\.)|\[\]|(?<=\(\))\[0\]|\._(buffers|parameters|modules)"
    return f"`{re.sub(tags, '', name).lstrip('.')}`"


def _refuse(*_: object) -> NoReturn:
    raise Uncarried("an iterator")


def _state_of(value: Any) -> Any:
    if hasattr(value, "seek") and hasattr(value, "closed"):
        return 0 if value.closed else value.tell()
    return torch_private.scaler_state(value) if isinstance(value, torch.amp.GradScaler) else values.read_content(value)
