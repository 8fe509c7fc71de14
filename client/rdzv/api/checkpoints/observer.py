"""See the saves and loads of a script that may never have heard of this package. rdzv.bare.hooks calls this.

Each function stands for one inside of torch or safetensors, which the public ones look up at each call. So it does not
matter under which name the script has imported those. The calls keep their arguments, results and exceptions. The
worker sends what each file holds, and the launcher decides which ones are checkpoints; see written.py.
"""

from __future__ import annotations

import contextlib
import errno
import io
import itertools
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Any

from rdzv.api.checkpoints import file_events, guard, names
from rdzv.api.checkpoints.content import Content, describe
from rdzv.compat import frames, hand_over, library_private
from rdzv.page import mine, saves, threads
from rdzv.page.layout import NO_STEP, Word, mark_of

LOADS_MAX = 256  # that a process reports. A data set may load each sample from its own file
ERROR_CHARS = 200
PROBE_BYTES = 1 << 20
BUFFER_S = 10.0  # after a save into a buffer, in which the script may write that to files
BUFFER_FILES_MAX = 6
HAND_OVER_S = 120.0  # from the start of a thread to its save. An older thread waits for its work
PAUSE_S = 1.0  # between two files of one save, in such a thread
_WRITERS_OF_RESCUES = ("rdzv.rescue.worker.files.writer", "rdzv.rescue.worker.drivers.trainer.files")
_numbers = itertools.count()
_loads = itertools.count()
_pages: list[mine.Page | None] = []  # empty until the first call
os.register_at_fork(after_in_child=_pages.clear)  # the child may be another worker


class _Thread(threading.local):
    is_inside = False  # of a call that we report as a whole. It may call torch.save and torch.load for each tensor
    work: object = None  # the thread itself, or its future
    mark = 0  # of its present save
    is_handed = False  # that is the mark of its hand-over
    series: frozenset[str] = frozenset()  # of the files of that save
    ended_at = 0.0


_thread = _Thread()
before_saves: dict[str, Callable[[], None]] = {}  # by owner; called before a model or an optimizer is written
_handed: list[str] = []  # the folders of sharded saves that were reported at their hand-over


class _Save:
    """One call that writes. `path` is empty if it is not known."""

    def __init__(
        self, page: mine.Page, path: str, value: object = None, *, is_open: bool = False, **fields: Any
    ) -> None:
        """`value`: what it saves, or its Content. `is_open`: the script has emptied the file already."""
        self._page, self._path = page, path
        self._call = f"{os.getpid()}.{next(_numbers)}"
        guard.before_change(path)
        mark = mark_of(page.words)
        if threading.current_thread() is not threading.main_thread():
            mark = _mark_in_thread(page, path)
            step = max(NO_STEP, page.words[Word.STEP] - (mark_of(page.words) - mark))
            fields |= {"is_async": True, "step": step}
        before_ns = 0 if is_open or (found := _stat(path)) is None else found.st_mtime_ns
        content = _content(value)
        if content.has_weights or content.has_optimizer or fields.get("is_sharded"):
            for listener in list(before_saves.values()):
                with contextlib.suppress(Exception):  # the save matters more
                    listener()
        self._is_known = saves.begin(page, self._call, mark, path=path, content=content, before_ns=before_ns, **fields)

    def end(self, error: BaseException | None = None) -> None:
        _thread.ended_at = time.monotonic()
        if error is not None:
            lack = _lack(self._path, error)
            saves.send(self._page, "failed", must_arrive=self._is_known, call=self._call, path=self._path, lack=lack)
            return
        inodes = [0 if it is None else it.st_ino for it in map(_stat, (self._path, os.path.dirname(self._path)))]
        saves.send(self._page, "end", must_arrive=self._is_known, call=self._call, inodes=inodes)


def follow_training(_optimizer: object = None) -> None:
    """Begin to follow saves into buffers, and to note the step at which a thread gets its work. This is called when the
    script makes an optimizer, but not under `--rescue`, which follows these by itself."""
    _Buffer.is_followed = True
    hand_over.follow(_stamp)


