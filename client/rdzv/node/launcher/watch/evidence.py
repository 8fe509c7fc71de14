"""Find out what a worker does: its process state, its Python stack, and the collectives that it has called.

Each part has its own time limit, because a worker that hangs may not answer. All functions block.
"""

from __future__ import annotations

import json
import linecache
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from rdzv.bare.proc_tree import catches, cpu_s, descendants, process_state, read_fields, status
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.node.launcher.watch.recorder import QUICK_S, FlightRecorders
from rdzv.page.evidence import STACK_SIGNAL
from rdzv.page.layout import SOCKET, STACK
from rendezvousd.common import waits
from rendezvousd.common.model import WorkerEvidence, own_line
from rendezvousd.common.stacks import frame, innermost, is_own, without_ours

WATCH_S = 0.3  # how long a worker's input and output are watched
# Less is what a progress bar or a log writes meanwhile.
MOVED_BYTES = 64 << 10
COMPUTING_SHARE = 0.5  # of one CPU. The threads of a worker that waits use far less
PYSPY_S = 0.8
LOADERS_S = 2.2  # from the beginning until the last stack of a loader's process; the collector waits 2.5 s
PYSPY_TRIES = 3  # a busy process may free a frame while py-spy reads it, which gives EFAULT
# With more runs of py-spy at once, none would end in time. Several may hang, each at a worker that waits for a disk.
_TURNS = threading.Semaphore(max(8, len(os.sched_getaffinity(0))))
HANDLER_S = 0.3  # for the signal handler to write the stack
POLL_S = 0.01
LOADERS_MAX = 32
THREADS_MAX = 8
SOURCE_S = 0.1  # to read a line of the script, whose file system may be what hangs
NOT_INSTALLED = "py-spy is not installed on this node"
_NO_FRAMES: tuple[str, ...] = ()
RUNNING = "R"
IN_DEBUGGER = "t"  # the process state under gdb, which the daemon does not count as a hang
NO_ANSWER = ("T", "t", "Z", "X")  # process states in which no signal handler runs

