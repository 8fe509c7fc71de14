"""Find the new objects that this process has made too, and that equal the saved ones. A restore leaves them in place.

Something that the observer cannot see, such as a running generator, may refer to them. A copy would cut that link.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Any

from torch import Tensor

from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import reach
from rdzv.rescue.observer.codec import Encoder
from rdzv.rescue.observer.spans import SpanIndex
from rdzv.state import tensors
from rdzv.state.tensors import CONSTANT

# These definitions lack a part of their value, which a restore fills in later.
_INCOMPLETE = ("shard", "moment", "iterator", "chunk")


def is_same(one: object, other: object) -> bool:
    """Return whether two members are one object, or equal constants or tuples. 0.0 and -0.0 differ."""
    if one is other or type(one) is not type(other):
        return one is other
    if isinstance(one, tuple) and isinstance(other, tuple):
        return len(one) == len(other) and all(map(is_same, one, other))
    return repr(one) == repr(other) if type(one) is float else type(one) in CONSTANT and one == other


def present_equals(
    members: Iterable[tuple[Any, object]], table: Mapping[str, Any], encoder: Encoder, taken: Container[str]
) -> dict[str, Any]:
    """Return present objects by the keys of `table` whose definitions they match, with the same references among them.

    `members` has pairs of a saved member and the present one. The `taken` keys are left out.
    """
    if any(definition[0] == "iterator" for definition in table.values()):  # its skip may change any object later
        return {}
    candidates: list[tuple[Any, Any]] = []
    for data, member in members:
        if type(data) is tuple and data[0] in ("new", "tuple"):
            with suppress(Exception):  # a member that cannot be read is replaced
                candidates.append((data, encoder.encode(member, str(len(candidates)))))
    result = encoder.result
    objects = {result.keys[id(value)]: value for value in result.alive if id(value) in result.keys}
    unfit = set[str]().union(result.large, *SpanIndex(result.tensors).groups)
    unfit.update(key for key, value in objects.items() if isinstance(value, Tensor) and reach.has_graph(value))
    matcher = _Matcher(
        {key: definition for key, definition in table.items() if key not in taken},
        {key: result.table[key] for key in objects if key not in unfit},
    )
    for saved, present in candidates:
        matcher.try_pair(saved, present)
    return {saved: objects[present] for saved, present in matcher.pairs.items()}


class _Matcher:
    """Pairs the keys of two tables, one to one."""

    def __init__(self, saved: Mapping[str, Any], present: Mapping[str, Any]) -> None:
        self._saved = saved
        self._present = present
        self.pairs: dict[str, str] = {}
        self._taken: set[str] = set()

    def try_pair(self, saved: Any, present: Any) -> None:
        """Pair all objects behind two encoded values if these are equal, and otherwise none."""
        count = len(self.pairs)
        waiting = [(saved, present)]
        while waiting:
            if (parts := self._parts(*waiting.pop())) is None:
                while len(self.pairs) > count:
                    self._taken.remove(self.pairs.popitem()[1])
                return
            waiting += parts

    def _parts(self, saved: Any, present: Any) -> list[tuple[Any, Any]] | None:
        """Return the parts that remain to be compared. None: the values differ."""
        if type(saved) is not type(present):
            return None
        if isinstance(saved, Tensor):
            return [] if tensors.same_bits(saved.cpu(), present.cpu()) else None
        if type(saved) not in (tuple, list):
            return [] if is_same(saved, present) else None
        if len(saved) != len(present):
            return None
        if type(saved) is tuple and saved and type(saved[0]) is str:
            if saved[0] in _INCOMPLETE:
                return None
            if saved[0] == "new" == present[0] and type(saved[1]) is type(present[1]) is str:
                return self._definitions(saved[1], present[1])
        return list(zip(saved, present, strict=True))

    def _definitions(self, saved: str, present: str) -> list[tuple[Any, Any]] | None:
        if saved in self.pairs:
            return [] if self.pairs[saved] == present else None
        if present in self._taken or saved not in self._saved or present not in self._present:
            return None
        self.pairs[saved] = present
        self._taken.add(present)
        return [(self._saved[saved], self._present[present])]
