"""Run one experiment in a child process, for as long as it shows progress.

NCCL reads its settings once in a process, and has no time limit while it connects. A worker does not use its GPU
before its last trial, so it can fork.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from rdzv.bare import proc_tree
from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.node.self_test.report import LONGEST_S, STEP_S
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.text import one_line

POLL_S = 0.02
ASK_S = 0.5  # between two looks at the progress
FAULTS_MIN = 1024  # of pages, for a sign that the process loads something. A process that hangs may spin, but has none
# What NCCL prints at the level INFO, from its src/init.cc, src/transport/net.cc and src/debug.cc.
_NETWORK = "NCCL INFO Using network "
_STARTED = "Init COMPLETE"
_CONNECTED, _DIRECT = " via NET/", "/GDRDMA"
_WARNING = "NCCL WARN "


@dataclass(frozen=True, kw_only=True)
class TrialResult:
    value: Any = None
    problem: str = ""  # empty: the experiment has worked
    has_hung: bool = False
    active_s: float = 0.0  # until its end, or until its last sign of progress if it has hung
    network: str = ""  # the one that NCCL has named
    is_direct: bool | None = None  # NCCL uses GPUDirect RDMA. None: it has connected to no other node
    warnings: str = ""  # NCCL's first one, which is mostly the cause, and its last one


class Peers:
    """The other workers of an experiment. A worker shows no progress itself while it waits for a slow one."""

    def __init__(self, store: Any, key: str) -> None:
        self._store, self._key = store, key

    def signs(self, new: int) -> int:
        """Add signs of progress, and return their number on all workers."""
        return int(self._store.add(f"{self._key}/signs", new))

    def failures(self, new: int) -> int:
        """The same for workers on which the experiment has failed."""
        return int(self._store.add(f"{self._key}/failures", new))


def run(
    experiment: Callable[[], object], variables: Mapping[str, str], start_s: float, peers: Peers | None = None
) -> TrialResult:
    """Return the experiment's value, which must fit JSON. Until NCCL has started, it may be silent for `start_s`.

    Raises ChildProcessError if the child outlives its kill, as inside a GPU's driver.
    """
    result_fd, log_fd = memory_file("result"), memory_file("nccl")
    result, log = Path(f"/proc/self/fd/{result_fd}"), Path(f"/proc/self/fd/{log_fd}")
    logging = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT,NET", "NCCL_DEBUG_FILE": str(log)}
    try:
        if not (child := os.fork()):
            _be_child(experiment, {**variables, **logging}, result)
        progress = _Progress(child, log, start_s, peers)
        status = _wait(child, progress.has_ended)
        if status is None:
            os.kill(child, signal.SIGKILL)
            until = time.monotonic() + STEP_S
            if _wait(child, lambda: time.monotonic() > until) is None:
                raise ChildProcessError(f"process {child} does not end after a kill; its GPU may need a reset")
        return _outcome(status, result.read_text(), log.read_text(errors="replace"), progress)
    finally:
        os.close(result_fd)
        os.close(log_fd)


class _Progress:
    """The signs that an experiment goes on: NCCL's log grows, or a process of it loads code or data."""

    def __init__(self, child: int, log: Path, start_s: float, peers: Peers | None) -> None:
        self._child, self._log, self._peers = child, log, peers
        self._began_at = time.monotonic()
        self._log_bytes = self._faults = self._signs = 0
        self.patience_s = start_s
        self.active_s = 0.0

    def age_s(self) -> float:
        return time.monotonic() - self._began_at

    def has_ended(self) -> bool:
        """Return whether the experiment hangs, or has failed on another worker."""
        age_s = self.age_s()
        new = int(self._has_own_sign())
        signs = self._signs + new if self._peers is None else self._peers.signs(new)
        if signs > self._signs:
            self._signs, self.active_s = signs, age_s
        is_lost = self._peers is not None and self._peers.failures(0) > 0
        return is_lost or age_s > min(self.active_s + self.patience_s, LONGEST_S)

    def _has_own_sign(self) -> bool:
        log_bytes, faults = self._log.stat().st_size, proc_tree.page_faults(self._child)
        has_logged, has_loaded = log_bytes > self._log_bytes, faults >= self._faults + FAULTS_MIN
        if has_logged and _STARTED in self._log.read_text(errors="replace"):
            self.patience_s = STEP_S
        self._log_bytes = log_bytes
        if has_loaded:
            self._faults = faults
        return has_logged or has_loaded


def _be_child(experiment: Callable[[], object], variables: Mapping[str, str], result: Path) -> NoReturn:
    try:
        prctl(SET_PDEATHSIG, int(signal.SIGKILL))
        os.environ.update(variables)
        result.write_text(json.dumps({"value": experiment()}))
    except Exception as error:  # noqa: BLE001  the table reports it
        result.write_text(json.dumps({"problem": one_line(f"{type(error).__name__}: {error}".splitlines()[0])}))
    finally:
        os._exit(0)


def _wait(child: int, gives_up: Callable[[], bool]) -> int | None:
    """Return the child's exit code. None: it still runs."""
    asked_at = time.monotonic()
    while True:
        pid, status = os.waitpid(child, os.WNOHANG)
        if pid:
            return os.waitstatus_to_exitcode(status)
        if time.monotonic() - asked_at > ASK_S:
            asked_at = time.monotonic()
            if gives_up():
                return None
        time.sleep(POLL_S)


def _outcome(status: int | None, result: str, log: str, progress: _Progress) -> TrialResult:
    if os.environ.get("NCCL_DEBUG", "").upper() in ("INFO", "TRACE"):  # the user wants to read it
        sys.stderr.write(log)
    if status is None:
        found = {"problem": f"it hangs for {progress.patience_s:.0f} s"}
    elif status or not result:
        found = {"problem": f"its process dies with {signal.Signals(-status).name if status < 0 else status}"}
    else:
        found = json.loads(result)
    connections, warnings = _lines_after(_CONNECTED, log), _lines_after(_WARNING, log)
    return TrialResult(
        **found,
        has_hung=status is None,
        active_s=progress.active_s if status is None else progress.age_s(),
        network="".join(_lines_after(_NETWORK, log)[-1:]),
        is_direct=any(_DIRECT in line for line in connections) if connections else None,
        warnings="; last: ".join(dict.fromkeys(warnings[:1] + warnings[-1:])),
    )


def _lines_after(marker: str, log: str) -> list[str]:
    return [one_line(line.partition(marker)[2]) for line in log.splitlines() if marker in line]
