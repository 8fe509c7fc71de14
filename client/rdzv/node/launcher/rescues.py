"""All that the launcher knows of rescues: one protocol, and the idle object of a job without `--rescue`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from rendezvousd.common.model import Resumed

if TYPE_CHECKING:
    from rdzv.node.agent import facts, orders
    from rdzv.node.agent.state import Agent
    from rdzv.node.cli.options import Options
    from rdzv.node.launcher.watch.pages import Pages
    from rdzv.node.processes.supervisor import Supervisor
    from rendezvousd.common.aio import TaskGroup
    from rendezvousd.common.model import Progress
    from rendezvousd.common.verdicts import RoundVerdict


class Rescues(Protocol):
    """The calls are in the order of a node's life, and belong to its event loop. The defaults are idle."""

    async def start(self, tasks: TaskGroup, pages: Pages, supervisor: Supervisor) -> tuple[str, ...]:
        """Return the trainings of earlier jobs that this one continues. Background work runs in `tasks`."""
        return ()

    async def snapshot_nodes(self, trainings: tuple[str, ...]) -> int:
        """Return the only number of nodes that can load the snapshot of the last of those trainings. 0: any."""
        return 0

    def mover_port(self, address: str) -> int:
        """Return the port of this node's mover, for an offer at this address. 0: it has none."""
        return 0

    def follow(self, agent: Agent) -> None:
        """Note the state of the agent, after each of its steps."""
        return

    def expect(self, verdict: RoundVerdict) -> None:
        """Note the verdict about the last round, before `prepare_round`."""
        return

    async def prepare_round(self) -> None:
        """Prepare memory and files for new workers. Those of the last round have ended on all nodes."""
        return

    def hooks(self) -> tuple[str, ...]:
        """Return the hooks of a new worker; see rdzv.bare.hooks."""
        return ()

    def connect(self, round_uid: str, local_rank: int, env: dict[str, str], *, after: int = 0) -> tuple[int, ...]:
        """Add variables to the `env` of a new worker, and return the descriptors that it inherits.

        `after` is the number of descriptors that are passed before these. Raises OSError.
        """
        return ()

    def connected(self) -> None:
        """Close the workers' ends of their sockets, after the start or its failure."""
        return

    def with_saved_steps(self, progress: Progress | None) -> Progress | None:
        """Return the workers' progress, with what is saved of it."""
        return progress

    def resumed(self, round_uid: str) -> Resumed:
        """Return what the workers of this round have reported of their resume."""
        return Resumed()

    def send(self, order: orders.AskHolders | orders.WriteRescue) -> None:
        """Pass an order on to the workers that it names."""
        return

    def ended(self, local_rank: int) -> None:
        """Apply the last messages of a worker. They must come before the fact of its end."""
        return

    def killed(self, *, is_for_memory: bool) -> None:
        """Note that another process, or the kernel, has sent SIGKILL to a worker."""
        return

    async def repair(self) -> None:
        """Finish what a killed writer has left half done. Call this after each stop, before reporting it."""
        return

    def with_snapshots(self, gone: facts.WorkersGone) -> facts.WorkersGone:
        """Return the fact with what `repair` has found of the shards that this node holds."""
        return gone

    async def drop(self, order: orders.DropRescue) -> None:
        """Set a rescue aside, and put back what it has replaced. Each node tries this, and one succeeds."""
        return

    async def take_back(self) -> None:
        """Use the rescues again that were set aside."""
        return

    async def end(self, end: orders.Exit) -> list[str]:
        """Remove the rescues if the job has succeeded. Return what the console must print of those that stay."""
        return []

    def last_line(self, end: orders.Exit) -> orders.Exit:
        """Return the end of the job, with what has become of the rescue that it has named."""
        return end

    def hurry(self) -> None:
        """Let `end` stop waiting for its writes."""
        return

    def close(self) -> None:
        """Close all sockets, and free the memory."""
        return


class IdleRescues(Rescues):
    """A job without `--rescue` keeps nothing."""


def make_rescues(
    options: Options,
    node_uid: str,
    on_fact: Callable[[facts.Fact], None],
    warn: Callable[[str], None],
    inform: Callable[[str], None],
) -> Rescues:
    """Return the rescues of a node. Their code is imported only under `--rescue`."""
    if not options.rescue:
        return IdleRescues()
    from rdzv.rescue.node.active import ActiveRescues

    return ActiveRescues(options, node_uid, on_fact, warn, inform)
