"""Slots, files, copies and their pace, in one process. tests/rescue/sim/test_shards.py has the choice of a snapshot."""

import asyncio
import errno
import os
import shutil
import threading
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from rdzv.api import worker
from rdzv.rescue.node.slots import Slots
from rdzv.rescue.storage import keeping
from rdzv.rescue.storage.core import choice, label
from rdzv.rescue.storage.core.choice import Generations
from rdzv.rescue.storage.places import generations, slots
from rdzv.rescue.storage.places.disk import Disk
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.files import room
from rdzv.rescue.worker.stores.slots import copier, finding, image, mapped, pace, step_times, writes
from rdzv.rescue.worker.stores.slots.plan import SLOTLESS_S
from rdzv.state.errors import NoRoom, Refused
from rdzv.state.exchange import Exchange
from rendezvousd.common import memory
from tests.rescue.unit.worker.stores.one_rank import Rank, lose_host
from tests.support.e2e.harness import until


def test_each_step_is_in_memory_and_an_earlier_one_in_the_folder(rank):
    rank.step(2)
    rank.writes.wait()
    rank.step(2)
    assert rank.found() == 4
    lose_host()
    assert rank.found() == 1


def test_shards_that_were_copied_in_different_hooks_form_no_snapshot(rank):
    rank.step(2)
    rank.filler.wait()
    labels = rank.filler.voter.shelf.labels
    [usual] = [shard for shard in labels.values() if shard.name.step == 2]
    rank.filler.copy_alone(2, lambda: {"ranks": {0: {}}}, "hooks1")
    [in_hook] = [shard for shard in labels.values() if shard.name.step == 2]
    assert in_hook.name.round_token == usual.name.round_token
    assert label.Name.parse(str(in_hook.name)) == in_hook.name

    def is_whole(*shards):
        of_ranks = [replace(shard, ranks=(number,), world_size=2) for number, shard in enumerate(shards)]
        return choice.newest_complete(of_ranks) is not None

    assert is_whole(in_hook, in_hook)
    assert not is_whole(usual, in_hook)


def test_the_slots_take_at_most_three_times_the_shard(rank):
    rank.step(10)
    shard = sum(it.nbytes for it in rank.states[1].values())
    assert sum(it.allocated_bytes for it in slots.of_this_worker()) < 3 * (shard + 2 * mapped.SPARE_BYTES)


def test_a_folder_that_hangs_holds_no_step_up(rank, monkeypatch):
    answers, write = threading.Event(), Files.write
    monkeypatch.setattr(Files, "write", lambda *it: (answers.wait(), write(*it)))
    rank.step(8)
    assert rank.found() == 8
    answers.set()
    rank.writes.wait()
    lose_host()
    assert rank.found() == 1


@pytest.mark.parametrize("through", ["data", "itself", "moments"])
def test_weights_that_a_hook_swaps_and_puts_back_during_the_copy_are_not_kept(rank, monkeypatch, caplog, through):
    rank.step(3)
    rank.filler.wait()
    copy_all, weight = copier.torch_private.copy_all, rank.model[0].weight

    def copy_while_swapped(targets, sources):
        swapped = weight.data if through == "data" else weight[3:4, 5:6]  # no sample has this element
        if through == "moments":
            swapped = rank.optimizer.state[weight]["exp_avg"].data
        swapped.neg_()
        copy_all(targets, sources)
        swapped.neg_()

    with monkeypatch.context() as patches:
        patches.setattr(copier.torch_private, "copy_all", copy_while_swapped)
        rank.step()
        assert rank.found() == 3
    rank.step()
    assert rank.found() == 5
    assert "each step waits for its copy" in caplog.text


