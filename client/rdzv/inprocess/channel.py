"""All-gathers between the steps of all ranks, apart from the collectives of the script.

They have their own gloo group, so they never pair with a collective of the script. A rank that has not reached the
exchange takes part too: a thread sends where it is. All ranks receive the same rows, and `meeting.meet` gives them the
same verdict. So ranks that make different numbers of steps stop waiting for each other, and a dead rank, which sends
nothing, is never taken for one of these.
"""

from __future__ import annotations

import atexit
import struct
import threading
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from itertools import chain
from typing import Any

import torch

from rdzv.compat import torch_private
from rdzv.inprocess.errors import RoundBroken
from rdzv.inprocess.meeting import MeetingResult, RankPosition, StepPhase, meet
from rdzv.state.tensors import bytes_of

BEAT_S = 0.25  # a rank that has sent no row for this long sends where it is
# After QUIET beats for which no rank has waited, only each SPARSE-th is sent. Each takes an entry of torch's Flight
# Recorder, which must still have the script's last collectives when a hang is found.
QUIET, SPARSE = 20, 8
CHECK = timedelta(seconds=0.1)  # between two checks of a rank that waits
GROUPS = 14  # process groups whose collectives a row counts
UNIT_BYTES = 256
MAX_ROW_BYTES = 256 << 10  # a longer message needs a second all-gather, because beats have the length of a row
# The length of the message, `wants_begin`, and the fields of a Place, with pairs of a group and its count.
_HEADER = struct.Struct(f"<q?Bqd?{2 * GROUPS}I")


