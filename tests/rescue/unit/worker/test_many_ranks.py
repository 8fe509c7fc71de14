"""The work of a rank does not grow with the job. Ranks are threads, and their work is counted."""

import functools
import io
import os
import random
import tempfile
import zlib
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from rdzv.api import worker
from rdzv.rescue.storage.core import choice
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.places import slots
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.worker import sharing
from rdzv.rescue.worker.files import places
from rdzv.rescue.worker.guards.replicas import ReplicaVote
from rdzv.rescue.worker.run import Run
from rdzv.rescue.worker.saved_step import RankRow, of_rows
from rdzv.rescue.worker.stores.slots import image
from rdzv.rescue.worker.stores.slots.copier import Copier
from rdzv.rescue.worker.stores.slots.finding import Search
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.plan import Vote
from rdzv.rescue.worker.stores.slots.tail import Tail
from rdzv.rescue.worker.tensor_keys import WEIGHT
from rdzv.state import exchange, judging, values
from rdzv.state.errors import Refused
from rendezvousd.common.memory_file import memory_file
from tests.rescue.unit.worker.thread_ranks import GPUS, Store, mine, run_ranks

NAME = Name(generation=1, number=7, step=7, token="0")
ROW_BYTES = 10_000  # of the random states


class Entries:
    """Counts each entry of a listing."""

    def __init__(self, entries):
        self._entries = entries

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._entries.close()

    def __iter__(self):
        return self

    def __next__(self):
        count_files(1)
        return next(self._entries)


class SharedSlot(slots.Slot):
    """All ranks use one descriptor in turn, because a process may not have one for each."""

    descriptor = owner = None

    def __init__(self):
        self.content = b""

    @property
    def fd(self):
        fd, owner = SharedSlot.descriptor, SharedSlot.owner
        if owner is not self:
            if owner is not None:
                owner.content = zlib.compress(os.pread(fd, os.fstat(fd).st_size, 0), 1)
            os.ftruncate(fd, 0)
            os.pwrite(fd, self.content and zlib.decompress(self.content), 0)
            SharedSlot.owner = self
        return fd


def read_whole(fd, size, access):
    """Stands for `mmap`, which keeps a descriptor."""
    return bytearray(os.pread(fd, size, 0))


def count_files(count):
    getattr(mine, "counts", Counter())["file operations"] += count


def counted(call):
    def counting(*args, **named):
        count_files(1)
        result = call(*args, **named)
        count_files(len(result) if isinstance(result, list) else 0)
        return Entries(result) if call.__name__ == "scandir" else result

    return counting


def take_counts():
    counts, mine.counts = mine.counts, Counter()
    return counts


def train_and_resume(stem, kind, ranks):
    """A step with a comparison and a write, and then a resume after the second host has died."""
    rank, vote = ranks.rank(), ReplicaVote()
    tensors = {(f"w{index}", WEIGHT): torch.full((4,), rank * (kind == "sharded")) for index in range(2)}
    row = {"state": rank.to_bytes(ROW_BYTES, "little")}
    assert places.agree(ranks, [stem], takes_rank_0s=True)
    ranks.keep_to_peers()
    ranks.meet(sharing.compare(tensors, ranks, per_rank=(), is_apart=False, vote=vote).replicas)
    start = take_counts()

    rows = ranks.gather(lambda _: row, more=Vote())
    found = sharing.compare(tensors, ranks, per_rank=(), is_apart=False, vote=vote)
    small = image.packed_small(of_rows({replica: rows[replica] for replica in found.replicas}))
    mine.counts["bytes in a slot"] = len(small)
    label = Label(name=NAME, training=str(stem), ranks=found.replicas, world_size=ranks.size(), is_portable=False)
    copier, mine.slot = Copier(ShardTensors(found=tensors)), SharedSlot()
    label = copier.copy(copier.mark(), Tail(small), mine.slot, label)
    copier.release()
    if kind == "sharded":
        Files(str(stem)).write(mine.slot, label)
    step = take_counts()

    if rank // GPUS == 1:
        mine.slot.free()
    resumed = Search(str(stem), ranks).newest
    assert (resumed.name, resumed.saved["ranks"][rank]) == (NAME, row)
    assert all(torch.equal(resumed.own.tensor(key), tensor) for key, tensor in tensors.items())
    return step, start + take_counts()