def test_a_state_that_is_not_finite_is_not_used_and_does_not_replace_the_folder(rank, caplog):
    rank.step(2)
    assert rank.filler.keep_now(2, lambda: {"ranks": {0: {}}})
    assert rank.filler.file_now()
    with torch.no_grad():
        rank.model[0].weight[7, 7] = torch.nan
    rank.step(3)
    assert not rank.filler.file_now()
    assert rank.found() == 2
    assert "the state of step 5 is not finite" in caplog.text


@pytest.mark.parametrize("damage", ["zeros", "cut", "label", "version"])
def test_a_damaged_file_leads_to_the_step_before(rank, monkeypatch, caplog, damage):
    rank.step(2)
    assert rank.filler.file_now()
    lose_host()
    (path,) = rank.files.path.glob("*-step-2-*/*.shard")
    with path.open("r+b") as file:
        if damage == "cut":
            file.truncate(label.HEAD + 5000)
        elif damage == "version":
            monkeypatch.setattr(label, "VERSION", 0)
        else:
            file.seek(label.HEAD + 8192 if damage == "zeros" else 40)
            file.write(bytes(4))
    assert rank.found() == (None if damage == "version" else 1)
    assert {"zeros": "checksum", "cut": "cut short", "label": "label", "version": "reads 0"}[damage] in caplog.text


def test_a_full_folder_is_named_once_and_the_slots_go_on(rank, monkeypatch, caplog):
    monkeypatch.setattr(Files, "free_bytes", lambda _: 100_000)
    monkeypatch.setattr(pace, "rest_s", lambda *_, **__: 0)
    for _ in range(9):
        rank.step()
        rank.writes.wait()
    assert caplog.text.count("If a node dies or leaves, the job repeats") == 1
    assert (rank.found(), rank.files.labels()) == (9, [])


def small_disk(monkeypatch, size):
    monkeypatch.setattr(Files, "free_bytes", lambda it: size - it.written_bytes())


def test_try_the_last_write_a_launcher_that_leaves_heeds_no_estimate(rank, launcher, monkeypatch):
    small_disk(monkeypatch, 0)
    rank.step(2)
    assert rank.filler.keep_now(2, lambda: {"ranks": {0: {}}})
    assert (rank.filler.can_be_filed(), rank.files.labels()) == (True, [])
    asyncio.run(launcher.promise())
    asyncio.run(launcher.leave())
    assert ([shard.name.step for shard in rank.files.labels()], launcher.warnings) == ([2], [])


def test_the_shards_of_other_nodes_do_not_take_the_room_of_their_own_snapshot(rank, monkeypatch):
    rank.step()
    rank.filler.wait()
    slot = slots.of_this_worker()[0]
    small_disk(monkeypatch, 3 * 4 * slot.label().end + room.SPARE_BYTES)
    for at in range(4):
        slot.commit(replace(slot.label(), ranks=(at,), world_size=4))
        rank.files.write(slot, slot.label())
    with pytest.raises(Refused, match="room for checkpoints"):
        rank.files.require_room(replace(slot.label(), name=replace(slot.label().name, number=2)))


