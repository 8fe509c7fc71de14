"""Recognise an error of the script that comes at the same step on several hosts (Bad data)."""

from __future__ import annotations

import re

from msgspec.structs import replace

from rendezvousd.common.text import NAMES_MAX, exception_at, headline, listed
from rendezvousd.common.torch_errors import OF_A_HOST
from rendezvousd.core.failures import bad_hosts, culprits
from rendezvousd.core.failures.ledger import FaultKind, FaultLedger
from rendezvousd.core.failures.streak import Sighting, Streak
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.host import HostKey
from rendezvousd.core.round import Round

SIGHTINGS_MAX = 4
HOSTS_MAX = 8
FOLLOWS_STEP = "the same error has come at the same step on another host"


def note(job: Job, round_: Round) -> tuple[Sighting, ...]:
    """Return the job's list of the script's exceptions by step, updated with the root cause of `round_` and the host on
    which it came.

    Rule "Bad data": If the same exception of the script has broken two rounds at the same step after the first, on two
    hosts, it counts against no host. Errors of a GPU or of the network are no such exceptions.
    Why: A corrupt sample fails on whichever host reads it. Pauses for the hosts would only shrink the job.
    Checked in tests/daemon/sim/test_bad_data.py.

    For example, a ValueError comes at step 812 on host a, and after the restart on host b. Neither host is suspected.
    """
    sightings, cause = job.failures.streak.sightings, round_.causes[0]
    recap = culprits.recap_of(job, round_, cause.uid)
    if job.failures.streak.round >= round_.number or recap is None or not _is_of_script(cause):
        return sightings
    assert cause.failure is not None
    error = culprits.error_in(replace(cause, failure=replace(cause.failure, kind="")))
    finished = recap.counted_step if recap.step is None else recap.step
    counts_from_round = recap.step is None and recap.counts_from_round
    new = Sighting(error=error, step=finished + 1, counts_from_round=counts_from_round)
    if recap.step is None and not finished:
        # A round that resumes just before the step finishes none.
        if not sightings or sightings[-1].error != error or sightings[-1].last_round != round_.number - 1:
            return sightings
        new = sightings[-1]
    old = next((known for known in sightings if (known.error, known.step) == (new.error, new.step)), new)
    node = job.nodes[cause.uid]
    hosts = tuple(dict.fromkeys((*old.hosts, (node.name, node.machine))))[:HOSTS_MAX]
    new = replace(
        old,
        count=old.count + 1,
        rounds=(*old.rounds, round_.number)[:NAMES_MAX],
        last_round=round_.number,
        hosts=hosts,
        text=bad_hosts.shortened(headline(cause.failure.text)) if len(hosts) > 1 else "",
    )
    others = sorted((known for known in sightings if known is not old), key=lambda known: len(known.hosts) > 1)
    return (*others, new)[-SIGHTINGS_MAX:]


def _is_of_script(cause: Cause) -> bool:
    failure = cause.failure
    if cause.kind is not CauseKind.WORKER_FAILED or failure is None or failure.signal or failure.likely_secondary:
        return False
    is_exception = exception_at(failure.text) is not None and not culprits.is_spawn(cause)
    return is_exception and not re.search(OF_A_HOST, headline(failure.text))


def of_round(sightings: tuple[Sighting, ...], number: int) -> Sighting | None:
    """Return the exception that has broken the round `number`, if it has come at the same step on several hosts, so
    that no host is to blame. Otherwise return None."""
    last = sightings[-1] if sightings else None
    return last if last is not None and last.last_round == number and len(last.hosts) > 1 else None


def may_clear(streak: Streak, machines: tuple[str, ...]) -> bool:
    """Return whether the last broken round has repeated an error at one step, so far only on one of these machines.
    The next host that runs this step shows whether the data is the cause."""
    last = streak.sightings[-1] if streak.sightings else None
    if last is None or last.last_round != streak.round or last.count < 2 or len(last.hosts) > 1:
        return False
    return any((machine or name) in machines for name, machine in last.hosts)


def excuse(ledger: FaultLedger, sighting: Sighting) -> tuple[FaultLedger, dict[HostKey, str]]:
    """Remove the faults from `ledger` that the exception in `sighting` has caused, because it follows a step and not a
    host. Return the ledger, and the cleared hosts with the reason."""
    hosts = {HostKey(name, machine) for name, machine in sighting.hosts}
    kinds = (FaultKind.UNCLEAR, FaultKind.ERROR, FaultKind.NO_START)
    faults = [old for old in ledger.faults if old.error == sighting.error and old.host in hosts and old.kind in kinds]
    return ledger.without(faults), {fault.host: FOLLOWS_STEP for fault in faults}


def describe(streak: Streak) -> str:
    """Return a line for people if the last broken round had an exception that has come at the same step on several
    hosts. Empty: it had another cause."""
    sighting = of_round(streak.sightings, streak.round)
    if sighting is None:
        return ""
    step = f"step {sighting.step}" + (" of each round" if sighting.counts_from_round else "")
    rounds = ", ".join(map(str, sighting.rounds))
    if more := sighting.count - len(sighting.rounds):
        rounds += f" and {more} more"
    hosts = listed([name for name, _ in sighting.hosts])
    return f"the same error has come at {step} in rounds {rounds}, on {hosts}, so no host is the cause: {sighting.text}"


def describe_tries(streak: Streak) -> str:
    """Return how many rounds were tries of an outage, for people. Empty: none was."""
    rounds = "1 round" if streak.tries == 1 else f"{streak.tries} rounds"
    return f"{rounds} went to waiting for an outage (--outage-timeout)" if streak.tries else ""
