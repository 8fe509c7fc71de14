"""The commands that wait for changes. They survive a failover of the daemon."""

from __future__ import annotations

import math
import sys
import time
from argparse import Namespace
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from itertools import chain
from typing import Any

from rdzv.operator import records
from rdzv.operator.accounts import all_accounts, read_accounts
from rdzv.operator.client import RETRY_S, Client, Disconnected
from rdzv.operator.diagnosis import Facts, why_job
from rdzv.operator.failures import CtlError, ExitCode
from rdzv.operator.node_table import node_table
from rdzv.operator.printer import STYLES, Printer, fitted
from rdzv.operator.records import Event, Job
from rdzv.operator.safe_text import paragraph
from rdzv.operator.show import get_job, last_events, last_job, not_found, read_events, summary
from rdzv.operator.topics import Heading
from rendezvousd.common.durations import duration
from rendezvousd.common.hints import job_tag
from rendezvousd.common.text import one_line
from rendezvousd.v1 import rendezvous_pb2 as pb

POLL_S = 0.5
# A daemon that was restarted without its memory learns its jobs from their nodes within this time.
LEARN_S = 10.0
# Pause between two looks at a job, as a multiple of the time that the last one took. So looking at 10,000 nodes again
# and again costs the daemon little.
REST = 20.0
REST_MAX_S = 10.0  # also after a call that took long because there was no daemon
CALM = ("running", "succeeded")
OVER = ("succeeded", "failed", "closed", "drained")


def events(client: Client, options: Namespace, printer: Printer) -> None:
    since = 0.0 if options.since is None else time.time() - options.since
    found: Iterable[Event]
    found = read(client, options.job, follow=True) if options.follow else _past(client, options.job or "", printer)
    if options.job and not options.follow and not found:
        last_job(client, options.job)
    if options.since is not None and not options.job:
        found = _with_ended_jobs(client, found, since)
    shown = 0
    for event in found:
        if event.unix_s < since:
            continue
        shown += 1
        if printer.for_programs:
            printer.value(event, one_of_many=True)
        else:
            printer.line(_moment(event.unix_s), event.text if options.job else f"{event.job}: {event.text}")
        sys.stdout.flush()
    if not shown and not printer.for_programs:
        _report("no events" if options.since is None else f"no events in the last {duration(options.since)}")


def _past(client: Client, run_id: str, printer: Printer) -> list[Event]:
    """Return the recorded events. Only people get those of earlier jobs with this id: a program could mix them up."""
    last = last_events(client, run_id)
    if not run_id or printer.for_programs:
        return last
    earlier = [account for account in reversed(read_accounts(client, run_id)) if account.events != last]
    return [event for account in earlier for event in account.events] + last


def _with_ended_jobs(client: Client, served: Iterable[Event], since: float) -> Iterable[Event]:
    """Return these events, and those of the jobs that have ended since then and are served no more."""
    run_ids = {account.job.id for account in all_accounts(client) if account.ended_unix_s >= since}
    ended = {_key(event): event for run_id in run_ids for it in read_accounts(client, run_id) for event in it.events}
    others = (event for event in served if _key(event) not in ended)
    if isinstance(served, list):
        return sorted((*ended.values(), *others), key=_key)
    return chain(sorted(ended.values(), key=_key), others)  # a stream has no end


def _key(event: Event) -> tuple[float, str, int]:
    return event.unix_s, event.job, event.seq


class Patience:
    """Whether a command goes on after a failure, because the daemon has answered before."""

    def __init__(self) -> None:
        self._learns_until = -math.inf

    def answered(self) -> None:
        self._learns_until = time.monotonic() + LEARN_S

    def covers(self, failure: CtlError) -> bool:
        """Return whether the daemon may only be away, or may not know the job again yet."""
        if failure.code is ExitCode.UNREACHABLE and self._learns_until > -math.inf:
            self.answered()
            return True
        return failure.code is ExitCode.NOT_FOUND and time.monotonic() < self._learns_until


def read(client: Client, run_id: str | None, *, follow: bool) -> Iterator[Event]:
    """Yield the events of a job, or of all jobs, and continue after a failover or a restart of the daemon."""
    last = pb.WatchEventsRequest(run_id=run_id or "", follow=follow)
    seen: dict[str, int] = {}  # the number of the last event of each job, by the job's uid
    patience, daemon_id = Patience(), ""
    while True:
        try:
            if client.daemon().daemon_id != daemon_id:  # this one has no memory of the last one, and counts from 1
                daemon_id = client.daemon().daemon_id
                seen, last.job_uid, last.after_seq = {}, "", 0
            for event in client.stream("WatchEvents", last, pb.JobEvent):
                patience.answered()
                if event.seq <= seen.get(event.job_uid, 0):
                    continue  # the daemon sends the recorded events of all jobs again to a stream that resumes
                seen[event.job_uid] = event.seq
                if run_id:
                    last.job_uid, last.after_seq = event.job_uid, event.seq
                yield records.event(event)
        except Disconnected as error:
            patience.answered()
            _report(f"{error}; connecting again")
        except CtlError as failure:
            if not patience.covers(failure):
                raise
        else:
            return
        time.sleep(RETRY_S)


@dataclass(frozen=True, slots=True)
class _Look:
    """What `wait` knows of a job, from its daemon or from its arbiter."""

    tag: str  # differs between the jobs with one id
    state: str
    round: int
    explain: str


