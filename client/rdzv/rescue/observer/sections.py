"""Find the nodes that have changed since the last capture, and read only those.

A model has thousands of members, and few of them ever change. So one comparison of two lists shows that all *unchanged*
nodes are as in the last step. The nodes of inner layers and of rows are *swept*: compared in slices, in turns.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain
from operator import is_
from typing import Any

from torch import Tensor

from rdzv.rescue.observer import contents, reach, setups
from rdzv.rescue.observer.codec import Encoder
from rdzv.rescue.observer.columns import Columns
from rdzv.rescue.observer.decoding import unpacked
from rdzv.rescue.observer.growth import Logs
from rdzv.rescue.observer.nodes import Cost, Node
from rdzv.rescue.observer.rows import Rows
from rdzv.rescue.observer.sweep import Comparison, Sweep
from rdzv.state import values
from rdzv.state.clock import work_time
from rdzv.state.policy import NODES_SLICE, QUIET_STEPS, SAMPLED, SWEPT


class _Slice:
    def __init__(self) -> None:
        self._seen: dict[Node, Sequence[object]] = {}
        self._identities: reach.IdentityCheck | None = None  # of all of them. None: it must be made again
        self.work = 0

    def add(self, node: Node) -> None:
        """Take its present members for unchanged."""
        self._seen[node], self._identities = _members_of(node), None
        self.work += _work_of(node, self._seen[node])

    def discard(self, node: Node) -> None:
        if node in self._seen:
            self.work, self._identities = self.work - _work_of(node, self._seen.pop(node)), None

    def changed(self) -> list[Node]:
        if self._identities is not None and self._identities.is_unchanged():
            return []
        pairs = ((node, seen, _members_of(node)) for node, seen in self._seen.items())
        found = [node for node, seen, now in pairs if len(seen) != len(now) or not all(map(is_, seen, now))]
        self._identities = None if found else reach.IdentityCheck(it.place for it in self._seen)
        return found


def _members_of(node: Node) -> Sequence[object]:
    return (*node.place.values(), *node.place) if node.is_mapping else tuple(node.place)


def _work_of(node: Node, members: Sequence[object]) -> int:
    """A large buffer is one member, and its comparison copies it."""
    return 2 + (contents.size_of(node.place) if len(members) == 2 else len(members) // (1 + node.is_mapping))


class _SweptNodes:
    """Many nodes alike. Each slice is a random sample of them, so any slice shows a change that is common to many."""

    def __init__(self, name: str) -> None:
        self.name, self._slices, self._homes = name, list[_Slice](), dict[Node, _Slice]()
        self._compared: tuple[set[_Slice], set[_Slice]] = set(), set()  # in the last step, and in this one

    def add(self, nodes: Iterable[Node]) -> None:
        """Take the present members of these nodes for unchanged."""
        new = []
        for node in nodes:
            self._homes[node].add(node) if node in self._homes else new.append(node)
        random.Random(0).shuffle(new)
        for node in new:
            if not len(self._homes) % NODES_SLICE or not self._slices:
                self._slices.append(_Slice())
            self._homes[node] = self._slices[-1]
            self._slices[-1].add(node)

    def discard(self, node: Node, *, for_good: bool = False) -> None:
        if home := self._homes.pop(node, None) if for_good else self._homes.get(node):
            home.discard(node)
        if not self._homes:
            self._slices = []

    def comparison(self, *, is_due: bool) -> Comparison:
        """`is_due`: in each step, whatever that costs."""
        work = 0 if is_due else sum(it.work for it in self._slices)
        return Comparison(self.name, work, self._find, max(1, len(self._slices)))

    def next_step(self) -> None:
        self._compared = self._compared[1], set()

    def were_compared(self, nodes: Iterable[Node]) -> bool:
        """Return whether the last step has compared one of these."""
        return not self._compared[0].isdisjoint(map(self._homes.get, nodes))

    def changed(self) -> list[Node]:
        """Compare all slices."""
        self._compared[1].update(self._slices)
        return [node for it in self._slices for node in it.changed()]

    def _find(self, at: int) -> str:
        self._compared[1].update(found := self._slices[at : at + 1])
        return next((node.name for it in found for node in it.changed()), "")


class Section:
    """Nodes that are captured at the same moment."""

    def __init__(self, *, seals_dicts: bool) -> None:
        self.nodes: dict[str, Node] = {}
        self.logs, self._of_data, self._of_layers = (
            Logs(with_dicts=seals_dicts),
            Sweep(SWEPT, is_timed=True),
            Sweep(SWEPT),
        )
        self.sweeps = self.logs.sweep, self._of_data, self._of_layers
        self.records: dict[str, Callable[[object], Rows | None]] = {}  # for an `Encoder`
        self.guesses: set[str] = set()  # all results of `Node.guesses`
        self.large: dict[str, Any] = {}  # the new large tensors of the last capture, by key
        self._calm_tensors: dict[str, Tensor] = {}
        self.costs: dict[str, Cost] = {}  # of the last capture, by name
        self._layers, self._rows = _SweptNodes("layers"), _SweptNodes("rows")
        self._awake: dict[Node, None] = {}  # each step looks at these
        self._dirty: dict[Node, None] = {}  # all that have entries
        self._added: list[Node] = []  # since the last `settle`
        self._changed_at: dict[Node, tuple[int, int]] = {}  # of those that have lately: the capture, and how often
        self._pinned: set[Node] = set()  # stay awake, because they have changed alone
        self._changing: list[Node] = []
        self._unchanged: reach.IdentityCheck | None = None  # of the other awake nodes. None: all must be looked at
        self._joined: list[object] = []  # the entries in `_packed`
        self._packed, self._keys, self._large = b"", dict[int, str](), dict[str, Any]()
        self._count = self._sorted_at = 0
        self._is_planned = False

    def add(self, node: Node) -> None:
        """Call `settle` after the last one."""
        self.nodes[node.name] = node
        self._added.append(node)

    def settle(self) -> None:
        """Call this before the script goes on after `add`."""
        added, self._added = self._added, []
        self._awake |= dict.fromkeys(it for it in added if not _may_be_swept(it))
        self.records |= {it.name: it.place.rows_with for it in added if type(it.place) is Columns}
        for swept in (self._layers, self._rows):
            swept.add(it for it in added if it not in self._awake and self._swept_of(it) is swept)
        if added:
            self.look_at(())

    def remove(self, names: Collection[str]) -> None:
        if gone := [self.nodes.pop(it) for it in names if it in self.nodes]:
            for node in gone:
                self._swept_of(node).discard(node, for_good=True)
                for found in (self._awake, self._dirty, self._changed_at):
                    found.pop(node, None)
            self._pinned.difference_update(gone)
            self.records = {name: it for name, it in self.records.items() if name in self.nodes}
            self._changing = [it for it in self._changing if it in self._awake]
            self.look_at(())

    def wake(self) -> None:
        """Call this when members were set."""
        self.compare_swept()
        self.look_at([it for it in self.nodes.values() if it.must_be_read])

    def compare_swept(self) -> list[Node]:
        """Wake all swept nodes that have changed. Return those of layers."""
        layers, rows = self._layers.changed(), self._rows.changed()
        if layers or rows:
            self._pinned.update(layers if len(layers) <= SAMPLED else ())
            self.look_at([*layers, *rows])
        return layers

    def awake(self) -> list[Node]:
        """Return the nodes that are not swept. Only these can have new objects."""
        return list(self._awake)

    def dirty(self) -> list[Node]:
        """Return the nodes that have entries in the last capture."""
        return list(self._dirty)

    def rename(self, gained: Collection[int], lost: set[str]) -> None:
        """Call this when the objects with these ids have got names, and others have lost these."""
        self.logs.forget(lost)
        found = [it for it in self._dirty if not it.encoded.names.isdisjoint(lost)]
        found += (it for it in self._awake if it.uncarried or not it.encoded.keys.keys().isdisjoint(gained))
        for node in found:
            node.reread()
        if found:
            self.look_at(found)

    def capture(self, encoder: Encoder, names: Mapping[int, str], *, is_audit: bool) -> dict[str, Any]:
        """Return the dirty members. Small tensors are copied."""
        self._count, self.costs = self._count + 1, {}
        self.logs.begin_capture(is_audit=is_audit)
        self._sweep(is_audit=is_audit)
        sorts = self._unchanged is None or not self._unchanged.is_unchanged()
        nodes = list(self._awake) if sorts else self._changing
        stale = {it: it.entries for it in nodes if not it.is_unchanged()}
        kept = [it for it in (self._dirty if sorts else nodes) if it not in stale] if stale else []
        encoder.others = {at: key for it in kept for at, key in it.encoded.keys.items()}
        encoder.logs, encoder.earlier = self.logs, {} if sorts else self._keys
        self._read(stale, encoder, names)
        if sorts or self._count >= self._sorted_at + QUIET_STEPS:
            self._sort(is_forced=sorts)
        changing, large = _joined(self._changing)
        self.large = self._large | large if large else self._large
        return {"calm": self._packed, **changing}

    def new_tensors(self) -> dict[str, Tensor]:
        """Return the memory of the new tensors whose elements the last capture carries, by key."""
        return self._calm_tensors | _tensors_of(self._changing)

    def has_lost_owners(self, names: Mapping[str, object]) -> bool:
        """Return whether the last capture may have an alias of a tensor that is no longer among these names."""
        return any(node.encoded.links and not node.encoded.names <= names.keys() for node in self._dirty)

    def uncarried(self) -> dict[str, tuple[str, object]]:
        return {name: it for node in self._changing for name, it in node.uncarried.items()}

    def with_garbage(self) -> list[Node]:
        return [it for it in self._changing if it.has_garbage]

    def _sweep(self, *, is_audit: bool) -> None:
        if not self._is_planned:
            self._plan()
        late = len(self._of_layers.late)
        for swept in (self._layers, self._rows):
            swept.next_step()
        names = self._of_layers.step(is_audit=is_audit) + self._of_data.step(is_audit=is_audit)
        changed = [self.nodes[it] for it in names]
        if any(it not in self._awake for it in changed):
            layers = self.compare_swept()
            if len(layers) > SAMPLED and self._layers.were_compared(layers):  # all have changed at once, as in `eval()`
                del self._of_layers.late[late:]
        if any(not it.dirty or it not in self._changing or type(it.place) is Columns for it in changed):
            self.look_at(changed)

    def _read(self, stale: Mapping[Node, Any], encoder: Encoder, names: Mapping[int, str]) -> None:
        opened: dict[setups.Guards, set[str]] = {}
        for node in sorted(stale, key=lambda it: it.columns is None):  # these decide how their rows are numbered
            began, was_read = work_time(), node.was_read
            node.read(encoder, names)
            self.costs |= node.take_costs(work_time() - began)
            keys = node.missing_handles(node.entries, node.first)
            if keys and (new := set(keys).difference(node.missing_handles(stale[node], node.first))):
                opened[node.guards] = node.names_in_code(new)
            if was_read or node.dirty:
                self._changed_at[node] = self._count, self._changed_at.get(node, (0, 0))[1] + 1
        for node, before in stale.items():
            if node.is_mapping and node.entries:
                node.entries = node.guards.tag(node.entries, before, node.first, opened)
                self.guesses.update(node.guesses())
            if node.entries is None:
                self._dirty.pop(node, None)
            else:
                self._dirty[node] = None

    def _swept_of(self, node: Node) -> _SweptNodes:
        return self._rows if node.is_rarely_checked else self._layers

    def look_at(self, nodes: Collection[Node]) -> None:
        """Let the next capture look at these nodes."""
        for node in nodes:
            self._swept_of(node).discard(node)
            self._awake[node] = None
        self._unchanged, self._is_planned = None, False

    def _plan(self) -> None:
        """Once a row has changed, its like may change in any step."""
        awake, self._is_planned = self._awake, True
        rows_change = any(it.is_rarely_checked and it.dirty for it in awake)
        self._of_layers.plan([self._layers.comparison(is_due=False)])
        self._of_data.plan([self._rows.comparison(is_due=rows_change), *chain(*map(Node.comparisons, awake))])

    def _sort(self, *, is_forced: bool) -> None:
        """Tell the changing nodes from the unchanged ones, and let those that have been quiet be swept again."""
        self._sorted_at, since = self._count, self._count - QUIET_STEPS
        recent = {it: at for it, at in self._changed_at.items() if at[0] > since}
        if not is_forced and len(recent) == len(self._changed_at):
            return
        self._changed_at = recent

        def is_changing(it: Node) -> bool:
            is_open = it.encoded.is_volatile or it.has_garbage or bool(it.uncarried)
            # Two changes of many layers are those of an evaluation.
            is_recent = recent.get(it, (0, 0))[1] > 2 * (it.is_of_layer and it not in self._pinned)
            return is_open or is_recent or (it.is_long and not it.is_rarely_checked)

        quiet = (it for it in self._awake if not (it.is_rarely_checked or it in self._pinned or is_changing(it)))
        self._layers.add(swept := list(filter(_may_be_swept, quiet)))
        for node in swept:
            del self._awake[node]
        self._plan()
        self._changing = list(filter(is_changing, self._awake))
        unchanged = (it for it in self._awake if not (is_changing(it) or it.is_long))
        self._unchanged = reach.IdentityCheck(place for it in unchanged for place in (it.place, *it.encoded.places))
        self._pack([it for it in self._dirty if not is_changing(it)])

    def _pack(self, nodes: list[Node]) -> None:
        entries = [it.entries for it in nodes]
        if not self._packed or len(entries) != len(self._joined) or not all(map(is_, entries, self._joined)):
            data, self._large = _joined(nodes)
            self._calm_tensors = _tensors_of(nodes)
            self._joined, self._packed = list[object](entries), zlib.compress(values.encode(data), 1)
            self._keys = {at: key for it in nodes for at, key in it.encoded.keys.items()}


def _may_be_swept(node: Node) -> bool:
    has_comparisons = node.is_long or isinstance(node.place, contents.SweptContent)
    has_objects = node.encoded.table or node.encoded.places
    return (node.is_rarely_checked or node.is_of_layer) and not (has_comparisons or has_objects or node.must_be_read)


def entries_and_table(captures: Iterable[Mapping[str, Any]]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the entries of all nodes in these results of `Section.capture`, and the new objects behind them."""
    entries, table = {}, {}
    for it in captures:
        unchanged = unpacked(zlib.decompress(it["calm"]))
        entries.update(unchanged["entries"] | it["entries"])
        table.update(unchanged["table"] | it["table"])
    return entries, table


def _tensors_of(nodes: Iterable[Node]) -> dict[str, Tensor]:
    return {key: tensor for node in nodes for key, tensor in node.encoded.tensors.items()}


def _joined(nodes: Iterable[Node]) -> tuple[dict[str, Any], dict[str, Any]]:
    entries, table, large = {}, {}, {}
    for it in (it for it in nodes if it.entries is not None):
        entries[it.name] = it.entries
        table.update(it.encoded.table)
        large.update(it.encoded.large)
    return {"entries": entries, "table": table}, large
