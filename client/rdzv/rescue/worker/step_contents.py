"""Put the rows of the ranks, their attachments and the large tensors together, as a store needs them."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from torch import Tensor

from rdzv.api import worker
from rdzv.rescue.storage.core.manifest import NAMES
from rdzv.rescue.worker import job
from rdzv.rescue.worker.files import reading
from rdzv.rescue.worker.files.attachments import Attachments
from rdzv.rescue.worker.files.writer import Contents
from rdzv.rescue.worker.saved_step import RankRow, SavedStep, Stored, completed
from rdzv.rescue.worker.tensor_keys import OTHER, Key
from rdzv.state import exchange, values

SENT_BYTES = 3 << 20  # of a rank's small state in each step. A larger one stays in the slots of its rank
SENT_ATTACHMENTS_BYTES = 256 << 10  # the same for the attachments that change, if the rank has slots


@dataclass(kw_only=True)
class StepContents:
    """What all saved steps of one training and rank have in common."""

    size: int = 1  # of the job. A script may destroy its group before the rescue
    owner: str = ""  # see `SavedStep` for these four
    place: str = ""
    copiers: bytes | None = None
    placing: str = ""
    attachments: Attachments = field(default_factory=Attachments)
    is_apart: bool = False  # this rank keeps its row in its own slots, and the others do not get it
    writer: str = field(default_factory=lambda: job.present().uid)

    def sent_row(self, row: RankRow, *, is_copied: bool, with_buffers: bool, position_bytes: int = 0) -> Stored:
        """Return what the other ranks get of this rank's row. `position_bytes`: if the position is not packed."""
        if self.size > 1 and is_copied and self.attachments.changing_bytes() > SENT_ATTACHMENTS_BYTES:
            self.is_apart = True
        row = self._with_attachments(row, are_packed=self.size > 1 and not self.is_apart)
        self._note_size(row, position_bytes)
        row = replace(row, position=None if self.is_apart else row.position)
        return row.sent(with_packed=self.size > 1 and not self.is_apart, with_buffers=with_buffers)

    def of_shard(self, step: SavedStep, rows: Mapping[int, Stored]) -> Stored:
        """Return the record of a shard with the rows of these ranks. Its copier calls `completed`."""
        return replace(self._signed(step), ranks=dict(rows), copiers=self.copiers, placing=self.placing).stored()

    def of_file(
        self, step: SavedStep, row_of: Callable[[int], Stored], large: Mapping[Key, Tensor], spare_bytes: int
    ) -> Contents:
        """Return all that a survivor writes. The disk must keep `spare_bytes` free."""
        rows = list(map(row_of, range(self.size)))
        if self.size == 1:
            rows = [self._with_attachments(RankRow.of(rows[0]), are_packed=True).stored()]
        names = self.attachments.descriptions.get(NAMES)
        saved = replace(
            self._signed(step),
            ranks=rows,
            tensors={key: tensor.detach() for key, tensor in large.items()},
            tensor_names=None if names is None else names.since(0),
        )
        finite = [tensor for (_, kind), tensor in large.items() if kind != OTHER]
        return Contents({"": completed(saved.stored())}, finite=finite, check=reading.check_file, spare=spare_bytes)

    def _signed(self, step: SavedStep) -> SavedStep:
        return replace(step, job=self.owner, place=self.place, writer=self.writer, round=os.environ[worker.ROUND_UID])

    def _with_attachments(self, row: RankRow, *, are_packed: bool) -> RankRow:
        if not self.attachments.data:
            return row
        packed = values.encode(self.attachments.contents()) if are_packed else None
        return replace(row, has_attachments=True, attachments=packed)

    def _note_size(self, row: RankRow, position_bytes: int) -> None:
        """A rank whose row is too large for the exchange keeps it in its own slots from now on."""
        size = row.packed_bytes() + position_bytes
        receivers = min(self.size, exchange.SMALL_JOB)
        has_no_room = receivers * (size - len(row.buffers or b"")) > exchange.TABLE_BYTES_MAX // 2
        self.is_apart |= self.size > 1 and (has_no_room or size > SENT_BYTES)
