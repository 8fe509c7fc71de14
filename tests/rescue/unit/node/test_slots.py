"""What a launcher does with its slots when it leaves, and when its workers need their memory."""

import asyncio
import mmap
import os
import threading
from dataclasses import replace
from unittest.mock import Mock

import pytest

from rdzv.rescue.node import delivery
from rdzv.rescue.node.slots import Slots
from rdzv.rescue.storage.core import copying
from rdzv.rescue.storage.core.label import Label, Name, Seal
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.slots import Slot
from rendezvousd.common import memory

SIZE = 1 << 20


@pytest.fixture(autouse=True)
def _small_host(monkeypatch):
    monkeypatch.setattr(memory, "limit_bytes", lambda: 100 * SIZE)


def shard(step, ranks, training=""):
    name = Name(generation=1, number=step, step=step, token="t")
    return Label(name=name, training=training, ranks=ranks, world_size=3, is_portable=True, end=SIZE)


class Node:
    """A launcher of two workers, which have copied steps 4 and 5."""

    def __init__(self, folder, ranks=((0,), (1,))):
        (folder / "it.json").write_text('{"version": 2}')
        self.lines, self.files, self.slots = [], Files(str(folder / "it")), []
        self.launcher = Slots(self.lines.append, self.lines.append)
        for local_rank, own in enumerate(ranks):
            for step, fd in zip((4, 5), self.launcher.connect(local_rank, {}, after=0), strict=False):
                os.posix_fallocate(fd, 0, SIZE)
                self.slots.append(Slot(fd))
                Slot(fd).commit(shard(step, own, self.files.training))
        self.launcher.note_agreed(5)
        asyncio.run(self.launcher.promise())

    def state(self):
        return [it.name.step for it in self.files.labels()], sum(it.allocated_bytes for it in self.slots) // SIZE


@pytest.mark.parametrize(
    ("agreed", "promised", "written"),
    [
        (5, {}, [5]),
        (4, {1: [4, 5], 2: [5]}, [5]),
        (4, {1: [4]}, [4]),
        (4, {1: [4, 5]}, [4, 5]),
        (None, {1: [4], 2: [4, 5]}, [4]),
    ],
)
def test_a_node_writes_the_newest_snapshot_that_all_ranks_have(agreed, promised, written):
    others = [shard(step, (rank,)) for rank, steps in promised.items() for step in steps]
    assert [it.step for it in copying.to_write([shard(4, (0,)), shard(5, (0,))], agreed, others)] == written


@pytest.mark.parametrize(("common", "written"), [(7, [5]), (8, [4])])
def test_provisional_shards_that_do_not_fit_together_do_not_replace_the_agreed_step(common, written):
    own = [shard(4, (0,)), replace(shard(5, (0,)), seal=Seal(1, 1, 7))]
    others = [replace(shard(5, (rank,)), seal=Seal(1, 1, common)) for rank in (1, 2)]
    assert [name.step for name in copying.to_write(own, 4, others)] == written


def test_its_shards_are_written_in_parallel(tmp_path, monkeypatch):
    node, both, write = Node(tmp_path), threading.Barrier(2, timeout=60), Files.write
    monkeypatch.setattr(Files, "write", lambda *it: (both.wait(), write(*it)))
    asyncio.run(node.launcher.leave())
    assert node.state() == ([5, 5], 4)
    assert [it.partition(" in ")[0] for it in node.lines] == ["this node has written its part of step 5: 2.1 MB"]


@pytest.mark.parametrize(("is_local", "lines"), [(False, 1), (True, 0)])
def test_a_node_that_sits_out_names_only_a_write_that_other_nodes_can_read(tmp_path, is_local, lines):
    async def sit_out():
        node.launcher.deliver()
        await node.launcher.leave()

    node = Node(tmp_path)
    node.launcher.note_agreed(5, is_local=is_local)
    asyncio.run(sit_out())
    assert (node.state(), len(node.lines)) == (([5, 5], 4), lines)


def test_a_replica_is_written_once_also_if_the_node_that_claimed_it_has_died(tmp_path, monkeypatch):
    node = Node(tmp_path, ranks=[(0, 1, 2)] * 2)
    monkeypatch.setattr(delivery, "REPLICA_S", 0)
    assert node.files.claim(node.slots[1].label())
    asyncio.run(node.launcher.leave())
    assert node.state() == ([5], 4)
    assert "1.0 MB" in node.lines[0]


