"""See the saves and loads of a script that may never have heard of this package. rdzv.bare.hooks calls this.

Each function stands for one inside of torch or safetensors, which the public ones look up at each call. So it does not
matter under which name the script has imported those. The calls keep their arguments, results and exceptions. The
launcher decides which files are checkpoints; see written.py.
"""

from __future__ import annotations

import contextlib
import errno
import io
import itertools
import os
import sys
import threading
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Any

from rdzv.api.checkpoints import guard
from rdzv.compat import frames, library_private
from rdzv.page import mine, saves, threads
from rdzv.page.layout import mark_of

LOADS_MAX = 256  # that a process reports. A data set may load each sample from its own file
ERROR_CHARS = 200
PROBE_BYTES = 1 << 20
_WRITERS_OF_RESCUES = ("rdzv.rescue.worker.files.writer", "rdzv.rescue.worker.drivers.trainer.files")
_numbers = itertools.count()
_loads = itertools.count()
_pages: list[mine.Page | None] = []  # empty until the first call
os.register_at_fork(after_in_child=_pages.clear)  # the child may be another worker


class _Sharded(threading.local):
    is_inside = False  # torch.distributed.checkpoint calls torch.save and torch.load for each tensor


_sharded = _Sharded()


class _Save:
    """One call that writes. `path` is empty if it is not known."""

    def __init__(self, page: mine.Page, path: str, *, is_sharded: bool = False, is_async: bool = False) -> None:
        self._page, self._path = page, path
        self._call = f"{os.getpid()}.{next(_numbers)}"
        guard.before_change(path)
        is_async = is_async or threading.current_thread() is not threading.main_thread()
        self._is_known = saves.begin(page, self._call, path=path, is_sharded=is_sharded, is_async=is_async)

    def end(self, error: BaseException | None = None) -> None:
        if error is not None:
            lack = _lack(self._path, error)
            saves.send(self._page, "failed", must_arrive=self._is_known, call=self._call, path=self._path, lack=lack)
            return
        inodes = _inode(self._path), _inode(os.path.dirname(self._path))
        saves.send(self._page, "end", must_arrive=self._is_known, call=self._call, inodes=inodes)


class _Load:
    """One call that reads."""

    def __init__(self, page: mine.Page, path: str) -> None:
        self._page, self._path = page, path
        guard.note_read(path)

    def end(self, error: BaseException | None = None) -> None:
        if mark_of(self._page.words) or next(_loads) >= LOADS_MAX:
            return  # a resume comes before the first step
        if error is None:
            saves.send(self._page, "loaded", path=self._path)
        else:
            text = f"{type(error).__name__}: {error}".partition("\n")[0].partition(". ")[0][:ERROR_CHARS]
            saves.send(self._page, "unloadable", path=self._path, error=text, may_pass=_may_pass(error))


class _Opened:
    """Stands for a context manager of torch.serialization, and ends a call with it."""

    def __init__(self, stock: Any, call: _Save | _Load) -> None:
        self._stock, self._call = stock, call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stock, name)

    def __enter__(self) -> Any:
        return self._stock.__enter__()

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> Any:
        try:
            result = self._stock.__exit__(kind, error, trace)
        except BaseException as late:
            self._call.end(error or late)
            raise
        self._call.end(error)
        return result


def open_archive(stock: Callable[..., Any], target: Any, *args: Any, **named: Any) -> Any:
    """Stands for the function with which torch.save opens its target."""
    if isinstance(target, io.BytesIO):
        if (path := library_private.lightning_target()) and (page := _page()) is not None:
            weakref.finalize(target, _Save(page, _absolute(path)).end)  # Lightning drops the buffer after its copy
        return stock(target, *args, **named)
    path = _path_of(target)
    if (page := _page()) is None or path.endswith(".distcp") or _is_rescue():
        return stock(target, *args, **named)
    return _open(_Save(page, path), stock, target, *args, **named)


def open_file(stock: Callable[..., Any], target: Any, mode: str, *args: Any, **named: Any) -> Any:
    """Stands for the function with which torch.load opens its source, and torch.save a target in the old format."""
    if isinstance(target, io.BytesIO) or (page := _page()) is None:
        return stock(target, mode, *args, **named)
    if "w" in mode:
        return _open(_Save(page, _path_of(target)), stock, target, mode, *args, **named)
    if (mark_of(page.words) and not guard.is_active()) or not (path := _path_of(target)):
        return stock(target, mode, *args, **named)
    return _open(_Load(page, path), stock, target, mode, *args, **named)