class Channel:
    """`group` is a process group of gloo; None: this rank is alone. `check` raises an exception if the round is over.
    `silence_s`: how long a rank waits for ranks that send nothing."""

    def __init__(self, group: Any, check: Callable[[], None], silence_s: float) -> None:
        self.is_closed = False
        self.first_waiting: int | None = None  # the lowest rank that was waiting in a step when the channel closed
        self.wants_begin = True  # this rank needs an exchange when the step after the next commit point begins
        self.size: int = 1 if group is None else group.size()
        self._group = group
        self._check = check
        self._silence_s = silence_s
        self._lock = threading.Lock()
        self._pending: tuple[Any, torch.Tensor, torch.Tensor] | None = None  # the work, this rank's row, and all rows
        self._room = self._last_length = 0  # for a message in a row, and the longest one of the last exchange
        self._step = -1  # that this rank has begun last
        self._waived: int | None = None  # the step that begins without an exchange
        self._first_counts: dict[str, int] = {}
        self._counts_at_begin: dict[str, int] | None = None  # None: this rank has passed its commit point
        self._has_left = False
        self._quiet = 0  # beats since a rank has last waited
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="rdzv-beats", daemon=True)

    def start(self) -> None:
        if self._group is not None:
            self._thread.start()
            atexit.register(self.stop)  # a thread that is inside torch when the interpreter ends aborts the process

    def stop(self) -> None:
        """Send no more rows."""
        atexit.unregister(self.stop)
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()
        self.is_closed, self._group = True, None

    def exchange(self, point: StepPhase, step: int, message: bytes) -> list[memoryview] | None:
        """Return the messages of all ranks. None: the ranks go on without them, for good if `is_closed` is true.
        Raises RuntimeError if a connection fails."""
        if self._group is None:
            return None if self.is_closed else [memoryview(message)]
        with self._lock:
            found = self._exchange(point, step, message)
            self._step, self._quiet = step, -1
            self._counts_at_begin = torch_private.collectives_by_group() if point is StepPhase.BEGIN else None
            if point is StepPhase.BASE:
                self._first_counts = torch_private.collectives_by_group()
            return found

    def leave(self, *, waits: bool) -> None:
        """Report that this rank makes no more steps. `waits`: return when all ranks have received this."""
        self._has_left = True
        if waits and self._thread.is_alive():
            with suppress(RuntimeError, RoundBroken):  # `World.done` notices the end of the round
                self.exchange(StepPhase.END, self._step, b"")
        if waits:
            self.stop()

    def beat(self) -> None:
        """Send where this rank is, unless it has sent a row since the last call. This does not block."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            if self._pending is not None and self._pending[0].is_completed():
                self._receive()
            self._quiet += 1
            is_due = self._quiet > 0 and (self._quiet <= QUIET or self._quiet % SPARSE == 0)
            if self._pending is None and not self.is_closed and is_due:
                self._send(self._row(StepPhase.END if self._has_left else StepPhase.ELSEWHERE, self._step, b"", 0.0))
        finally:
            self._lock.release()

    def _run(self) -> None:
        with suppress(RuntimeError, RoundBroken):  # the failed work stays, so the next exchange raises its error
            while not self.is_closed and not self._stopped.wait(BEAT_S):
                self.beat()

    def _exchange(self, point: StepPhase, step: int, message: bytes) -> list[memoryview] | None:
        began = time.monotonic()
        if point is StepPhase.END:
            self._check()
        while not self.is_closed and (point is not StepPhase.BEGIN or step != self._waived):
            if self._pending is not None:
                self._receive()
                continue
            self._send(self._row(point, step, message, time.monotonic() - began))
            verdict, rows = self._receive()
            if verdict is MeetingResult.MET:
                is_wanted = point is not StepPhase.COMMIT or any(_HEADER.unpack_from(row)[1] for row in rows)
                self._waived = None if is_wanted else step
                return self._messages(rows, message)
        return None

    def _row(self, point: StepPhase, step: int, message: bytes, waited_s: float) -> bytearray:
        counts = torch_private.collectives_by_group()
        has_met = self._counts_at_begin not in (None, counts)
        pairs = [(zlib.crc32(name.encode()), it - self._first_counts.get(name, 0)) for name, it in counts.items()]
        numbers = [it & 0xFFFFFFFF for it in chain.from_iterable(pairs[:GROUPS])]
        row = bytearray(_HEADER.size + self._room)
        numbers += [0] * (2 * GROUPS - len(numbers))
        _HEADER.pack_into(row, 0, len(message), self.wants_begin, point, step, waited_s, has_met, *numbers)
        if len(message) <= self._room:
            row[_HEADER.size : _HEADER.size + len(message)] = message
        return row

    def _send(self, content: bytearray) -> None:
        row = torch.frombuffer(content, dtype=torch.uint8)
        rows = row.new_empty(self.size, len(content))
        self._pending = self._group.allgather([list(rows.unbind())], [row]), row, rows

    def _wait(self) -> list[memoryview]:
        """Return the rows of the pending all-gather. gloo can block for ever while it sends to a dead worker."""
        assert self._pending is not None
        (work, row, rows), until = self._pending, time.monotonic() + self._silence_s
        while not work.is_completed():
            with suppress(RuntimeError):
                work.wait(CHECK)
            if not work.is_completed():
                self._check()
                if time.monotonic() >= until:
                    waited = f"{1000 * self._silence_s:.0f}ms"
                    raise RuntimeError(f"Timed out waiting {waited} for recv operation: a rank has stopped responding")
        work.wait()
        self._pending, content, length = None, memoryview(bytes_of(rows)), row.numel()
        return [content[at : at + length] for at in range(0, len(content), length)]

    def _receive(self) -> tuple[MeetingResult, list[memoryview]]:
        rows = self._wait()
        places = list(map(_place, rows))
        verdict = meet(places)
        if any(it.point is not StepPhase.ELSEWHERE for it in places):
            self._quiet = 0
        if verdict is MeetingResult.APART:
            self.is_closed = True
            in_steps = (rank for rank, it in enumerate(places) if it.point in (StepPhase.BEGIN, StepPhase.COMMIT))
            self.first_waiting = next(in_steps, None)
        elif verdict is MeetingResult.WAIVED:
            self._waived = next(it.step for it in places if it.point is StepPhase.BEGIN)
        return verdict, rows

    def _messages(self, rows: list[memoryview], message: bytes) -> list[memoryview]:
        lengths = [_HEADER.unpack_from(row)[0] for row in rows]
        longest, start = max(lengths), _HEADER.size
        if longest > self._room:
            self._send(bytearray(message.ljust(longest, b"\0")))
            rows, start = self._wait(), 0
        fitting = longest if longest <= MAX_ROW_BYTES else 0
        needed, self._last_length = max(fitting, self._last_length), fitting
        if not needed <= self._room <= 4 * needed + UNIT_BYTES:
            self._room = (needed + needed // 4) // UNIT_BYTES * UNIT_BYTES + UNIT_BYTES
        return [row[start : start + length] for row, length in zip(rows, lengths, strict=True)]


def _place(row: memoryview) -> RankPosition:
    _, _, point, step, waited_s, has_met, *pairs = _HEADER.unpack_from(row)
    counts = {group: count for group, count in zip(pairs[::2], pairs[1::2], strict=True) if group}
    return RankPosition(StepPhase(point), step, waited_s, has_met, counts)