@pytest.mark.parametrize(("free", "state"), [(SIZE, ([5, 5], 0)), (9 * SIZE, ([], 4))])
def test_slots_are_written_and_freed_if_the_last_start_was_short_of_memory(tmp_path, monkeypatch, free, state):
    node = Node(tmp_path)
    monkeypatch.setattr(memory, "free_bytes", lambda: free)
    for _ in range(2):
        asyncio.run(node.launcher.make_room())
    assert node.state() == state


@pytest.mark.parametrize(
    ("is_for_memory", "has_begun", "frees"), [(True, True, True), (False, False, False), (False, True, False)]
)
def test_after_a_kill_for_memory_they_are_written_freed_and_named(tmp_path, is_for_memory, has_begun, frees):
    node = Node(tmp_path)
    node.launcher.note_kill(is_for_memory=is_for_memory, has_begun=has_begun)
    asyncio.run(node.launcher.make_room())
    assert node.state() == (([5, 5], 0) if frees else ([], 4))
    assert ("the slots of --rescue held 4.2 MB" in str(node.lines)) == frees
    assert node.launcher.lacks_memory == is_for_memory


@pytest.mark.parametrize(
    ("free", "starts", "frees"),
    [(3, "killed", True), (99, "killed", False), (99, "killed killed", True), (99, "killed trains killed", False)],
)
def test_an_uncounted_kill_at_the_start_frees_them_if_memory_was_short_or_it_repeats(
    tmp_path, monkeypatch, free, starts, frees
):
    node = Node(tmp_path)
    monkeypatch.setattr(memory, "free_bytes", lambda: free * SIZE)
    for start in starts.split():
        asyncio.run(node.launcher.make_room())
        if start == "trains":
            node.launcher.note_agreed(5)
        else:
            for _ in range(2):  # workers
                node.launcher.note_kill(is_for_memory=False, has_begun=False)
    asyncio.run(node.launcher.make_room())
    assert node.state() == (([5, 5], 0) if frees else ([], 4))


def test_small_slots_are_not_blamed_for_a_kill(tmp_path, monkeypatch):
    node = Node(tmp_path)
    monkeypatch.setattr(memory, "limit_bytes", lambda: 1000 * SIZE)
    node.launcher.note_kill(is_for_memory=True, has_begun=True)
    assert (node.lines, node.launcher.lacks_memory, node.launcher.are_blamed) == ([], False, False)


def test_only_the_node_that_makes_a_step_whole_prints_rescued_and_only_once(tmp_path):
    async def write_early_and_leave(node):
        node.launcher.write_early(node.launcher.surest())
        await node.launcher.leave()
        return [line.partition(":")[0] for line in node.lines]

    lines = [asyncio.run(write_early_and_leave(node)) for node in (Node(tmp_path), Node(tmp_path, ranks=[(2,)]))]
    assert lines == [["this node has written its part of step 5"], ["this node has rescued step 5"]]


@pytest.mark.parametrize(("is_portable", "size"), [(True, 0), (False, 3)])
def test_a_later_job_reads_which_size_the_newest_snapshot_needs(tmp_path, is_portable, size):
    node = Node(tmp_path)
    for slot in node.slots:
        slot.commit(replace(slot.label(), is_portable=is_portable))
    asyncio.run(node.launcher.leave())
    assert node.files.only_world_size() == size


def test_a_slot_is_freed_also_if_the_kernel_refuses_madv_remove(tmp_path, monkeypatch):
    slot = Node(tmp_path).slots[0]
    monkeypatch.setattr(mmap, "MADV_REMOVE", -1)
    with mmap.mmap(slot.fd, 0) as mapped:
        slot.free()
        assert (slot.allocated_bytes, slot.label(), mapped[-1]) == (0, None, 0)


def test_a_python_without_memfd_create_has_slots(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    assert Node(tmp_path).state() == ([], 4)


def test_a_write_that_has_failed_before_the_notice_is_repeated_at_the_exit(tmp_path, monkeypatch):
    async def fail_and_leave():
        with monkeypatch.context() as patch:
            patch.setattr(Files, "_write", Mock(side_effect=OSError("No space left on device")))
            node.launcher.store()
            await node.launcher.wait()
        assert node.state() == ([], 4)
        await node.launcher.leave()

    node = Node(tmp_path)
    asyncio.run(fail_and_leave())
    assert node.state() == ([5, 5], 4)