def save_tensors(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for `serialize_file` of safetensors."""
    if (page := _page()) is None or _is_rescue():
        return stock(*args, **named)
    return _run(_Save(page, _path_of(args[1] if args[1:] else named.get("filename"))), stock, *args, **named)


def load_tensors(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for `load_file` and `safe_open` of safetensors."""
    if (page := _page()) is None:
        return stock(*args, **named)
    return _run(_Load(page, _path_of(args[0] if args else named.get("filename"))), stock, *args, **named)


def save_shards(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for the body of `save` of torch.distributed.checkpoint, which `async_save` may run in a thread."""
    if (page := _page()) is None:
        return stock(*args, **named)
    path = _folder_of(args[1] if args[1:] else named.get("storage_writer"))
    return _run_sharded(_Save(page, path, is_sharded=True), stock, *args, **named)


def load_shards(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for the body of `load` of torch.distributed.checkpoint."""
    if (page := _page()) is None:
        return stock(*args, **named)
    path = _folder_of(args[1] if args[1:] else named.get("storage_reader"))
    return _run_sharded(_Load(page, path), stock, *args, **named)


def save_in_process(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for the method with which `async_save` hands a save to a child process. That child has no hooks."""
    if (page := _page()) is None:
        return stock(*args, **named)
    path = _folder_of(named.get("storage_writer")) or _path_of(named.get("checkpoint_id"))
    save = _Save(page, path, is_sharded=True, is_async=True)
    future = _start(save, stock, *args, **named)
    future.add_done_callback(lambda done: save.end(InterruptedError() if done.cancelled() else done.exception()))
    return future


def _page() -> mine.Page | None:
    """Return the page to which the calling thread reports. None: it reports nothing."""
    if not _pages:
        _pages.append(mine.open_page())
    return None if _sharded.is_inside or threading.current_thread().name.startswith(threads.PREFIX) else _pages[0]


def _is_rescue() -> bool:
    is_possible = any(name in sys.modules for name in _WRITERS_OF_RESCUES)
    return is_possible and any(frames.module_of(frame) in _WRITERS_OF_RESCUES for frame in frames.stack())


def _start(call: _Save | _Load, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    try:
        return stock(*args, **named)
    except BaseException as error:
        call.end(error)
        raise


def _open(call: _Save | _Load, stock: Callable[..., Any], /, *args: Any, **named: Any) -> _Opened:
    return _Opened(_start(call, stock, *args, **named), call)


def _run(call: _Save | _Load, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    result = _start(call, stock, *args, **named)
    call.end()
    return result


def _run_sharded(call: _Save | _Load, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    _sharded.is_inside = True
    try:
        return _run(call, stock, *args, **named)
    finally:
        _sharded.is_inside = False


def _folder_of(storage: object) -> str:
    return _path_of(getattr(storage, "path", None))


def _path_of(target: Any) -> str:
    """Return the absolute path of a file or its name. Empty: it has none."""
    with contextlib.suppress(Exception):  # the script's own call reports a bad target
        name = target if isinstance(target, str | bytes | os.PathLike) else target.name
        return _absolute(os.readlink(f"/proc/self/fd/{name}") if isinstance(name, int) else os.fsdecode(name))
    return ""


def _absolute(path: str) -> str:
    """Links stay, because people must recognize the path. A URL may have a password, so it counts as unknown."""
    return "" if "://" in path else os.path.abspath(path)


def _inode(path: str) -> int:
    try:
        return os.stat(path).st_ino
    except (OSError, ValueError):
        return 0


def _may_pass(error: BaseException) -> bool:
    """Return whether the same load may succeed later, because storage, memory or a peer has failed."""
    failures = getattr(error, "failures", None)  # of torch.distributed.checkpoint, by rank
    if isinstance(failures, dict):
        return any(_may_pass(inner) for inner, _ in failures.values())
    if isinstance(error, OSError):
        return error.errno != errno.EINVAL  # torch seeks to a place before the start of a very short file
    words = ("memory", "cuda", "nccl", "gloo", "timed out", "timeout", "input/output error", "stale file")
    return (
        isinstance(error, MemoryError) or not isinstance(error, Exception) or any(map(str(error).lower().count, words))
    )


def _lack(path: str, error: BaseException) -> int:
    """Return ENOSPC or EDQUOT if that is why a save has failed, and otherwise 0.

    torch's own writer drops the error of the system, so this tries a write beside the file. It must happen now,
    because the script may remove the torn file next.
    """
    number = error.errno if isinstance(error, OSError) else None
    if number is None and path:
        import tempfile

        try:
            with tempfile.TemporaryFile(dir=path if os.path.isdir(path) else os.path.dirname(path)) as probe:
                probe.write(os.urandom(PROBE_BYTES))
                probe.flush()
                os.fsync(probe.fileno())
        except OSError as refused:
            number = refused.errno
    texts = {code: os.strerror(code) for code in (errno.ENOSPC, errno.EDQUOT)}
    return next((code for code, text in texts.items() if code == number or text in str(error)), 0)
