"""Shards and records between movers."""

import errno
import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.mover import server, wire
from rdzv.rescue.storage.mover.copies import Copies
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES
from rdzv.rescue.storage.places.shards import chunks_in
from rdzv.rescue.worker.check import records
from rdzv.rescue.worker.stores.slots import pace
from rdzv.state.errors import NoRoom, Refused
from tests.rescue.unit.mover.movers import SIZE, body_of, label_of, wait_until


def records_at(mover):
    label = max(mover.node.bundles.labels(), key=lambda label: label.round)
    return mover.call(calls.FetchRecords(source=mover.peer, records=label, rank=0))


@pytest.mark.parametrize("size", [30, CHUNK_BYTES, SIZE, 17 * CHUNK_BYTES + 1])
def test_a_spare_gets_the_bytes_that_the_dead_node_has_sent(pair, start, size):
    sender, partner = pair
    sender.send(shard := label_of(1, size=size))
    spare = start("c")
    partner.enter(2, rank=1)
    spare.enter(2)
    assert partner.call(calls.Survey())[0].shards == [shard]
    assert spare.fetch(partner.peer, shard) == body_of(shard)


def test_a_spare_fetches_the_newest_shard_before_its_worker_asks(pair, start):
    sender, partner = pair
    sender.send(label_of(1))
    sender.send(label_of(2), keep=label_of(1))
    spare = start("c")
    partner.enter(2, rank=1)
    spare.enter(2, holder=partner.peer)
    wait_until(lambda: spare.copied_steps() == [1, 2])
    assert [copy.label.name.step for copy in spare.node.copies.whole()] == [2, 1], "the newest comes first"
    partner.call(calls.Forget("abc"))
    assert spare.fetch(partner.peer, label_of(2)) == body_of(label_of(2))


def test_a_spare_also_fetches_what_the_dead_node_has_kept_for_another_one(pair, start):
    dead, survivor = pair
    recorded = dead.record(2)
    dead.send(label_of(1))
    for step in (1, 2):
        survivor.fill(label_of(step, rank=1))
    spare = start("c")
    survivor.enter(2, rank=1)
    spare.enter(2, holder=survivor.peer, orphan=survivor.peer, partner=survivor.peer)
    wait_until(lambda: spare.copied_steps() == [1, 1])
    assert records_at(spare) == recorded
    spare.fill(label_of(1))
    spare.send(label_of(2, generation=2))
    assert spare.call(calls.Survey())[0].shards == [label_of(1, rank=1)]


def test_the_snapshot_of_the_partners_outlasts_a_start_that_needs_all_memory(pair):
    sender, partner = pair
    sender.send(label_of(1))
    slots = [partner.fill(label_of(step, rank=1)) for step in (1, 2)]
    for _ in range(2):
        partner.call(calls.Spill(bytes(partner.stem)))
    for slot in slots:
        slot.free()
    assert partner.call(calls.Ping()) == 0
    assert partner.copied_steps() == [1, 1]
    for shard in (label_of(1), label_of(1, rank=1)):
        assert partner.fetch(partner.peer, shard) == body_of(shard)
    sender.send(label_of(2, generation=2))
    assert partner.copied_steps() == [2]
    assert not list(partner.stem.parent.iterdir())


def test_a_range_comes_from_the_slot_of_a_node_without_a_seat(pair):
    bystander, first = pair
    bystander.fill(shard := label_of(1))
    bystander.enter(2, workers=0)
    first.enter(2, bystanders=(bystander.peer,))
    assert [holding.shards for holding in first.call(calls.Survey())] == [[], [shard]]
    assert first.fetch(bystander.peer, shard, (1, 3)) == bytes(CHUNK_BYTES) + body_of(shard)[CHUNK_BYTES:]


def test_a_partner_keeps_the_common_snapshot_and_the_newest_one(pair):
    sender, partner = pair
    sender.send(label_of(1))
    for step in (2, 3):
        sender.send(label_of(step), keep=label_of(1))
        assert partner.copied_steps() == [1, step]
    sender.send(label_of(4, generation=2), keep=label_of(3))
    assert partner.copied_steps() == [3, 4]
    assert partner.fetch(partner.peer, label_of(3)) == body_of(label_of(3))


def test_a_slot_that_changes_during_its_transfer_leaves_no_copy(pair, monkeypatch):
    sender, partner = pair
    sender.send(label_of(1))
    slot = sender.fill(label_of(2))
    stock = wire.Connection.send_chunk_of_file
    with monkeypatch.context() as patch:
        patch.setattr(wire.Connection, "send_chunk_of_file", lambda *args: (stock(*args), sender.fill(label_of(5))))
        with pytest.raises(Refused, match="overwritten"):
            sender.send(label_of(2), keep=label_of(1), slot=slot)
    assert partner.copied_steps() == [1]
    sender.send(label_of(3), keep=label_of(1))
    assert partner.copied_steps() == [1, 3]


