"""Check a failed or idle start against its surroundings. agent/diagnosis/symptoms.py has the signs and the lines."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from functools import partial

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.net.worker_paths import find_paths
from rdzv.node.agent import facts, model
from rdzv.node.agent.diagnosis import symptoms
from rdzv.node.agent.state import Agent
from rdzv.node.cli.devices import has_nvidia_driver
from rdzv.node.cli.options import Options
from rdzv.node.cli.script_source import sources
from rdzv.node.processes.interpreter import how_to_install, other_environment
from rdzv.node.schedulers import slurm
from rendezvousd.common import aio
from rendezvousd.common.alert_kinds import CHECKPOINT

ALONE_S = 10.0  # the launchers of one batch script start together
FILE_S = 2.0  # the file system may hang


class StartChecks:
    """The launcher has one. All calls belong to its event loop."""

    def __init__(
        self,
        options: Options,
        environ: Mapping[str, str],
        tasks: aio.TaskGroup,
        agent: Callable[[], Agent],
        apply: Callable[[facts.Fact], None],
        warn: Callable[[str], None],
    ) -> None:
        self._options, self._environ, self._tasks = options, environ, tasks
        self._agent, self._apply, self._warn = agent, apply, warn
        self._has_named_environment = False
        self._has_checked_interfaces = False
        self._last_failure: model.Failure | None = None
        self._looking: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Warn of a script that will put all workers on one device, and of a batch script that starts only one node."""
        options = self._options
        is_given = symptoms.has_local_rank(options.training_script_args) or options.virtual_local_rank
        if options.nproc_per_node > 1 and not options.no_python and not is_given:
            with suppress(TimeoutError):
                texts = await run_blocking(partial(sources, options), within_s=FILE_S)
                if text := symptoms.of_local_rank(options.training_script, texts):
                    self._warn(text)
        if options.max_nodes > 1 and (text := slurm.batch_script_warning(self._environ)):
            await asyncio.sleep(ALONE_S)
            if symptoms.is_alone(self._agent().desired_state):
                self._warn(text)

    def worker_failed(self, ended: facts.WorkerEnded) -> None:
        group = self._agent().worker_group
        if not self._has_checked_interfaces and group is not None and not group.assignment.has_peers:
            self._has_checked_interfaces = True  # with several nodes, the survey does this before the start
            self._check_interfaces()
        if self._has_named_environment or self._options.no_python or not symptoms.is_import_error(ended.text):
            return
        if symptoms.lacks_rdzv(ended.text):
            self._has_named_environment = True
            self._warn(f"`import rdzv` needs rendezvousd in the workers' Python: {how_to_install(self._environ)}")
        elif text := other_environment(self._environ):
            self._has_named_environment = True
            self._warn(text)

    def _check_interfaces(self) -> None:
        async def check() -> None:
            with suppress(OSError):  # TimeoutError is one
                look = partial(find_paths, self._environ, "", has_gpus=has_nvidia_driver(self._environ))
                if missing := (await run_blocking(look, within_s=FILE_S)).missing:
                    self._warn(f"this host has {missing}; name one of these")

        if any(name.endswith("_SOCKET_IFNAME") for name in self._environ):
            self._checking = self._tasks.create_task(check())

    def follow(self) -> None:
        """Look here for a file that a worker has missed. Call this after each step of the agent."""
        agent = self._agent()
        if (desired := agent.desired_state) is None:
            return
        cause = desired.status.cause if isinstance(desired.status, model.Ended) else desired.cause
        if cause is None or cause.failure is None or not cause.failure.text or cause.failure is self._last_failure:
            return
        self._last_failure = cause.failure
        if agent.worker_group is None or not (path := symptoms.missing_file(cause.failure.text)):
            return
        if cause.node_uid != agent.config.node_uid:
            text = symptoms.of_private_file(path, cause.failure.rank, cause.node_name, self._options.node_name)
        elif agent.worker_group.assignment.group_size == 1 < agent.worker_group.assignment.world_size:
            text = symptoms.of_late_file(path, cause.failure.rank)
        else:
            return
        self._looking = self._tasks.create_task(self._look_for(path, text))

    async def end(self) -> None:
        """Return when the last lines are printed."""
        for task in filter(None, (self._looking, self._checking)):
            await task

    async def _look_for(self, path: str, text: str) -> None:
        with suppress(TimeoutError):
            if not await run_blocking(partial(os.path.exists, path), within_s=FILE_S):
                return
            if not self._agent().exited:
                self._apply(facts.Alerted(CHECKPOINT, text))  # so that the other nodes print it too
            elif all(alert.kind != CHECKPOINT for alert in self._agent().diagnosis.alerts_printed):
                self._warn(text)
