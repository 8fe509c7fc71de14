"""Execute the agent's orders for health checks."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts, orders
from rdzv.node.agent.failures.gate import MEMORY_WAIT_S
from rdzv.node.agent.hardware_readings import HardwareReading
from rdzv.node.cli.devices import has_amd_driver, has_nvidia_driver
from rdzv.node.cli.options import Options
from rdzv.node.launcher.health.gpus import QUERY_S, START_S, Gpus
from rdzv.node.launcher.health.infiniband import ROOT, RdmaPorts
from rdzv.node.launcher.health.script_choice import VISIBLE, ScriptChoice, script_choice
from rdzv.node.launcher.shell_command import END_S, ShellCommand
from rdzv.node.processes.facts import HelperEnded
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common import aio


class HealthChecks:
    """The checks of one node. All calls belong to the event loop of the launcher."""

    def __init__(
        self,
        options: Options,
        environ: Mapping[str, str],
        supervisor: Supervisor,
        tasks: aio.TaskGroup,
        apply: Callable[[facts.Fact], None],
    ) -> None:
        self._supervisor, self._tasks, self._apply = supervisor, tasks, apply
        has_gpus = options.health_checks != "off" and environ.get(VISIBLE) != "" and has_nvidia_driver(environ)
        # One node alone does not use its network.
        has_ports = options.health_checks != "off" and options.has_peers and os.path.isdir(ROOT)
        choice = script_choice(options) if has_gpus or has_ports else ScriptChoice()
        visible, are_used = choice.gpus(environ.get(VISIBLE))
        count = options.nproc_per_node if are_used else None
        if options.service:  # its one process may use all GPUs that it sees
            count = len(visible.split(",")) if visible and are_used else None
        self._gpus = Gpus(environ, visible, count, supervisor, tasks) if has_gpus else None
        chosen = {name: value for name, value in choice.variables.items() if value}
        ports = RdmaPorts({**environ, **chosen}) if has_ports else None
        self._ports = ports if ports is not None and ports.exist else None
        self._command = (
            ShellCommand("--health-command", options.health_command, options.health_timeout_s, environ, supervisor)
            if options.health_command
            else None
        )
        self._running_command: asyncio.Task[None] | None = None
        self._last = HardwareReading()
        has_amd = options.health_checks != "off" and has_amd_driver() and not has_nvidia_driver(environ)
        self._unchecked = "the GPU health checks are off, because they do not support AMD's GPUs" * has_amd
        self.reads_hardware = self._gpus is not None or self._ports is not None or has_amd
        # The longest time until a check has a result.
        self.limit_s = (START_S + QUERY_S + MEMORY_WAIT_S) * self.reads_hardware
        self.limit_s += options.health_timeout_s + END_S if options.health_command else 0.0

    def execute(self, order: orders.HealthOrder) -> None:
        match order:
            case orders.ReadHardware():
                self._tasks.create_task(self._read(order.number, is_afresh=order.is_afresh))
            case orders.RunHealthCommand():
                self._running_command = self._tasks.create_task(self._run_command(order.number, self._running_command))
            case orders.EndChecks():
                if self._running_command is not None:
                    self._running_command.cancel()
                if self._gpus is not None:
                    self._tasks.create_task(self._gpus.listen() if order.listens else self._gpus.release())

    @property
    def driver(self) -> str:
        """Return the version of NVIDIA's driver. Empty: unknown."""
        return "" if self._gpus is None else self._gpus.driver

    def describe(self) -> str:
        """Return what the last check has covered, for people."""
        counts = {"GPU": len(self._last.gpus), "active InfiniBand port": sum(self._last.ports.values())}
        parts = [f"{count} {what}{'s' if count > 1 else ''}" for what, count in counts.items() if count]
        return ", ".join([*parts, *(["--health-command"] if self._command else [])]) or "nothing to check"

    def await_reaping(self, count: int, survivors: frozenset[int]) -> None:
        """Report killed processes that have not ended, as inside a GPU's driver, and later their end."""
        self._apply(facts.Unreaped(count))
        self._tasks.create_task(self._reap(survivors))

    async def _reap(self, survivors: frozenset[int]) -> None:
        while await self._supervisor.stop(signal=signal.SIGKILL, grace_s=0.0, keep=survivors):
            pass  # each call waits for some seconds
        self._apply(facts.Unreaped(0))

    def helper_ended(self, fact: HelperEnded) -> None:
        if self._command is not None:
            self._command.ended(fact)

    async def _read(self, number: int, *, is_afresh: bool = False) -> None:
        reading = HardwareReading(unknown=self._unchecked)
        if self._gpus is not None:
            reading = await (self._gpus.read_afresh() if is_afresh else self._gpus.read())
        if self._ports is not None:
            with suppress(TimeoutError):
                reading = replace(reading, ports=await run_blocking(self._ports.read, within_s=QUERY_S))
        self._last = reading
        self._apply(facts.HardwareRead(number=number, reading=reading))

    async def _run_command(self, number: int, earlier: asyncio.Task[None] | None) -> None:
        assert self._command is not None
        if earlier is not None:
            await asyncio.wait({earlier})  # it may still be killing its process
        self._apply(facts.CommandChecked(number=number, failure=await self._command.run()))
