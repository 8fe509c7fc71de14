"""Read values that torch's launcher does not pass to a rendezvous handler.

A handler is not given the number of workers or restarts of its node, nor whether the calling agent has used one of its
own restarts. These values are public in torch, and are found on the call stack by type. If another program calls the
handler, it works without them.
"""

from __future__ import annotations

import importlib
import logging
import os
import sys
from collections.abc import Iterator, Sequence
from types import FrameType
from typing import Any

from torch.distributed.elastic.agent.server.api import RunResult, SimpleElasticAgent
from torch.distributed.launcher.api import LaunchConfig

from rdzv.node.agent.model import Assignment, Cause
from rdzv.node.cli.command import EntryPoint

log = logging.getLogger("rdzv.torchrun")

# Causes that are no worker's fault. Workers that then fail in a collective use no restart.
NO_WORKERS_FAULT = frozenset({"NODE_LOST", "NODE_LEFT", "NODE_REMOVED", "GROWTH", "OPERATOR", "RESTART_REQUESTED"})


def launch_config() -> Any | None:
    """Return the LaunchConfig behind this call, or None."""
    for frame in _callers():
        if frame.f_code.co_name == "launch_agent":
            config = frame.f_locals.get("config")
            if isinstance(config, LaunchConfig):
                return config
    return None


def launch_entry() -> EntryPoint | None:
    """Return what the workers run, as rdzvrun would describe it. None: it is unknown, or a function."""
    for frame in _callers():
        if frame.f_code.co_name == "launch_agent" and isinstance(args := frame.f_locals.get("args"), list | tuple):
            return entry_of(frame.f_locals.get("entrypoint"), args)
    return None


def entry_of(entrypoint: object, arguments: Sequence[object]) -> EntryPoint | None:
    """Undo what torchrun makes of its command line: `python -u SCRIPT ...`, `python -u -m MODULE ...`, a program, or
    for --run-path a function that gets the script."""
    runs_path = getattr(entrypoint, "__name__", "") == "run_script_path"
    if not runs_path and not isinstance(entrypoint, str):
        return None
    args = tuple(map(str, arguments))
    if runs_path:
        return EntryPoint("script", args[0], args[1:]) if args else None
    if entrypoint == os.environ.get("PYTHON_EXEC", sys.executable) and args[:1] == ("-u",) and len(args) > 1:
        is_module = args[1] == "-m" and len(args) > 2
        return EntryPoint("module", args[2], args[3:]) if is_module else EntryPoint("script", args[1], args[2:])
    return EntryPoint("program", str(entrypoint), args)


def run_failures() -> dict[int, Any]:
    """Return the failures by rank that end the current run; empty if there are none or they are unknown.

    Agents of torch 2.4 call `shutdown` before they raise the exception.
    """
    for frame in _callers():
        for name in ("result", "run_result"):
            result = frame.f_locals.get(name)
            if isinstance(result, RunResult):
                return dict(result.failures)
    return {}


class Budget:
    """Corrects the number of restarts that torch's agent has left."""

    def __init__(self) -> None:
        self._agent: Any | None = None
        self._left: int | None = None  # when its workers last started

    def look(self) -> bool:
        """Return whether the agent has used one of its restarts since the last rendezvous."""
        self._agent = _calling_agent()
        left = getattr(self._agent, "_remaining_restarts", None)
        return left is not None and self._left is not None and left < self._left

    def settle(self, seat: Assignment, cause: Cause | None, *, charged: bool) -> None:
        """Record why the last round broke, and the restart count of the next one."""
        agent = self._agent
        if agent is None:
            return
        if charged and cause is not None and cause.kind in NO_WORKERS_FAULT:
            agent._remaining_restarts += 1
            log.info("rendezvousd: the restart was not this node's fault (%s): it is not counted", cause.text)
        self._left = agent._remaining_restarts
        if _restart_count_finds_peers():  # torch's agent computes it as the difference of these two
            agent.get_worker_group().spec.max_restarts = self._left + seat.restart_count


def _restart_count_finds_peers() -> bool:
    """Return whether workers of this torch version use their agent's restart count to find each other.

    Versions 2.4 and 2.5 do. Each agent has its own count, so workers of nodes with different histories would never
    meet.
    """
    # torch.distributed also has a function of this name
    module = importlib.import_module("torch.distributed.rendezvous")
    maker = getattr(module, "_create_c10d_store", None)
    code = getattr(maker, "__code__", None)
    return code is not None and "TORCHELASTIC_RESTART_COUNT" in code.co_consts


def _calling_agent() -> Any | None:
    for frame in _callers():
        found = frame.f_locals.get("self")
        if isinstance(found, SimpleElasticAgent):
            return found
    return None


def _callers() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back
