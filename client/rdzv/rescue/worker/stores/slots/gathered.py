"""Write many small tensors of the host into a slot with few system calls.

torch takes about 2 µs for each tensor, and needs a view of its target. The kernel takes a sixth of that, but is slower
for each byte.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from rdzv.compat import native
from rdzv.rescue.storage.core.label import HEAD
from rdzv.rescue.worker.stores.slots import chunks
from rdzv.rescue.worker.stores.slots.image import ALIGN

TENSORS = 512  # of one call, which takes 1024 buffers. Each tensor may need a second one for its padding
MEAN_BYTES_MAX = 16 << 10  # from which torch is faster
_PADDINGS = [memoryview(bytes(size)) for size in range(ALIGN)]


class Write(NamedTuple):
    """Neighbours in a slot. Its maker keeps their tensors alive."""

    buffers: list[memoryview]
    offset: int
    size: int

    def into(self, fd: int) -> bool:
        """Return whether all bytes were written. Raises OSError."""
        return os.pwritev(fd, self.buffers, self.offset) == self.size


def writes_of(sources: Sequence[Tensor], end: int) -> list[Write]:
    """Return writes to the places of `image.table_of`, which end at `end`. Empty: torch must copy these tensors."""
    if len(sources) < TENSORS or end > MEAN_BYTES_MAX * len(sources):
        return []
    if not all(source.is_cpu and source.is_contiguous() for source in sources):
        return []
    if any(map(Tensor.is_conj, sources)) or any(map(Tensor.is_neg, sources)):
        return []
    writes = []
    offset = HEAD
    for first in range(0, len(sources), TENSORS):
        group = sources[first : first + TENSORS]
        buffers = []
        for memory in native.memories_at(list(map(Tensor.data_ptr, group)), (source.nbytes for source in group)):
            buffers.append(memory)
            if padding := -len(memory) % ALIGN:
                buffers.append(_PADDINGS[padding])
        size = sum(map(len, buffers))
        if size > chunks.BYTES_MAX:  # a copy can give way only between two writes
            return []
        writes.append(Write(buffers, offset, size))
        offset += size
    return writes
