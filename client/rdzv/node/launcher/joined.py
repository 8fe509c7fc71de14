"""The launcher of a process that it did not start: the other side of `rdzv.join()`."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from rdzv.node.agent import facts
from rdzv.node.agent.model import LoopPhase
from rdzv.node.cli.options import Options
from rdzv.node.launcher.launcher import Launcher


class JoinedNode(Launcher):
    """The process `pid`, at the other end of `sock`, is the only worker. It is never replaced, so the node leaves the
    job when it does."""

    _never_replaced = True

    def __init__(self, options: Options, environ: Mapping[str, str], *more: Any, sock: socket.socket, pid: int) -> None:
        if "," in environ.get("CUDA_VISIBLE_DEVICES", ","):  # it is unknown which of these GPUs the process uses
            options = replace(options, health_checks="off")
        super().__init__(options, environ, *more)
        self._sock, self._pid = sock, pid
        self._has_begun = asyncio.Event()

    async def _has_workers(self) -> None:
        assert self._parts.workers is not None
        self._parts.supervisor.adopt(0, self._pid)
        self._parts.workers.survivors.adopt(self._sock, self._environ)
        await self._has_begun.wait()

    def _survivor_fact(self, fact: facts.Fact) -> None:
        super()._survivor_fact(fact)
        self._has_begun.set()
        if isinstance(fact, facts.LoopChanged) and fact.phase is LoopPhase.DONE:
            self._parts.supervisor.adopted_succeeded(0)

    async def _end_survivors(self) -> None:
        assert self._parts.workers is not None
        self._parts.workers.survivors.dismiss(self._exit.result().text)
        self._parts.workers.survivors.close()
