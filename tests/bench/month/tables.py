"""The tables of docs/benchmarks.md, from the records of whole runs."""

from dataclasses import replace

from tests.bench.month import checks, losses, thirty_days
from tests.bench.month.programs import NAMES
from tests.bench.month.schedule import WEIGHTS, Kind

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


def of_thirty_days(record, peer):
    """Return the computed minutes that jobs lose, or "" unless both runs have met each kind of fault."""
    stalls = thirty_days.measured_stalls(losses.of_incidents(record))
    peer_stalls = thirty_days.measured_stalls(losses.of_incidents(peer))
    if not WEIGHTS.keys() <= stalls.keys() & peer_stalls.keys():
        return ""
    launchers = ("torchrun", "`rdzvrun`", "`rdzvrun --rescue`", "of which healthy steps", "with steps of 1 s")
    head = ("job", "model", "faults", "best interval", *launchers)
    return table(head, [_row_of_job(job, stalls, peer_stalls) for job in thirty_days.JOBS])


def _row_of_job(job, stalls, peer_stalls):
    rescued = thirty_days.under_rescue(job, stalls)
    columns_s = (
        thirty_days.best_interval_s(job),
        thirty_days.under_torchrun(job, peer_stalls).total_s,
        thirty_days.under_rdzvrun(job, stalls, peer_stalls).total_s,
        rescued.total_s,
        rescued.in_steps_s,
        thirty_days.under_rescue(replace(job, step_s=1.0), stalls).total_s,
    )
    faults = f"{sum(job.faults.values()):.0f}"
    return (job.name, f"{job.parameters / 1e9:.0f} B", faults, *(f"{seconds / 60:,.0f} min" for seconds in columns_s))
