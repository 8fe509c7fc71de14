"""The tables of docs/rescue/costs.md, from the records of whole runs."""

from dataclasses import replace

from tests.bench.month import checks, losses, thirty_days
from tests.bench.month.measured import STALLS, TORCHRUN_STALLS
from tests.bench.month.programs import NAMES
from tests.bench.month.schedule import Kind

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


def of_stalls(record):
    """Return the figures for measured.py."""
    stalls = thirty_days.measured_stalls(losses.of_incidents(record))
    return table((record.name, "mean stall"), [(kind.name, f"{seconds:.1f} s") for kind, seconds in stalls.items()])


def of_thirty_days():
    """Return the computed minutes that jobs lose, beside a tuned torchrun."""
    launchers = ("torchrun", "`rdzvrun`", "`rdzvrun --rescue`", "of which healthy steps", "with steps of 1 s")
    head = ("job", "model", "faults", "best interval", *launchers)
    return table(head, map(_row_of_job, thirty_days.JOBS))


def of_other_scripts():
    """Return the same for scripts that save in other ways, under both launchers."""
    head = ("job", "Trainer's defaults", "the same with `--rescue`", "overlapped staging", "the same with `--rescue`")
    rows = []
    for job in thirty_days.JOBS:
        cells = []
        for script in (thirty_days.TRAINER, thirty_days.OVERLAPPED):
            other = replace(job, script=script)
            cells.append(thirty_days.under_torchrun(other, TORCHRUN_STALLS).total_s)
            cells.append(thirty_days.under_rescue(other, STALLS).total_s)
        rows.append((job.name, *map(_minutes, cells)))
    return table(head, rows)


def _row_of_job(job):
    rescued = thirty_days.under_rescue(job, STALLS)
    columns_s = (
        thirty_days.best_interval_s(job),
        thirty_days.under_torchrun(job, TORCHRUN_STALLS).total_s,
        thirty_days.under_rdzvrun(job, STALLS, TORCHRUN_STALLS).total_s,
        rescued.total_s,
        rescued.in_steps_s,
        thirty_days.under_rescue(replace(job, step_s=1.0), STALLS).total_s,
    )
    faults = f"{sum(job.faults.values()):.0f}"
    return (job.name, f"{job.parameters / 1e9:.0f} B", faults, *map(_minutes, columns_s))


def _minutes(seconds):
    return f"{seconds / 60:,.0f} min"
