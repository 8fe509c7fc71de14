"""Keep the snapshots of a script's later trainings while a restart runs through the earlier ones."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.storage.core import copying
from rdzv.rescue.storage.core.label import from_fields, to_fields
from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.stores.slots import writes
from rdzv.state import meanwhile
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange


class Later(NamedTuple):
    """The trainings that this process has not reached. It is the same on all ranks."""

    keys: tuple[str, ...] = ()  # see `key_of`
    has_begun: bool = False  # the present training had ended, and this job has begun one of them


def vacate(slots: Sequence[Slot], later: Later, ranks: Exchange, *, is_local: bool, is_away: bool) -> list[Slot]:
    """Return the slots that a training may overwrite. All ranks call this before its first copy.

    Rule "Later trainings stay": A training that only repeats its end copies nothing. Any other one first writes the
    newest snapshots of later trainings to storage. If that fails, it leaves their slots alone.
    Why: A restart runs the script from its first line, and all its trainings have the same slots.
    Checked in tests/rescue/sim/test_catalogue.py.
    """
    if not later.keys:
        return list(slots)
    held = [(slot, shard) for slot in slots if (shard := slot.label()) and key_of(shard.training) in later.keys]

    def choose(rows: list[Any]) -> list[Any]:
        return copying.to_vacate([list(map(from_fields, row)) for row in rows], is_local=is_local)

    needed, written = ranks.judged([to_fields(shard) for _, shard in held], choose)
    has_failed = is_away
    with meanwhile.voting(ranks.any):
        try:
            for slot, shard in () if is_away else (held[index] for index in written):
                writes.require_finite(slot, shard)
                writes.store(Files(shard.training, is_local=is_local), slot, shard)
        except (OSError, Refused):
            log_swallowed()
            has_failed = True
    if not ranks.any(has_failed):
        return list(slots)
    kept = [slot for index, (slot, _) in enumerate(held) if index in needed]
    return [slot for slot in slots if slot not in kept]
