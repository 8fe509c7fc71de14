"""Notice what a script changes between an update and the end of the loop's body."""

from __future__ import annotations

from rdzv.integrations.loops.declared import Declared
from rdzv.rescue.shards.parts import locals_of
from rdzv.state import tensors
from rdzv.state.changes import Probe


class Tail:
    """Compares the large state with that of the moment at which it was made."""

    def __init__(self, declared: Declared, *, watches_weights: bool = False) -> None:
        # Beside shards, no large state may change. FSDP2 also frees the whole weights that a module shows at times.
        found = {} if declared.is_sharded else declared.untrained()
        others = {name: plain for name, it in found.items() if (plain := list(filter(tensors.is_plain, it)))}
        trained = list(filter(tensors.is_plain, locals_of(declared.trained()))) if others or watches_weights else []
        self._others, self._trained = {name: Probe(it, it) for name, it in others.items()}, Probe(trained, trained)

    def new_averages(self) -> list[str]:
        """Return the names of the untrained state that has changed. Empty if the weights have changed too, because
        they may have been swapped for an evaluation."""
        names = [name for name, it in self._others.items() if not it.holds()]
        return names if names and self._trained.holds() else []

    def has_same_average(self) -> bool:
        return all(it.holds() for it in self._others.values())

    def is_unchanged(self) -> bool:
        return self.has_same_average() and self._trained.holds()
