"""`rdzvctl stacks`: what the workers of a job do at this moment."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence

from rdzv.operator.client import Client
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer
from rdzv.operator.show import get_job
from rendezvousd.common.manual import page_path
from rendezvousd.common.text import listed
from rendezvousd.v1 import rendezvous_pb2 as pb

RANKS_MAX = 8  # that a headline names


def stacks(client: Client, options: Namespace, printer: Printer) -> None:
    options.job = options.job or get_job(client, None).id
    reply = client.call("GetStacks", pb.GetStacksRequest(run_id=options.job), pb.GetStacksReply)
    workers = [it for it in reply.workers if options.rank is None or _who(it) == f"rank {options.rank}"]
    if not workers:
        raise CtlError(ExitCode.NOT_FOUND, f"{options.job} has no worker with rank {options.rank}")
    if not any(it.evidence.stack for it in workers):
        first = workers[0]
        why = first.evidence.no_stack or "its node did not reply in time"
        text = f"no stack of {_who(first)} on {first.node_name}: {why}"
        raise CtlError(ExitCode.FAILED, f"{text}; see {page_path('reference/rdzvctl.md')}")
    alike: dict[tuple[str, tuple[str, ...]], list[pb.WorkerStack]] = {}
    for it in workers:
        alike.setdefault((it.service, tuple(it.evidence.stack) or (_unknown(it),)), []).append(it)
    for (_, frames), group in sorted(alike.items(), key=lambda item: len(item[1])):
        printer.text(_headline(group), style="bold")
        for frame in frames:
            printer.text(f"  {frame}")


def _who(it: pb.WorkerStack) -> str:
    return f"service {it.service}" if it.service else f"rank {it.evidence.rank}"


def _unknown(it: pb.WorkerStack) -> str:
    return f"unknown: {it.evidence.no_stack or 'the node did not reply in time'}"


def _headline(group: Sequence[pb.WorkerStack]) -> str:
    """Return which workers have the same stack, and what else is known of a single one."""
    if len(group) > 1 and group[0].service:
        return f"{_who(group[0])} on {listed([it.node_name for it in group], RANKS_MAX)}"
    if len(group) > 1:
        return f"ranks {listed([str(it.evidence.rank) for it in group], RANKS_MAX)}"
    return f"{_who(group[0])} on {group[0].node_name}, pid {group[0].evidence.pid}"
