"""`rdzvctl startup`: where the last start of a job's workers has spent its time."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator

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
    columns = ["NODE", "ROUND", "STOP", "RENDEZVOUS", "START", "IMPORTS", "FIRST STEP", "COMPILING", "ZYGOTE"]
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
    is_learning = any(node.learning == "learning" for node in found)  # the largest costs are not known yet
    package_advice = () if is_learning else _package_advice(slowest, by_cost)
    for line in (*_compile_advice([it.startup for it in reply.nodes]), *package_advice):
        printer.text("")
        printer.text(line)


def _compile_advice(startups: list[pb.Startup]) -> Iterator[str]:
    """A node that has stopped the workers of the last round has their cache, so the option would not help it."""
    cold = (it for it in startups if it.round > 1 and not it.HasField("stop_ms") and not it.has_compile_cache)
    if (seconds := max((it.compiled_us for it in cold), default=0) / 1e6) >= PAYS_S:
        yield f"A new node has compiled for {seconds:.2f} s. rdzvrun --compile-cache=DIR would shorten that."


def _package_advice(slowest: list[NotPreloaded], of_all_nodes: list[NotPreloaded]) -> Iterator[str]:
    refused = {it.package for it in of_all_nodes if not it.is_untested}
    if costly := [it for it in slowest if it.package not in refused and (it.cost_s or 0.0) >= PAYS_S]:
        yield (
            f"rdzvrun {_OPTION}={','.join(it.package for it in costly)} would save up to "
            f"{sum(it.cost_s or 0.0 for it in costly):.2f} s in each restart, unless the zygote refuses them. "
            "Name only packages whose import does the same in each worker and round."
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
        compile_s=it.compiled_us / 1e6 or None,
        learning=it.learning,
        not_preloaded=[
            NotPreloaded(
                package=each.package,
                reason=each.reason,
                cost_s=each.cost_ms / 1000 or None,
                is_untested=each.is_untested,
            )
            for each in it.not_preloaded
        ],
    )


def _row(it: Startup) -> list[str]:
    phases = (it.stop_s, it.rendezvous_s, it.start_s, it.imports_s, it.first_step_s, it.compile_s)
    return [it.node, str(it.round or "-"), *map(_time, phases), it.learning]


def _time(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds:.3f} s"
