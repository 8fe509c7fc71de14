"""`rdzvctl describe`: the script, the versions and the variables of a job's nodes."""

from __future__ import annotations

from argparse import Namespace

from rdzv.operator.client import Client
from rdzv.operator.printer import Printer
from rdzv.operator.records import Description
from rdzv.operator.show import get_job, own
from rendezvousd.common.text import listed

COLUMNS_MAX = 4  # groups of equal nodes in the table


def describe(client: Client, options: Namespace, printer: Printer) -> None:
    job = own(get_job(client, options.job))
    names: dict[tuple[tuple[str, str], ...], list[str]] = {}
    for node in job.nodes or []:
        if node.description:
            names.setdefault(tuple(node.description.items()), []).append(node.name)
    found = [Description(nodes=nodes, traits=dict(traits)) for traits, nodes in names.items()]
    found.sort(key=lambda it: -len(it.nodes))
    if printer.for_programs:
        printer.value(found)
        return
    if not found:
        printer.text(f"No node of {job.id} has reported a description. Only rdzvrun sends one.")
        return
    shown = found[:COLUMNS_MAX]
    rows = []
    for name in sorted({name for it in shown for name in it.traits}, key=str.swapcase):
        values = [it.traits.get(name, "-") for it in shown]
        rows.append([name + " *" * (len(set(values)) > 1), *values])
    printer.table(["NODES", *(listed(it.nodes) for it in shown)], rows)
    if len(found) > 1:
        more = f" -o yaml shows all {len(found)} groups of nodes." * (len(found) > len(shown))
        printer.text(f"* The nodes differ in this.{more}")
