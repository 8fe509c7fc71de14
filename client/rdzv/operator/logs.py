"""`rdzvctl logs`: the last lines of the workers, as their launchers keep them, or the daemon after a failure."""

from __future__ import annotations

import sys
import time
from argparse import Namespace

from rdzv.operator.client import Client
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer
from rdzv.operator.show import last_job
from rendezvousd.common.text import exception_at, headline, one_line
from rendezvousd.v1 import rendezvous_pb2 as pb

FOLLOW_S = 0.5  # between two requests
LINES_OF_SEVERAL = 20  # that the first reply shows of each worker, if there are several
TAB_COLUMNS = 8


def logs(client: Client, options: Namespace, _: Printer) -> None:
    job = last_job(client, options.job)
    reader = _Reader(client, job.id, options.rank)
    nodes = reader.read()
    workers = _in_order(nodes)
    if not workers and not (options.follow and job.state in ("waiting", "running")):
        raise _nothing(job.id, options.rank, nodes)
    is_several = len({worker.rank for _, worker in workers}) > 1
    for node, worker in workers:
        lines = [*worker.lines, *(() if options.follow else worker.unfinished)]
        if is_several and not node.service and not reader.is_kept and len(lines) > LINES_OF_SEVERAL:
            lines = [f"... [--rank={worker.rank} shows more] ...", *_with_error(lines)]
        reader.show(node, worker, lines)
    while options.follow and reader.has_job:
        time.sleep(FOLLOW_S)
        for node, worker in _in_order(reader.read_on()):
            reader.show(node, worker, list(worker.lines))


def _with_error(lines: list[str]) -> list[str]:
    """Return the last lines, after the first line of an exception that they have pushed out."""
    earlier = "\n".join(lines[:-LINES_OF_SEVERAL])
    return [*([headline(earlier)] if exception_at(earlier) else []), *lines[-LINES_OF_SEVERAL:]]


class _Reader:
    """Asks for the lines that it has not had, and prints them."""

    def __init__(self, client: Client, run_id: str, rank: int | None) -> None:
        self._client = client
        self._run_id = run_id
        self._rank = rank
        self._cursors: dict[str, list[pb.LogCursor]] = {}  # by node
        self._notes: set[str] = set()
        self.has_job = True
        self.is_kept = False  # the lines are those that the daemon has kept of failed workers

    def read(self) -> list[pb.NodeLogs]:
        after = [cursor for cursors in self._cursors.values() for cursor in cursors]
        request = pb.GetLogsRequest(run_id=self._run_id, rank=self._rank, after=after)
        reply = self._client.call("GetLogs", request, pb.GetLogsReply)
        nodes, self.is_kept = list(reply.nodes), reply.is_kept
        if reply.is_kept and nodes:
            self._note("the daemon has kept only the last lines of the ranks that failed; --log-dir keeps all")
        replied = [node for node in nodes if node.has_replied]
        self._cursors |= {node.node_name: [] for node in replied}
        for node in replied:
            self._cursors[node.node_name] += [pb.LogCursor(id=worker.id, end=worker.end) for worker in node.workers]
        for node in nodes:
            if not node.has_replied:
                self._note(f"node {node.node_name} has not replied; it is silent, or is no rdzvrun")
        return nodes

    def read_on(self) -> list[pb.NodeLogs]:
        """Read, and notice the end of the job. A daemon that a launcher hosts ends with it."""
        try:
            nodes = self.read()
            if not any(node.has_replied for node in nodes):
                self.has_job = last_job(self._client, self._run_id).state in ("waiting", "running")
        except CtlError as failure:
            if failure.code not in (ExitCode.UNREACHABLE, ExitCode.NOT_FOUND):
                raise
            self._note("the job has ended, or its daemon is away")
            self.has_job = False
            return []
        return nodes

    def show(self, node: pb.NodeLogs, worker: pb.WorkerLog, lines: list[str]) -> None:
        if worker.lacks_stdout:
            self._note("the only worker of a job writes its stdout straight to that of rdzvrun, so it is missing here")
        prefix = f"[{node.node_name}:{node.service or worker.rank} round {worker.round}] "
        sys.stdout.writelines(f"{one_line(prefix + line.expandtabs(TAB_COLUMNS))}\n" for line in lines)
        sys.stdout.flush()

    def _note(self, text: str) -> None:
        if text not in self._notes:
            self._notes.add(text)
            sys.stderr.write(f"rdzvctl: {one_line(text)}\n")


def _in_order(nodes: list[pb.NodeLogs]) -> list[tuple[pb.NodeLogs, pb.WorkerLog]]:
    workers = [(node, worker) for node in nodes for worker in node.workers]
    return sorted(workers, key=lambda pair: (pair[1].round, pair[1].rank))


def _nothing(run_id: str, rank: int | None, nodes: list[pb.NodeLogs]) -> CtlError:
    if nodes and all(node.has_replied for node in nodes):
        which = "no worker" if rank is None else f"no worker with rank {rank}"
        return CtlError(ExitCode.NOT_FOUND, f"{run_id} has had {which} in its last two rounds")
    return CtlError(
        ExitCode.FAILED,
        f"no launcher of {run_id} has sent lines. They end with it, unless a rank failed; --log-dir keeps them",
    )
