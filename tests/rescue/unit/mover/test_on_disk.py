"""Partners that are short of memory."""

import shutil
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.core.retention import Medium
from rdzv.rescue.storage.mover.sender import Sender
from rdzv.rescue.storage.places import media
from rdzv.rescue.storage.places.files import Files
from rdzv.state.errors import Refused
from tests.rescue.unit.mover.movers import SIZE, body_of, label_of, wait_until


@pytest.fixture
def pair(start):
    sender = start("a", bandwidth=None)
    partner = start("b")
    partner.enter(1, rank=1, has_disk=True)
    partner.node.copies.give_way()
    sender.enter(1, partner=partner.peer, trains=True, has_disk=True)
    return sender, partner


def write(mover, step):
    files = Files(str(mover.stem))
    slot = mover.fill(label_of(step))
    files.write(slot, label_of(step))
    slot.free()
    return files.of(label_of(step))


def relay(mover, step):
    kinds = {"is_local": True, "with_tensors": True, "from_file": True, "is_urgent": True}
    mover.call(calls.Send(stem=bytes(mover.stem), shard=label_of(step), keep=label_of(step - 1).name, **kinds))


def leave_free(monkeypatch, size):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=size))


def test_both_nodes_serve_the_last_two_steps_without_memory(pair, start):
    sender, partner = pair
    for step in 1, 2, 3:
        file = write(sender, step)
        relay(sender, step)
        file.unlink()
    spare = start("c")
    spare.enter(1, workers=0)
    for mover in pair:
        assert (mover.copied_steps(), mover.node.copies.size) == ([2, 3], 0)
        assert spare.fetch(mover.peer, label_of(2)) == body_of(label_of(2))
    assert list(partner.stem.parent.iterdir()) == []


def test_a_newcomer_keeps_its_memory_for_workers_that_have_yet_to_start(pair, start):
    sender, partner = pair
    write(sender, 1)
    relay(sender, 1)
    spare = start("c")
    spare.stem.parent.rmdir()
    partner.enter(2, rank=1)
    spare.enter(2, holder=partner.peer, has_disk=True)
    wait_until(lambda: spare.copied_steps() == [1])
    assert (spare.node.copies.size, spare.stem.parent.exists()) == (0, False)


@pytest.mark.parametrize("more_bytes", [-7, 7])
def test_a_replica_with_another_small_state_keeps_the_file_that_the_first_has_written(pair, more_bytes):
    sender, partner = pair
    written = replace(label_of(1), ranks=(0, 1))
    Files(str(sender.stem)).write(sender.fill(written), written)
    of_replica = replace(written, end=written.end + more_bytes)
    send = partial(calls.Send, stem=bytes(sender.stem), keep=None, is_local=True, from_file=True, is_urgent=True)
    sender.call(send(shard=of_replica, with_tensors=False))
    sender.call(send(shard=written, with_tensors=True))
    assert partner.fetch(partner.peer, written) == body_of(written)


def test_a_damaged_file_is_not_sent(pair):
    file = write(pair[0], 1)
    file.write_bytes(file.read_bytes()[:-4] + b"flip")
    with pytest.raises(Refused, match="checksum"):
        relay(pair[0], 1)


def test_copies_give_way_to_checkpoints(pair, monkeypatch):
    sender, partner = pair
    write(sender, 1)
    write(sender, 2)
    relay(sender, 1)
    leave_free(monkeypatch, 3 * SIZE)
    with pytest.raises(Refused, match="room for checkpoints"):
        relay(sender, 2)
    partner.node.copies.watch_disk()
    assert partner.copied_steps() == [1]
    leave_free(monkeypatch, SIZE)
    partner.node.copies.watch_disk()
    assert partner.copied_steps() == []


def test_a_scratch_file_system_takes_no_copy(pair, monkeypatch):
    write(pair[0], 1)
    monkeypatch.setattr(media, "medium_of", lambda _: Medium.SCRATCH)
    with pytest.raises(Refused, match=calls.NO_ROOM):
        relay(pair[0], 1)


def test_an_own_disk_needs_room_only_for_the_part_of_its_node(tmp_path, monkeypatch):
    files = Files(str(tmp_path / "abc"), is_local=True, workers=8)
    shard = replace(label_of(1), world_size=64)
    leave_free(monkeypatch, 30 * SIZE)
    files.require_room(shard)
    monkeypatch.setattr(media, "medium_of", lambda _: Medium.SCRATCH)
    with pytest.raises(Refused, match="room for checkpoints"):
        files.require_room(shard)


def test_an_urgent_transfer_makes_no_pause(pair, monkeypatch):
    monkeypatch.delattr(Sender, "_pause")
    write(pair[0], 1)
    relay(pair[0], 1)
    assert pair[1].copied_steps() == [1]
