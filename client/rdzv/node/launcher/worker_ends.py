"""Turn the ends of this node's processes into facts. For a worker, that includes reading and explaining its error."""

from __future__ import annotations

import asyncio

from rdzv.node import messages
from rdzv.node.agent import facts
from rdzv.node.launcher.context import NodeContext
from rdzv.node.launcher.parts import LauncherParts
from rdzv.node.processes import facts as process_facts
from rdzv.node.processes.stores import StoreServer


class WorkerEnds:
    """Receives the facts of the supervisor, and passes them on to the agent or to the part that they concern."""

    def __init__(self, node: NodeContext, parts: LauncherParts) -> None:
        self._node, self._parts = node, parts
        self._reading: set[asyncio.Task[None]] = set()  # tasks that read error files, one per ended worker

    async def wait(self) -> None:
        """Return when the end of each worker that has exited so far is reported to the agent."""
        if self._reading:
            await asyncio.wait(self._reading)

    def add(self, fact: process_facts.ProcessFact) -> None:
        if isinstance(fact, process_facts.HelperEnded):
            self._parts.notifier.helper_ended(fact)
            self._parts.service.helper_ended(fact)
        if self._node.exit.done():
            return  # the launcher is shutting down
        match fact:
            case process_facts.WorkerExited():
                if (fact.round_uid, fact.local_rank) not in self._parts.watcher.dumping:  # that end is reported already
                    self.read_end(fact)
            case process_facts.HelperEnded():
                self._parts.health.helper_ended(fact)
                if fact.name == StoreServer.NAME and isinstance(self._parts.stores, StoreServer):
                    self._store_server_ended(self._parts.stores)
            case process_facts.LeftBehind():
                self._node.inform(messages.left_behind(fact.names, fact.kill_s))
            case process_facts.SpawnerEnded():
                text = f"{fact.text}; all processes of this node ended with it"
                self._node.warn(messages.lease_ended() if fact.by_lease else text)
            case _:
                self._parts.startup.add(fact)

    def _store_server_ended(self, stores: StoreServer) -> None:
        stores.notice_end()
        if self._node.has_started():  # otherwise no store is open yet, and the first one starts a new server
            text = stores.problem or "its process died"
            self._node.apply(facts.StoreLost(offer_id="", text=text, unusable=stores.unusable))

    def read_end(self, fact: process_facts.WorkerExited) -> None:
        reading = self._node.tasks.create_task(self._worker_ended(fact))
        self._reading.add(reading)
        reading.add_done_callback(self._reading.discard)

    async def _worker_ended(self, fact: process_facts.WorkerExited) -> None:
        assert self._parts.workers is not None
        worker_group = self._node.agent().worker_group
        if fact.round_uid and fact.round_uid == self._node.agent().inprocess.set_up.uid:
            self._node.apply(await self._parts.workers.ended(fact))
            return
        if worker_group is None or worker_group.round_uid != fact.round_uid:
            return  # it waited for the present round, and was replaced
        self._parts.watcher.read_start()
        if self._parts.cache is not None:
            self._parts.cache.look(self._node.agent(), self._parts.workers.pages)
        pids = self._parts.watcher.pids_by_rank()  # its peers may fail while its error is read
        ended = await self._parts.workers.ended(fact)
        if ended.text and self._parts.workers.has_shown(fact.local_rank, ended.text):
            self._node.console.quoted(worker_group.assignment.first_rank + fact.local_rank, fact.pid)
        is_failure = (ended.exit_code or ended.signal) and worker_group.stop_at is None
        if is_failure:
            ended = await self._parts.saves.explain(ended)
            if (alert := self._parts.workers.symptom(ended, worker_group.assignment, pids)) is not None:
                self._node.apply(alert)
            self._parts.checks.worker_failed(ended)
        self._parts.evidence.before_end(self._node.agent().desired_state, ended)
        self._node.apply(ended)