_WAITS_FOR_LOADER = re.compile(r"_try_get_data \(.*dataloader\.py:")
# The prompt of pdb (also under ipdb and torch.distributed.breakpoint) or of pudb, and a pause of VS Code or PyCharm.
_AT_PROMPT = re.compile(r"interaction \(.*/(pdb|pudb/debugger)\.py:|_?do_wait_suspend \(.*/pydevd\.py:")
_WAITS_FOR_THREADS = re.compile(r"_shutdown \(.*threading\.py:")
_FRAME = re.compile(r'^\s*File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


class Thread(NamedTuple):
    name: str
    frames: list[str]  # the innermost first
    holds_gil: bool


def collect(
    about: WorkerEvidence,
    page: str,
    *,
    may_signal: bool,
    recorder: FlightRecorders | None = None,
    recorder_s: float = QUICK_S,
    save: Callable[[str], None] = lambda text: None,
    has_services: bool = False,
) -> WorkerEvidence:
    """Return what this worker does. `about` has its ranks and the pid of the process that reports progress; `page` is
    the path of its page. `may_signal`: a signal may interrupt its system calls, because it will probably be stopped.
    `save` gets the stacks of all its threads. `recorder_s`: how long the dump of its `recorder` may take.
    `has_services`: the job needs some."""
    pid, began_at = about.pid, time.monotonic()
    processes = [pid, *descendants(pid)]
    before = _moved_bytes(processes)
    cpu_before_s = sum(map(cpu_s, processes))
    watched_until = time.monotonic() + WATCH_S
    states = [process_state(pid)]
    dump = recorder.ask() if recorder is not None and states[0] not in NO_ANSWER else None
    text, stack, no_stack = "", _NO_FRAMES, ""
    threads: list[Thread] = []
    pool = ThreadPoolExecutor(1)  # on a busy host, even starting and killing py-spy takes long
    try:
        text, stack, threads = pool.submit(py_spy, pid).result(PYSPY_S)
    except (NoStack, futures.TimeoutError) as why:
        no_stack = str(why) or _too_slow(PYSPY_S)
    pool.shutdown(wait=False)
    time.sleep(max(0.0, watched_until - time.monotonic()))
    # With the default limit the launcher has watched the whole pause, and has left out the traffic of loggers.
    moves = about.pause is None and _moved_bytes(processes) - before >= MOVED_BYTES
    states.append(process_state(pid))
    # On a busy host, a worker that computes may get little time, but it is always ready to run.
    cpu_share = (sum(map(cpu_s, processes)) - cpu_before_s) / (time.monotonic() - began_at)
    computes = set(states) == {RUNNING} or cpu_share >= COMPUTING_SHARE
    if not stack and may_signal and not moves and states[-1] not in NO_ANSWER:
        text, stack = stack_by_signal(pid, page + STACK)
    loader_pid = 0
    if any(_WAITS_FOR_LOADER.match(it) for it in stack):
        found = _busy_loader(processes[1:], page + STACK if may_signal and not moves else "", began_at + LOADERS_S)
        if found is not None:
            loader_pid, text, stack = found[0], f"{text}\n\nloader process {found[0]}\n{found[1]}", found[2]
    calls = None if dump is None else dump.wait(began_at + recorder_s - time.monotonic())
    # Python code gives the GIL to the recorder's thread within milliseconds. But an old torch has nothing to send.
    holds_gil = calls is None and os.path.exists(page + SOCKET) and any(thread.holds_gil for thread in threads[:1])
    if text:
        save(text)
    if _waits_in_debugger(text):
        states = [IN_DEBUGGER]
    return WorkerEvidence(
        rank=about.rank,
        local_rank=about.local_rank,
        pid=pid,
        idle_s=about.idle_s,
        limit_s=about.limit_s,
        # a short uninterruptible sleep is normal
        process_state=states[-1] if len(set(states)) == 1 else "",
        moves_data=moves,
        computes=computes,
        stack=stack,
        collectives=() if calls is None else calls,
        answers=calls is not None,
        no_stack="" if stack else no_stack,
        loader_pid=loader_pid,
        pause=about.pause,
        waits_for=_waits_for(pid, text, stack, has_services=has_services) or (waits.GIL if holds_gil else ""),
        living_threads=_living(threads),
    )


def _living(threads: list[Thread]) -> tuple[str, ...]:
    """Return the script's other threads with their lines, if it has ended and Python waits for them.

    py-spy does not show which are daemons, so those in the user's own code come first.
    """
    if not threads or not any(map(_WAITS_FOR_THREADS.match, threads[0].frames)):
        return ()
    others = [thread for thread in threads[1:] if thread.frames and not _is_ours(thread)]
    others.sort(key=lambda thread: not any(map(is_own, thread.frames)))
    return tuple(f"{thread.name} at {own_line(thread.frames)}" for thread in others[:THREADS_MAX])


def _is_ours(thread: Thread) -> bool:
    """The recorder's thread has no name, because `threading` does not know it."""
    return thread.name.startswith("rdzv-") or "/rdzv/page/recorder.py:" in thread.frames[-1]


def _waits_for(pid: int, text: str, stack: tuple[str, ...], *, has_services: bool) -> str:
    """`text` begins with the whole stack of the main thread, unless a signal has given it. `stack` may be cut."""
    if not stack:
        return ""
    whole = text.partition("\n\n")[0].splitlines()[1:]
    file, _, line = stack[0].partition(" (")[2].removesuffix(")").rpartition(":")
    source = _source_line(os.path.join(f"/proc/{pid}/cwd", file), int(line)) if line.isdecimal() else ""
    return waits.waits_for(whole if stack[0] in whole else stack, source, has_services=has_services)


def _source_line(path: str, number: int) -> str:
    """Return a line of a file. Empty: it cannot be read in time."""
    found = []
    reader = threading.Thread(target=lambda: found.append(linecache.getline(path, number)), daemon=True)
    reader.start()
    reader.join(SOURCE_S)
    return "".join(found)


def _waits_in_debugger(text: str) -> bool:
    """Return whether a thread is at the prompt of a Python debugger. `text`: from `py_spy` or `stack_by_signal`."""
    signalled = [frame(name, file, line) for file, line, name in _FRAME.findall(text)]
    return any(_AT_PROMPT.match(line) for line in (*text.splitlines(), *signalled))


def _busy_loader(pids: list[int], path: str, until: float) -> tuple[int, str, tuple[str, ...]] | None:
    """Return the process that a DataLoader waits for, with its stack as text and as frames. The others have filled
    their queues, and wait for indexes. `path`: for `stack_by_signal`; empty: no signal may be sent.
    `until`: the deadline, by time.monotonic."""

    def read(pid: int) -> tuple[str, tuple[str, ...]]:
        with suppress(NoStack):
            return py_spy(pid, until - time.monotonic())[:2]
        return "", ()

    def stacks() -> Iterator[tuple[int, tuple[str, tuple[str, ...]]]]:
        # Signals come first. A handler needs a millisecond of CPU time, and py-spy a hundred for each process.
        silent = []
        for pid in pids[:LOADERS_MAX]:
            may_signal = path and time.monotonic() < until and process_state(pid) not in NO_ANSWER
            if may_signal and (found := stack_by_signal(pid, path))[1]:
                yield pid, found
            else:
                silent.append(pid)
        with ThreadPoolExecutor(LOADERS_MAX) as pool:
            read_stacks = list(pool.map(read, silent))
        yield from zip(silent, read_stacks, strict=True)

    for pid, (text, stack) in stacks():
        loop = next((at for at, it in enumerate(stack) if it.startswith("_worker_loop ")), len(stack))
        is_idle = loop > 0 and "/multiprocessing/queues.py" in stack[loop - 1]
        if "_worker_loop" in text and (not is_idle or process_state(pid) == "T"):
            return pid, text, stack[: loop + 1]  # the outer frames are those of the worker at its fork
        if "_fixup_main_from_" in text:  # a spawned one still runs the top of the script
            return pid, text, stack
    return None


def _moved_bytes(pids: Iterable[int]) -> int:
    """Return how much these processes have read and written since they began."""
    total = 0
    for pid in pids:
        with suppress(OSError):
            counts = read_fields(f"/proc/{pid}/io")
            total += int(counts.get("rchar", 0)) + int(counts.get("wchar", 0))
    return total


def outer_pids(root: int) -> dict[int, int]:
    """Return the pids that this process sees of the processes below `root`, by their pids in their own namespace."""
    return {int(ids.split()[-1]): pid for pid in descendants(root) if (ids := status(pid).get("NSpid"))}


# ------------------------------------------------------------------------------------------------ stacks


def find_py_spy() -> str | None:
    """Return the path of py-spy, which may be installed beside this program without being on the PATH."""
    beside = os.path.join(os.path.dirname(sys.executable), "py-spy")
    return shutil.which("py-spy") or (beside if os.access(beside, os.X_OK) else None)


class NoStack(Exception):
    """py-spy cannot read the stack of a process. The text says why."""


def py_spy(pid: int, within_s: float = 0.0) -> tuple[str, tuple[str, ...], list[Thread]]:
    """Return the stacks of all threads as text, the frames of the main thread, and all threads with that one first.
    The process is not stopped meanwhile. `within_s`: 0 is PYSPY_S. Raises NoStack."""
    within_s = within_s or PYSPY_S
    program = find_py_spy()
    if program is None:
        raise NoStack(NOT_INSTALLED)
    command = [program, "dump", "--nonblocking", "--json", "--pid", str(pid)]
    variables = {**os.environ, "RUST_LIB_BACKTRACE": "0"}  # a backtrace would follow the line with the error
    try:
        until = time.monotonic() + within_s
        for _ in range(PYSPY_TRIES):
            done = _run_in_turn(command, variables, until)
            if b"(os error 14)" not in done.stderr:
                break
        if done.returncode:
            raise NoStack(f"py-spy: {last_line(done.stderr)}")
        threads = json.loads(done.stdout)
    except subprocess.TimeoutExpired:
        raise NoStack(_too_slow(within_s)) from None
    except (OSError, ValueError) as error:
        raise NoStack(f"py-spy: {error}") from None
    # the main thread has the pid of the process, also if Python's threading has given it no name
    threads.sort(key=lambda it: it.get("thread_name") != "MainThread" and it.get("os_thread_id") != pid)
    if not threads:
        raise NoStack("the process runs no Python")
    found = [
        Thread(it.get("thread_name") or ("thread" if number else "MainThread"), _frames(it), it.get("owns_gil", False))
        for number, it in enumerate(threads)
    ]
    text = "\n\n".join("\n".join([thread.name, *thread.frames]) for thread in found)
    return text, innermost(found[0].frames), found


def _run_in_turn(command: list[str], variables: dict[str, str], until: float) -> subprocess.CompletedProcess[bytes]:
    """Raises TimeoutExpired, OSError."""
    if not _TURNS.acquire(timeout=max(0.0, until - time.monotonic())):
        raise subprocess.TimeoutExpired(command, 0.0)
    try:
        left_s = until - time.monotonic()
        return subprocess.run(command, capture_output=True, timeout=left_s, check=False, env=variables)
    finally:
        _TURNS.release()


def _too_slow(limit_s: float) -> str:
    return f"py-spy takes longer than {limit_s:g} s"


def last_line(data: bytes) -> str:
    """Return the last line of an error. Rust prints the cause last, and an empty line may follow."""
    lines = data.decode(errors="replace").split("\n")
    return next((line.strip() for line in reversed(lines) if line.strip()), "it failed")


def _frames(thread: dict[str, Any]) -> list[str]:
    return without_ours(frame(it["name"], it["filename"], it["line"]) for it in thread["frames"])


def stack_by_signal(pid: int, path: str) -> tuple[str, tuple[str, ...]]:
    """Return the stack of the main thread, as text and as frames, written by the handler of rdzv.page.evidence. It also
    works while a C function holds the GIL. Empty: there is no handler, or it did not run."""
    if not catches(pid, STACK_SIGNAL):
        return "", ()  # the signal would end the process
    try:
        size = os.path.getsize(path)
        os.kill(pid, STACK_SIGNAL)
    except OSError:
        log_swallowed()
        return "", ()
    until, last = time.monotonic() + HANDLER_S, size
    while time.monotonic() < until:
        time.sleep(POLL_S)
        now = os.path.getsize(path)
        if size < now == last:
            break  # it is complete
        last = now
    with open(path, errors="replace") as file:
        file.seek(size)
        text = file.read()
    frames = without_ours(frame(name, file, line) for file, line, name in _FRAME.findall(text))
    return text.strip(), innermost(frames)
