"""Read a worker's last collectives from torch's Flight Recorder.

rdzv.page.recorder sends all entries, and 20,000 of them take the worker a CPU second. So a dump runs in a thread, can
begin before it is needed, and serves several readers if it was slow.
"""

from __future__ import annotations

import math
import socket
import threading
import time
from collections.abc import Callable
from typing import Any, TypedDict

import msgspec

from rdzv.compat.swallowed import suppress
from rendezvousd.common.model import Collective

QUICK_S = 0.5  # a dump of torch's default size takes less
DUMP_S = 30.0  # for the worker to answer
REUSE_S = 20.0  # a slower dump serves for this time, which limits the load on the worker
GROUPS_MAX = 16  # process groups of one worker, those with a pending collective first
P2P = "send or receive"
ON_GPU = " nccl"  # after the name of a process group


class RecordedCall(TypedDict, total=False):
    """The fields that are read. All others would add to the time for which a dump blocks the launcher."""

    process_group: Any
    collective_seq_id: int
    profiling_name: str
    input_sizes: Any
    is_p2p: bool
    state: str
    retired: bool


class Trace(TypedDict, total=False):
    entries: list[RecordedCall]


class Dump:
    """One request to a worker, which begins at once."""

    def __init__(self, path: str) -> None:
        self._calls: tuple[Collective, ...] | None = None
        self._done = threading.Event()
        self.serves_until = math.inf
        threading.Thread(target=self._run, args=(path,), name="recorder", daemon=True).start()

    def wait(self, within_s: float) -> tuple[Collective, ...] | None:
        """Return the last collective of each process group. None: the worker has not answered."""
        self._done.wait(max(0.0, within_s))
        return self._calls

    def _run(self, path: str) -> None:
        began_at = time.monotonic()
        self._calls = _collectives(path)
        took_s = time.monotonic() - began_at
        is_costly = self._calls is not None and took_s > QUICK_S
        self.serves_until = began_at + REUSE_S if is_costly else 0.0
        self._done.set()


class FlightRecorders:
    """The Flight Recorders of one worker. Any thread may use it."""

    def __init__(self, path: str, progress: Callable[[], int]) -> None:
        """`path`: of the worker's socket. `progress` returns another value after each report of the worker."""
        self._path = path
        self._progress = progress
        self._lock = threading.Lock()
        self._dump: Dump | None = None
        self._dumped_at: int | None = None  # by `progress`

    def ask(self) -> Dump:
        """Return a dump that has begun after the worker's last progress."""
        with self._lock:
            progress = self._progress()
            if self._dump is None or progress != self._dumped_at or time.monotonic() >= self._dump.serves_until:
                self._dump = Dump(self._path)
                self._dumped_at = progress
            return self._dump

    def ask_ahead(self) -> None:
        """Begin a new dump for a check that comes within REUSE_S."""
        with self._lock:
            self._dump = None
        self.ask()


def _collectives(path: str) -> tuple[Collective, ...] | None:
    traces: list[Trace] = []
    with suppress(OSError, KeyError, msgspec.DecodeError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(DUMP_S)
        connection.connect(path)
        with connection.makefile("rb") as lines:
            for line in lines:
                if line == b"\n":
                    return last_collectives(*traces) if traces else None
                traces.append(msgspec.json.decode(line, type=Trace))
    return None  # a part of the collectives would make a worker that waits look like one that does not


def last_collectives(*traces: Trace) -> tuple[Collective, ...]:
    """Return the last collective of each process group in traces of the Flight Recorder. Backends count separately, so
    a group with two of them appears twice. A pending send or receive is a group of its own, without a number."""
    last: dict[str, Collective] = {}
    for trace in traces:
        for entry in trace.get("entries", ()):
            # gloo's entries stay "scheduled" for ever
            pending = not entry["retired"] and entry["state"] != "completed"
            group = str(entry["process_group"][0])
            backend = str(entry["profiling_name"]).partition(":")[0]
            if not group:  # the channel of `world.step()`, in which a rank that hangs takes part too
                continue
            if entry.get("is_p2p"):
                if pending:
                    last[P2P] = Collective(group=P2P, number=0, name=P2P, pending=True)
                continue
            group += ON_GPU if backend.startswith("nccl") else ""
            if group not in last or entry["collective_seq_id"] >= last[group].number:
                last[group] = Collective(
                    group=group, number=entry["collective_seq_id"], name=_name(entry), pending=pending
                )
    return tuple(sorted(last.values(), key=lambda it: not it.pending)[:GROUPS_MAX])


def _name(entry: RecordedCall) -> str:
    """Return a name like "all_reduce 3x4"."""
    sizes = ", ".join("x".join(map(str, size)) for size in entry.get("input_sizes", ())[:2])
    return f"{str(entry['profiling_name']).partition(':')[2] or entry['profiling_name']} {sizes}".strip()
