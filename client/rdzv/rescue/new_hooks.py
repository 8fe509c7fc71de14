"""Name a forward hook that a step has added for good. It is code, which no rescue can carry."""

from __future__ import annotations

import weakref
from collections.abc import Mapping

from torch.nn import Module
from torch.utils.hooks import RemovableHandle

from rdzv.rescue import launcher
from rdzv.state.objects import reach
from rdzv.state.objects.graph import spelled


class NewHooks:
    """Watches these layers from now on. torch numbers all hooks, so most steps compare one number."""

    def __init__(self, layers: Mapping[str, Module]) -> None:
        self._layers = weakref.WeakValueDictionary(layers)
        self._first = self._last = RemovableHandle.next_id

    def look(self) -> None:
        """Call this at each update. A hook counts if it was there at the last one too."""
        added = range(self._first, self._last)
        self._first, self._last = self._last, RemovableHandle.next_id
        for name, layer in self._layers.items() if added else ():
            for kind in ("_forward_hooks", "_forward_pre_hooks"):
                for number, hook in vars(layer).get(kind, {}).items():
                    if number in added and not reach.is_foreign(
                        getattr(getattr(hook, "func", hook), "__module__", None)
                    ):
                        self._layers = weakref.WeakValueDictionary()
                        launcher.log_on_rank_0(
                            f"a step has added a hook to {spelled(name)}, which a restart does not add again. If the "
                            "training depends on it, add it before the training"
                        )
                        return
