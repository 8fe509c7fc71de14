"""The record of a saved step, as a rescue or a snapshot has it. No other module knows its keys.

A file has the record as a dictionary of plain values and tensors, so that `torch.load(weights_only=True)` reads it.
A new field needs a default for older files. A new meaning of an old one needs a new `VERSION`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, TypeAlias

from torch import Tensor

from rdzv.rescue.observer import unpacked
from rdzv.rescue.worker.tensor_keys import Key
from rdzv.state import values
from rdzv.state.errors import Refused

# 1 and 2 are those of rdzv.rescue.worker.formats. 3 has no chunks of dictionaries, 4 no aliases, and 5 no attachments.
VERSION = 6

Stored: TypeAlias = dict[str, Any]
# The keys that are not the names of their fields.
_STEP_KEYS = {"version": "rdzv.rescue", "shared": "more", "refreshes": "settled"}
_ROW_KEYS = {"position": "framework", "left_out": "left out"}
_OF_EACH_RANK = ("drawn", "data", "loaders")  # no rank takes these from another one, so None is stored too


@dataclass(frozen=True, kw_only=True)
class RankRow:
    """What a saved step has of one rank."""

    state: bytes | None = None  # a result of `TrainingState.small`, without its `buffers`
    buffers: bytes | None = None
    setup: bytes | None = None  # a result of `Setup.stored`
    position: Any = None  # the result of `Adapter.position`, whose adapter has a record for it. A loop packs it
    began: bytes | None = None  # of a loop: the part of that which all steps of a pass have in common
    drawn: bytes | None = None  # the result of `ProcessStates.position`
    data: bytes | None = None  # of a trainer: the result of `TrainerData.at_update`
    loaders: bytes | None = None  # of a trainer: the result of `Reloading.read`
    left_out: Mapping[str, Any] | None = None  # the values that it lacks, by name
    has_attachments: bool | None = None
    attachments: bytes | None = None  # for the shard of a replica, or the file of a survivor

    @staticmethod
    def of(stored: Mapping[str, Any]) -> RankRow:
        return RankRow(**_fields_in(stored, RankRow, _ROW_KEYS))

    def stored(self) -> Stored:
        found = {name: it for name, it in vars(self).items() if it is not None or name in _OF_EACH_RANK}
        return {_ROW_KEYS.get(name, name): it for name, it in found.items()}

    def with_small(self, small: Mapping[str, Any]) -> RankRow:
        """Add a result of `TrainingState.small`. This waits for the GPU."""
        state = values.encode({**small, "buffers": [], "setup": None})
        setup = values.encode(small["setup"]) if "setup" in small else None
        return replace(self, state=state, buffers=values.encode(small["buffers"]), setup=setup)

    def small(self) -> dict[str, Any]:
        assert self.state is not None
        assert self.buffers is not None
        return {**unpacked(self.state), "buffers": unpacked(self.buffers)}

    def attached(self) -> dict[str, bytes]:
        """Raises Refused if the rank had attachments, and has not sent them."""
        if self.has_attachments and self.attachments is None:
            raise Refused("a shard lacks the attachments of its replica")
        return {} if self.attachments is None else unpacked(self.attachments)

    def packed_bytes(self) -> int:
        return sum(len(it) for it in vars(self).values() if type(it) is bytes)

    def sent(self, *, with_packed: bool, with_buffers: bool) -> Stored:
        """Return the part that other ranks get. `filled` gives them the rest from their own row."""
        found = (self if with_buffers else replace(self, buffers=None)).stored()
        return {key: it for key, it in found.items() if with_packed or type(it) is not bytes}

    def filled(self, sent: Mapping[str, Any]) -> Stored:
        return self.stored() | dict(sent)


@dataclass(frozen=True, kw_only=True)
class SavedStep:
    """The state of a training after one step."""

    version: int = VERSION
    step: int
    is_final: bool = False  # the training has ended with this step
    job: str = ""  # the owner of the training; see rdzv.rescue.worker.resuming
    place: str = ""  # see `resuming.Request`
    writer: str | None = None  # the uid of the job that has saved it
    round: str = ""  # the uid of that job's round
    # The `RankRow.stored` of all ranks in a list. A shard has those of its ranks, by number.
    ranks: Sequence[Stored] | Mapping[int, Stored] = ()
    updated: bytes | None = None  # the captures of the optimizers, unless each row has them
    read_updated: Callable[[], bytes] | None = None  # returns `updated`. No file has it: see `completed`
    shared: Any = None  # what the adapter knows for all ranks
    refreshes: int = 0  # how often the trainer's hooks had run since the update
    tensors: Mapping[Key, Tensor] | None = None  # in a file: the large ones. A snapshot has them in its shards
    tensor_names: bytes | None = None  # in a file: the attachment NAMES
    copiers: bytes | None = None  # of a snapshot: the rank whose shard has each tensor that all ranks share
    placing: str | None = None  # of a snapshot: see `sharing.placing_of`
    unsaved_steps: int = 0  # the most that the job has planned to make after it without saving them
    whole: Mapping[str, Any] = field(default_factory=dict)  # as it was read, for rdzv.rescue.worker.formats

    @staticmethod
    def of(stored: Mapping[str, Any]) -> SavedStep:
        """Raises ValueError if a later release has written it."""
        found = SavedStep(**_fields_in(stored, SavedStep, _STEP_KEYS) | {"whole": stored})
        if found.version > VERSION:
            raise ValueError(f"it has version {found.version} of the format, and this rendezvousd reads {VERSION}")
        return found

    def stored(self) -> Stored:
        return {_STEP_KEYS.get(name, name): it for name, it in vars(self).items() if it is not None and name != "whole"}

    @property
    def size(self) -> int:
        """The number of ranks that have saved it."""
        return len(self.ranks)

    @property
    def has_attachments(self) -> bool:
        return self.version >= 6

    @property
    def has_old_format(self) -> bool:
        """Whether only rdzv.rescue.worker.formats can restore it."""
        return "modules" in self.whole


def with_point(stored: Stored, step: int, point: Mapping[str, Any]) -> Stored:
    """Return the record of a snapshot of `rdzv.rescue_point()`, with the counters of the script's loop."""
    return {"ranks": {}} | stored | {"step": step, "point": point}