def _stamp() -> tuple[int, float]:
    page = _page()
    return 0 if page is None else mark_of(page.words), time.monotonic()


def _mark_in_thread(page: mine.Page, path: str) -> int:
    """Return the step of the save that this thread writes: that of its hand-over, or else that of its first file."""
    (work, stamp), now, series = hand_over.of_this_work(), time.monotonic(), names.without_counters(path)
    if work is not _thread.work:
        is_thread = isinstance(work, threading.Thread)
        _thread.is_handed = stamp is not None and not (is_thread and (not stamp[0] or now > stamp[1] + HAND_OVER_S))
        _thread.work, _thread.series = work, frozenset()
        _thread.mark = stamp[0] if _thread.is_handed else mark_of(page.words)
    elif series in _thread.series or (not _thread.is_handed and now > _thread.ended_at + PAUSE_S):
        _thread.is_handed, _thread.series, _thread.mark = False, frozenset(), mark_of(page.words)
    _thread.series |= {series}
    return _thread.mark


def _content(value: object) -> Content:
    """Return what a value holds, in a constant size."""
    with contextlib.suppress(Exception):  # it may be anything, and another thread may change it
        if value is not None:
            content = value if isinstance(value, Content) else describe(value)
            return content._replace(keys=("",) if content.keys else content.keys)
    return Content()


class _Buffer:
    """A save into memory. The files that the script opens for writing soon afterwards may get its bytes."""

    is_followed = False
    last: _Buffer | None = None

    def __init__(self, page: mine.Page, target: io.BytesIO, content: Content) -> None:
        self._page, self._target, self._content = page, weakref.ref(target), content
        self._size, self._until, self._mark = 0, 0.0, mark_of(page.words)
        self._paths: set[str] = set()

    def end(self, error: BaseException | None = None) -> None:
        if error is None and (target := self._target()) is not None:
            self._size, self._until = target.tell(), time.monotonic() + BUFFER_S
            _Buffer.last = self
            file_events.listen(_after_buffer, file_events.CHANGES)

    def note(self, name: str, args: tuple[Any, ...]) -> None:
        if time.monotonic() > self._until:
            file_events.drop(_after_buffer)
        elif name == "open" and args[2] & (os.O_TRUNC | os.O_EXCL) and not isinstance(args[0], int):
            self._report(_path_of(args[0]))
        elif name == "os.rename" and _path_of(args[0]) in self._paths:
            self._report(_path_of(args[1]))

    def _report(self, path: str) -> None:
        """Only the launcher can see when the script has finished, by the size of the file."""
        is_late = mark_of(self._page.words) > self._mark and threading.current_thread() is threading.main_thread()
        is_other = names.is_text(path) or path.endswith(".json") or ".pyc" in path
        is_new = path not in self._paths and len(self._paths) < BUFFER_FILES_MAX
        if path and is_new and not is_late and not is_other and _page() is not None:
            self._paths.add(path)
            _Save(self._page, path, self._content, size=self._size).end()


def _after_buffer(name: str, args: tuple[Any, ...]) -> None:
    if _Buffer.last is not None:
        _Buffer.last.note(name, args)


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

    def __init__(self, stock: Any, call: _Save | _Load | _Buffer) -> None:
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
    _announce(target)
    path = _path_of(target)
    if (page := _page()) is None or path.endswith(".distcp") or _is_rescue():
        return stock(target, *args, **named)
    content = _content(library_private.saved_value())
    if not isinstance(target, io.BytesIO):
        return _open(_Save(page, path, content, is_open=hasattr(target, "write")), stock, target, *args, **named)
    if not (content.has_optimizer or content.has_weights) or not _Buffer.is_followed:
        return stock(target, *args, **named)
    return _Opened(stock(target, *args, **named), _Buffer(page, target, content))


