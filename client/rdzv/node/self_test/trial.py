"""Run one experiment in a child process, for a limited time.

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

from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.node.self_test.report import STEP_S
from rendezvousd.common.memory_file import memory_file
from rendezvousd.common.text import one_line

POLL_S = 0.02
ASK_S = 0.5  # between two questions to the store
HANGS = f"it hangs for {STEP_S:g} s"
# What NCCL prints at the level INFO, from its src/init.cc and src/debug.cc.
_NETWORK = "NCCL INFO Using network "
_WARNING = "NCCL WARN "


@dataclass(frozen=True, kw_only=True)
class Outcome:
    value: Any = None
    problem: str = ""  # empty: the experiment has worked
    network: str = ""  # the one that NCCL has named


def run(
    experiment: Callable[[], object], variables: Mapping[str, str], is_lost: Callable[[], bool] = lambda: False
) -> Outcome:
    """Return the experiment's value, which must fit JSON. `is_lost`: whether it has failed on another worker.

    Raises ChildProcessError if the child outlives its kill, as inside a GPU's driver.
    """
    result_fd, log_fd = memory_file("result"), memory_file("nccl")
    result, log = Path(f"/proc/self/fd/{result_fd}"), Path(f"/proc/self/fd/{log_fd}")
    logging = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT,NET", "NCCL_DEBUG_FILE": str(log)}
    try:
        if not (child := os.fork()):
            _be_child(experiment, {**variables, **logging}, result)
        status = _wait(child, is_lost)
        if status is None:
            os.kill(child, signal.SIGKILL)
            if _wait(child, lambda: False) is None:
                raise ChildProcessError(f"process {child} does not end after a kill; its GPU may need a reset")
        return _outcome(status, result.read_text(), log.read_text(errors="replace"))
    finally:
        os.close(result_fd)
        os.close(log_fd)


def _be_child(experiment: Callable[[], object], variables: Mapping[str, str], result: Path) -> NoReturn:
    try:
        prctl(SET_PDEATHSIG, int(signal.SIGKILL))
        os.environ.update(variables)
        result.write_text(json.dumps({"value": experiment()}))
    except Exception as error:  # noqa: BLE001  the table reports it
        result.write_text(json.dumps({"problem": one_line(f"{type(error).__name__}: {error}".splitlines()[0])}))
    finally:
        os._exit(0)


def _wait(child: int, is_lost: Callable[[], bool]) -> int | None:
    """Return the child's exit code. None: it still runs."""
    began_at = asked_at = time.monotonic()
    while time.monotonic() - began_at < STEP_S:
        pid, status = os.waitpid(child, os.WNOHANG)
        if pid:
            return os.waitstatus_to_exitcode(status)
        if time.monotonic() - asked_at > ASK_S:
            asked_at = time.monotonic()
            if is_lost():
                break
        time.sleep(POLL_S)
    return None


def _outcome(status: int | None, result: str, log: str) -> Outcome:
    if os.environ.get("NCCL_DEBUG", "").upper() in ("INFO", "TRACE"):  # the user wants to read it
        sys.stderr.write(log)
    network = _last_after(_NETWORK, log)
    if status is None:
        found = {"problem": HANGS}
    elif status or not result:
        found = {"problem": f"its process dies with {signal.Signals(-status).name if status < 0 else status}"}
    else:
        found = json.loads(result)
    if "problem" not in found:
        return Outcome(value=found["value"], network=network)
    warning = _last_after(_WARNING, log)
    return Outcome(problem=f"{found['problem']} (NCCL: {warning})" if warning else found["problem"], network=network)


def _last_after(marker: str, log: str) -> str:
    return one_line(log.rpartition(marker)[2].partition("\n")[0]) if marker in log else ""
