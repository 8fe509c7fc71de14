"""Snapshots in a mount without rename. tests/rescue/e2e/test_bucket.py has a real store."""

import errno
import json
import os
import threading
from dataclasses import replace

import pytest

from rdzv.rescue.node.job_bucket import is_mounted_bucket
from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.core.owner import Owner, Seeker
from rdzv.rescue.storage.core.retention import JobEnd
from rdzv.rescue.storage.places import storage, store_errors, stored
from rdzv.rescue.storage.places.bucket import Bucket
from rdzv.state.errors import Refused
from tests.rescue.unit.mover.movers import body_of, label_of


@pytest.fixture
def top(tmp_path):
    return tmp_path / "bucket"


@pytest.fixture
def mover(start, top, monkeypatch):
    found = start("a", bucket=str(top), lineage="task", chain="command")
    found.enter(1)
    found.stem.with_suffix(".json").write_text("{}")
    for name in ("rename", "replace", "link"):
        monkeypatch.setattr(os, name, None)
    return found


def stored_steps(mover):
    return sorted(shard.name.step for shard in mover.call(calls.ListStored("abc")).shards)


@pytest.mark.parametrize("continued", ["task", "command", "abc"])
def test_a_later_job_finds_the_training_its_shard_and_its_record(mover, start, top, continued, monkeypatch):
    monkeypatch.setattr(stored, "PART_BYTES", 2 * calls.CHUNK_BYTES)
    mover.write(shard := label_of(1, size=3 * calls.CHUNK_BYTES + 50))
    later = start("b", bucket=str(top), continued=continued)
    assert [(found.stem, found.job) for found in later.call(calls.Recall())] == [(bytes(mover.stem), "job1")]
    assert later.fetch(None, shard) == body_of(shard)
    assert later.call(calls.FetchStoredRecords(shard)) == {".json": b"{}"}
    assert Bucket(str(top)).index().of("another task") == []
    later.call(calls.Sweep(end=JobEnd(seeker=Seeker(owner=Owner()), has_succeeded=True, used=("abc",)), is_over=True))
    assert not list(top.iterdir())


def test_a_survivor_completes_a_snapshot_with_the_shard_and_the_record_of_a_dead_node(mover, start, top):
    survivor = start("b", bucket=str(top))
    survivor.enter(2, rank=1)
    survivor.stem.with_suffix(".json").write_text("not that of rank 0")
    mover.enter(2, partner=survivor.peer)
    mover.send(label_of(4))
    for step in (4, 5):
        survivor.fill(label_of(step, rank=1))
    assert survivor.call(calls.Salvage(stem=bytes(survivor.stem), step=4))
    assert stored_steps(survivor) == [4, 4]
    assert survivor.fetch(None, label_of(4)) == body_of(label_of(4))
    assert survivor.call(calls.FetchStoredRecords(label_of(4))) == {".json": b"{}"}


def test_the_runs_of_a_command_are_found_in_their_order(top):
    stems = [b"/.out.rescue/b", b"/.out.rescue/c", b"/.out.rescue/a"]
    for stem in (*stems, stems[0]):
        Bucket(str(top)).index().announce(stem, Owner(job=stem.hex(), lineage="", chain="command"))
    assert [found.stem for found in Bucket(str(top)).index().of("command")] == stems


@pytest.mark.parametrize(("is_final", "after_failure"), [(False, [9, 9]), (True, [1, 2])])
def test_no_job_gets_a_dropped_snapshot_unless_it_is_taken_back(mover, start, top, is_final, after_failure):
    later = start("b", bucket=str(top))
    for shard in (label_of(9), label_of(9, rank=1), label_of(10)):
        mover.write(shard)
    mover.call(calls.Drop("abc", is_final=is_final))
    mover.call(calls.Drop("abc"))
    assert stored_steps(later) == []
    mover.write(label_of(1, generation=2))
    assert stored_steps(mover) == stored_steps(later) == [1]
    for _ in range(2):
        mover.call(calls.TakeBack("abc"))
    mover.write(label_of(2, generation=2))
    assert stored_steps(later) == after_failure
    later.call(calls.Drop("abc"))
    later.write(label_of(3, generation=3))
    assert stored_steps(later) == [3]