def test_the_files_of_a_launcher_give_way_before_the_round_has_written_any(rank, monkeypatch):
    (rank.files.path / "1-1-step-1-0").mkdir(parents=True)
    monkeypatch.setattr(Files, "write", lambda *_: None)
    rank.step(2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    room.give_way()
    assert not rank.files.path.exists()


def test_without_memory_no_slot_is_filled(rank, monkeypatch):
    monkeypatch.setattr(memory, "free_bytes", lambda: 250_000)
    with pytest.raises(Refused, match="one copy of a node"):
        rank.step(2)
    assert not any(it.allocated_bytes for it in slots.of_this_worker())


def test_with_two_slots_a_write_only_delays_the_copies(rank, monkeypatch, caplog):
    monkeypatch.setattr(pace, "slots_that_fit", lambda *_, **__: 2)
    rank.step(2)
    rank.writes.wait()
    rank.step(3)
    assert rank.found() == 5
    assert not slots.of_this_worker()[2].allocated_bytes
    assert caplog.text.count("memory for only 2 copies") == 1


def test_a_slot_that_cannot_be_allocated_is_an_obstacle_and_no_crash(rank, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    with pytest.raises(Refused, match="Cannot allocate memory"):
        rank.step(2)


def test_a_launcher_that_is_left_out_delivers_what_it_has_promised(rank, launcher, monkeypatch):
    rank.step(4)
    rank.filler.wait()
    asyncio.run(launcher.promise())
    monkeypatch.setattr(slots, "of_this_worker", list)  # the next round runs on a spare
    delivery = threading.Timer(0.1, asyncio.run, [launcher.leave()])
    delivery.start()
    assert rank.found() == 4
    delivery.join()
    assert (launcher.warnings, rank.files.promised()) == ([], [])


def test_a_promise_of_a_dead_launcher_costs_a_limited_time(rank, launcher, monkeypatch, caplog):
    rank.step(2)
    rank.writes.wait()
    rank.step(2)
    rank.filler.wait()
    asyncio.run(launcher.promise())
    lose_host()
    monkeypatch.setattr(finding, "STALL_S", 0.05)
    assert rank.found() == 1
    assert "has not written it" in caplog.text


@pytest.mark.parametrize("source", ["memory", "folder"])
def test_a_replica_with_a_small_state_of_another_length_does_not_spoil_a_shard(rank, source):
    rank.step(2)
    assert rank.filler.keep_now(2, lambda: {"ranks": {0: {}}})
    assert rank.filler.file_now()
    shard = rank.files.labels()[-1]
    rank.files.promise("replica", [replace(shard, end=shard.end - 64, checksum=None)])
    if source == "folder":
        lose_host()
    assert rank.found() == 2


def test_a_round_waits_while_a_launcher_still_writes_its_older_shard(rank, launcher, monkeypatch):
    rank.step(4)
    rank.filler.wait()
    rank.writes.wait()
    asyncio.run(launcher.promise())
    slot, shard = next((it, own) for it in slots.of_this_worker() if (own := it.label()) and own.name.step == 4)
    (older := rank.files.path / "1-3-step-3-0" / "0.0.tmp").parent.mkdir()
    clock = SimpleNamespace(now=0)

    def sleep(_):
        clock.now += 1
        older.write_bytes(bytes(clock.now))
        if clock.now > 2 * finding.STALL_S:
            rank.files.write(slot, shard)

    monkeypatch.setattr(slots, "of_this_worker", list)
    monkeypatch.setattr(finding, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    assert rank.found() == 4


def test_a_drop_erases_all_three_slots(rank, launcher, monkeypatch):
    answers = threading.Event()
    monkeypatch.setattr(Files, "write", lambda *_: answers.wait())
    rank.step(4)
    rank.filler.wait()
    answers.set()
    assert all(it.label() for it in slots.of_this_worker()[:3])
    asyncio.run(launcher.drop(rank.files.training))
    assert rank.found() is None


@contextmanager
def sitting_out():
    """The job goes on with a spare, and this node keeps its slots. Yield the launcher of the spare."""
    spare = Slots(pytest.fail)
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(
            slots, "of_this_worker", partial(list, [slots.Slot(fd) for fd in spare.connect(0, {}, after=0)])
        )
        yield spare
    spare.close()


def next_round(training, steps):
    """Return a rank that has begun at step 0, and has written its last step."""
    it = Rank(training, finding.Search(training, Exchange()).start(resumes=False))
    it.step(steps)
    assert it.filler.keep_now(steps, lambda: {"ranks": {0: {}}})
    assert it.filler.file_now()
    return it


@pytest.mark.parametrize("way", ["memory", "folder"])
@pytest.mark.parametrize("end", ["drop", "void"])
def test_a_node_that_sat_out_brings_no_dropped_snapshot_back(rank, launcher, end, way):
    rank.step(6)
    rank.filler.file_now()
    training, held = rank.files.training, [(it, own) for it in slots.of_this_worker() if (own := it.label())]
    with sitting_out() as spare:
        if end == "drop":
            asyncio.run(spare.drop(training))
        else:
            finding.Search(training, Exchange()).void()
    if way == "folder":  # its write was slow
        rank.files.write(*held[0])
        lose_host()
    assert rank.found() is None
    with sitting_out():
        later = next_round(training, 2)
    assert later.found() == 2


def test_a_snapshot_that_no_round_has_seen_is_older_than_those_of_later_rounds(rank):
    rank.step(6)
    rank.filler.file_now()
    shutil.rmtree(rank.files.path)  # it has given way to a checkpoint
    with sitting_out():
        later = next_round(rank.files.training, 2)
    assert later.found() == 2


def test_snapshots_without_a_record_of_their_generation_are_used_and_can_be_dropped(rank, launcher, tmp_path):
    rank.step(2)
    rank.filler.file_now()
    next(tmp_path.glob("it.generation-*")).unlink()
    assert rank.found() == 2
    asyncio.run(launcher.drop(rank.files.training))
    assert generations.read(rank.files.training) == Generations(last=1, dropped=1)
    Folder(tmp_path / "it").remove()
    assert not tmp_path.exists()


def test_a_slot_that_changes_during_its_write_gives_no_file(rank):
    rank.step()
    rank.filler.wait()
    slot = slots.of_this_worker()[0]
    with pytest.raises(Refused, match="overwritten"):
        rank.files.write(slot, slot.label(), slot.erase)
    assert not list(rank.files.path.glob("*/*"))


@pytest.mark.parametrize(("snapshots", "kept"), [(5.5, [3, 4]), (4.5, [3, 4]), (3.5, [1])])
def test_the_step_before_takes_no_room_from_the_next_write(rank, monkeypatch, snapshots, kept):
    rank.step()
    rank.filler.file_now()
    small_disk(monkeypatch, snapshots * rank.files.written_bytes() + room.SPARE_BYTES)
    for _ in range(3):
        rank.step()
        rank.filler.file_now()
    assert [shard.name.step for shard in rank.files.labels()] == kept


def test_the_step_before_gives_way_to_a_write_that_exceeds_a_quota(rank, monkeypatch):
    def fsync(_):
        if len(list(rank.files.path.glob("*/*.shard"))) >= 2 and any(rank.files.path.glob("*/*.tmp")):
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(os, "fsync", fsync)
    for _ in range(5):
        rank.step()
        rank.filler.file_now()
    assert [shard.name.step for shard in rank.files.labels()] == [5]


def test_a_frozen_host_removes_no_snapshot_of_a_later_round(rank):
    rank.step(2)
    rank.filler.file_now()
    shard = rank.files.labels()[-1]
    keeping.after_write(Disk(), rank.files.training, replace(shard.name, generation=0, number=99), is_complete=True)
    assert shard in rank.files.labels()


def test_a_snapshot_of_an_earlier_round_is_removed_once_its_step_is_reached(rank):
    for name in ("1-5-step-5-ab12cd34", "1-9-step-9-ab12cd34"):
        (rank.files.path / name).mkdir(parents=True)
    keeping.after_write(
        Disk(), rank.files.training, label.Name(generation=2, number=1, step=6, token="ef"), is_complete=True
    )
    assert os.listdir(rank.files.path) == ["1-9-step-9-ab12cd34"]


def test_another_shape_is_refused(rank):
    rank.step()
    rank.filler.wait()
    own = finding.Search(rank.files.training, Exchange()).newest.own
    with pytest.raises(Refused, match="another shape"):
        image.fill({("0.weight", ""): torch.empty(300, 41)}, [own])


def test_a_copy_that_slows_its_step_without_a_wait_is_made_less_often(rank, monkeypatch, caplog):
    clock, copy = SimpleNamespace(now=0.0), copier.Copier.copy

    def slow_copy(*it):
        clock.now += 0.07
        return copy(*it)

    monkeypatch.setattr(pace, "FREE_S", 0.01)
    monkeypatch.setattr(step_times, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(copier.Copier, "copy", slow_copy)
    for _ in range(50):
        rank.step()
        rank.filler.wait()
        clock.now += 1
    assert 46 < rank.found() <= 50
    assert clock.now < 50 + 30 * 0.07
    assert caplog.text.count("one step in 4 is copied") == caplog.text.count("is copied") == 1


@pytest.mark.parametrize(("option", "is_once"), [("null", True), ("3600", True), ("1e-9", False)])
def test_writes_keep_their_interval_and_one_line_names_it(rank, monkeypatch, caplog, option, is_once):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    monkeypatch.setenv(worker.RESCUE_JOB, f'{{"write_interval_s": {option}}}')
    rank = Rank(rank.files.training)
    for _ in range(8):
        rank.step()
        rank.writes.wait()
    assert (rank.files.labels()[0].name.step == 1) == is_once
    assert caplog.text.count("is written every" + " 60 min" * (option == "3600")) == 1


@pytest.mark.parametrize("copy_interval", [1, 20])
def test_a_write_begins_in_each_interval_with_a_new_copy(rank, monkeypatch, copy_interval):
    for module in (step_times, writes):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: rank.steps))
    monkeypatch.setenv(worker.RESCUE_JOB, '{"write_interval_s": 6}')
    rank = Rank(rank.files.training)
    voter, written = rank.filler.voter, set()
    voter.plan = replace(voter.plan, pace=pace.Pace(interval=copy_interval), next_copy=1 + copy_interval)
    for _ in range(23):
        rank.step()
        rank.writes.wait()
        written |= {it.name.step for it in rank.files.labels()}
    assert written == ({1, 7, 13, 19} if copy_interval == 1 else {1, 9, 15, 21})


def test_a_shard_that_is_lost_before_the_first_write_is_named(rank, caplog):
    assert (rank.found(), caplog.text) == (None, "")
    rank.step()
    rank.filler.wait()
    slot = slots.of_this_worker()[0]
    slot.commit(replace(slot.label(), world_size=2))
    assert rank.found() is None
    assert "no snapshot has all its shards" in caplog.text


def run_short():
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(memory, "free_bytes", lambda: 0)
        until(lambda: not allocated_slots(), "the slots are free")


def test_each_lack_of_memory_frees_the_slots_and_costs_one(rank, caplog):
    rank.filler.voter.has_fallback = True
    rank.step(3)
    run_short()
    rank.step(4)
    assert "memory for only 2 copies" in caplog.text
    assert rank.filler.keep_now(7, dict)
    run_short()
    rank.step(3)
    assert "memory for only one copy" in caplog.text
    run_short()
    with pytest.raises(NoRoom, match="has run short of memory"):
        rank.step()
    assert "so that snapshot is not used" not in caplog.text


@pytest.mark.parametrize(
    ("cgroup", "written", "free"),
    [
        (
            "0::/job/task",
            {"job/memory.max": 900, "job/memory.current": 700, "job/memory.stat": "inactive_file 50"},
            250,
        ),
        ("0::/of/the/host", {"memory.max": 500, "memory.current": 100}, 400),
        ("0::/", {"memory.max": "max", "memory.current": 100}, 2048),
        ("4:memory:/job", {"memory/job/memory.limit_in_bytes": 900, "memory/job/memory.usage_in_bytes": 300}, 600),
    ],
)
def test_the_free_memory_is_the_least_of_the_host_and_its_cgroups(tmp_path, cgroup, written, free):
    texts = {f"sys/fs/cgroup/{name}": it for name, it in written.items()}
    for name, text in (texts | {"proc/self/cgroup": cgroup, "proc/meminfo": "MemAvailable:   2 kB"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory.free_bytes(tmp_path) == free


def allocated_slots():
    return sum(bool(slot.allocated_bytes) for slot in slots.of_this_worker())


def train(rank, steps):
    for _ in range(steps):
        rank.step()
        rank.writes.wait()


@pytest.fixture
def one_slot(monkeypatch):
    monkeypatch.setattr(pace, "slots_that_fit", lambda *_, **__: 1)


def test_a_kill_during_the_copy_into_the_only_slot_leaves_the_written_step(one_slot, rank):
    train(rank, 15)
    assert (rank.found(), allocated_slots()) == (13, 1)
    assert rank.filler.keep_now(15, lambda: {"ranks": {0: {}}})
    assert rank.found() == 15
    lose_host()
    assert rank.found() == 1


def test_the_only_slot_keeps_its_step_while_writes_fail(one_slot, rank, monkeypatch):
    monkeypatch.setattr(Files, "free_bytes", lambda _: 0)
    train(rank, 15)
    assert rank.found() == 1


def test_a_resumed_step_is_written_before_its_only_slot_is_overwritten(one_slot, rank):
    train(rank, 9)
    assert rank.found() == 8
    shutil.rmtree(rank.files.path)
    second = Rank(rank.files.training, finding.Search(rank.files.training, Exchange()).start(resumes=True))
    train(second, 2)
    assert [label.name.step for label in rank.files.labels()] == [8]
    train(second, 8)
    assert second.filler.voter.plan.whole.boundary > 3
    assert allocated_slots() == 1


@pytest.mark.parametrize(("peak_bytes", "count"), [(0, pace.SLOTS), (2 * 10**9, 2)])
def test_slots_return_after_a_pause_if_the_highest_peak_leaves_room(rank, monkeypatch, peak_bytes, count):
    shelf = rank.filler.voter.shelf
    monkeypatch.setattr(memory, "free_bytes", lambda: 10**9)
    monkeypatch.setattr(memory, "free_or_shared_bytes", lambda: 10**9)
    train(rank, 3)
    shelf.copier.slots.give_way(shelf.slots)
    train(rank, 5)
    assert rank.filler.voter.plan.slot_count == 2
    shelf.memory._lowest = 10**9 - peak_bytes
    shelf._measures_at -= pace.REGROW_S
    train(rank, 5)
    assert rank.filler.voter.plan.slot_count == count


def test_a_last_slot_that_has_given_way_keeps_the_stored_step_and_returns(rank, monkeypatch, caplog):
    monkeypatch.setattr(pace, "slots_wanted", lambda *_, **__: 1)
    voter = rank.filler.voter
    train(rank, 9)
    run_short()
    train(rank, 9)
    assert not allocated_slots()
    assert [label.name.step for label in rank.files.labels()] == [1]
    assert not rank.filler.keep_now(rank.steps, dict)
    assert caplog.text.count("no step is copied now") == 1
    voter.shelf._measures_at -= pace.REGROW_S
    train(rank, 3)
    assert rank.found() > 18


def test_a_job_does_not_wait_for_its_last_slot_for_ever(rank, monkeypatch):
    monkeypatch.setattr(pace, "slots_wanted", lambda *_, **__: 1)
    train(rank, 3)
    run_short()
    train(rank, 3)
    rank.filler.voter.times._first_at -= SLOTLESS_S
    with pytest.raises(NoRoom, match="has run short of memory"):
        train(rank, 2)


def test_a_write_whose_thread_cannot_start_fails_in_the_vote(rank, monkeypatch, caplog):
    def start(thread, stock=threading.Thread.start):
        if thread.name == "rdzv-shard-write":
            raise RuntimeError("can't start new thread")
        stock(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    rank.step(4)
    assert caplog.text.count("can't start new thread") == 1
    assert rank.found() == 4