def point_in(stored: Mapping[str, Any]) -> dict[str, Any]:
    return dict(stored["point"])


def rows_in(stored: Mapping[str, Any]) -> dict[int, Stored]:
    """Return the rows of a shard by their rank."""
    return dict(stored["ranks"])


def with_all_rows(stored: Stored, size: int) -> Stored:
    """Return the record of a shard as that of a whole step. The rows of other shards are empty."""
    rows: list[Stored] = [{}] * size
    for rank, row in stored["ranks"].items():
        rows[rank] = row
    return stored | {"ranks": rows}


def of_rows(rows: Mapping[int, Stored]) -> Stored:
    """Return a record that has only rows, for `with_more_rows`."""
    return {"ranks": dict(rows)}


def with_more_rows(stored: Stored, more: Stored) -> Stored:
    """Return the record of a shard with the rows of other replicas. What they have not sent is as in its own row."""
    (own,) = stored["ranks"].values()
    return stored | {"ranks": stored["ranks"] | {rank: own | row for rank, row in more["ranks"].items()}}


def completed(stored: Stored) -> Stored:
    """Return a record that can be written. This may wait for the GPU, as for the numbers of a gradient scaler."""
    rest = dict(stored)
    read_updated = rest.pop("read_updated", None)
    return rest if read_updated is None else rest | {"updated": read_updated()}


def with_changed_rows(stored: Stored, change: Callable[[Stored], Stored]) -> Stored:
    """Return the record of a shard with other rows."""
    if type(rows := stored.get("ranks")) is not dict:
        return stored
    return stored | {"ranks": {at: change(it) if type(it) is dict else it for at, it in rows.items()}}


def _fields_in(stored: Mapping[str, Any], kind: Any, keys: Mapping[str, str]) -> dict[str, Any]:
    return {it.name: stored[key] for it in fields(kind) if (key := keys.get(it.name, it.name)) in stored}
