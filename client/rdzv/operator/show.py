"""The commands that show jobs, nodes and daemons."""

from __future__ import annotations

import time
from argparse import Namespace
from collections.abc import Sequence

from msgspec.structs import replace

from rdzv.operator import records
from rdzv.operator.accounts import outcome_of, read_accounts
from rdzv.operator.client import FAILOVER_S, RETRY_S, Answer, Client, Disconnected, no_leader
from rdzv.operator.diagnosis import Facts, sentence, why_job, why_node
from rdzv.operator.failures import CtlError, Denied, ExitCode
from rdzv.operator.node_table import node_table, training
from rdzv.operator.printer import Printer
from rdzv.operator.records import Daemon, Diagnosis, Event, Job, Node
from rdzv.operator.topics import Heading
from rendezvousd.common.command_line import closest
from rendezvousd.common.durations import duration
from rendezvousd.common.explanations import About, about, not_yours
from rendezvousd.common.manual import page_path
from rendezvousd.common.text import listed, upper_bound
from rendezvousd.common.vitals import CHAOS
from rendezvousd.v1 import rendezvous_pb2 as pb

NAMES_MAX = 10


def status(client: Client, options: Namespace, printer: Printer) -> None:
    job = last_job(client, options.job)
    if printer.for_programs:
        printer.value(job)
        return
    if printer.form != "name":
        for line in summary(job):
            printer.text(line)
        if _is_foreign(job):
            printer.text(sentence(job.explain))
            return
        found = why_job(facts(client, job))
        if found.topic is not Heading.RUNNING:
            explain(found, printer, brief=job.state in ("running", "succeeded"))
        elif job.went_back.startswith(f"round {job.round} "):
            printer.text(sentence(job.went_back))
        elif job.last_break is not None:
            printer.text(f"The previous round broke because {job.last_break.text}.")
        for alert in job.alerts.values() if found.topic is Heading.RUNNING else ():
            printer.text(sentence(alert))
        printer.text("")
    print_nodes(job.nodes or [], printer)


def summary(job: Job) -> list[str]:
    """Return the state of a job in a few lines."""
    where = f"{job.trainer_count} of {span(job)} nodes"
    if job.state == "running":
        lasted = duration(job.round_age_s or 0)
        ranks = "1 rank" if job.ranks == 1 else f"{job.ranks} ranks"
        where = f"round {job.round}, {job.round_nodes} of {span(job)} nodes, {ranks}, for {lasted}"
    where += "".join(f", service {name}:{count}" for name, count in job.needs.items())
    goodput = f", goodput {_goodput(job)}" if job.goodput is not None else ""
    return [
        f"{job.id} is {job.state.replace('-', ' ')}: {where}",
        f"{job.restarts_used} of {job.max_restarts} restarts used, {duration(job.age_s)} old{goodput}",
        *training(job),
    ]


def nodes(client: Client, options: Namespace, printer: Printer) -> None:
    wanted = [own(get_job(client, options.job))] if options.job else jobs_with_nodes(client)
    found = [node for job in wanted for node in job.nodes or []]
    print_nodes(found, printer, with_job=not options.job)


def print_nodes(found: Sequence[Node], printer: Printer, *, with_job: bool = False) -> None:
    if not found and printer.form in ("table", "wide"):
        printer.text("There are no nodes.")
        return
    columns, rows = node_table(found, with_job=with_job, wide=printer.wide)
    printer.records(found, columns=columns, rows=rows)


def why(client: Client, options: Namespace, printer: Printer) -> ExitCode:
    """Explain a job or a node. The absence of a daemon is an answer too."""
    try:
        found = _diagnosis(client, options.job)
    except CtlError as failure:
        if failure.code is not ExitCode.UNREACHABLE:
            raise
        explain(Diagnosis(topic=Heading.NO_DAEMON, text=sentence(failure.text)), printer)
        return ExitCode.UNREACHABLE
    explain(found, printer)
    return ExitCode.DONE


def explain(found: Diagnosis, printer: Printer, *, brief: bool = False) -> None:
    """Print a diagnosis. `brief`: without what to do."""
    if printer.for_programs:
        printer.value(found)
        return
    printer.text(found.text, style="bold")
    if found.details and not brief:
        printer.text(found.details, style="dim")
    if found.todo and not brief:
        printer.text(f"To do: {found.todo}", wraps="--rescue-from=" not in found.todo)
        printer.text(
            f"More: {page_path('troubleshooting/job-does-not-train.md')}#{found.topic}", style="dim", wraps=False
        )


