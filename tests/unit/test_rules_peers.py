"""Nodes that reach the daemon and rank 0, but not each other (Broken links)."""

from __future__ import annotations

import pytest
from immutables import Map

from rendezvousd.core.rules import peers
from tests.job_sim import JobSim, failure


def broken(nnodes, names="abc", *, secondary=True, **options):
    """Return a job whose rank 0 has failed."""
    sim = JobSim(nnodes, **options)
    for node in sim.run(*names):
        node.reached = Map()
    sim.nodes[0].fail(sim.now, failure(likely_secondary=secondary))
    sim.exchange()
    return sim


def reply(sim, *cuts, silent=""):
    """Let the nodes connect. The cut "bc" means that b does not reach c."""
    uids, offers = peers.wanted(sim.job)
    for node in sim.nodes:
        if node.uid in uids and node.name != silent:
            others = [it for it in sim.nodes if it is not node and it.offer in offers]
            node.reached = Map({it.offer.offer_id: node.name + it.name not in cuts for it in others})
    sim.exchange()


@pytest.mark.parametrize(
    ("cuts", "text", "roster"),
    [
        (("bc", "cb"), "nodes b and c cannot reach each other", "abd"),
        (("cb",), "node c cannot reach b", "acd"),
        (("bc", "cb", "db"), "nodes b and c cannot reach each other; node d cannot reach b", "acd"),
    ],
)
def test_broken_links_are_named_and_one_node_stays_out_until_they_work(cuts, text, roster):
    sim = broken("3:4", "abcd")
    reply(sim, *cuts)
    assert (sim.job.last_cause.text, sim.job.watermark.restarts_used) == (text, 0)
    reply(sim, *cuts)
    sim.wait(300)
    assert (sorted(sim.roster()), sim.round.number) == (list(roster), 2)
    reply(sim)
    sim.wait(12)
    sim.exchange()
    assert (len(sim.roster()), peers.wanted(sim.job)) == (4, None)


def test_a_job_that_needs_both_nodes_fails_as_infrastructure_and_names_them():
    sim = broken("3")
    reply(sim, "bc", "cb")
    sim.wait(601)
    assert sim.ending.exit_code == 91
    assert "nodes b and c cannot reach each other" in sim.ending.cause.text


@pytest.mark.parametrize("silent", ["", "c"])
def test_without_a_broken_link_the_failure_uses_a_restart(silent):
    sim = broken("2:3", max_restarts=1)
    reply(sim, f"b{silent}", silent=silent)
    sim.wait(peers.CHECK_S if silent else 0)
    assert (sim.roster(), sim.job.watermark.restarts_used) == (list("abc"), 1)


def test_a_workers_own_failure_does_not_wait_for_a_check():
    assert broken("3", secondary=False, max_restarts=1).round.number == 2
