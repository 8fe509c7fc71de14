"""The table of nodes. It has columns for roles, the training, domains and health only if a node reports them."""

from __future__ import annotations

from collections.abc import Sequence

from rdzv.operator.records import Job, Node, Risk
from rendezvousd.common.checkpoints import describe
from rendezvousd.common.durations import duration
from rendezvousd.common.risk import interval_text, loss_text
from rendezvousd.common.services import part_text
from rendezvousd.common.text import snapshots


def node_table(
    nodes: Sequence[Node], *, with_job: bool = False, wide: bool = False
) -> tuple[list[str], list[list[str]]]:
    """Return the names of the columns, and a row for each node."""
    steps = any(node.progress is not None for node in nodes)
    has_roles = any(node.service or node.role not in ("", "default") for node in nodes)
    columns = [
        "NODE",
        *(["JOB"] * with_job),
        *(["ROLE"] if has_roles else []),
        "RANKS",
        "STATE",
        "SINCE",
        *(["STEP"] * steps),
        "REPORT",
    ]
    health, domains = any(map(_health, nodes)), wide and any(it.domain for it in nodes)
    columns += [*(["UID"] * wide), *(["DOMAIN"] * domains), "ADDRESS", *(["HEALTH"] * health)]
    rows = [
        [
            node.name,
            *([node.job] * with_job),
            *([part_text(node.role, node.service, node.service_index) or "-"] if has_roles else []),
            _ranks(node),
            node.state,
            duration(node.state_s),
            *([_step(node)] * steps),
            duration(node.silent_s),
            *([node.uid] * wide),
            *([node.domain or "-"] * domains),
            node.address,
            *([_health(node) or "-"] * health),
        ]
        for node in nodes
    ]
    return columns, rows


def training(job: Job) -> list[str]:
    """Return what the workers of a job have reported of their training; empty: nothing."""
    reports = [node.progress for node in job.nodes or [] if node.progress is not None]
    saved = job.checkpoint
    of_checkpoint = [] if saved is None else [f"newest checkpoint: {describe(saved.path, saved.step, saved.age_s)}"]
    if not reports or job.state != "running":
        return of_checkpoint
    steps = [it.step for it in reports if it.step is not None] or [it.own_step for it in reports if it.own_step]
    counts = [it.counted_steps for it in reports if it.counted_steps]
    first, times = reports[0], [it.step_s for it in reports if it.step_s]
    parts = [
        *([f"step {min(steps)}"] if steps else []),
        *([f"step {min(counts)} of this round"] if counts and not steps else []),
        *([f"{max(times):.3g} s per step"] if times else []),
        *(f"{name} {value}" for name, value in sorted(first.facts.items())),
    ]
    lines = [", ".join(parts), *of_checkpoint] if parts else of_checkpoint
    if first.step_in_memory is not None:
        lines.append(f"snapshots: {snapshots(first.step_in_memory, first.step_in_folder or 0)}")
    lines += next((_risk(report.risk) for report in reports if report.risk is not None), [])
    if (slow := job.straggler) is not None:
        lines.append(
            f"rank {slow.rank} on {slow.node} is the slowest: its steps take {slow.ratio:.2f} times the median"
        )
    return lines


def _risk(risk: Risk) -> list[str]:
    lines = [
        f"a dead {name} costs {loss_text(loss.steps, loss.seconds, to_checkpoint=loss.to_checkpoint)}"
        for name, loss in (("worker", risk.worker), ("host", risk.host))
    ]
    if risk.interval_s:
        lines.append(f"a step is saved {interval_text(risk.interval_s, risk.cost_s)}")
    if risk.why:
        lines.append(f"the latest steps are not saved: {risk.why}")
    return lines


def _health(node: Node) -> str:
    return "; ".join(filter(None, (node.unfit or node.health_warning, node.oddity)))


def _ranks(node: Node) -> str:
    if node.first_rank is None:
        return "-"
    last = node.first_rank + node.workers - 1
    return str(last) if node.workers == 1 else f"{node.first_rank}-{last}"


def _step(node: Node) -> str:
    """Return the last finished step, or what the node does instead of steps."""
    if node.progress is None:
        return "-"
    counted = node.progress.own_step or node.progress.counted_steps
    step = str(counted or "-") if node.progress.step is None else str(node.progress.step)
    return f"{step} {node.progress.phase}" if node.progress.phase else step