def _diagnosis(client: Client, name: str | None) -> Diagnosis:
    """Explain the job or the node with this name. Without a name, explain the only job, or the only one in trouble."""
    if name is None:
        troubled = [job.id for job in list_jobs(client) if job.state in ("waiting", "failed", "not-served")]
        name = troubled[0] if len(troubled) == 1 else None
    try:
        return _why_with_past(client, last_job(client, name))
    except CtlError as failure:
        if name is None or not (failure.code is ExitCode.NOT_FOUND or isinstance(failure, Denied)):
            raise
        refused = next((job for job in visible_jobs(client) if name in job.cordoned_hosts), None)
        if refused is not None:  # a node mostly has the name of its host
            return why_job(facts(client, get_job(client, refused.id)))
        last = next((it for it in reversed(read_events(client, "")) if it.node == name), None)
        if last is not None:
            return why_node(facts(client, get_job(client, last.job)), name)
        if isinstance(failure, Denied):
            raise
        raise _neither_job_nor_node(client, name) from None


def _why_with_past(client: Client, job: Job) -> Diagnosis:
    """Explain a job, and why the one before it with the same id did not succeed."""
    found = why_job(facts(client, job))
    texts = [found.text]
    accounts = read_accounts(client, job.id)
    if accounts and accounts[0].job.uid == job.uid:
        texts.append(f"It ended {accounts.pop(0).ago}.")
    if accounts and accounts[0].job.state != "succeeded":
        texts.append(sentence(f"the previous job with this id ended {accounts[0].ago}: {outcome_of(accounts[0].job)}"))
    return replace(found, text=" ".join(texts))


def facts(client: Client, job: Job) -> Facts:
    """Return what the daemon knows about a job."""
    own(job)
    daemon = client.daemon()
    trouble, refused = daemon.trouble, [(it.address, it.reason, it.age_ms / 1000) for it in daemon.refused_nodes]
    if job.state == "not-served":
        return Facts(job=job, trouble=trouble, backend=daemon.backend)
    events = last_events(client, job.id)
    others = visible_jobs(client)
    return Facts(job=job, events=events, others=others, trouble=trouble, backend=daemon.backend, refused=refused)


def goodput(client: Client, options: Namespace, printer: Printer) -> None:
    job = own(last_job(client, options.job))
    if printer.for_programs:
        printer.value(job)
        return
    total_s = sum(it.seconds for it in job.time_spent)
    if not total_s:
        printer.text(f"The daemon has no record of the time of {job.id}.")
        return
    columns = ["ACTIVITY", "TIME", "SHARE", "OF WHICH"]
    totals = {
        it.activity: sum(part.seconds for part in job.time_spent if part.activity == it.activity)
        for it in job.time_spent
    }
    rows = []
    for activity, seconds in sorted(totals.items(), key=lambda it: -it[1]):
        parts = (it for it in job.time_spent if it.activity == activity and it.after)
        after = (f"{duration(it.seconds)} after {it.after}" for it in parts)
        rows.append([activity, duration(seconds), f"{100 * seconds / total_s:.1f} %", ", ".join(after) or "-"])
    printer.text(f"{job.id} trained for {_goodput(job)} of {duration(total_s)}.")
    printer.table(columns, rows)
    for line in job.advice:
        printer.text(line)
    breaks = [event for event in last_events(client, job.id) if event.kind == "round-broke"]
    if by_chaos := sum(event.by == CHAOS for event in breaks):
        printer.text(f"Faults of --chaos broke {by_chaos} of {len(breaks)} rounds.")
    if job.goodput_is_upper_bound:
        printer.text(upper_bound(has_steps=records.ACTIVITIES[pb.ACTIVITY_SETTING_UP] in totals))


def _goodput(job: Job) -> str:
    return f"{'at most ' * job.goodput_is_upper_bound}{100 * (job.goodput or 0):.1f} %"


def daemon(client: Client, _: Namespace, printer: Printer) -> None:
    answers = client.look(everywhere=True)
    found = [daemon_record(answer) for answer in answers]
    columns = ["DAEMON", "STATE", "BACKEND", "UP", "JOBS", "NODES", *(["VERSION"] * printer.wide), "EXPLANATION"]
    rows = [
        [
            it.endpoint,
            it.state,
            it.backend or "-",
            "-" if it.up_s is None else duration(it.up_s),
            "-" if it.jobs is None else str(it.jobs),
            "-" if it.nodes is None else str(it.nodes),
            *([it.version] * printer.wide),
            it.explain,
        ]
        for it in found
    ]
    printer.records(found, columns=columns, rows=rows)
    if not any(it.state == "leads" for it in found):
        raise CtlError(ExitCode.UNREACHABLE, no_leader(answers))


def daemon_record(answer: Answer) -> Daemon:
    view = answer.view
    if view is None:
        return Daemon(endpoint=str(answer.endpoint), state="away", explain=answer.error)
    return Daemon(
        endpoint=str(answer.endpoint),
        state="leads" if view.leads else "stands-by",
        explain=view.explain,
        version=view.version,
        backend=view.backend,
        up_s=view.up_ms / 1000,
        jobs=view.jobs if view.leads else None,
        nodes=view.nodes if view.leads else None,
        hosted_by=view.hosted_by,
    )


# ------------------------------------------------------------------------------------------------ calls


