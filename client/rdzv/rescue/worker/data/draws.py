"""Let a stream draw the same random numbers when the next round reads it again up to its position.

A shuffle buffer that draws other numbers holds other samples, so some would be lost. The next round restores the
default generators of the epoch's beginning. That is enough unless the training draws from the same generator between
two batches. Only then is the generator's state before a batch appended to an attachment.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Container

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.files.attachments import Attachment
from rdzv.state import generators
from rdzv.state.generators import States

BYTES_MAX = 64 << 20  # of one epoch. Beyond it, the mark of the replayed batch shows the loss


class Draws:
    """Records the random state before each batch of an IterableDataset that the worker reads by itself."""

    def __init__(self, folder: Folder, name: str = "") -> None:
        self._folder, self._name = folder, name
        self._file: Attachment | None = None
        self._recorded: dict[int, States] = {}  # by batch, while they are read again
        self._left: States = {}  # by the last batch that has drawn from each generator
        self._before: States = {}
        self._rests = False
        self._epoch = self._batches = self._bytes = 0
        self._kept: list[str] | None = None  # the lines that the file begins with; None: it has them

    def begin_epoch(self, epoch: int, *, is_replayed: bool) -> None:
        self._file = Attachment(self._folder, self._name, epoch)
        self._epoch, self._batches, self._bytes, self._left = epoch, 0, 0, generators.read()
        self._kept = []
        self._recorded = {}
        if is_replayed and self._file.is_own:
            self._recorded = self._read(self._file)
        else:
            self._file.clear()

    def begin_again(self) -> None:
        """Replay the present epoch from its first batch."""
        self.begin_epoch(self._epoch, is_replayed=True)
        self.record_next()

    def before_batch(self, *, is_replayed: bool, spared: Container[str] = ()) -> None:
        """`spared`: the generators that another thread is using."""
        if is_replayed:
            recorded = self._recorded.get(self._batches, {})
            generators.put({name: state for name, state in recorded.items() if name not in spared})
        self._before = {} if self._rests else generators.read()

    def begin_at(self, batches: int) -> None:
        """Count batches that were taken before this record began."""
        self._batches = batches

    def rest_if_idle(self) -> None:
        """Stop reading the generators, if the stream has never drawn from them."""
        self._rests = not self._left

    def go_on(self) -> None:
        """Set the generators as the last batches have left them, to read more batches again."""
        generators.put(self._left)

    def record_next(self) -> None:
        """Record the generators of the present batch in any case: the next round may skip earlier draws."""
        self._left = {}

    def after_batch(self, *, is_replayed: bool) -> None:
        if self._rests:
            return
        drawn = {name: it for name, it in generators.read().items() if self._before.get(name, it) != it}
        names = [it for it in drawn if self._left.get(it) != self._before[it]]
        moved = {it: base64.b64encode(self._before[it]).decode() for it in names}
        line = json.dumps([self._epoch, self._batches, moved]) + "\n" if moved else ""
        self._left, self._batches = self._left | drawn, self._batches + 1
        if is_replayed and self._kept is not None:
            self._kept.append(line)
        elif self._file is not None and self._bytes < BYTES_MAX and (line or self._recorded):
            is_new = self._kept is not None
            text = "".join(self._kept or ()) + line
            self._kept, self._recorded, self._bytes = None, {}, self._bytes + len(text)
            write = self._file.write_bytes if is_new else self._file.append
            write(text.encode())

    def _read(self, file: Attachment) -> dict[int, States]:
        found = {}
        with suppress(ValueError):  # a kill may have cut the last line of an earlier release short
            for epoch, batch, states in map(json.loads, file.read_bytes().splitlines()):
                if epoch == self._epoch:
                    found[batch] = {name: base64.b64decode(it) for name, it in states.items()}
        return found
