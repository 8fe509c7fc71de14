"""Prepare the commands of a round's workers from the agent's state."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rdzv.node.agent import facts, orders
from rdzv.node.cli.first_fork import SafeImports
from rdzv.node.launcher.context import NodeContext
from rdzv.node.launcher.hosted import HostedDaemon
from rdzv.node.output.stdio import routings
from rdzv.node.processes import facts as process_facts
from rendezvousd.common.releases import MixedReleasesError

if TYPE_CHECKING:
    from rdzv.node.launcher.workers import Workers


class WorkerCommands:
    """Passes on to `Workers` what the agent knows of a round, and prints where the log files are."""

    def __init__(self, node: NodeContext, hosted: HostedDaemon, safe_imports: SafeImports) -> None:
        self._node, self._hosted = node, hosted
        self._must_show = safe_imports is SafeImports.NONE  # a first round, whether its workers may be forks
        self._log_dir_printed = ""

    async def prepare(self, workers: Workers, order: orders.Spawn) -> list[process_facts.WorkerCommand] | None:
        """Return the commands for `order`. None: the installation was replaced by another release, so the node leaves.

        Raises MacroError, OSError or ValueError if they cannot be prepared.
        """
        agent = self._node.agent()
        desired_state = agent.desired_state
        if (group := agent.worker_group) is not None:
            workers.expect(group.verdict)
        shows = self._must_show and (desired_state is None or desired_state.cause is None)
        self._must_show = False
        try:
            commands = await workers.commands(
                order,
                run_id=(desired_state.run_id if desired_state is not None else "") or self._node.options.run_id,
                endpoint=self._hosted.address,
                job_uid=agent.watermark.job_uid,
                address=self._node.session().address,
                may_fork=not agent.remembered.late_round and not shows,
                shows=shows,
            )
        except MixedReleasesError as error:
            self._node.apply(facts.LeaveRequested(signal=0, reason=str(error)))
            return None
        self._print_log_dir(workers.log_dir)
        return commands

    def _print_log_dir(self, path: str) -> None:
        if path and path != self._log_dir_printed:
            self._log_dir_printed = path
            self._node.inform(f"log files: {path}")
            options = self._node.options
            if options.logs_specs is None and not any(it.logged for it in routings(options, 0).values()):
                self._node.inform("without --tee or --redirects, they do not have the output of the workers")
