"""List the script's hooks on its layers. They are code, so a rescue is used only if the next round has the same."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

from torch.nn import Module
from torch.utils.hooks import RemovableHandle

from rdzv.rescue import launcher
from rdzv.state.objects import reach
from rdzv.state.objects.graph import spelled

_KINDS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")


class LayerHooks:
    """torch numbers all hooks, so most steps compare one number."""

    def __init__(self) -> None:
        self._layers: Mapping[str, Module] = {}
        self._tables: list[tuple[str, Mapping[int, Any]]] = []  # that have had a hook of the script
        self._searched = -1  # the number of the next hook, at the last search
        self._first: list[str] | None = None
        self._has_warned = False

    def follow(self, layers: Mapping[str, Module]) -> None:
        self._layers, self._searched = weakref.WeakValueDictionary(layers), -1

    def read(self) -> list[str]:
        """Return the names of the layers that have one."""
        if self._searched != RemovableHandle.next_id:
            self._searched = RemovableHandle.next_id
            tables = ((name, vars(it).get(kind)) for name, it in self._layers.items() for kind in _KINDS)
            self._tables = [(spelled(name), it) for name, it in tables if it and any(map(_is_own, it.values()))]
        return [name for name, it in self._tables if any(map(_is_own, it.values()))]

    def compare_with_first(self) -> list[str]:
        """The same for a step. Print a line if they are not those of the first one."""
        found = self.read()
        self._first = found if self._first is None else self._first
        if not self._has_warned and (other := set(found).symmetric_difference(self._first)):
            self._has_warned = True
            launcher.log_on_rank_0(
                f"the training has added or removed a hook of {min(other)}. Unless a restart does that again, a "
                "failure goes back to the last checkpoint. Add it before the training, and let a variable turn it on"
            )
        return found


def _is_own(hook: Any) -> bool:
    return not reach.is_foreign(getattr(getattr(hook, "func", hook), "__module__", None))
