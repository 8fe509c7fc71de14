"""Rule "No step waits": a worker's small files are the mover's work."""

import json
import shutil
import threading
from dataclasses import replace

import pytest
from msgspec import msgpack

from rdzv.rescue.storage import errands, posting
from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.errands import Append, Delete, Put
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.check import records
from tests.rescue.unit.mover.movers import label_of, wait_until


@pytest.fixture
def mover(pair, monkeypatch):
    sender, _ = pair
    monkeypatch.setattr(posting, "door", lambda **_: sender.door)
    monkeypatch.setattr(posting, "SETTLE_S", 60)
    return sender


def files_of(mover):
    posting.settle()
    return {path.name.removeprefix("abc"): path.read_bytes() for path in mover.stem.parent.iterdir()}


def test_no_step_waits_for_a_server_that_hangs_and_no_change_is_lost(mover, monkeypatch):
    answers = threading.Event()
    mover.callback(answers.set)
    run = errands.run
    monkeypatch.setattr(errands, "run", lambda errand: (answers.wait(), run(errand)))
    stem = bytes(mover.stem)
    for number in range(20):
        posting.post(Put(stem, ".a", b"%d" % number), Append(stem, ".a", b"!"), Put(stem, ".b", b""))
    posting.post(Delete(stem, ".b"))
    assert not mover.call(calls.Settle(0.01))
    answers.set()
    assert files_of(mover) == {".a": b"19!"}


@pytest.mark.parametrize(
    ("on_disk", "is_written"), [({}, True), ({"round": "0"}, True), ({"round": "2", "token": "new"}, False)]
)
def test_a_late_record_does_not_replace_that_of_a_later_round(mover, on_disk, is_written):
    record = {"version": 2, "round": "1", "token": "old"}
    Folder(mover.stem).put(".json", record | on_disk)
    posting.post(Put(bytes(mover.stem), ".json", json.dumps(record | {"late": True}).encode()))
    assert (b"late" in files_of(mover)[".json"]) is is_written


@pytest.mark.parametrize("ending", [".json", ".done-0"])
@pytest.mark.parametrize("makes_folder", [False, True])
def test_only_the_record_of_a_file_of_the_script_returns_to_an_emptied_folder(mover, ending, makes_folder):
    shutil.rmtree(mover.stem.parent)
    posting.post(Put(bytes(mover.stem), ending, json.dumps({"version": 2, "round": "1"}).encode(), makes_folder))
    posting.settle()
    assert Folder(mover.stem).file(ending).exists() is makes_folder


def test_doubts_reach_the_partner_and_stay_in_their_round(pair, mover):
    def at_partner(number):
        label = max(partner.node.bundles.labels(), key=lambda label: label.round)
        assert label.round == number
        return partner.call(calls.FetchRecords(source=partner.peer, records=label, rank=0))

    _, partner = pair
    posting.post(*(Append(bytes(mover.stem), ".doubts", line) for line in (b"one\n", b"two\n")))
    mover.send(label_of(1))
    assert at_partner(1) == {".doubts": b"one\ntwo\n"}
    assert files_of(mover) == {".doubts": b"one\ntwo\n"}
    partner.enter(2, rank=1)
    mover.enter(2, partner=partner.peer, trains=True)
    recorded = mover.record(2)
    mover.send(label_of(1, generation=2))
    assert at_partner(2) == recorded


def test_doubts_go_to_the_bucket_with_a_shard(start, tmp_path):
    mover = start("a", bucket=str(tmp_path / "bucket"))
    mover.enter(1)
    mover.door.post(msgpack.encode([Append(bytes(mover.stem), ".doubts", b"one\n")]))
    mover.write(shard := label_of(1))
    assert mover.call(calls.FetchStoredRecords(shard))[".doubts"] == b"one\n"


@pytest.mark.parametrize("has_bucket", [False, True])
def test_the_record_of_the_next_step_follows_a_shard_to_storage(start, tmp_path, has_bucket):
    def record(step):
        records.write(mover.steps, records.StepRecord(training=training, rounds=["round1"], rank=0, size=2, step=step))

    def stored_steps():
        small = mover.call(calls.FetchStoredRecords(shard)) if has_bucket else Files(training).records_of(shard.name, 0)
        return [found["step"] for found in json.loads(small[".steps-0"] or "[]")]

    mover = start("a", bucket=str(tmp_path / "bucket") if has_bucket else "")
    mover.enter(1)
    training = str(mover.stem)
    shard = label_of(1)
    record(1)
    mover.call(calls.Write(stem=bytes(mover.stem), shard=shard), [mover.fill(replace(shard, training=training)).fd])
    assert stored_steps() == [1]
    record(2)
    record(3)
    wait_until(lambda: stored_steps() == [1, 2, 3])
