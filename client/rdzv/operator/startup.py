"""`rdzvctl startup`: where the last start of a job's workers has spent its time."""

from __future__ import annotations

from argparse import Namespace

from rdzv.operator.client import Client
from rdzv.operator.printer import Printer
from rdzv.operator.records import NotPreloaded, Startup
from rdzv.operator.show import get_job
from rendezvousd.v1 import rendezvous_pb2 as pb

_OPTION = "--learn-packages"  # launchers name it in the reason of each package that it would help
PAYS_S = 0.05  # in each worker


def startup(client: Client, options: Namespace, printer: Printer) -> None:
    job = get_job(client, options.job)
    reply = client.call("GetStartups", pb.GetJobRequest(run_id=job.id), pb.GetStartupsReply)
    found = [_record(it.node_name, it.startup) for it in reply.nodes]
    if printer.for_programs:
        printer.value(found)
        return
    if not found:
        printer.text(f"No node of {job.id} has reported a start.")
        return
    columns = ["NODE", "ROUND", "STOP", "RENDEZVOUS", "START", "IMPORTS", "FIRST STEP", "ZYGOTE"]
    printer.table(columns, [_row(it) for it in found])
    if reply.node_count > len(found):
        printer.text(f"These are the slowest {len(found)} of {reply.node_count} nodes.")
    by_cost = sorted((package for it in found for package in it.not_preloaded), key=lambda it: it.cost_s or 0.0)
    slowest = sorted({it.package: it for it in by_cost}.values(), key=lambda it: -(it.cost_s or 0.0))
    if slowest:
        printer.text("")
        printer.table(
            ["NOT PRELOADED", "COST", "REASON"], [[it.package, _time(it.cost_s), it.reason] for it in slowest]
        )
    costly = [it for it in slowest if _OPTION in it.reason and (it.cost_s or 0.0) >= PAYS_S]
    if costly:
        printer.text("")
        printer.text(
            f"rdzvrun {_OPTION}={','.join(it.package for it in costly)} would save up to "
            f"{sum(it.cost_s or 0.0 for it in costly):.2f} s in each restart. Name only packages whose import does the "
            "same in each worker and round."
        )


def _record(node: str, it: pb.Startup) -> Startup:
    seconds = {field.name: value / 1000 for field, value in it.ListFields() if field.name.endswith("_ms")}
    return Startup(
        node=node,
        round=it.round,
        stop_s=seconds.get("stop_ms"),
        rendezvous_s=seconds.get("rendezvous_ms"),
        start_s=seconds.get("start_ms"),
        imports_s=seconds.get("imports_ms"),
        first_step_s=seconds.get("first_step_ms"),
        learning=it.learning,
        not_preloaded=[
            NotPreloaded(package=each.package, reason=each.reason, cost_s=each.cost_ms / 1000 or None)
            for each in it.not_preloaded
        ],
    )


def _row(it: Startup) -> list[str]:
    phases = (it.stop_s, it.rendezvous_s, it.start_s, it.imports_s, it.first_step_s)
    return [it.node, str(it.round or "-"), *map(_time, phases), it.learning]


def _time(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds:.3f} s"
