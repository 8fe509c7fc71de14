"""A thread with its own process group of gloo. Its exchanges never pair with a collective of the script, so ranks that
make different steps cannot block each other through them."""

from __future__ import annotations

import atexit
import itertools
import os
import queue
import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from rdzv.compat import heap, torch_private
from rdzv.state import exchange, nccl
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange, Gather

T = TypeVar("T")

CONNECT_S, CONNECT_RANK_S = 30.0, 0.1
POLL = timedelta(seconds=0.1)
NO_LIMIT = timedelta(days=365)  # the launcher finds hangs

_opened: weakref.WeakKeyDictionary[Any, SideChannel] = weakref.WeakKeyDictionary()  # by the script's process group
_groups = itertools.count()
os.register_at_fork(after_in_child=_opened.clear)


class _Unconfirmed(nccl.Collectives):
    def confirm(self) -> None:
        """The thread checks those before a boundary by itself, and later ones do not matter."""


class _SideGather(Gather):
    def __init__(self, send: Callable[[bytearray], torch.Tensor]) -> None:
        super().__init__(torch.device("cpu"), lambda: None)
        vars(self)["_send"] = send


class SideChannel(Exchange):
    """Runs exchanges between the ranks in a background thread.

    Calls of `submit` run in their order. Its exchanges raise ConnectionError if a rank has gone.
    """

    def __init__(self) -> None:
        super().__init__()
        self.collectives, self._size, self._numbers = _Unconfirmed(), exchange.size(), itertools.count()
        self._group: Any = None
        self._calls: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        self._is_ending = False
        self._thread = threading.Thread(target=self._run, name="rdzv-points", daemon=True)
        self._thread.start()
        atexit.register(self._end)  # a thread that returns from torch while Python exits aborts the process

    def connect(self) -> None:
        if self._size > 1:
            store = dist.PrefixStore(f"rdzv/points/{next(_groups)}", torch_private.default_store())
            self._group = dist.ProcessGroupGloo(store, exchange.rank(), self._size, NO_LIMIT)
            heap.keep_for_ever(self)  # the group's destructor waits for its collectives

    def submit(self, call: Callable[[], T]) -> Future[T]:
        self._calls.put((result := Future[T](), call))
        return result

    def size(self) -> int:
        return self._size

    def greatest(self, numbers: Sequence[int]) -> list[int]:
        found = torch.tensor(list(numbers), dtype=torch.int64, device="cpu")
        if self._group is not None:
            self._wait(self._group.allreduce([found], dist.ReduceOp.MAX), found)
        return list(found.tolist())

    def _next_number(self) -> int:
        return next(self._numbers)

    def _gather(self, *, is_step: bool) -> Gather:
        return self._gathers.setdefault(is_step, _SideGather(self._send))

    def _send(self, row: bytearray) -> torch.Tensor:
        table = (sent := torch.frombuffer(row, dtype=torch.uint8)).new_empty((self._size, len(row)))
        self._wait(self._group.allgather([rows := list(table.unbind())], [sent]), sent, rows)
        return table

    def _wait(self, work: Any, *used: object) -> None:
        self._last = work, used  # a thread of gloo must not free them while Python exits
        while not work.is_completed() and not self._is_ending:
            with suppress(RuntimeError):
                work.wait(POLL)
        try:
            work.wait(POLL)
        except RuntimeError as error:
            raise ConnectionError(reason(error)) from None

    def _run(self) -> None:
        while (job := self._calls.get()) is not None and not self._is_ending:
            try:
                job[0].set_result(job[1]())
            except Exception as error:  # noqa: BLE001  the caller gets it
                job[0].set_exception(error)
            del job  # it has the tensors of a training

    def _end(self) -> None:
        self._is_ending = True
        self._calls.put(None)
        self._thread.join(CONNECT_S if self._group is not None or self._size == 1 else 0)


def open_channel(ranks: Exchange) -> SideChannel:
    """Return the channel of the script's process group. All ranks call this. Raises Refused on all of them."""
    if (key := dist.group.WORLD if exchange.size() > 1 else SideChannel) not in _opened:
        channel, problem = SideChannel(), ""
        try:
            channel.submit(channel.connect).result(CONNECT_S + CONNECT_RANK_S * exchange.size())
        except Exception as error:  # noqa: BLE001  gloo raises several kinds
            problem = reason(error)
        if problem := next(filter(None, ranks.values(problem)), ""):
            raise Refused(
                f"its workers cannot connect through gloo ({problem}). Set GLOO_SOCKET_IFNAME to an interface that all "
                "nodes reach"
            )
        _opened[key] = channel
    return _opened[key]
