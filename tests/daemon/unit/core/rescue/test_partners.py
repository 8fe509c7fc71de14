"""Which node gets the snapshots of which other one (Partners)."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from rendezvousd.core.membership.node import Offer
from rendezvousd.core.rescue.partners import of_node, pair, staying
from tests.support.fake_node import FakeNode
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


@pytest.fixture(autouse=True)
def _with_movers(monkeypatch):
    stock = FakeNode.state

    def state(node, now):
        report = stock(node, now)
        has_mover = report.offer is not None and node.name != "without"
        return replace(report, offer=replace(report.offer, mover_port=7)) if has_mover else report

    monkeypatch.setattr(FakeNode, "state", state)


def partners_of(sim):
    return {seat.name: sim.round.pairing.of(seat.uid).partner.node_name for seat in sim.round.seats}


@pytest.mark.parametrize("racks", ["12", "1122", "1212", "12123", "123123", "1112223"])
def test_partners_are_in_other_domains_whatever_the_ranks_are(racks):
    sim = JobSim(str(len(racks)))
    for rank, rack in enumerate(racks):
        sim.join(f"{rack}-{rank}", topology=f"rack{rack}", node_rank=rank)
    found = partners_of(sim)
    assert sorted(found.values()) == sorted(found)
    assert all(name[0] != partner[0] for name, partner in found.items())


def test_partners_a_spare_that_gets_a_seat_learns_where_its_shards_are():
    sim = JobSim("4")
    dies, *_ = sim.run(*"abcd")
    (spare,) = sim.join("e")
    first = sim.round.pairing
    assert first.of(spare.uid) is None
    sim.kill(dies)
    sim.exchange()
    seat = sim.round.index[spare.uid]
    assert sim.round.pairing.of(spare.uid).holder.node_name == "cdab"[seat]
    assert sim.round.pairing.key != first.key
    assert sim.round.pairing.of(dies.uid) is None
    assert repr(sim.round.pairing.key) not in repr((sim.job, sim.round.pairing.of(spare.uid)))


def test_partners_the_first_seat_learns_of_a_member_that_now_sits_out():
    sim = JobSim("2:4", node_multiple=2)
    first, second, third, dies = sim.run(*"abcd")
    sim.kill(dies)
    sim.exchange()
    pairing = sim.round.pairing
    assert [peer.node_name for peer in pairing.of(first.uid).bystanders] == ["c"]
    assert pairing.of(second.uid).bystanders == ()
    assert (pairing.of(third.uid).key, pairing.of(third.uid).partner) == (pairing.key, None)


def test_partners_a_member_that_sits_out_is_named_before_its_next_offer():
    sim = JobSim("1:2")
    stays, goes = sim.run("a", "b")
    job = replace(sim.job, nodes=sim.job.nodes.set(goes.uid, replace(sim.job.nodes[goes.uid], offer=None)))
    member = replace(
        job.nodes[stays.uid], offer=Offer(offer_id="next", after=sim.round.uid, address="a", port=1, mover_port=7)
    )
    assert pair(job, [member], 2).of(stays.uid).bystanders == (sim.round.pairing.peers[goes.uid],)


def test_partners_a_spare_learns_which_node_has_lost_its_copies():
    sim = JobSim("3")
    _, dies, _ = sim.run(*"abc")
    (spare,) = sim.join("d")
    before = partners_of(sim)
    sim.kill(dies)
    sim.exchange()
    assert before[sim.round.pairing.of(spare.uid).orphan.node_name] == "b"


def test_partners_leave_out_only_a_member_without_a_mover():
    sim = JobSim("3")
    *paired, without = (sim.round.pairing.of(node.uid) for node in sim.run("a", "b", "without"))
    assert [found.partner.node_name for found in paired] == ["b", "a"]
    assert without is None


def test_partners_a_node_knows_other_members_and_at_a_stop_also_a_spare():
    def heirs(job):
        return [heir.node_name for heir in of_node(job, job.nodes[first.uid], staying(job)).heirs]

    sim = JobSim("4")
    first, *_ = sim.run(*"abcd")
    (spare,) = sim.join("e")
    assert heirs(sim.job) == ["b", "d"]
    assert heirs(replace(sim.job, round=replace(sim.round, stop=SimpleNamespace()))) == ["b", "d", "e"]
    assert of_node(sim.job, sim.job.nodes[spare.uid], ()).key == sim.round.pairing.key
