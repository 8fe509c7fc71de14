"""List the script's hooks on its layers and weights. They are code, so the next round must add them by itself."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias

from torch import Tensor
from torch.nn import Module
from torch.utils.hooks import RemovableHandle

from rdzv.compat.torch_private import HOOKS_OF_LAYER, HOOKS_OF_WEIGHT
from rdzv.rescue.observer import spelled
from rdzv.state import policy

Hook: TypeAlias = tuple[str, str]  # the names of its owner and of its function

SKIPS_MAX = 15  # steps in a row that add hooks and make no search


class LayerHooks:
    """Lists the forward and backward hooks that the script has put on its layers and weights.

    torch numbers all hooks, so most steps compare one number. FSDP adds the same number of hooks to activations in
    each step. If a search has shown that, the next steps with that number need none.
    """

    def __init__(self) -> None:
        self._owners: Mapping[str, Module | Tensor] = {}
        self._tables: list[tuple[str, dict[int, Any]]] = []  # that have had a hook of the script
        self._searched = -1  # the number of the next hook, at the last search
        self._usual, self._skips = 0, 0  # hooks of a step in which the script has added none; steps without a search
        self._numbers: list[int] = []  # of the script's hooks, at the last `read`
        self._first: Counter[Hook] | None = None
        self.added: list[str] = []  # the owners of hooks that steps have added

    def follow(self, owners: Mapping[str, Module | Tensor]) -> None:
        self._owners, self._searched = weakref.WeakValueDictionary(owners), -1

    def read(self) -> list[Hook]:
        """Return the present ones, and note those that the first call has not found."""
        count, before = RemovableHandle.next_id - self._searched, self._numbers
        if self._searched >= 0 and count == self._usual and self._skips < SKIPS_MAX:
            self._searched, self._skips = RemovableHandle.next_id, self._skips + 1
        elif count:
            self._skips = 0
        present = list(self._present())
        found, self._numbers = [it[0] for it in present], [it[2] for it in present]
        self._usual = count if self._numbers == before else 0
        self._first = Counter(found) if self._first is None else self._first
        self.added = [owner for owner, _ in Counter(found) - self._first] if found else []
        return found

    def put(self, saved: list[Hook], *, may_remove: bool) -> list[str]:
        """Remove the hooks that the training had removed. Return the owners that still have other ones."""
        wanted = Counter(saved)
        for hook, table, number in list(self._present()):
            if may_remove and hook not in wanted:
                del table[number]
        found = Counter(hook for hook, *_ in self._present())
        return sorted({owner for owner, _ in (wanted - found) + (found - wanted)})

    def _present(self) -> Iterator[tuple[Hook, dict[int, Any], int]]:
        if self._searched != RemovableHandle.next_id:
            self._searched = RemovableHandle.next_id
            self._tables = [
                (spelled(name).strip("`"), table)
                for name, it in self._owners.items()
                for kind in (HOOKS_OF_LAYER if isinstance(it, Module) else HOOKS_OF_WEIGHT)
                if (table := getattr(it, kind, None)) and any(map(_name_of, table.values()))
            ]
        for owner, table in self._tables:
            yield from (((owner, name), table, number) for number, it in table.items() if (name := _name_of(it)))


def _name_of(hook: Any) -> str:
    """Empty: it is one of a framework."""
    module = getattr(function := getattr(hook, "func", hook), "__module__", None)
    is_foreign = policy.is_foreign(module) or module == "torch.nn.modules.lazy"
    return "" if is_foreign else getattr(function, "__qualname__", type(function).__name__)
