"""Choose the format of a rescue point by the script's state, and offer saved points to the next round."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from rdzv.declared import State
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import job, launcher_link

if TYPE_CHECKING:
    from rdzv.rescue.worker.drivers.script_checkpoint.driver import ScriptCheckpoint
    from rdzv.rescue.worker.drivers.script_checkpoint.formats import Format
    from rdzv.rescue.worker.drivers.script_checkpoint.sharded import ShardedFormat
    from rdzv.state.snapshot import Source

T = TypeVar("T")


@functools.cache
def name_both_calls() -> None:
    launcher_link.log_on_rank_0(
        "rdzv.rescue_point() does nothing inside rdzv.batches(), which rescues this loop. Remove it"
    )


def checkpoint_of(state: Any, values: dict[str, Any]) -> ScriptCheckpoint:
    from rdzv.rescue.worker.drivers.script_checkpoint.sharded import ShardedCheckpoint
    from rdzv.rescue.worker.drivers.script_checkpoint.whole import WholeCheckpoint

    kind = _sharded_kind(state) if values.keys() <= {"step"} else None
    return WholeCheckpoint(_format_of(state, values)) if kind is None else ShardedCheckpoint(kind(state))


def init_process_group(stock: Callable[..., T], *args: Any, **named: Any) -> T:
    """Stands for torch's function; see rdzv.bare.hooks. It offers the state of a rescue point to the script."""
    result = stock(*args, **named)
    if launcher_link.is_probe():
        return result
    if (stem := job.present().outbox) is not None and launcher_link.is_open():
        from rdzv.rescue.worker.drivers.script_checkpoint import outbox

        outbox.begin_round(Folder(stem))
    if (stem := job.present().points) is not None and launcher_link.is_open():
        from rdzv.rescue.frameworks import dcp
        from rdzv.rescue.frameworks.accelerate import shards
        from rdzv.rescue.worker.drivers.script_checkpoint import offer

        offer.make(Folder(stem), {it.NAME: it.serve for it in (dcp, shards)})
    return result


def _sharded_kind(state: Any) -> Callable[[Any], ShardedFormat] | None:
    if isinstance(state, Mapping):
        from rdzv.rescue.frameworks.dcp import OfDcp

        return OfDcp
    if _is_accelerator(state):
        from rdzv.rescue.frameworks.accelerate import shards

        return shards.OfShardedAccelerator if shards.is_sharded(state) else None
    return None


def _is_accelerator(state: object) -> bool:
    return isinstance(state, getattr(sys.modules.get("accelerate"), "Accelerator", ()))


def _format_of(state: Any, values: dict[str, Any]) -> Format:
    """Raises TypeError."""
    from rdzv.rescue.frameworks.accelerate.rescue import OfAccelerator
    from rdzv.rescue.worker.drivers.script_checkpoint.formats import Format, OfState

    if state is None and values:
        return Format(state, values)
    if values.keys() <= {"step"}:
        if _is_accelerator(state):
            return OfAccelerator(state, values)
        if isinstance(state, State):
            return OfState(state, values, _source_of(state))
    raise TypeError(
        "rdzv.rescue_point() needs values by name, or else an rdzv.State, an Accelerator or the dictionary of "
        "dcp.save() after its path"
    )


def _source_of(state: State) -> Source:
    from rdzv.inprocess.tracked_state import attach

    return attach(state).source