def test_a_slot_that_changes_after_its_last_checksum_leaves_no_copy(pair, monkeypatch):
    sender, partner = pair
    stock = os.sendfile

    def overwrite_and_send(*args):
        sender.fill(label_of(4, size=30))
        return stock(*args)

    monkeypatch.setattr(os, "sendfile", overwrite_and_send)
    with pytest.raises(Refused, match="overwritten"):
        sender.send(label_of(1, size=30))
    assert partner.copied_steps() == []


def test_a_chunk_is_completed_if_the_kernel_stops_sending_from_its_slot(pair, monkeypatch):
    sender, partner = pair
    stock = os.sendfile

    def send_only_the_beginning(target, source, offset, count):
        if count < CHUNK_BYTES:
            raise OSError(errno.EINVAL, "Invalid argument")
        return stock(target, source, offset, 1000)

    monkeypatch.setattr(os, "sendfile", send_only_the_beginning)
    sender.send(label_of(1))
    assert partner.fetch(partner.peer, label_of(1)) == body_of(label_of(1))


def test_a_copy_that_has_changed_in_memory_is_not_delivered(pair):
    sender, partner = pair
    sender.send(shard := label_of(1))
    sender.slots[1].erase()
    partner.node.copies.find(shard).memory[CHUNK_BYTES + 7] ^= 1
    for mover in pair:
        with pytest.raises(Refused, match="checksum"):
            mover.fetch(partner.peer, shard)


def test_a_node_of_an_earlier_round_replaces_no_copy(pair):
    sender, partner = pair
    sender.send(label_of(1))
    partner.enter(2, rank=1)
    for _ in ("its open connection", "a new one"):
        with pytest.raises(Refused, match=r"later round|key of this round"):
            sender.send(label_of(2))
    assert partner.copied_steps() == [1]


def test_the_next_round_waits_for_a_hand_over(pair, monkeypatch):
    monkeypatch.setattr(server, "PLEDGE_S", 300)
    sender, partner = pair
    sender.send(label_of(1))
    sender.fill(last := label_of(2))
    assert sender.call(calls.Promise("round1", [last.name]))
    partner.enter(2)
    with ThreadPoolExecutor(1) as pool:
        survey = pool.submit(partner.call, calls.Survey())
        assert sender.call(calls.HandOver()) == "b"
        assert survey.result()[0].shards == [label_of(1), last]


@pytest.mark.parametrize("gets_seat", [True, False])
def test_a_promise_ends_with_a_seat_or_with_its_time(pair, monkeypatch, gets_seat):
    monkeypatch.setattr(server, "PLEDGE_S", 1000 if gets_seat else 0.01)
    monkeypatch.setattr(server, "HAND_OVER_S", 1000)
    sender, partner = pair
    sender.fill(label_of(2))
    assert sender.call(calls.Promise("round1", [label_of(2).name]))
    if gets_seat:
        sender.enter(2)
    assert partner.call(calls.Survey())[0].shards == []


def test_a_node_that_has_gone_on_alone_has_newer_records_than_those_of_the_dead_one(pair):
    sender, partner = pair
    old = sender.record(2)
    sender.send(label_of(1))
    partner.enter(2, trains=True)
    assert records_at(partner) == old
    new = partner.record(7)
    assert not partner.call(calls.Promise("round2", []))
    assert records_at(partner) == new


def test_the_records_that_check_a_snapshot_outlast_those_of_the_worker(pair):
    sender, _ = pair

    def record(*steps):
        for step in steps:
            found = records.StepRecord(training=str(sender.stem), rounds=["round1", ""], rank=0, size=2, step=step)
            records.write(sender.steps, found)

    record(1, 2, 3)
    sender.send(label_of(1))
    record(*range(4, 21))
    sender.call(calls.Promise("round1", []))
    for mover in pair:
        assert [found["step"] for found in json.loads(records_at(mover)[".steps-0"])] == [2, 3, 17, 18, 19, 20]


def test_copies_give_way_before_the_slots_of_the_node_and_stay_away():
    free = [100 * SIZE]
    copies = Copies(lambda: 8 * SIZE, lambda: free[0])
    with copies.filling(label_of(1)) as copy:
        copy.checksums += chunks_in(copy.label)
    copies.watch_memory(1)
    assert copies.size > SIZE
    with pytest.raises(NoRoom):
        copies.require_room(50 * SIZE)
    free[0] = int(1.2 * pace.reserve(8 * SIZE))
    copies.watch_memory(1)
    assert copies.size == 0
    free[0] = 100 * SIZE
    with pytest.raises(NoRoom):
        copies.require_room(1)


def test_a_partner_without_memory_is_named(pair):
    sender, partner = pair
    partner.node.copies.give_way()
    with pytest.raises(Refused, match=r"^node b: it has no memory to spare$"):
        sender.send(label_of(1))
