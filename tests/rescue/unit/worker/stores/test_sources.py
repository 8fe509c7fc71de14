"""From which copies a round resumes, and where it turns when one fails."""

from dataclasses import replace

import pytest

from rdzv.rescue.storage.core import choice
from rdzv.rescue.storage.core.choice import Found, Generations, Offered
from rdzv.rescue.storage.core.entries import Answer
from rdzv.rescue.storage.core.label import to_fields
from rdzv.rescue.storage.core.retention import is_replaced_by
from rdzv.rescue.storage.mover.copies import Copies
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.worker.files.places import Absent
from rdzv.rescue.worker.stores.slots import pace, remote
from rdzv.rescue.worker.stores.slots.chooser import Chooser, Holding
from rdzv.rescue.worker.stores.slots.plan import Destination, Sender, Snapshot, Vote, decide, first_plan
from rendezvousd.common.partners import Peer
from tests.rescue.unit.mover.movers import label_of

PARTNER, OTHER = (Peer(node_name=name, address=name, port=1) for name in "ab")


def test_a_copy_that_fails_leads_to_another_one_then_to_storage_and_then_to_none(tmp_path, monkeypatch):
    monkeypatch.setattr(remote, "in_bucket", lambda _: Answer([label_of(2), label_of(2, rank=1), label_of(3)]))
    copies = [Offered(label_of(7, rank=1), PARTNER), Offered(label_of(7, rank=1), OTHER)]
    own = [to_fields(label_of(step)) for step in (7, 9)]
    survivor = Holding(own, [], 0, 0, peer=None, copies=list(map(remote.offer_to_fields, copies)))
    chooser = Chooser(Files(str(tmp_path / "abc"), is_local=True), Absent(), print)
    tasks = chooser.first_tasks([survivor, Holding([], [], 0, 0, peer=None, copies=[])])
    tried = []
    while tasks[1].shard is not None:
        assert tasks[0].shard["name"] == tasks[1].shard["name"]
        tried.append(remote.offer_from_fields(tasks[1].offer))
        tasks = chooser.next_tasks([None, tasks[1].offer])
    assert tried == [*copies, Offered(label_of(2, rank=1), None)]


@pytest.mark.parametrize("copy", [label_of(6, rank=1), label_of(7, rank=1, generation=2)])
def test_a_copy_of_another_step_or_round_completes_no_snapshot(copy):
    assert choice.choose(Found(held=[[label_of(7)], []], offered=[Offered(copy, PARTNER)])) is None


def test_copies_bring_no_dropped_snapshot_back():
    found = Found(held=[[], []], offered=[Offered(label_of(7, rank), PARTNER) for rank in range(2)])
    assert choice.choose(found) is not None
    assert choice.choose(found.without_dropped(Generations(last=1, dropped=1))) is None


def test_without_a_mover_a_shard_reaches_another_rank_only_through_a_shared_folder():
    found = Found(held=[[label_of(7, rank=1)], [label_of(7)]])
    assert len(choice.choose(found).writers) == 2
    assert choice.choose(replace(found, is_local=True)) is None


def test_a_new_round_keeps_the_snapshot_of_the_partners_until_they_have_a_newer_one():
    copies = [label_of(3), label_of(3, rank=1), label_of(6)]
    assert choice.at_partners(copies, label_of(9).name) == label_of(3).name
    plan = first_plan(slot_count=4, tickets_max=1, resumed_step=9, at_partners=Snapshot(0, 3, 1))
    for boundary, state in enumerate([Sender.READY, Sender.FAILED, Sender.READY, Sender.BUSY, Sender.RESTING], 1):
        assert plan.tickets[0].slot not in (1, None)
        plan = decide(plan, [Vote(reached=boundary, step=9 + boundary, partner=state)]).plan
    assert plan.delivered[Destination.PARTNER].step == 12


def test_a_snapshot_replaces_those_of_earlier_rounds_once_it_has_reached_their_step():
    names = [label_of(step).name for step in (4, 5, 6)]
    assert [is_replaced_by(name, label_of(5, generation=2).name) for name in names] == [True, True, False]


def test_a_node_keeps_its_three_slots_unless_the_copies_of_partners_fit_too():
    wanted = pace.slots_wanted(1 << 30, is_ahead=False, has_partner=True)
    assert [pace.slots_that_fit(10, room, wanted, has_partner=True) for room in (25, 45, 69, 70)] == [2, 3, 3, 5]


def test_8_b_parameters_on_8_nodes_get_partners_with_170_gb_of_free_memory():
    shards = 12 * 10**9
    room = pace.room_for_slots(170 * 10**9, surge_bytes=32e9)  # a load of the whole model
    assert pace.slots_that_fit(shards, room, 5, has_partner=True) == 5
    Copies(lambda: 5 * shards, lambda: 170 * 10**9 - 5 * shards).require_room(2 * shards)
