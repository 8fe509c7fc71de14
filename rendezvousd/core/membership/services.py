"""What differs for members without ranks (Service).

membership.shape counts them, and membership.sealing gives them seats.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.exit_codes import USAGE
from rendezvousd.common.text import listed
from rendezvousd.core.job import Job
from rendezvousd.core.membership import readiness
from rendezvousd.core.membership.admit import DAEMON
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.counts import recompute
from rendezvousd.core.membership.node import Departure, Failure, Node, NodeReport, NodeUid
from rendezvousd.core.membership.readiness import named


def take_options(job: Job, report: NodeReport, now: float) -> Job:
    """Adopt the options in `report` for a job that only services have joined so far, if this is its first node that
    trains.

    Rule "Service": A service is a member of the round without ranks. A round forms only with the services that the
    nodes that train need, and they set all options of the job. A service breaks its round as any member does, but
    never counts as hung. The job succeeds when the nodes that train have.
    Why: A server must restart with its trainer, but takes no part in its collectives, and never finishes.
    Checked in tests/daemon/unit/core/membership/test_services.py.
    """
    if not job.lineup.awaits_options or report.spec.is_service or job.ending is not None:
        return job
    if report.unfit and not report.watermark.round:
        return job  # it is refused
    lineup = replace(job.lineup, needs=report.needs, awaits_options=False)
    return recompute(replace(job, spec=report.job_spec, submitted=None, lineup=lineup, short_at=None), now)


def without_traits(report: NodeReport) -> NodeReport:
    """Remove the command and the description from the report of a service, so that it is not compared with the nodes
    that train. Any other report is returned as it is."""
    return replace(report, entry="", command=None, description=frozenset()) if report.spec.is_service else report


def refusals(job: Job, report: NodeReport, *, has_new_options: bool) -> dict[NodeUid, Departure]:
    """Return the services that must leave, because the job does not need them."""
    if job.lineup.awaits_options or job.ending is not None:
        return {}
    needed = [need.service for need in job.lineup.needs]
    nodes: list[Node | NodeReport] = [*job.nodes.values()] if has_new_options else [report]
    unneeded = (node for node in nodes if node.spec.is_service and node.spec.role not in needed)
    return {node.uid: _refusal(job, node.spec.role, needed) for node in unneeded}


def _refusal(job: Job, service: str, needed: list[str]) -> Departure:
    others = f"it needs {listed(needed)}" if needed else f"give the nodes that train --needs={service}"
    return Departure(by=DAEMON, reason=f"job {job.run_id!r} does not need service {service}; {others}", exit_code=USAGE)


def too_late(job: Job, failure: Failure, at: float) -> Cause:
    """Return the cause for a round whose trainers have waited for a service beyond `--start-timeout`. It blames the
    first service that is not ready, and not the trainer that has reported `failure`.

    Rule "Ready": The workers that train start when each service of their round has passed its --ready-command. Such a
    service is a server, so its end breaks the round whatever its exit code.
    Why: A model server loads for minutes, and may exit with 0 after an error.
    Checked in tests/node/e2e/test_services.py.
    """
    assert job.round is not None
    seat = next(readiness.unready(job, job.round), job.round.services[0])
    text = f"{named(seat)} was not ready within --start-timeout"
    return Cause(kind=CauseKind.WORKER_FAILED, at=at, text=text, uid=seat.uid, name=seat.name, failure=failure)
