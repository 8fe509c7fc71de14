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
        others = [] if declared.is_sharded else list(filter(tensors.is_plain, declared.untrained()))
        trained = list(filter(tensors.is_plain, locals_of(declared.trained()))) if others or watches_weights else []
        self._others, self._trained = Probe(others, others), Probe(trained, trained)

    def has_new_average(self) -> bool:
        """Return whether only untrained state has changed. Weights may have been swapped for an evaluation."""
        return not self._others.holds() and self._trained.holds()

    def has_same_average(self) -> bool:
        return self._others.holds()

    def is_unchanged(self) -> bool:
        return self._others.holds() and self._trained.holds()
