"""Whether a step of the training counts, is repeated, or has torn the state. This module needs no torch."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto


class Outcome(Enum):
    """What becomes of a step that an exception has ended."""

    REPEATED = auto()  # no optimizer has begun, so the step is undone
    COUNTS = auto()  # all its optimizers have ended
    TORN = auto()  # the state must come from another worker, or from a checkpoint


class Commit:
    """Follows the optimizers of a state, by name, through its steps."""

    def __init__(self) -> None:
        self.is_whole = True  # False: a change was interrupted
        self.is_cut = False  # the last step counts, but has not reached the end of its block
        self._optimizers: frozenset[str] = frozenset()
        self._begun = 0
        self._is_skipped = False
        self._ended: list[str] = []  # in the present step
        self._known: set[tuple[str, ...]] = set()  # the optimizers of finished steps, in their order

    @property
    def has_changed(self) -> bool:
        """Return whether an optimizer has begun in the present step, or was skipped."""
        return self._begun > 0 or self._is_skipped

    def begin_step(self, optimizers: Iterable[str]) -> None:
        self._optimizers, self._begun, self._ended = frozenset(optimizers), 0, []
        self._is_skipped = False

    def skip_change(self) -> None:
        """Record that a GradScaler has skipped the optimizers. The rest of the block changes the state as usual."""
        self._is_skipped = True

    def begin_change(self) -> None:
        """Record that an optimizer is about to change parameters."""
        self._begun += 1

    def end_change(self, optimizer: str) -> None:
        if optimizer in self._optimizers:
            self._ended.append(optimizer)

    def finish_step(self) -> None:
        """Record that the step has reached the end of its block."""
        self._known.add(tuple(self._ended))
        self._optimizers, self.is_cut = frozenset(), False

    def break_step(self) -> Outcome:
        """Decide on a step that has not reached the end of its block."""
        outcome = self._outcome()
        self._optimizers = frozenset()
        if outcome is Outcome.COUNTS:
            self.is_cut = True
        elif outcome is Outcome.TORN:
            self.is_whole = False
        return outcome

    def _outcome(self) -> Outcome:
        if not self._begun:
            return Outcome.COUNTS if self._is_skipped else Outcome.REPEATED
        ended = tuple(self._ended)
        if self._begun != len(ended) or any(len(it) > len(ended) and it[: len(ended)] == ended for it in self._known):
            return Outcome.TORN
        if self._optimizers <= set(ended):
            return Outcome.COUNTS
        # An optimizer that has never made a step may have been next.
        are_all_known = self._optimizers <= {name for it in self._known for name in it}
        return Outcome.COUNTS if are_all_known and ended in self._known else Outcome.TORN
