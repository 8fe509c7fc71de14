"""The command `jobs`: those that a daemon serves, and on request those that it remembers."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Sequence
from fnmatch import fnmatchcase

from rdzv.operator.accounts import all_accounts, outcome_of, read_accounts
from rdzv.operator.client import Client
from rdzv.operator.printer import Printer
from rdzv.operator.records import Job
from rdzv.operator.show import NAMES_MAX, list_jobs, span
from rendezvousd.common.durations import duration
from rendezvousd.common.text import listed


def jobs(client: Client, options: Namespace, printer: Printer) -> None:
    found = read(client, options)
    print_jobs(found, options, printer)
    if printer.form in ("table", "wide") and not has_ended_jobs(options):
        served = {job.id for job in found}
        ended = dict.fromkeys(account.job.id for account in read_accounts(client) if account.job.id not in served)
        if ended:
            printer.text(f"Ended earlier: {listed(list(ended), NAMES_MAX)}. `rdzvctl jobs --all` lists them.")


def read(client: Client, options: Namespace) -> list[Job]:
    """Return the jobs that go on, then the ended ones with the newest first. The filters are not applied."""
    served = list_jobs(client)
    if not has_ended_jobs(options):
        return served
    return in_order([*served, *(account.job for account in all_accounts(client))])


def in_order(jobs: Sequence[Job]) -> list[Job]:
    """Return the jobs that go on, then the ended ones with the newest first. The last record of a job counts."""
    by_uid = {job.uid or job.id: job for job in jobs}
    return sorted(by_uid.values(), key=lambda job: -(job.ended_unix_s or float("inf")))


def has_ended_jobs(options: Namespace) -> bool:
    return bool(options.all or options.state or options.name or options.since is not None)


def _is_wanted(job: Job, options: Namespace) -> bool:
    is_recent = options.since is None or job.ended_unix_s is None or job.ended_unix_s >= time.time() - options.since
    has_name = options.name in (None, job.id) or fnmatchcase(job.id, options.name)
    return is_recent and has_name and (not options.state or job.state in options.state)


def print_jobs(found: Sequence[Job], options: Namespace, printer: Printer) -> None:
    wanted = [job for job in found if _is_wanted(job, options)]
    has_ends = has_ended_jobs(options)
    if not wanted and printer.form in ("table", "wide"):
        printer.text("The daemon remembers no such job." if has_ends else "The daemon serves no job.")
        return
    columns = ["JOB", "STATE", "NODES", "RESTARTS", "AGE", *["ENDED"] * has_ends]
    columns += [*["ROUND", "RANKS", "MASTER"] * printer.wide]
    has_scripts = printer.console is None and any(job.script for job in wanted)  # a terminal has them below the rows
    columns += [*["SCRIPT"] * has_scripts, "EXPLANATION"]
    rows = [
        [
            job.id,
            job.state,
            f"{job.trainer_count}/{span(job)}",
            f"{job.restarts_used}/{job.max_restarts}",
            duration(job.age_s),
            *[_ago(job.ended_unix_s)] * has_ends,
            *[str(job.round), str(job.ranks), job.master] * printer.wide,
            *[job.script or "-"] * has_scripts,
            outcome_of(job) if has_ends else job.explain,
        ]
        for job in wanted
    ]
    printer.records(wanted, columns=columns, rows=rows, below=[job.script for job in wanted])


def _ago(unix_s: float | None) -> str:
    return "-" if unix_s is None else f"{duration(max(0.0, time.time() - unix_s))} ago"