def open_file(stock: Callable[..., Any], target: Any, mode: str, *args: Any, **named: Any) -> Any:
    """Stands for the function with which torch.load opens its source, and torch.save a target in the old format."""
    if isinstance(target, io.BytesIO) or (page := _page()) is None:
        return stock(target, mode, *args, **named)
    if "w" in mode:
        save = _Save(page, _path_of(target), library_private.saved_value(), is_open=hasattr(target, "write"))
        return _open(save, stock, target, mode, *args, **named)
    if (mark_of(page.words) and not guard.is_active()) or not (path := _path_of(target)):
        return stock(target, mode, *args, **named)
    return _open(_Load(page, path), stock, target, mode, *args, **named)


def save_tensors(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for `serialize_file` of safetensors."""
    _announce(target := args[1] if args[1:] else named.get("filename"))
    if (page := _page()) is None or _is_rescue():
        return stock(*args, **named)
    tensors = args[0] if args else named.get("tensor_dict")
    header = {name: {"data_offsets": ()} for name in tensors} if isinstance(tensors, dict) else None
    return _run(_Save(page, _path_of(target), header), stock, *args, **named)


def save_of_lightning(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for `TorchCheckpointIO.save_checkpoint`, which fills a buffer and then writes it."""
    if (page := _page()) is None or _is_rescue():
        return stock(*args, **named)
    given = dict(zip(("self", "checkpoint", "path"), args, strict=False)) | named
    return _run_whole(_Save(page, _path_of(given.get("path")), given.get("checkpoint")), stock, *args, **named)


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
    is_known = path in _handed and threading.current_thread() is not threading.main_thread()
    return _run_whole(None if is_known else _Save(page, path, is_sharded=True), stock, *args, **named)


def load_shards(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for the body of `load` of torch.distributed.checkpoint."""
    if (page := _page()) is None:
        return stock(*args, **named)
    path = _folder_of(args[1] if args[1:] else named.get("storage_reader"))
    return _run_whole(_Load(page, path), stock, *args, **named)


def save_later(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for the methods with which `async_save` hands a save to a thread or a child process. The state is that of
    this moment, although its staging may take several steps."""
    if (page := _page()) is None:
        return stock(*args, **named)
    path = _folder_of(named.get("storage_writer")) or _path_of(named.get("checkpoint_id"))
    save = _Save(page, path, is_sharded=True, is_async=True)

    def end(done: Any) -> None:
        _handed.remove(path)
        save.end(InterruptedError() if done.cancelled() else done.exception())

    _handed.append(path)
    try:
        future = _start(save, stock, *args, **named)
    except BaseException:
        _handed.remove(path)
        raise
    future.add_done_callback(end)
    return future


def _announce(target: object) -> None:
    """Raise the audit event that a native writer lacks, also for a call that the launcher does not get."""
    if isinstance(target, str | bytes | os.PathLike):
        sys.audit(file_events.SAVE, target)


def _page() -> mine.Page | None:
    """Return the page to which the calling thread reports. None: it reports nothing."""
    if not _pages:
        _pages.append(mine.open_page())
    return None if _thread.is_inside or threading.current_thread().name.startswith(threads.PREFIX) else _pages[0]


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


def _run_whole(call: _Save | _Load | None, stock: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    _thread.is_inside = True
    try:
        return stock(*args, **named) if call is None else _run(call, stock, *args, **named)
    finally:
        _thread.is_inside = False


def _folder_of(storage: object) -> str:
    """HuggingFaceStorageWriter puts its shards into a folder inside of the one that the script has named."""
    return _path_of(getattr(storage, "consolidated_output_path", None) or getattr(storage, "path", None))


def _path_of(target: Any) -> str:
    """Return the absolute path of a file or its name. Empty: it has none."""
    with contextlib.suppress(Exception):  # the script's own call reports a bad target
        name = target if isinstance(target, str | bytes | os.PathLike) else target.name
        return _absolute(os.readlink(f"/proc/self/fd/{name}") if isinstance(name, int) else os.fsdecode(name))
    return ""


def _absolute(path: str) -> str:
    """Links stay, because people must recognize the path. A URL may have a password, so it counts as unknown."""
    path = path.removeprefix("file://")
    return "" if "://" in path else os.path.abspath(path)


def _stat(path: str) -> os.stat_result | None:
    try:
        return os.stat(path)
    except (OSError, ValueError):
        return None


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
