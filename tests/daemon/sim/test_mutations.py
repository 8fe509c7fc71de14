"""The tests fail if a guard is removed from the core: a history of test_invariants.py or a unit test finds it.

Each mutation changes the source of one function, so the guard itself is tested. A mutation whose text is not found
fails, because the guard has moved. Then change the mutation too.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from rendezvousd.core import machine, on_report
from rendezvousd.core.diagnosis import hang_checks
from rendezvousd.core.failures import bad_hosts, culprits, root_cause, ruling, standing
from rendezvousd.core.identity import founding
from rendezvousd.core.membership import (
    breaking,
    counts,
    ending,
    leaves,
    member_ends,
    node_loss,
    ranks,
    sealing,
    seating,
    waits,
)
from rendezvousd.core.scaling import growth
from tests.daemon.sim.job_history import JobHistory
from tests.daemon.unit.core.diagnosis import test_hangs
from tests.daemon.unit.core.failures import test_root_cause, test_suspects, test_unreachable
from tests.daemon.unit.core.membership import test_admit, test_ending, test_ranks, test_sealing
from tests.daemon.unit.core.scaling import test_growth
from tests.support.mutations import Mutation, mutated
from tests.support.slow import mostly_slow

SEEDS = range(1, 31)  # many short searches find more than a long one, which varies the histories that it has
SEARCH = settings(
    max_examples=20,
    stateful_step_count=50,
    deadline=None,
    derandomize=False,
    database=None,
    phases=[Phase.generate],  # one failure is enough, so hypothesis need not simplify it
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)

# Random histories find these within some hundred runs.
BY_HISTORIES: dict[str, Mutation] = {
    "an offer counts whatever round it names as over": (
        counts.offer_counts,
        " and node.offer.after == job.watermark.round_uid",
        "",
    ),
    "a count never decreases": (counts._moved, "_in_job(before),", "replace(_in_job(before), busy=0),"),
    "a seat that was given up still counts": (counts.holds_seat, "and node.uid not in job.round.given_up", ""),
    "a member whose end is not known counts as stopped": (
        counts.offer_state,
        " or (job.ending is None and membership_open(job, node))",
        "",
    ),
    "sealing does not wait for members": (waits.wait_of, " or _awaits_member(job)", ""),
    "the timer of the last call runs while others are waited for": (
        waits.wait_of,
        "fails_at or job.hold_until_at",
        "fails_at or (not lacks_offers and _seal_due_at(job, awaited_until_at)) or job.hold_until_at",
    ),
    "newcomers are seated before members": (
        seating._chosen,
        "return [",
        "survivors = sorted(survivors, key=lambda n: n.arrival)[: max(0, size - len(candidates))]\n    return [",
    ),
    "more nodes than max are seated": (
        seating._chosen,
        "size - len(survivors)",
        "size",
    ),
    "a round number is used again": (
        sealing.seal,
        "number = job.watermark.round + 1",
        "number = max(1, job.watermark.round)",
    ),
    "ranks leave a gap": (ranks.assign_ranks, "first_rank += node.spec.slots", "first_rank += node.spec.slots + 1"),
    "the root cause does not wait for all ends": (
        root_cause.fix_root_cause,
        "not round_.has_ended",
        "False",
    ),
    "a lost node is charged": (
        ruling._why,
        "not cause.kind.is_failure",
        "not cause.kind.is_failure and cause.kind is not CauseKind.NODE_LOST",
    ),
    "a hang is decided before all nodes have replied": (
        hang_checks.settle,
        "len(check.replies) < len(round_.seats)",
        "False",
    ),
    "failures are free": (ruling._why, "if sits_out:", "if True:"),
    "the first reported cause is the root cause": (
        breaking.add_cause,
        "tuple(sorted((*round_.causes, cause), key=_order)[:CAUSES_MAX])",
        "(*round_.causes, cause)",
    ),
    "the budget has no end": (ruling.rule, "job.watermark.restarts_used >= job.spec.max_restarts", "False"),
    "a loss breaks nothing": (
        node_loss._remove_lost,
        "return add_cause(job, cause, now) if missed and uid not in round_.given_up else job",
        "return job",
    ),
    "a node that left comes back": (
        on_report.apply,
        "if not membership.is_ignored(job, report):",
        "job = replace(job, gone=type(job.gone)())\n    if True:",
    ),
    "a node that left has a seat": (leaves.leave, "node = replace(node, leaving=departure)", "node = replace(node)"),
    "workers of a leaving node are not waited for": (
        leaves.leave,
        "job if node.offer_state is OfferState.BUSY else depart",
        "depart",
    ),
    "old failures break new rounds": (
        member_ends.reports_on_seat,
        " and worker_group.round_uid == round_.uid",
        "",
    ),
    "a full round grows": (growth.has_room, "len(round_.seats) < job.spec.wanted_nodes", "True"),
    "too few nodes wait for ever": (machine._end_job, "giving_up.fail_if_hopeless(job, now)", "job"),
    "no deadline ends a wait": (machine._stop_round, "node_loss.give_up_overdue(job, now)", "job"),
    "the first failure of a node is free": (standing.must_sit_out, "if new.is_spawn:", "if True:"),
    "a node sits out though the job needs it": (ruling._out, "_is_needed(job, out.keys() | unwanted)", "False"),
    "success of one is success of all": (ending.succeed, "round_.done < len(round_.seats)", "round_.done == 0"),
}

# Seeds that save the search for these. When the code has changed, the search may be needed again.
FIRST_SEED = {
    "newcomers are seated before members": 4,
    "more nodes than max are seated": 4,
    "the first reported cause is the root cause": 4,
    "the budget has no end": 4,
    "the first failure of a node is free": 2,
    "a node sits out though the job needs it": 5,
}

# Random histories hardly ever need these, or fail no invariant without them. A unit test needs each.
BY_STORIES: dict[str, Mutation] = {
    "rank 0 goes to a newcomer": (ranks.order, "places[0] is None and survivors and", "False and"),
    "survivors get other ranks": (ranks.order, "rank < size", "rank < 0"),
    "grow=never grows": (growth.growth_due_at, "spec.grow is Grow.NEVER or ", ""),
    "a node with live workers is not busy": (counts.offer_state, "node.alive or ", ""),
    "sealing does not wait for old workers": (waits.wait_of, "if job.counts.busy:", "if False:"),
    "a late node is waited for again": (node_loss.give_up, ", offer_state=offer_state(job, node)", ""),
    "the loss of a done node breaks the round": (node_loss._remove_lost, "if missed and ", "if "),
    "a node is let in though others are done": (growth.has_room, " and round_.done == 0", ""),
    "success is not noticed": (ending.succeed, "round_.done < len(round_.seats)", "True"),
    "the join timeout runs while the root cause is open": (ending.too_few_due_at, " or job.cause_open", ""),
    "half of all nodes fail and sit out": (
        culprits.to_blame,
        "count == 1 or 2 * count < len(of_its_kind(round_, root.uid))",
        "True",
    ),
    "a bad host comes back by another launcher": (bad_hosts.with_pause, "now < until_at", "False"),
    "newcomers that trickle in cost a restart each": (growth._backed_off_until, "backoff.admitted_at is None", "True"),
    "round numbers start at 1 in a new submission": (
        founding.superseding,
        "round=old.watermark.round, round_uid=old.watermark.round_uid",
        "",
    ),
}


def fails(number: int) -> bool:
    """Return whether a history of this seed breaks an invariant."""
    try:
        run_state_machine_as_test(seed(number)(lambda: JobHistory()), settings=SEARCH)
    except Exception:  # noqa: BLE001 -- the core may also crash without its guard
        return True
    return False


fails_unchanged = functools.cache(fails)


@pytest.mark.xdist_group("histories")  # they share the runs without a mutation
@pytest.mark.parametrize("name", mostly_slow(BY_HISTORIES, 6))
def test_a_removed_guard_fails_some_history(name: str) -> None:
    with mutated(*BY_HISTORIES[name]):
        found_by = next(filter(fails, sorted(SEEDS, key=lambda it: it != FIRST_SEED.get(name))), None)
    assert found_by is not None
    assert not fails_unchanged(found_by), "the histories fail with the guard too"


def stories() -> list[Callable[[], None]]:
    """Return the tests of the rules that need no pytest fixture, the slowest last."""
    modules = (test_admit, test_ending, test_ranks, test_sealing)
    functions = [
        f
        for m in (
            *modules,
            test_hangs,
            test_suspects,
            test_root_cause,
            test_unreachable,
            test_growth,
        )
        for n, f in vars(m).items()
        if n.startswith("test_")
    ]
    return [f for f in functions if not inspect.signature(f).parameters]


def send_to_all() -> None:
    for story in stories():
        story()


@pytest.mark.parametrize("name", mostly_slow(BY_STORIES))
def test_a_removed_guard_fails_some_unit_test(name: str) -> None:
    with mutated(*BY_STORIES[name]), pytest.raises(Exception):  # noqa: B017, PT011
        send_to_all()
