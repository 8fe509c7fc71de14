"""The commands that change something. They ask first, unless --yes is given."""

from __future__ import annotations

import getpass
import os
import sys
import time
from argparse import Namespace

from rdzv.operator import forecast
from rdzv.operator.client import Client
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.printer import Printer
from rdzv.operator.questions import confirm
from rdzv.operator.records import Job, Node
from rdzv.operator.show import get_job, jobs_with_nodes, missing
from rendezvousd.common.durations import duration
from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import unescaped_path

U32_MAX = 2**32 - 1
OTHER_SAVE_S = 0.2  # between two requests while another save is under way


def restart(client: Client, options: Namespace, printer: Printer) -> None:
    job = get_job(client, options.job)
    _print_cost(job, options, printer)
    confirm(options, f"restart all {job.ranks} workers of {job.id}")
    request = pb.RestartRequest(run_id=job.id, reason=_reason(options), grace_ms=_grace_ms(options))
    client.call("Restart", request, pb.RestartReply)
    within = f" within {duration(options.grace)}" if request.grace_ms else ""
    printer.text(f"{job.id} restarts its workers{within}. This uses no restart.")


def save(client: Client, options: Namespace, printer: Printer) -> None:
    """Print only the path, so that a script can use it."""
    job = get_job(client, options.job)
    if options.stop:
        confirm(options, f"end {job.id} after its next checkpoint")
    request = pb.SaveRequest(run_id=job.id, reason=_reason(options), stop=options.stop)
    has_waited = False
    while not (reply := client.call("Save", request, pb.SaveReply)).is_over:
        request.ticket = reply.ticket
        if not reply.ticket:
            time.sleep(OTHER_SAVE_S)
        elif not has_waited:
            has_waited = True
            sys.stderr.write(f"Waiting for the checkpoint of {job.id}. Ctrl-C does not take the request back.\n")
    if reply.refusal:
        raise CtlError(ExitCode.FAILED, f"{job.id} has not saved: {reply.refusal}")
    if reply.path:
        printer.text(unescaped_path(reply.path), wraps=False)
    if options.stop:
        sys.stderr.write(f"{job.id} has saved its state. Its nodes exit with {DRAINED}.\n")


def close(client: Client, options: Namespace, printer: Printer) -> None:
    job = get_job(client, options.job)
    confirm(options, f"end {job.id} on {job.node_count} node{'s' * (job.node_count != 1)}")
    request = pb.CloseRequest(run_id=job.id, reason=_reason(options), success=options.success)
    client.call("Close", request, pb.CloseReply)
    printer.text(f"{job.id} is closed. Its nodes stop their workers and exit.")


def remove(client: Client, options: Namespace, printer: Printer) -> None:
    found = [get_job(client, options.job)] if options.job else jobs_with_nodes(client)
    jobs = [job for job in found if _has(job.nodes or [], options.node)]
    if not jobs:
        raise missing(options.node, "node", nodes=[node.name for job in found for node in job.nodes or []])
    if len(jobs) > 1:
        ids = ", ".join(job.id for job in jobs)
        raise CtlError(ExitCode.USAGE, f"several jobs have a node {options.node!r}: give --job, one of {ids}")
    drained = options.command == "drain"
    if drained and any(node.name == options.node and node.first_rank is not None for node in jobs[0].nodes or []):
        _print_cost(jobs[0], options, printer)
    confirm(options, f"{options.command} {options.node} from {jobs[0].id}")
    request = pb.RemoveNodeRequest(run_id=jobs[0].id, node_name=options.node, reason=_reason(options), drain=drained)
    request.grace_ms = _grace_ms(options) if drained else 0
    client.call("RemoveNode", request, pb.RemoveNodeReply)
    if request.grace_ms:
        printer.text(f"{options.node} leaves {jobs[0].id} within {duration(options.grace)}.")
    else:
        printer.text(f"{options.node} is removed from {jobs[0].id}. Its launcher stops the workers and exits.")


