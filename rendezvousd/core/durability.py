"""Markers that say in the type of a field whether its value outlives the daemon, and how.

`InRecord[int]` is an `int` to the type checker. tests/daemon/unit/core/persistence/test_durability.py compares the
markers with what the record and the history really store.
"""

from __future__ import annotations

import enum
from typing import Annotated, TypeAlias, TypeVar

T = TypeVar("T")


class Durability(enum.Enum):
    """Where the next daemon gets the value of a field from."""

    RECORD = enum.auto()
    HISTORY = enum.auto()
    NODES = enum.auto()
    DERIVED = enum.auto()
    TRANSIENT = enum.auto()


# The job's record has it. Of an instant it has only whether it is set, and the next daemon starts that timer again.
InRecord: TypeAlias = Annotated[T, Durability.RECORD]
# It is stored with the job's history; see persistence/findings.py.
InHistory: TypeAlias = Annotated[T, Durability.HISTORY]
# Nodes report it again, or keep it for the daemon.
OnNodes: TypeAlias = Annotated[T, Durability.NODES]
# The next daemon computes it from other values.
Derived: TypeAlias = Annotated[T, Durability.DERIVED]
# It is lost with the daemon.
Transient: TypeAlias = Annotated[T, Durability.TRANSIENT]