def list_jobs(client: Client) -> list[Job]:
    views = client.call("ListJobs", pb.ListJobsRequest(), pb.ListJobsReply).jobs
    return [records.job(view, with_nodes=False) for view in views]


def visible_jobs(client: Client) -> list[Job]:
    """Return the jobs of the token; none if it may not list them."""
    try:
        return list_jobs(client)
    except Denied:
        return []


def jobs_with_nodes(client: Client) -> list[Job]:
    """Return all jobs with their nodes. A job that is not served has none."""
    found = []
    for view in client.call("ListJobs", pb.ListJobsRequest(with_nodes=True), pb.ListJobsReply).jobs:
        try:
            job = records.job(view)
            found.append(job if len(view.nodes) == view.node_count or _is_foreign(job) else _read_job(client, job.id))
        except CtlError as failure:
            if failure.code is not ExitCode.NOT_FOUND:  # the daemon has dropped it since
                raise
    return found


def get_job(client: Client, name: str | None) -> Job:
    """Return a job with its nodes. Without a name, return the only one. Raises CtlError with the names that
    exist."""
    if name is None:
        ids = [job.id for job in list_jobs(client)]
        if len(ids) != 1:
            what = f"name one of {_some(ids)}" if ids else "the daemon serves none"
            raise CtlError(ExitCode.USAGE if ids else ExitCode.NOT_FOUND, f"no job is given: {what}")
        name = ids[0]
    try:
        return _read_job(client, name)
    except CtlError as failure:
        unserved = [job for job in visible_jobs(client) if job.id == name and job.state == "not-served"]
        if unserved:
            return unserved[0]
        if failure.code is ExitCode.NOT_FOUND:
            raise not_found(client, name) from None
        raise


def own(job: Job) -> Job:
    """Return the job, for a command that needs more than its state. Raises Denied."""
    if _is_foreign(job):
        raise Denied(not_yours(job.id))
    return job


def _is_foreign(job: Job) -> bool:
    return about(job.explain_kind) is About.OTHER_USER


def last_job(client: Client, name: str | None) -> Job:
    """Return what `get_job` does, or else the job that has ended last. Only for commands that explain."""
    try:
        return get_job(client, name)
    except CtlError as failure:
        if failure.code is not ExitCode.NOT_FOUND or not (accounts := read_accounts(client, name or "")):
            raise
    return accounts[0].job if name else last_job(client, accounts[0].job.id)


def last_events(client: Client, run_id: str) -> list[Event]:
    """Return what `read_events` does, or else the events of the job with this id that has ended last."""
    try:
        return read_events(client, run_id)
    except CtlError as failure:
        if failure.code is not ExitCode.NOT_FOUND or not (accounts := read_accounts(client, run_id)):
            raise
    return accounts[0].events


def read_events(client: Client, run_id: str) -> list[Event]:
    """Return the recorded events of a job, or of all jobs."""
    give_up_at = time.monotonic() + FAILOVER_S
    while True:
        try:
            found = client.stream("WatchEvents", pb.WatchEventsRequest(run_id=run_id), pb.JobEvent)
            return [records.event(it) for it in found]
        except Disconnected:
            if time.monotonic() >= give_up_at:
                raise
            time.sleep(RETRY_S)


def not_found(client: Client, name: str) -> CtlError:
    """Return the failure for a wrong job id. It names the jobs that exist."""
    try:
        return missing(name, "job", jobs=[job.id for job in list_jobs(client)])
    except Denied:
        return CtlError(ExitCode.NOT_FOUND, f"there is no job {name!r}")


def _neither_job_nor_node(client: Client, name: str) -> CtlError:
    what = "job or node"
    try:
        found = jobs_with_nodes(client)
    except Denied:
        return CtlError(ExitCode.NOT_FOUND, f"there is no {what} {name!r}")
    nodes = [node.name for job in found for node in job.nodes or []]
    return missing(name, what, jobs=[job.id for job in found], nodes=nodes)


def missing(name: str, what: str, **existing: Sequence[str]) -> CtlError:
    """Return the failure for a wrong name, with a similar name that exists, or else with the names of each kind."""
    close = closest(name, [each for names in existing.values() for each in names])
    lists = [f"the {kind} are {_some(names)}" if names else f"there are no {kind}" for kind, names in existing.items()]
    return CtlError(
        ExitCode.NOT_FOUND, f"there is no {what} {name!r}: {f'did you mean {close}?' if close else '; '.join(lists)}"
    )


def _read_job(client: Client, run_id: str) -> Job:
    return records.job(client.call("GetJob", pb.GetJobRequest(run_id=run_id), pb.JobView))


def _some(names: Sequence[str]) -> str:
    return listed(names, NAMES_MAX)


def span(job: Job) -> str:
    span = str(job.min_nodes) if job.min_nodes == job.max_nodes else f"{job.min_nodes}-{job.max_nodes}"
    return f"{job.target_nodes} ({span})" if job.target_nodes else span