@functools.cache
def most_work(size, kind):
    """Return the greatest counts of any rank in a step, and of any but rank 0 at the start of a round."""
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        for name in (worker.JOB_UID, worker.ROUND_UID):
            patch.setenv(name, "1")
        patch.setattr(slots, "of_this_worker", lambda: [mine.slot])
        patch.setattr("rdzv.rescue.worker.stores.slots.mapped.SPARE_BYTES", 0)
        patch.setattr(os, "fsync", id)
        patch.setattr("rdzv.state.meanwhile.BEAT_S", 3600)  # or the number of votes would depend on the machine
        for module, name in ((io, "open"), (os, "open"), (os, "stat"), (os, "listdir"), (os, "scandir")):
            patch.setattr(module, name, counted(getattr(module, name)))
        patch.setattr(image, "mmap", SimpleNamespace(mmap=read_whole, ACCESS_COPY=None))
        patch.setattr(SharedSlot, "descriptor", memory_file("slot"))
        try:
            results = run_ranks(size, functools.partial(train_and_resume, Path(folder, "rescue", "training"), kind))
        finally:
            os.close(SharedSlot.descriptor)
    steps, resumes = zip(*results, strict=True)
    return functools.reduce(Counter.__or__, steps), functools.reduce(Counter.__or__, resumes[1:])


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("size", "kind"),
    [
        (1024, "replicas"),
        pytest.param(1024, "sharded", marks=pytest.mark.slow),
        pytest.param(16_384, "replicas", marks=pytest.mark.slow),
        pytest.param(16_384, "sharded", marks=pytest.mark.slow),
    ],
)
@pytest.mark.xdist_group("many threads")  # two of the largest cases would use up the process ids of many machines
def test_a_rank_has_at_most_twice_the_work_of_one_among_64(size, kind):
    for small, large in zip(most_work(64, kind), most_work(size, kind), strict=True):
        print(dict(small), dict(large))
        assert large["bytes"]
        assert {name: count for name, count in large.items() if count > 2 * small[name]} == {}


@pytest.mark.parametrize("small_job", [1, 64])
def test_a_search_that_fails_is_named_and_raises_nothing(tmp_path, monkeypatch, caplog, small_job):
    monkeypatch.setattr(exchange, "SMALL_JOB", small_job)
    monkeypatch.setattr(choice, "choose", lambda _: [][0])
    assert run_ranks(3, lambda ranks: Search(str(tmp_path / "training"), ranks).newest) == [None] * 3
    assert caplog.text.count("the search for a snapshot has failed, so the script starts from its checkpoint") == 1


def test_a_new_peer_gets_the_rows_that_are_still_in_use(monkeypatch):
    def program(ranks):
        ranks.keep_to_peers()
        rows = ranks.table("x" * ranks.rank())
        before = list(rows)
        ranks.meet([ranks.rank() % 2, ranks.rank() % 2 + 2])
        return before, list(rows)

    monkeypatch.setattr(exchange, "SMALL_JOB", 1)
    assert run_ranks(4, program)[1] == ([None, "x", None, None], [None, "x", None, "xxx"])


def test_a_long_document_stays_with_its_rank(monkeypatch):
    monkeypatch.setattr("rdzv.rescue.worker.budget.meter.present", None)
    run = Run(None)
    run.contents.size = 64
    position = {"tokens": random.Random(0).choices(range(32_000), k=1_000_000)}
    sent = run._row(RankRow(position=position), True, position_bytes=len(values.encode(position)))
    assert len(values.encode(sent)) < 1000
    assert RankRow.of(RankRow(position=position).filled(sent)).position == position


def test_a_value_that_a_stranger_has_put_into_the_store_is_not_loaded(monkeypatch):
    monkeypatch.setattr(mine, "counts", Counter(), raising=False)
    mailbox = judging.Mailbox(store := Store(), b"secret", 0, 1)
    store.set(mailbox._own, bytes(judging.SIGNATURE_BYTES) + values.encode(1))
    with pytest.raises(Refused, match="not that of a worker"):
        mailbox.take_answer()
