"""The tables of docs/benchmarks.md, from the records of whole runs."""

from tests.bench.month import checks, effective, losses
from tests.bench.month.programs import NAMES
from tests.bench.month.schedule import UNEXPECTED, Kind

LAUNCHERS = {"ours": "rdzvrun --rescue", "torchrun": "torchrun"}


def table(head, rows):
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (head, ["---"] * len(head), *rows))


def lost_s(record):
    return sum(loss.lost_s for loss in losses.of_incidents(record))


def peer_of(record, records):
    """Return the run of torchrun through the same faults, or None."""
    wanted = ("torchrun", record.program, record.schedule)
    peers = (other for other in records if (other.side, other.program, other.schedule) == wanted)
    return next(peers, None) if record.side == "ours" else None


def of_runs(records):
    head = ("program", "seed", "launcher", "a step", "steps repeated", "lost", "ratio", "detecting hangs", "outages")
    return table(head, [_row_of_run(record, peer_of(record, records)) for record in records])


def _row_of_run(record, peer):
    waits_s = [sum(blow.wait_s for blow in record.blows if blow.kind is kind) for kind in (Kind.HANG, Kind.OUTAGE)]
    return (
        NAMES[record.program],
        record.seed,
        LAUNCHERS[record.side],
        f"{losses.usual_step_s(record):.2f} s",
        f"{sum(loss.repeated_steps for loss in losses.of_incidents(record)):,}",
        f"{lost_s(record):,.0f} s",
        f"{lost_s(record) / lost_s(peer):.3f}" if peer else "",
        *(f"{seconds:.0f} s" for seconds in waits_s),
    )


def of_incidents(record):
    rows = []
    for loss in losses.of_incidents(record):
        seconds = [*(loss.parts.get(part, 0) for part in losses.PARTS), loss.wait_s, loss.lost_s]
        faults = " and ".join(kind.value for kind in loss.kinds)
        rows.append((faults, *(f"{value:.1f} s" for value in seconds), loss.repeated_steps))
    return table((record.name, *losses.PARTS, "of which waiting", "lost", "steps repeated"), rows)


def of_usage(record):
    rows = [
        (name, *(f"{level:g}" for level in checks.levels(samples)))
        for name, samples in sorted(record.usage.items())
        if len(samples) >= checks.SAMPLES_MIN
    ]
    return table((record.name, "second quarter", "last quarter"), rows)


def of_large_jobs(records):
    """Return the computed effective times, or "" unless our runs have met each kind of fault."""
    costs = effective.measured_costs([loss for record in records for loss in losses.of_incidents(record)])
    if not UNEXPECTED.keys() <= costs.keys():
        return ""
    rows = [
        (
            f"{size.gpus:,}",
            f"{size.parameters / 1e9:.0f} B",
            f"{size.between_faults_s / 3600:,.1f} h",
            f"{effective.mean_of_faults(costs.get):.0f} s",
            f"{effective.fault_s(costs, size):.0f} s",
            f"{100 * effective.share(costs, size):.2f} %",
            f"{100 * effective.share(costs, size) / (1 + effective.HEALTHY_SHARE):.2f} %",
        )
        for size in effective.SIZES
    ]
    of_a_fault = ("between two faults", "a fault, measured", "with the assumptions")
    return table(("GPUs", "parameters", *of_a_fault, "effective time", "less what healthy steps pay"), rows)
