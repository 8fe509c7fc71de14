"""The calls of the observer."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping
from operator import length_hint
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset

from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.observer import codec, contents, loads, reach, tables
from rdzv.rescue.observer.graph import ObjectGraph, Restoring, spelled
from rdzv.rescue.observer.visits import GraphPart
from rdzv.state import policy, tensors
from rdzv.state.policy import SLOW_OBJECTS

UNSEEN, OF_SETUP = "memory of a compiled extension", "it seems to belong to a log, a file or a client"


class LeftOut(NamedTuple):
    """Why a value is in no capture."""

    what: str
    has_changed: bool = True  # False: it may be the same in the next process


class Watch(ObjectGraph):
    """Follows the objects that its roots reach. `add` gives it roots, and `remove` takes them back."""

    def capture(
        self,
        parts: Iterable[GraphPart] = (GraphPart.OBJECTS,),
        *,
        is_audit: bool,
        apart: Container[str] = (),
        fetch: Callable[[object], object] = id,
    ) -> dict[str, Any]:
        """Return a copy of what has changed, without the elements of `large` tensors.

        `is_audit`: compare all large data too. `apart`: the names of the small tensors that go to "buffers".
        `fetch`: see `tensors.fetching`.
        """

        def with_tensors() -> dict[str, Any]:
            small = self.tensors.small.items()
            others, buffers = ({name: it for name, it in small if (name in apart) is at} for at in (False, True))
            return found | {"tensors": tensors.pack(others), "buffers": tensors.pack(buffers)}

        self.tensors.follow_shards()
        found = {"parts": self.capture_parts(parts, is_audit=is_audit)}
        copy, count = with_tensors(), len(self.tensors.small)
        self.tensors.look(is_audit=is_audit, fetch=lambda samples: fetch((samples, copy)))
        return copy if count == len(self.tensors.small) else with_tensors()

    def large(self) -> dict[str, Tensor]:
        """Return the large tensors that belong to the last capture, by name. The caller copies them."""
        return self.tensors.large | {name: it for part in GraphPart for name, it in self.new_large(part).items()}

    def restore(self, capture: Mapping[str, Any]) -> Restoring:
        """Make a capture of another process the present state."""
        small = tensors.unpack([*capture["tensors"], *capture["buffers"]])
        self.tensors.reshape(small)  # before their aliases are made
        left = self.restore_parts(capture["parts"])
        self.tensors.carry(small)
        self.tensors.put({name: saved for name, saved in small.items() if not loads.is_loaded(self.named.get(name))})
        return left

    def left_out(self, parts: Collection[GraphPart] = (GraphPart.OBJECTS,)) -> dict[str, LeftOut]:
        """Return what the last capture lacks, by name, apart from `handles`."""
        found = dict.fromkeys(sorted(self._unseen), LeftOut(UNSEEN, has_changed=False))
        found |= {name: LeftOut(OF_SETUP, has_changed=False) for it in parts for name in self.section(it).guesses}
        found |= {name: LeftOut(error, has_changed=False) for name, error in self.unreadable.items()}
        for attribute, key in self._of_new_tensors.items():
            found[f"{key}.{attribute}"] = LeftOut("an attribute of a new tensor", has_changed=False)
        found |= dict.fromkeys(sorted(self._unjoined), LeftOut(codec.SHARES_MEMORY))
        found |= {name: LeftOut(what) for name, (what, _) in self.uncarried(parts).items()}
        return found | {name: LeftOut(what) for name, what in self._dropped.items()}

    def unread(self) -> dict[str, float]:
        """Return the data that lacks a part of its first reading, by name, with the seconds of a whole comparison."""
        nodes = (it for part in GraphPart for it in self.section(part).awake())
        found = {it.name: it.place.unread() for it in nodes if isinstance(it.place, contents.SweptContent)}
        return self.tensors.unread() | {name: it for name, it in found.items() if it}

    def handles(self) -> list[str]:
        """Return the names of the objects that are left to their process without a look, such as loggers and files."""
        found = [name for it in GraphPart for node in self.section(it).dirty() for name in node.new_handles()]
        found += (name for name, it in self.named.items() if self._is_skipped(it))
        return sorted({spelled(it) for it in found}, key=lambda it: (it.count("."), it))

    def costs(self) -> dict[str, float]:
        """Return the CPU seconds that the last capture has taken for each value, by name."""
        return {name: it.seconds for name, it in self.section(GraphPart.OBJECTS).costs.items()}

    def leave_out(self, name: str) -> None:
        """Carry one of the `costs` no further."""
        _, node, key = (section := self.section(GraphPart.OBJECTS)).costs[name]
        if key is None:
            self.refuse(name, self.named[node.name])
        else:
            value = node.place.get(key)
            self.refused[id(value)] = value
            node.refuse(key)
            section.look_at([node])

    def is_costly(self, value: Any) -> bool:
        """Return whether a step cannot or should not copy this new value. Tensors and lists of numbers are cheap."""
        if isinstance(value, DataLoader | IterableDataset) or tables.is_dataset(value) or tables.is_table(value):
            return True
        has_rows = isinstance(value, Dataset) or (type(value) is list and value and type(value[0]) not in (int, float))
        if has_rows and length_hint(value) > SLOW_OBJECTS:
            return True
        try:
            (encoder := codec.Encoder(self.named, self.names, codec.is_large)).encode(value, "")
        except codec.Uncarried:
            log_swallowed()
            return True
        return encoder.result.has_code or len(encoder.result.table) > SLOW_OBJECTS

    def _is_skipped(self, value: object) -> bool:
        kind, node = type(value), self.node_of(value)
        if kind in codec.VALUES.values() or callable(value) or reach.as_tensor(value) is not None:
            return False
        if kind.__module__.startswith("rdzv.") or hasattr(kind, "load_state_dict"):  # an adapter saves these
            return False
        if node is not None:
            return contents.serves_thread(node.place) or (policy.is_foreign(kind.__module__) and not node.first)
        return not (issubclass(kind, tuple | frozenset) or self._has_own_state(value) or kind.__name__ == "module")
