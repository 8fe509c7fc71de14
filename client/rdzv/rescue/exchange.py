"""Give each rank the small state of all ranks, just before the optimizer's update.

So a worker that has made an update has all that a lost node knew of this step. The exchange is also the proof that the
gradients are complete: it follows their all-reduce on the same communicator, and its result is checked.
"""

from __future__ import annotations

import ctypes
import itertools
import pickle
import struct
import zlib
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from rdzv.inprocess import torch_private
from rdzv.publishing import wait_for_gpu
from rdzv.rescue import watchdog
from rdzv.rescue.folder import Refused
from rdzv.rescue.tensors import to_bytes

_HEADER = struct.Struct("<QII?")  # number of the exchange, length, checksum, whether the bytes are a problem's text
_ABORTED = "NCCL communicator was aborted, so the results of this step are incomplete"
BYTES_MAX = 4 << 20  # of one rank
ROOM = 1024  # bytes more than the last exchange needed

_numbers = itertools.count(1)  # of this process, because an aborted collective leaves the bytes of an earlier one


def size() -> int:
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1


def rank() -> int:
    return dist.get_rank() if size() > 1 else 0


class Table:
    """What all ranks have sent in one exchange. It is decoded only for a rescue."""

    def __init__(self, data: memoryview, width: int) -> None:
        self._data, self._starts = data, range(0, len(data), width)
        self.rank = rank()  # of this process; a script may destroy its group before the rescue
        self.headers = [_HEADER.unpack_from(data, start) for start in self._starts]

    def row(self, of_rank: int) -> Any:
        """Return the value of a rank. Raises Refused."""
        start, (_, length, checksum, _) = self._starts[of_rank] + _HEADER.size, self.headers[of_rank]
        if zlib.crc32(data := self._data[start : start + length]) != checksum:
            raise Refused(f"the state of rank {of_rank} has not arrived whole")
        return pickle.loads(data)

    def rows(self) -> list[Any]:
        return [self.row(it) for it in range(len(self.headers))]


class Exchange:
    """All ranks make the same calls on one such object, from the training thread."""

    def __init__(self) -> None:
        self._width, self._size = ROOM, 1
        self._confirmed = 0  # collectives of all groups

    def __call__(self, read: Callable[[], Any]) -> Table:
        """Return the values that `read` returns on all ranks.

        Raises Refused on all ranks if it has raised on any, so that all of them stop exchanging at the same step.
        """
        wait_for_gpu()
        self.confirm()
        try:
            data, is_problem = to_bytes(read()), False
        except Exception as error:  # noqa: BLE001  the state has objects of the script
            why = str(error) if isinstance(error, Refused) else f"a part of its state cannot be copied ({error!r})"
            data, is_problem = to_bytes(why), True
        if len(data) > BYTES_MAX:
            data, is_problem = to_bytes(f"buffers and callbacks have {len(data) >> 20} MB of state on each rank"), True
        table = self._gather(data, is_problem)
        needed = _HEADER.size + max(it[1] for it in table.headers)
        if needed > self._width:
            self._width = needed + ROOM
            table = self._gather(data, is_problem)
        for of_rank, header in enumerate(table.headers):
            if header[3]:
                raise Refused(table.row(of_rank))
        return table

    def values(self, mine: Any) -> list[Any]:
        return self(lambda: mine).rows()

    def confirm(self) -> None:
        """Return when all collectives so far are complete. It waits for the GPU only if there are new ones.

        An aborted collective of NCCL ends without an error, and leaves anything in its output. Raises DistBackendError
        then, or Refused if the abort may have removed the group.
        """
        if not torch.cuda.is_initialized():
            return
        if (begun := _collectives()) != self._confirmed:
            wait_for_gpu()
            if watchdog.failure() or any(map(torch_private.is_aborted, torch_private.all_groups())):
                raise dist.DistBackendError(watchdog.failure() or _ABORTED)
        if size() < self._size:
            raise Refused("its process group has ended")
        self._confirmed, self._size = begun, size()

    def _gather(self, data: bytes, is_problem: bool) -> Table:
        number = next(_numbers) if size() > 1 else 0
        header = _HEADER.pack(number, len(data), zlib.crc32(data), is_problem)
        mine = bytearray((header + data)[: self._width].ljust(self._width, b"\0"))
        if size() == 1:
            return Table(memoryview(mine), self._width)
        if torch.cuda.is_initialized() and dist.get_backend() != "gloo":
            sent = torch.frombuffer(mine, dtype=torch.uint8).to("cuda")
            received = sent.new_empty(size() * self._width)
            dist.all_gather(list(received.split(self._width)), sent)
        else:  # gloo's all_gather goes round a ring, and takes twice as long
            sent = torch.frombuffer(mine * size(), dtype=torch.uint8)
            dist.all_to_all_single(received := torch.empty_like(sent), sent)
        self.confirm()
        received = received.cpu()
        table = Table(memoryview(ctypes.string_at(received.data_ptr(), received.nbytes)), self._width)
        if any(it[0] != number for it in table.headers):
            raise dist.DistBackendError(_ABORTED)
        return table


def _collectives() -> int:
    return sum(map(torch_private.nccl_collectives, torch_private.all_groups()))