def wait(client: Client, options: Namespace, _: Printer) -> None:
    name = options.job or get_job(client, None).id
    goal, number = options.goal
    give_up_at = None if options.timeout is None else time.monotonic() + options.timeout
    seen: _Look | None = None
    earlier = ""  # tag of a job that was over before: the user means the next one with this id
    for count, job in enumerate(_looks(client, name)):
        if job is None and seen is not None and seen.tag != earlier:
            raise CtlError(ExitCode.NOT_FOUND, f"job {name!r} is gone; it was {seen.state}")
        if job is not None and count == 0 and goal == "running" and job.state in OVER:
            earlier = job.tag
            _report(f"the last job {name!r} is over; waiting for the next one")
        if job is not None and job.tag != earlier:
            if _reached(job, goal, number):
                return
            if job.state in OVER:
                raise CtlError(ExitCode.FAILED, f"{name} will not reach this state: {job.explain}")
        seen = job
        if give_up_at is not None and time.monotonic() >= give_up_at:
            text = _absent(client, name) if job is None else f"{name} is {job.state}: {job.explain}"
            raise CtlError(ExitCode.TIMED_OUT, f"waited {options.timeout:g} s; {text}")


def _absent(client: Client, name: str) -> str:
    return str(not_found(client, name)) if client.hint() is None else f"no daemon serves job {name!r}"


def _reached(job: _Look, goal: str, number: int) -> bool:
    match goal:
        case "running":
            return job.state in CALM
        case "round":
            return job.round >= number
        case _:
            return job.state == goal


def _looks(client: Client, name: str) -> Iterator[_Look | None]:
    """Yield the job again and again, as it was last seen while the daemon is away. None: it does not exist.

    With an arbiter, a job has a daemon only while it runs. Before and after that, the arbiter answers in its place.
    """
    job: _Look | None = None
    patience, is_away = Patience(), False
    while True:
        began_at = time.monotonic()
        try:
            if (hint := client.hint()) is not None:
                patience.answered()
            if hint is not None and hint.outcome:
                job = _Look(hint.job, hint.outcome, hint.round, f"it has ended ({hint.outcome})")
            elif hint is None or hint.address:
                found = records.job(client.call("GetJob", pb.GetJobRequest(run_id=name), pb.JobView))
                job = _Look(job_tag(found.uid), found.state, found.round, found.explain)
                patience.answered()
                is_away = False
        except CtlError as failure:
            if patience.covers(failure):
                if failure.code is ExitCode.UNREACHABLE and not is_away:
                    _report(f"{failure.text.rstrip('.')}; trying again")
                    is_away = True
            elif failure.code is ExitCode.NOT_FOUND:
                job = None
                patience.answered()
            else:
                raise
        yield job
        _rest(began_at, POLL_S)


def _rest(began_at: float, least_s: float) -> None:
    """Pause after a look that began then."""
    time.sleep(min(max(least_s, REST * (time.monotonic() - began_at)), REST_MAX_S))


def watch(client: Client, options: Namespace, printer: Printer) -> None:
    if printer.console is None:
        raise CtlError(ExitCode.USAGE, "watch needs a terminal: use status, or events --follow")
    from rich.live import Live

    job, patience = get_job(client, options.job), Patience()
    with Live(_screen(client, job, printer.console), console=printer.console, screen=True, auto_refresh=False) as live:
        while True:
            began_at = time.monotonic()
            try:
                job = get_job(client, job.id)
                live.update(_screen(client, job, printer.console), refresh=True)
                patience.answered()
            except CtlError as failure:
                if not patience.covers(failure):
                    raise
                live.update(f"{failure.text}\nTrying again. Ctrl-C ends this.", refresh=True)
            _rest(began_at, 2 * POLL_S)


def _screen(client: Client, job: Job, console: Any) -> Any:
    """Return what fits the terminal: the state, why, the nodes, and the last events."""
    from rich.console import Group
    from rich.text import Text

    past = [] if job.state == "not-served" else read_events(client, job.id)
    found = why_job(Facts(job=job, events=past, trouble=client.daemon().trouble, backend=client.daemon().backend))
    head = [Text(paragraph(line)) for line in summary(job)]
    if found.topic is not Heading.RUNNING:
        head.append(Text(paragraph(found.text), style="bold"))
    if job.state not in CALM and found.todo:
        head.append(Text(paragraph(f"To do: {found.todo}")))
    used = sum(len(console.render_lines(it)) for it in head)
    room = max(4, console.height - used - 5)
    # nodes that do not run stand first, because they explain what is wrong
    nodes = sorted(job.nodes or [], key=lambda it: it.state in CALM)
    shown = nodes if len(nodes) <= room * 2 // 3 else nodes[: room * 2 // 3]
    table = [
        Text("  ").join(Text(cell, style=STYLES.get(cell.rstrip(), "")) for cell in cells)
        for cells in fitted(*node_table(shown), console.width)
    ]
    more = [Text(f"and {len(nodes) - len(shown)} more nodes", style="dim")] if len(shown) < len(nodes) else []
    latest = past[-max(1, room - len(shown) - len(more)) :]
    lines = [Text(f"{_moment(it.unix_s)}  {one_line(it.text)}", no_wrap=True, overflow="ellipsis") for it in latest]
    return Group(*head, "", *table, *more, "", *lines)


def _moment(unix_s: float) -> str:
    """Return the local time, with the date if it was not today."""
    at = datetime.fromtimestamp(unix_s).astimezone()
    return at.strftime("%H:%M:%S" if at.date() == datetime.now().astimezone().date() else "%Y-%m-%d %H:%M:%S")


def _report(text: str) -> None:
    sys.stderr.write(f"rdzvctl: {text}\n")