def scale(client: Client, options: Namespace, printer: Printer) -> None:
    target = options.target
    if options.nodes is None and target is None:
        raise CtlError(ExitCode.USAGE, "no number of nodes is given: add N, MIN:MAX or --target=N")
    job = get_job(client, options.job)
    least, most = options.nodes or (job.min_nodes, job.max_nodes)
    if target is not None and not least <= target <= most:
        text = f"--target={target}: {job.id} has {least} to {most} nodes; to change this, give MIN:MAX too"
        raise CtlError(ExitCode.USAGE, text)
    nodes = f"{target or least}" if target or least == most else f"{least} to {most}"
    if (target or most) < job.round_nodes or (options.grace and (target or most) > job.round_nodes):
        _print_cost(job, options, printer)
    confirm(options, f"let {job.id} run on {nodes} nodes")
    request = pb.SetOptionsRequest(
        run_id=job.id,
        reason=_reason(options),
        min_nodes=least,
        max_nodes=most,
        target_nodes=target or 0,
        grace_ms=_grace_ms(options),
    )
    reply = client.call("SetOptions", request, pb.SetOptionsReply)
    printer.text(f"{job.id} runs on {nodes} nodes from now on.")
    if target and target > job.trainer_count:
        printer.text(f"It has {job.trainer_count}, and trains on with them until the others have arrived.")
    _say_if_lost(reply)


def set_option(client: Client, options: Namespace, printer: Printer) -> None:
    job, (name, count) = get_job(client, options.job), options.setting
    if name == "same_training":
        _set_same_training(client, job, options, printer, is_on=bool(count))
        return
    confirm(options, f"let {job.id} survive {count} worker failures in all")
    request = pb.SetOptionsRequest(run_id=job.id, reason=_reason(options), max_restarts=count)
    reply = client.call("SetOptions", request, pb.SetOptionsReply)
    printer.text(f"{job.id} survives {count} worker failures in all from now on.")
    _say_if_lost(reply)


def _set_same_training(client: Client, job: Job, options: Namespace, printer: Printer, *, is_on: bool) -> None:
    effect = "keep the training of its trainer" if is_on else "take any size, even if that skips or repeats samples"
    confirm(options, f"let {job.id} {effect}")
    request = pb.SetOptionsRequest(run_id=job.id, reason=_reason(options), same_training=is_on)
    reply = client.call("SetOptions", request, pb.SetOptionsReply)
    if not reply.knows_same_training:
        raise CtlError(ExitCode.USAGE, "this daemon is too old for same_training, so its jobs do not have it")
    printer.text(f"From its next round on, {job.id} may {effect}.")
    _say_if_lost(reply)


def _print_cost(job: Job, options: Namespace, printer: Printer) -> None:
    if text := forecast.of_stop(job, float(options.grace)):
        printer.text(text)
        sys.stdout.flush()  # the question goes to stderr


def _say_if_lost(reply: pb.SetOptionsReply) -> None:
    if reply.ends_with_daemon:
        sys.stderr.write("A restart of the daemon undoes this, because no node of the job runs rdzvrun.\n")


def cordon(client: Client, options: Namespace, printer: Printer) -> None:
    lift = options.command == "uncordon"
    request = pb.CordonRequest(host=options.host or "", lift=lift, reason="" if lift else _reason(options))
    reply = client.call("Cordon", request, pb.CordonReply)
    if lift:
        printer.text(f"Launchers on {options.host} may join jobs again.")
        return
    if options.host:
        printer.text(f"New launchers on {options.host} are refused. Its nodes stay in their jobs: see rdzvctl drain.")
        if not reply.durable:
            printer.text("The daemon keeps this in memory: the cordon ends with it.")
        return
    for host, why in sorted(reply.hosts.items()):
        printer.text(f"{host}: {why}")
    if not reply.hosts:
        printer.text("Earlier cordons are not known." if client.missing_state else "No host is cordoned.")


def _has(nodes: list[Node], name: str) -> bool:
    return any(node.name == name for node in nodes)


def _grace_ms(options: Namespace) -> int:
    return min(round(1000 * float(options.grace)), U32_MAX)


def _reason(options: Namespace) -> str:
    """Return the reason with the name of the user, whom the daemon does not know."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        user = f"uid {os.getuid()}"
    return f"{options.reason} ({user})" if options.reason else f"user {user}"