def test_a_success_removes_only_the_ended_jobs_of_the_same_run(start, top):
    ours = {"command": "ours", "identity": {"settings": 1}}
    records = {
        "same": ours,
        "alive": ours,
        "settings": ours | {"identity": {"settings": 2}},
        "run-id": ours | {"command": "other"},
        "of-0-8": {"identity": {"settings": 1}},
        "own": ours,
    }
    for key, record in records.items():
        mover = start(key, bucket=str(top), chain="chain")
        mover.call(calls.Enter(job_uid=key))
        mover.stem = mover.stem.with_name(key)
        mover.stem.with_suffix(".json").write_text(json.dumps(record | {"version": 2}))
        mover.write(replace(label_of(1), training=key))
        seeker = Seeker(owner=Owner(job=key, chain="chain", command=record.get("command", "")))
        end = JobEnd(seeker=seeker, has_succeeded=key == "own", used=(key,))
        lines = mover.call(calls.Sweep(end=end, is_over=key != "alive"))
    assert {path.name for path in top.iterdir()} == {"trainings", "alive", "settings", "run-id", "of-0-8"}
    assert lines == [f"the rescue {top}/same (2.2 MB) is removed: its training has now succeeded"]


@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        (lambda _: b'{"version": 2}', "version 2"),
        (lambda _: b"", "damaged"),
        (lambda text: text.replace(b'"is_portable":true', b'"is_portable":false'), "damaged"),
        (lambda text: b" " * stored.MANIFEST_BYTES_MAX + text, "damaged"),
        (None, "No such file"),
    ],
)
def test_a_manifest_that_cannot_be_read_is_named_and_hides_no_other(mover, top, damage, problem):
    mover.write(label_of(2))
    (manifest,) = top.rglob("*.json")
    mover.write(label_of(1))
    if damage is None:
        manifest.unlink()
        manifest.symlink_to("deleted after the listing")
    else:
        manifest.write_bytes(damage(manifest.read_bytes()))
    listing = mover.call(calls.ListStored("abc"))
    assert listing.shards == [label_of(1)]
    assert problem in listing.problem


def test_a_bucket_cannot_lead_a_job_out_of_the_folders_of_rescues(top):
    Bucket(str(top)).index().announce(b"/work/config", Owner(job="job1", lineage="task", chain=""))
    assert Bucket(str(top)).index().of("task") == []


def test_a_shard_counts_only_with_its_whole_manifest_and_is_written_once(mover, top):
    for _ in range(2):
        mover.write(label_of(1))
    (manifest,) = top.rglob("*.json")
    manifest.write_bytes(manifest.read_bytes()[:-9])
    assert stored_steps(mover) == []
    mover.write(label_of(1))
    assert stored_steps(mover) == [1]


@pytest.mark.parametrize("damage", [lambda data: data[:5000], lambda data: data[1:] + b"x"])
def test_a_damaged_file_is_not_delivered(mover, top, damage):
    mover.write(label_of(1))
    (path,) = top.rglob("*.shard")
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(Refused, match="checksum"):
        mover.fetch(None, label_of(1))
    with pytest.raises(Refused, match="checksum"):
        mover.call(calls.FetchStoredRecords(label_of(1)))


def test_a_complete_snapshot_replaces_only_earlier_steps(mover):
    for shard in (label_of(1), label_of(9), label_of(5, generation=2), label_of(6, generation=2)):
        mover.write(shard)
    mover.call(calls.Tidy(training="abc", name=label_of(5, generation=2).name, is_complete=True))
    assert stored_steps(mover) == [5, 6, 9]
    mover.call(calls.Tidy(training="abc", name=label_of(6, generation=2).name, is_complete=False))
    assert stored_steps(mover) == [5, 9]


def test_a_store_that_hangs_is_given_up_and_blocks_no_other_call(mover, monkeypatch):
    released = threading.Event()
    mover.callback(released.set)
    monkeypatch.setattr(storage.Mount, "put", lambda *_: released.wait())
    with pytest.raises(Refused, match="no progress"):
        mover.write(label_of(1), stall_s=0.01)
    assert stored_steps(mover) == []


def test_a_mount_that_cannot_seek_is_a_bucket_unless_it_has_a_rescue_of_release_0_8(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ESPIPE, "Illegal seek")

    assert not is_mounted_bucket(str(tmp_path))
    monkeypatch.setattr(os, "pwrite", refuse)
    assert is_mounted_bucket(str(tmp_path / "new"))
    assert not list(tmp_path.iterdir())
    (tmp_path / "out-0123abcd").mkdir()
    (tmp_path / "out-0123abcd/abc.pt").touch()
    assert not is_mounted_bucket(str(tmp_path))


def test_an_error_of_a_store_has_no_secret():
    text = (
        "PUT https://me:word@store/a?sig=signed failed for hunter2hunter2: 403: <Code>Denied</Code><T>token</T>\nmore"
    )
    line = store_errors.redacted(text, {"AWS_SECRET_ACCESS_KEY": "hunter2hunter2"})
    assert line == "PUT https://store/a failed for ***: 403 (Denied)"
