"""Snapshots while memory or a quota runs out (Scarce memory, The script saves first)."""

import errno
import os
import queue
import subprocess
from unittest.mock import Mock

import pytest

from rdzv.compat import native
from rdzv.rescue.storage.places import quota
from rdzv.rescue.worker.files import room
from rdzv.rescue.worker.stores.slots import cover, finding, pace
from rdzv.state.exchange import Exchange
from rendezvousd.common import folder_tree, memory
from tests.rescue.unit.worker.stores.one_rank import Rank, lose_host

GB = 10**9


def stored_steps(rank):
    return [shard.name.step for shard in rank.files.labels()]


@pytest.mark.parametrize(("leak", "lowest", "highest"), [(GB // 40, 37, 39), (0, 1, 1)])
def test_scarce_memory_a_slow_leak_ends_with_a_recent_write(launcher, tmp_path, monkeypatch, leak, lowest, highest):
    free = GB
    looks = queue.SimpleQueue()
    monkeypatch.setattr(memory, "free_bytes", lambda: free)
    monkeypatch.setattr(memory, "free_or_shared_bytes", lambda: free)
    monkeypatch.setattr(pace, "look_again_s", lambda spare, _: looks.put(spare) or 0.001)
    rank = Rank(str(tmp_path / "it"))
    written = set()
    for _ in range(39):
        free -= leak
        while looks.get(timeout=60) > free:
            pass
        rank.step()
        rank.filler.wait()
        rank.writes.wait()
        written.update(stored_steps(rank))
    lose_host()
    assert lowest <= rank.found() <= highest
    assert len(written) <= 5


@pytest.fixture
def two_stored(rank):
    for _ in range(2):
        rank.step()
        rank.filler.file_now()
    assert stored_steps(rank) == [1, 2]
    return rank


@pytest.mark.parametrize(("snapshots", "left"), [(4.5, [1, 2]), (3.5, [2]), (2.5, [])])
def test_the_script_saves_first_within_a_quota_that_is_shown(two_stored, monkeypatch, caplog, snapshots, left):
    files = two_stored.files
    limit = int(snapshots * files.written_bytes() / 2) + room.SPARE_BYTES
    monkeypatch.setattr(native, "user_quota", lambda _: (files.written_bytes(), 0, limit))
    room.give_way()
    assert stored_steps(two_stored) == left
    assert left or f"(on host {os.uname().nodename})" in caplog.text


@pytest.mark.parametrize(("is_in_memory", "checkpoint", "left"), [(True, 0, []), (False, 1, [2]), (False, 2, [])])
def test_after_edquot_the_last_snapshot_goes_only_if_its_step_is_elsewhere(two_stored, is_in_memory, checkpoint, left):
    two_stored.files.note_over_quota()
    assert (stored_steps(two_stored), two_stored.writes.is_in_memory) == ([2], True)
    two_stored.writes.is_in_memory = is_in_memory
    room.note_checkpoint(checkpoint, is_complete=True)
    room.give_way()
    assert stored_steps(two_stored) == left


@pytest.mark.parametrize(
    ("kind", "program", "reply", "free_kib"),
    [
        ("lustre", "lfs", "/scratch/7\n   900   0  1000   -  12 0 0 -", 100),
        (
            "nfs4",
            "quota",
            "Disk quotas for user u (uid 7):\n Filesystem blocks\nnas:/home 900* 800 1000 6days 1 0 0",
            100,
        ),
        ("nfs4", "quota", "nas:/home 900* 800 1000 none 1 0 0", 0),
        ("nfs4", "quota", "nas:/home 700 800 1000        1 0 0      ", 100),
        ("lustre", "lfs", "/scratch 900* 800 1000 6d23h59m 12 0 0 -", 100),
        ("lustre", "lfs", "/scratch 900* 800 1000 expired 12* 5 20 2d", 0),
        ("lustre", "lfs", "/scratch [900] 0 1000 - 990 0 1000 -", None),
        ("lustre", "lfs", "/scratch/run 2 900 0 1000 - 12 0 0 -", None),
        ("lustre", "lfs", "/scratch 1.2T 0k 4T - 990 0 1000 -", None),
        ("lustre", "lfs", "/scratch 900 0 0 - 12 5 6 -", None),
    ],
)
def test_the_quota_of_a_file_server_counts(tmp_path, monkeypatch, kind, program, reply, free_kib):
    (tmp_path / program).write_text(f"#!/bin/sh\necho '{reply}'; exit 1")
    (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(folder_tree, "file_system", lambda _: kind)
    free = quota.free_bytes(tmp_path)
    assert free > 1 << 20 if free_kib is None else free == 1024 * free_kib


@pytest.mark.parametrize(("large_bytes", "lines"), [(GB, 0), (300_000, 1)])
def test_large_snapshots_get_one_line_with_their_place(rank, monkeypatch, caplog, large_bytes, lines):
    monkeypatch.setattr(cover, "LARGE_BYTES", large_bytes)
    rank.step(4)
    assert caplog.text.count(f"snapshots will take up to 0.7 MB in {rank.files.path}") == lines


@pytest.mark.parametrize("number", [errno.EDQUOT, errno.EIO, 0])
def test_a_probe_finds_the_quota_that_an_error_of_torch_save_does_not_name(tmp_path, monkeypatch, number):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(number, "") if number else None))
    text = "RuntimeError: [enforce fail at inline_container.cc:672] . unexpected pos 704 vs 662"
    assert quota.may_explain(text)
    assert quota.explains(text, tmp_path) == (number == errno.EDQUOT)


def test_after_edquot_each_later_save_gets_room(two_stored):
    two_stored.files.note_over_quota()
    room.give_way()
    two_stored.step()
    two_stored.filler.file_now()
    assert stored_steps(two_stored) == [3]
    room.give_way()
    assert stored_steps(two_stored) == []


@pytest.mark.parametrize(("is_host_lost", "left"), [(False, []), (True, [2])])
def test_after_edquot_a_save_in_the_first_step_gets_room_if_memory_has_the_step(two_stored, is_host_lost, left):
    two_stored.files.note_over_quota()
    room._forget()
    if is_host_lost:
        lose_host()
    training = two_stored.files.training
    resumed = Rank(training, finding.Search(training, Exchange()).start(resumes=True))
    room.give_way()
    assert stored_steps(resumed) == left


@pytest.fixture
def server(monkeypatch):
    ask = Mock(return_value=quota.Quota(limit_bytes=100 * GB, used_bytes=0))
    monkeypatch.setattr(quota, "FRESH_S", 3600)
    monkeypatch.setattr(quota, "_command_for", lambda folder: (str(folder),))
    monkeypatch.setattr(quota, "_ask", ask)
    return ask


def test_no_save_asks_the_server_of_a_roomy_quota(two_stored, server):
    room.give_way()
    server.reset_mock()
    room.give_way()
    assert not server.called


def test_a_quota_server_that_hangs_delays_only_one_write(tmp_path, server):
    room._forget()
    quota.free_bytes(tmp_path)
    server.side_effect = subprocess.TimeoutExpired("lfs", quota.REPLY_S)
    for _ in range(3):
        quota.free_bytes(tmp_path)
    assert server.call_count == 2
