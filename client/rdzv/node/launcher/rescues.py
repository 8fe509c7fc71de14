"""The sockets to workers under `--rescue`, and the removal of rescues. Messages become facts, and orders messages.

rdzv.node.agent.rescue has the decisions, and rdzv.rescue.launcher the other end.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from rdzv.bare.wire import RESCUE_SOCKET
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts, messages, orders
from rdzv.node.launcher.worker_links import WorkerLinks
from rdzv.rescue.folder import Folder

if TYPE_CHECKING:
    from rdzv.bare.wire import Body

FILES_S = 20.0  # the file system may hang; the daemon waits for a stop somewhat longer


class Rescues:
    """`Workers` has one. All calls belong to the event loop of the launcher."""

    def __init__(self, on_fact: Callable[[facts.Fact], None], warn: Callable[[str], None]) -> None:
        self._on_fact, self._warn = on_fact, warn
        self._links = WorkerLinks(RESCUE_SOCKET)
        self._trainings: set[str] = set()  # of all rounds

    def connect(self, round_uid: str, local_rank: int, env: dict[str, str], *, after: int = 0) -> tuple[int, ...]:
        """See `WorkerLinks.connect`. A worker of the self-test has the socket of `Survivors` first."""
        self.ended(local_rank)
        return self._links.connect(local_rank, env, partial(self._received, round_uid, local_rank), after=after)

    def connected(self) -> None:
        self._links.connected()

    def ended(self, local_rank: int) -> None:
        """Apply the last messages of a worker. They must come before the fact of its end."""
        self._links.finish(local_rank)

    def send(self, order: orders.AskHolders | orders.WriteRescue) -> None:
        asks = isinstance(order, orders.AskHolders)
        ranks = order.local_ranks if isinstance(order, orders.AskHolders) else {order.local_rank}
        for local_rank in sorted(ranks):
            self._links.post(local_rank, {"do": "hold" if asks else "write"})

    async def drop(self, order: orders.DropRescue) -> None:
        """Put back what the rescue has replaced. Each node tries this, and one succeeds."""
        try:
            if moved := await run_blocking(_folder(order.training).drop, within_s=FILES_S):
                self._warn(messages.rescue_dropped(str(moved)))
        except (OSError, TimeoutError) as error:
            self._warn(f"cannot drop the last rescue: {messages.problem(error)}")

    async def repair(self) -> None:
        """Finish what a writer that was killed has left half done. The launcher calls this after each stop."""
        for training in sorted(self._trainings):
            with suppress(OSError, TimeoutError):  # the next round then finds an earlier checkpoint, or says so
                await run_blocking(_folder(training).repair, within_s=FILES_S)

    async def remove(self) -> None:
        """Remove the rescues of a job that has succeeded."""
        for training in sorted(self._trainings):
            try:
                await run_blocking(_folder(training).remove, within_s=FILES_S)
            except (OSError, TimeoutError) as error:
                self._warn(f"cannot remove the job's rescues: {messages.problem(error)}")

    def close(self) -> None:
        self._links.close()

    def _received(self, round_uid: str, local_rank: int, body: Body) -> None:
        if (word := body["is"]) == "uses":
            self._trainings.add(body["text"])
        elif word == "victim":
            self._on_fact(
                facts.CollectiveFailed(round_uid=round_uid, local_rank=local_rank, text=body["text"], kind="")
            )
        else:
            number, text = body["number"], body["text"]
            self._on_fact(
                facts.RescueNews(
                    round_uid=round_uid, local_rank=local_rank, word=facts.RescueWord(word), number=number, text=text
                )
            )


def _folder(training: str) -> Folder:
    return Folder(Path(training))
