"""What tests of `rdzv.rounds()` use in place of other processes."""

from __future__ import annotations

import copy
import queue
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
import torch

from rdzv.declared import State
from rdzv.inprocess import sharing, transfer
from rdzv.inprocess.channel import Channel
from rdzv.inprocess.sharing import GroupWorker, Shared, share
from rdzv.inprocess.tracked_state import tracker_of
from rdzv.state import exchange

CPU = torch.device("cpu")
LIMIT_S = 60.0


class Gathering:
    """Stands in for the work of an all-gather."""

    def __init__(self) -> None:
        self.parts: dict[int, tuple[list[torch.Tensor], torch.Tensor]] = {}
        self.done = threading.Event()
        self.is_completed = self.done.is_set

    def wait(self, timeout: timedelta = timedelta()) -> None:
        self.done.wait(timeout.total_seconds())


class SideGroup:
    """Stands in for the gloo group of a channel. All ranks share `gatherings`."""

    _lock = threading.Lock()

    def __init__(self, rank: int, size: int, gatherings: dict[int, Gathering]) -> None:
        self._rank, self._gatherings, self._count = rank, gatherings, 0
        self.size = lambda: size

    def allgather(self, outputs: list[list[torch.Tensor]], inputs: list[torch.Tensor]) -> Gathering:
        with self._lock:
            self._count += 1
            work = self._gatherings.setdefault(self._count, Gathering())
            work.parts[self._rank] = outputs[0], inputs[0]
            if len(work.parts) == self.size():
                for rows, _ in work.parts.values():
                    for rank, (_, row) in work.parts.items():
                        rows[rank].copy_(row)
                work.done.set()
        return work


class Threads:
    """Stands in for torch.distributed. Each rank is a thread."""

    def __init__(self, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
        for module in (sharing, transfer, exchange):
            monkeypatch.setattr(module, "dist", self)
        monkeypatch.setattr(Channel, "start", lambda _: None)  # tests call `beat`
        self.gatherings: dict[int, Gathering] = {}
        self._barrier = threading.Barrier(size, timeout=LIMIT_S)
        self._values: list[Any] = [None] * size
        self._own = threading.local()
        self._failed: BaseException | None = None
        self._mail = {(one, other): queue.Queue() for one in range(size) for other in range(size)}
        self.received = [0] * size  # bytes, of broadcasts and direct messages

    def run(
        self, of_rank: list[tuple[State, bool]], check: Callable[[], None] = lambda: None, **how: Any
    ) -> list[Shared]:
        """Share the states of all ranks, each given with `has_state`. For `check` and `how` see Member."""

        def open_channel() -> Channel:
            return Channel(SideGroup(self.get_rank(), len(of_rank), self.gatherings), check, LIMIT_S)

        how = {"open_channel": open_channel, "check": check, **how}
        return self.each(lambda rank: share(tracker_of(of_rank[rank][0]), GroupWorker(of_rank[rank][1], CPU, **how)))

    def each(self, function: Callable[[int], Any]) -> list[Any]:
        """Call a function with each rank, in the thread of that rank."""

        def one(rank: int) -> Any:
            self._own.rank = rank
            try:
                return function(rank)
            except threading.BrokenBarrierError as error:
                raise (self._failed or error) from None
            except BaseException as error:
                self._failed = error
                self._barrier.abort()
                raise

        if len(self._values) == 1:
            return [one(0)]
        with ThreadPoolExecutor(len(self._values)) as pool:
            return list(pool.map(one, range(len(self._values))))

    def get_rank(self) -> int:
        return int(self._own.rank)

    def get_world_size(self) -> int:
        return len(self._values)

    def all_gather(self, out: list[torch.Tensor], mine: torch.Tensor) -> None:
        for tensor, value in zip(out, self._all(mine), strict=True):
            tensor.copy_(value)

    def broadcast(self, tensor: torch.Tensor, *, src: int, async_op: bool) -> Threads:
        tensor.copy_(self._all(tensor)[src])
        self.received[self.get_rank()] += tensor.nbytes * (self.get_rank() != src)
        return self

    def all_gather_single(self, out: torch.Tensor, mine: torch.Tensor) -> None:
        out.copy_(torch.cat(self._all(mine)))

    def isend(self, tensor: torch.Tensor, peer: int) -> Threads:
        self._mail[self.get_rank(), peer].put(tensor.clone())
        return self

    def irecv(self, tensor: torch.Tensor, peer: int) -> Threads:
        tensor.copy_(self._mail[peer, self.get_rank()].get(timeout=LIMIT_S))
        self.received[self.get_rank()] += tensor.nbytes
        return self

    def is_completed(self) -> bool:
        return True

    def wait(self) -> None:
        """Return at once: `broadcast` has waited."""

    def _all(self, mine: object) -> list[Any]:
        self._values[self.get_rank()] = copy.deepcopy(mine)
        self._barrier.wait()
        values = list(self._values)
        self._barrier.wait()
        return values


class Link:
    """Stands in for the socket to the launcher, which begins a new round at once."""

    def __init__(self) -> None:
        self.broken = threading.Event()
        self.is_out = True
        self.round = 1
        self.has_finished_peer = False
        self.failures: list[str] = []

    def leave(self, *, holds: bool) -> None:
        self.broken.clear()
        self.round += 1

    def has_word_of_break(self, _: float) -> bool:
        return self.broken.is_set()

    def report_failure(self, text: str) -> None:
        self.failures.append(text)
        self.broken.set()

    def script_failed(self, _: BaseException) -> None:
        pass
