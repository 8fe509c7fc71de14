"""Decide whether one worker is in the middle of a save, from its news and from what it writes. Pure.

A save is all calls between two steps. It goes on in the pauses between its files, and until a temporary name is
replaced. It counts only while it moves, because it may wait for a peer that is dead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

PAUSE_S = 1.0  # after a call, in which another one may begin
STILL_S = 5.0  # without a write, in a sharded save or between the files of a layout. Both may wait for a peer
WRITE_STILL_S = 15.0  # the same inside torch.save or safetensors, which may first copy or pickle much
PAUSE_BYTES = 1 << 16  # less is the output of the script, and no part of a save
FILES_MAX = 16  # the last ones of a save
SAVES_MAX = 8  # that wait for their inspection
CALLS_MAX = 64  # whose ends may have been lost


class News(Struct, frozen=True, kw_only=True):
    """One message from a worker about a call that saves or loads a checkpoint; see rdzv.page.saves.

    A save sends `begin`, and then `end`, `failed` or `cancel`. `step` is the first step after one. A load before the
    first step sends `loaded` or `unloadable`. A guard sends `opened` and `replaces`.
    """

    kind: str
    mark: int  # grows with the steps of the round
    call: str = ""
    path: str = ""
    step: int = -1  # the last one that the script has reported
    is_sharded: bool = False
    is_async: bool = False
    inodes: tuple[int, int] = (0, 0)  # of the file and of its folder
    lack: int = 0  # ENOSPC or EDQUOT
    error: str = ""
    may_pass: bool = False  # the error of a load

    @property
    def pid(self) -> str:
        """Return the id of the process that makes this call, as seen in its own PID namespace."""
        return self.call.partition(".")[0]


class Save(Struct, frozen=True, kw_only=True):
    """One checkpoint of a worker: all files that it has written between two steps."""

    mark: int
    step: int  # as in News
    files: tuple[News, ...]  # the beginning of each call, with the inodes from its end
    ended_at: float


class SaveWatch:
    """Groups one worker's calls into saves, and knows whether the worker is in the middle of one. It lasts for one
    round. Instants are seconds of any monotonic clock."""

    def __init__(self) -> None:
        self.calls: dict[str, News] = {}  # that have begun
        self.current: Save | None = None  # it may get further files
        self.over: deque[Save] = deque(maxlen=SAVES_MAX)  # the launcher takes them for their inspection
        self.is_unfinished = False  # by the last inspection of `current`, or because it has had none
        self._moved_at = 0.0
        self._bytes = 0

    def add(self, news: News, now: float) -> None:
        """Record that a call which writes a checkpoint has begun or ended. A call that has succeeded adds its file to
        the `current` save."""
        if news.kind == "begin":
            if len(self.calls) >= CALLS_MAX:
                del self.calls[next(iter(self.calls))]
            self.calls[news.call] = news
            self._moved_at = now
        elif (begin := self.calls.pop(news.call, None)) is not None and news.kind == "end":
            if self.current is not None and self.current.mark != begin.mark:
                self._close()
            file = replace(begin, inodes=news.inodes)
            save = self.current or Save(mark=begin.mark, step=begin.step, files=(), ended_at=now)
            self.current = replace(save, files=(*save.files, file)[-FILES_MAX:], ended_at=now)
            self.is_unfinished = True
            self._moved_at = now

    def forget(self, calls: Iterable[News]) -> None:
        """Remove `calls` from those that are open, because their end will never be reported, as after the death of
        their process."""
        for call in calls:
            self.calls.pop(call.call, None)

    def update(self, now: float, *, mark: int, written_bytes: int, waits_for_disk: bool, is_alive: bool) -> None:
        """Note whether the worker still writes, and close the `current` save after its next step, a pause or its death.

        `mark` grows with its steps; read it before the news, so that no call before that step is missing.
        """
        if waits_for_disk or abs(written_bytes - self._bytes) >= (1 if self.calls else PAUSE_BYTES):
            self._moved_at = now
        self._bytes = written_bytes
        if not is_alive:
            self.calls.clear()
        if self.current is None:
            return
        has_paused = not self.calls and not self.is_unfinished and now >= self._moved_at + PAUSE_S
        if mark > self.current.mark or has_paused or not is_alive:
            self._close()

    def inspected(self, save: Save, now: float, *, is_unfinished: bool) -> None:
        """Record whether the launcher has found the files of `save` incomplete, as with a temporary name. The result is
        ignored if the save has got another file since."""
        if save is self.current:
            if self.is_unfinished and not is_unfinished:
                self._moved_at = max(self._moved_at, now)  # the script may now delete older checkpoints
            self.is_unfinished = is_unfinished

    @property
    def is_active(self) -> bool:
        return bool(self.calls or self.over) or self.current is not None

    def is_saving(self, now: float) -> bool:
        """Return whether the worker is in a save that has written something lately, so that a stop now would leave an
        incomplete checkpoint."""
        if any(not call.is_sharded for call in self.calls.values()):
            return now < self._moved_at + WRITE_STILL_S
        return (bool(self.calls) or self.current is not None) and now < self._moved_at + STILL_S

    def delays_step(self, now: float) -> bool:
        """Return whether a save keeps the worker from its next step. That includes a save that writes nothing at
        present, but no asynchronous one."""
        return any(not call.is_async for call in self.calls.values()) or (not self.calls and self.is_saving(now))

    def _close(self) -> None:
        if self.current is not None:
            self.over.append(self.current)
        self.current = None
