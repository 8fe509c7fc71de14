"""Nodes that reach the daemon and rank 0, but not each other (Broken links)."""

from __future__ import annotations

import pytest
from immutables import Map
from msgspec.structs import replace

from rdzv.api.secondary import looks_like_victim
from rendezvousd.common.alert_kinds import NETWORK
from rendezvousd.common.vitals import Alert
from rendezvousd.core.failures import peers
from rendezvousd.core.work import Reached
from tests.support.job_sim import JobSim, failure
from tests.support.work import work_with

pytestmark = pytest.mark.smoke


def broken(nnodes, names="abc", *, secondary=True, text="", work=None, **options):
    """Return a job whose rank 0 has failed."""
    sim = JobSim(nnodes, **options)
    for node in sim.run(*names):
        node.reached, node.paths, node.work = Map(), b"paths", work
    sim.nodes[0].fail(sim.now, failure(likely_secondary=secondary, text=text))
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


TIMED_OUT = "RuntimeError: [gloo/transport/tcp/pair.cc:534] Read error [10.0.0.2]:4711: Connection timed out"


def test_a_connection_that_times_out_is_trouble_of_the_network_on_the_path_of_its_library():
    assert looks_like_victim(TIMED_OUT)
    assert not looks_like_victim("ConnectionError: s3.example.com: Connection timed out")
    sim = broken("2:3", text=TIMED_OUT)
    assert sim.round.cause.text.endswith("exited with code 1 after an error of the network (Connection timed out)")
    assert sim.job.failures.peer_check.library == "gloo"
    reply(sim, "ac", "bc")
    assert sim.job.last_cause.text.endswith("node b cannot reach c on the network path of gloo")
    assert (sim.roster(), sim.job.watermark.restarts_used, sim.job.failures.peer_check.library) == (
        ["a", "b"],
        0,
        "gloo",
    )


@pytest.mark.parametrize("alerts", [(), (Alert(NETWORK, "the network loses large packets", 1),)])
def test_a_node_that_is_held_up_counts_as_unreachable_only_if_the_path_is_known_to_fail(alerts):
    sim = broken("2:3", text=TIMED_OUT, work=work_with(alerts=alerts), max_restarts=1)
    reply(sim, silent="c")
    sim.deliver(replace(sim.nodes[2].state(sim.now), offer=None))
    sim.wait(peers.CHECK_S)
    assert (sim.job.watermark.restarts_used, sim.roster()) == ((0, ["a", "b"]) if alerts else (1, []))


def test_the_path_of_workers_that_have_made_steps_is_not_doubted():
    sim = broken("2:3", text=TIMED_OUT, work=work_with(reached=Reached(1, True, 5)))
    assert (len(sim.job.failures.peer_check.members), sim.job.failures.peer_check.library) == (3, "")


def test_a_workers_own_failure_does_not_wait_for_a_check():
    assert broken("3", secondary=False, max_restarts=1).round.number == 2
