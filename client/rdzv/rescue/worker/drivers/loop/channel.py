"""Exchanges through groups of gloo that the script does not know. They never pair with a collective of the script, so
ranks that make different steps cannot block each other through them.

gloo connects all pairs of a group. So a large job has a tree of small groups for its votes, and one for each set of
replicas.
"""

from __future__ import annotations

import atexit
import itertools
import os
import time
import weakref
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from rdzv.compat import heap, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.drivers.loop.side_thread import SideThread
from rdzv.state import exchange, nccl
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange, Gather
from rendezvousd.common.backoff import doubling

CONNECT_S, CONNECT_RANK_S = 30.0, 0.1
CHILDREN = 15  # of a rank in the tree, so that 16,384 ranks have four levels
LAST_VOTES_S = 1.0  # after the script has ended. They may bring a line, or a replica's last rows
SHORT_ROWS = 32  # in a row, after which the table gets narrower
POLL = timedelta(seconds=0.1)
ABANDONED = "abandoned"  # a key of the round's store, with the error of a rank that makes no further exchange
ASK_MIN_S = 1.0  # until a waiting rank first looks for that key. The pauses then double
ASK_MAX_S = 30.0
ASK_RANK_S = 0.001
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
        self._short_rows = 0

    def grow(self, longest: int) -> bool:
        """Leave room to spare, because a second attempt puts the votes a step behind. Shrink after a long row, such
        as the first of a pass."""
        self._short_rows = self._short_rows + 1 if 2 * longest < self._width else 0
        is_cut = longest + exchange.LENGTH_BYTES > self._width
        if is_cut or self._short_rows >= SHORT_ROWS:
            self._width = 0
            super().grow(longest + longest // 8)
        return is_cut


class _AwayStore:
    """The store is on another host, and a thread of the script may occupy its connection."""

    def __init__(self, store: Any, thread: SideThread) -> None:
        self._store = store
        self._thread = thread

    def __getattr__(self, name: str) -> Any:
        return self._thread.away()(getattr(self._store, name))


class SideChannel(Exchange):
    """The exchanges of `thread`. They raise ConnectionError if a rank has gone, and outlive the script's group."""

    def __init__(self) -> None:
        super().__init__()
        self.thread = SideThread()
        self.is_abandoned = False
        self.collectives = _Unconfirmed()
        self._rank = exchange.rank()
        self._size = exchange.size()
        self._numbers = itertools.count()
        self._tree: list[Any] = []  # this rank's groups, first the one with its children. A small job has one in all
        self._of_peers: Any = None
        self._request: torch.Tensor | None = None  # from `expect_request` until `take_request`
        self.arrival: Any = None  # the work that receives it
        self._round_store: Any = None
        self._devices = torch_private.gloo_devices()  # each further one has a thread that wakes 100 times a second
        self._is_connecting = False
        atexit.register(self._end)  # a thread that returns from torch while Python exits aborts the process

    def connect(self) -> None:
        if self._size == 1:
            return
        self._round_store = dist.PrefixStore(f"rdzv/points/{next(_groups)}", torch_private.default_store())
        self._tree = [self._group("tree", members) for members in self._families()]
        heap.keep_for_ever(self)  # a group's destructor waits for its collectives

    def abandon(self, why: str) -> None:
        """Make no further exchange. With a reason, those of other ranks raise ConnectionError instead of waiting."""
        self.is_abandoned = True
        if why and self._round_store is not None:
            with suppress(RuntimeError):  # the round has broken
                self._store().set(ABANDONED, f"on rank {self._rank}, {why}")

    def size(self) -> int:
        return self._size

    def rank(self) -> int:
        return self._rank

    def greatest(self, numbers: Sequence[int]) -> list[int]:
        """In a large job, the numbers go up the tree, and the result comes down again."""
        found = torch.tensor(list(numbers), dtype=torch.int64, device="cpu")
        if not self.is_large:
            for group in self._tree:
                self._wait(group.allreduce([found], dist.ReduceOp.MAX), found)
            return list(found.tolist())
        for group in self._tree:
            rows = list(found.new_empty((group.size(), len(found)))) if group.rank() == 0 else []
            self._wait(group.gather([rows] if rows else [], [found], dist.GatherOptions()), found, rows)
            found = torch.stack(rows).amax(0) if rows else found
        for group in reversed(self._tree):
            self._wait(group.broadcast([found], dist.BroadcastOptions()), found)
        return list(found.tolist())

    def expect_request(self) -> None:
        """Let rank 0 send one request at any time. All ranks call this, and `take_request` before the next exchange.

        The others post their part of a broadcast now, so a step only looks whether that has ended.
        """
        self._request = torch.zeros(2, dtype=torch.int64, device="cpu")
        if self._rank:
            self.arrival = self._tree[-1].broadcast([self._request], dist.BroadcastOptions())

    @property
    def expects_request(self) -> bool:
        return self._request is not None

    def has_request(self) -> bool:
        """Return whether it has arrived. Any thread may call this."""
        arrival = self.arrival
        return arrival is not None and bool(arrival.is_completed())

    def take_request(self, own: range) -> range:
        """Send `own` on rank 0. All other ranks wait for that, and return it too."""
        request = self._request
        assert request is not None
        groups = self._tree
        if self._rank:
            self._wait(self.arrival, request)
            groups = groups[:-1]
        else:
            request[0] = own.start
            request[1] = own.stop
        self._request = self.arrival = None
        for group in groups:
            self._wait(group.broadcast([request], dist.BroadcastOptions()), request)
        return range(*request.tolist())

    def _families(self) -> list[list[int]]:
        """Return the ranks of this rank's groups in the tree, each with the parent first."""
        if not self.is_large:
            return [list(range(self._size))]
        parents = [self._rank, (self._rank - 1) // CHILDREN] if self._rank else [0]
        children = {rank: range(self._size)[CHILDREN * rank + 1 :][:CHILDREN] for rank in parents}
        return [[parent, *own] for parent, own in children.items() if own]

    def _group(self, name: str, members: list[int]) -> Any:
        store = dist.PrefixStore(f"{name}/{members[0]}", self._round_store)
        self._is_connecting = True
        with self.thread.away():
            group = torch_private.gloo_group(store, members.index(self._rank), len(members), NO_LIMIT, self._devices)
        self._is_connecting = False
        return group

    def _connect_peers(self) -> None:
        name = f"peers-{self._next_number()}"
        self._of_peers = self._group(name, sorted([self._rank, *self.peers])) if self.peers else None

    def _rows_of(self, peers: Sequence[int], own: torch.Tensor) -> Sequence[torch.Tensor]:
        rows = list(self._all_gather(self._of_peers, own))
        del rows[self._of_peers.rank()]
        return rows

    def _store(self) -> Any:
        return _AwayStore(self._round_store, self.thread)

    def _next_number(self) -> int:
        return next(self._numbers)

    def _gather(self, *, is_step: bool) -> Gather:
        assert not self.is_large, "no group has all ranks"
        if is_step not in self._gathers:
            self._gathers[is_step] = _SideGather(self._send)
        return self._gathers[is_step]

    def _send(self, row: bytearray) -> torch.Tensor:
        return self._all_gather(self._tree[0], torch.frombuffer(row, dtype=torch.uint8))

    def _all_gather(self, group: Any, own: torch.Tensor) -> torch.Tensor:
        table = own.new_empty((group.size(), len(own)))
        rows = list(table.unbind())
        self._wait(group.allgather([rows], [own]), own, rows)
        return table

    def _wait(self, work: Any, *used: object) -> None:
        self._last = work, used  # a thread of gloo must not free them while Python exits
        pauses = doubling(ASK_MIN_S + ASK_RANK_S * self._size, ASK_MAX_S)
        asks_at = time.monotonic() + next(pauses)
        with self.thread.away(work.is_completed):
            while not work.is_completed() and not self.thread.is_ending:
                if time.monotonic() > asks_at:
                    self._require_all_ranks()
                    asks_at = time.monotonic() + next(pauses)
                try:
                    work.wait(POLL)
                except RuntimeError as error:
                    if work.is_completed():  # otherwise it is only the timeout
                        launcher_link.log.debug("rdzv: an exchange has ended: %s", error)
        try:
            work.wait(POLL)
        except RuntimeError as error:
            raise ConnectionError(reason(error)) from None

    def _require_all_ranks(self) -> None:
        """Raises ConnectionError if one has abandoned the channel."""
        with suppress(RuntimeError):  # the store's host may only be paused
            if self._round_store.check([ABANDONED]):
                raise ConnectionError(self._round_store.get(ABANDONED).decode(errors="replace"))

    def _end(self) -> None:
        self.thread.end(0 if self._is_connecting else CONNECT_S)


def open_channel(ranks: Exchange) -> SideChannel:
    """Return the channel of the script's process group. All ranks call this. Raises Refused on all of them."""
    key = dist.group.WORLD if exchange.size() > 1 else SideChannel
    if key not in _opened or ranks.any(_opened[key].is_abandoned):
        channel, problem = SideChannel(), ""
        try:
            channel.thread.submit(channel.connect).result(CONNECT_S + CONNECT_RANK_S * exchange.size())
        except Exception as error:  # noqa: BLE001  gloo raises several kinds
            problem = reason(error)
        if problem := ranks.first(problem):
            raise Refused(
                f"its workers cannot connect through gloo ({problem}). Set GLOO_SOCKET_IFNAME to an interface that all "
                "nodes reach"
            )
        _opened[key] = channel
        launcher_link.at_success.append(partial(channel.thread.wait, LAST_VOTES_S, for_others=True))
    return _opened[key]
