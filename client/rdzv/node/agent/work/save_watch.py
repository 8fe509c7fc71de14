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
    first step sends `loaded` or `unloadable`. A guard sends `opened` and `replaces`. A trainer sends `requested`: with
    a `call`, the result of that request, and without one why it cannot save.
    """

    kind: str
    mark: int  # grows with the steps of the round
    call: str = ""
    path: str = ""
    step: int = -1  # the last one that the script has reported
    is_sharded: bool = False
    is_async: bool = False
    # The fields of rdzv.api.checkpoints.content.Content.
    content: tuple[bool, bool, bool, bool, int | None, int | None, tuple[str, ...] | None] | None = None
    size: int = 0  # of the buffer that the script may write to this file. The call ends when it has opened it
    before_ns: int = 0  # the time of the file that it replaces
    has_failed: bool = False  # or its process has died. The launcher sets this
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
    began_at: float = 0.0
    is_cut: bool = False  # its worker has ended before a step or a pause, so further files may have been due

    @property
    def is_beside_steps(self) -> bool:
        """Whether a thread writes it file by file, so that a step does not show its end."""
        return self.files[-1].is_async and not self.files[-1].is_sharded


class SaveWatch:
    """Groups one worker's calls into saves, and knows whether the worker is in the middle of one. It lasts for one
    round. Instants are seconds of any monotonic clock."""

    def __init__(self) -> None:
        self.calls: dict[str, News] = {}  # that have begun
        self.current: Save | None = None  # it may get further files
        self.over: deque[Save] = deque(maxlen=SAVES_MAX)  # the launcher takes them for their inspection
        self.is_unfinished = False  # by the last inspection of `current`, or because it has had none
        self.began_at = 0.0  # of the present save
        self.finished = 0  # saves
        self._moved_at = 0.0
        self._thread_until = 0.0  # when the pause after the last file of a thread ends
        self._bytes = 0

    def add(self, news: News, now: float) -> None:
        """Record that a call which writes a checkpoint has begun or ended. A call that has ended adds its file to the
        `current` save."""
        if news.kind == "begin":
            if len(self.calls) >= CALLS_MAX:
                del self.calls[next(iter(self.calls))]
            if not self.calls and (self.current is None or self.current.mark != news.mark):
                self.began_at = now
            self.calls[news.call] = news
            self._moved_at = now
        elif (begin := self.calls.pop(news.call, None)) is not None and news.kind != "cancel":
            self._add_file(replace(begin, inodes=news.inodes, has_failed=news.kind == "failed"), now)

    def _add_file(self, file: News, now: float) -> None:
        if self.current is not None and self.current.mark != file.mark:
            self.close()
        save = self.current or Save(mark=file.mark, step=file.step, files=(), ended_at=now, began_at=self.began_at)
        others = [other for other in save.files if not (other.has_failed and other.path == file.path)]
        self.current = replace(save, files=(*others, file)[-FILES_MAX:], ended_at=now)
        self.is_unfinished = True
        self._moved_at = now
        if self.current.is_beside_steps and not file.has_failed:
            self._thread_until = now + PAUSE_S

    def forget(self, calls: Iterable[News], now: float) -> None:
        """End these calls as failed ones, because their process has died. Their save is over."""
        for call in calls:
            if self.calls.pop(call.call, None) is not None:
                self._add_file(replace(call, has_failed=True), now)
                self.close()

    def update(self, now: float, *, mark: int, written_bytes: int, waits_for_disk: bool, is_alive: bool) -> None:
        """Note whether the worker still writes, and close the `current` save after its next step, a pause or its death.

        `mark` grows with its steps; read it before the news, so that no call before that step is missing.
        """
        if waits_for_disk or abs(written_bytes - self._bytes) >= (1 if self.calls else PAUSE_BYTES):
            self._moved_at = now
        self._bytes = written_bytes
        if not is_alive:
            self.forget(list(self.calls.values()), now)
            self._thread_until = 0.0
        if self.current is None:
            return
        has_paused = not self.calls and not self.is_unfinished and now >= self._moved_at + PAUSE_S
        is_written = now >= self._thread_until and not (self.is_unfinished and now < self._moved_at + STILL_S)
        has_gone_on = mark > self.current.mark and (not self.current.is_beside_steps or (is_written and not self.calls))
        if not is_alive and mark <= self.current.mark and not has_paused:
            self.current = replace(self.current, is_cut=True)
        if has_gone_on or has_paused or not is_alive:
            self.close()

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
        is_open = bool(self.calls) or (self.current is not None and not self.current.files[-1].has_failed)
        return now < self._thread_until or (is_open and now < self._moved_at + STILL_S)

    def delays_step(self, now: float) -> bool:
        """Return whether a save keeps the worker from its next step. That includes a save that writes nothing at
        present, but no asynchronous one."""
        if self.calls:
            return any(not call.is_async for call in self.calls.values())
        return self.current is not None and not self.current.is_beside_steps and self.is_saving(now)

    def close(self) -> None:
        """End the `current` save, which gets no further file."""
        if self.current is not None:
            self.over.append(self.current)
            self.finished += 1
        self.current = None
