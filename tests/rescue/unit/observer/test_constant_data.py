"""The work for constant data follows the allowance and not its size. These tests count operations."""

import ctypes
import itertools
import mmap
import sys
from collections import defaultdict
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import torch

from rdzv.rescue.observer import (
    DataState,
    EpochTop,
    GraphPart,
    Watch,
    allowance,
    beginning,
    digest_of,
    has_digest,
    memory,
)
from rdzv.rescue.observer.digests import Digest
from rdzv.rescue.observer.rows import ContentDigests
from rdzv.rescue.observer.tensor_watch import Idle, TensorWatch

DATA = {
    "rows": lambda count: [{"id": at, "turns": [{"text": "a"}]} for at in range(count)],
    "array": lambda count: np.ones((count, 1024), np.uint8),
    "table": lambda count: pd.DataFrame({"text": ["a"] * count}, dtype=object),
}
CHANGES = {
    "rows": lambda data, at: data[at].update(id=-1),
    "array": lambda data, at: data[at, 7:8].fill(2),
    "table": lambda data, at: data.iloc.__setitem__((at, 0), "b"),
}
kinds = pytest.mark.parametrize("kind", DATA)


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Each look at the allowance takes a second."""
    monkeypatch.setattr(allowance, "work_time", itertools.count().__next__)


@pytest.fixture
def read(monkeypatch):
    """Return a function that makes a call, and returns the number of bytes that went into checksums."""
    sizes, checksum, write = [], memory.checksum, Digest.write
    monkeypatch.setattr(memory, "checksum", lambda it: sizes.append(len(it)) or checksum(it))
    monkeypatch.setattr(Digest, "write", lambda self, it: sizes.append(len(it)) or write(self, it))
    return lambda call: (sizes.clear(), call(), sum(sizes))[2]


def watching(data):
    (watch := Watch(mock.Mock())).add([("data", {"rows": data}, GraphPart.OBJECTS)])
    watch.capture(is_audit=False)
    return watch


def calls_in(call):
    count = itertools.count()
    sys.setprofile(lambda *_: next(count))
    try:
        call()
    finally:
        sys.setprofile(None)
    return next(count)


@kinds
def test_ten_times_the_rows_cost_ten_times_as_much_at_the_start_and_no_more_in_a_step(read, kind):
    def costs(data):
        watch = watching(data)
        return read(lambda: watching(data)), max(read(lambda: watch.capture(is_audit=False)) for _ in range(4))

    (start, step), (large_start, large_step) = costs(DATA[kind](8000)), costs(DATA[kind](80_000))
    assert large_start <= 12 * start
    assert large_step <= 2 * step


@kinds
def test_data_that_does_not_fit_into_the_allowance_is_named_until_each_slice_has_had_its_turn(kind):
    data = DATA[kind](60_000)
    with allowance.within(8):
        watch = watching(data)
    assert [(name[:9], seconds > 0) for name, seconds in watch.unread().items()] == [("data.rows", True)]
    first = watch.capture(is_audit=True)
    assert watch.unread() == {}
    CHANGES[kind](data, 33_333)
    assert watch.capture(is_audit=True) != first or watch.large()


def with_weights(count):
    watch = TensorWatch()
    for at in range(count):
        watch.add(str(at), torch.ones(999), Idle(), is_weight=True)
    watch.look(is_audit=True)
    return watch


def test_a_step_samples_no_more_of_ten_times_the_frozen_weights(read):
    few, many = with_weights(256), with_weights(2560)
    assert read(lambda: many.look(is_audit=False)) == 0
    assert calls_in(lambda: many.look(is_audit=False)) <= calls_in(lambda: few.look(is_audit=False))


def test_a_new_stamp_makes_a_step_read_only_that_tensor(read):
    (watch := with_weights(640)).all["300"][7] = 2
    assert read(lambda: watch.look(is_audit=False)) == watch.all["300"].nbytes
    assert list(watch.large) == ["300"]


def test_a_change_that_only_a_later_sample_shows_is_late():
    (watch := with_weights(640)).all["300"].data.mul_(2)
    for _ in range(10):
        watch.look(is_audit=False)
    assert (list(watch.large), watch.sweep.late) == (["300"], ["300"])


def test_a_tensor_that_has_only_moved_is_not_carried():
    (watch := TensorWatch()).add("rows", rows := torch.ones(4 << 20), Idle(), is_weight=False)
    with allowance.within(0):
        watch.look(is_audit=True)
        rows.share_memory_()
        watch.look(is_audit=False)
        assert not watch.large
        rows[7] = 2
        watch.look(is_audit=False)
    assert list(watch.large) == ["rows"]


SIZE = 4 << 20
MAPPED = {
    "tensor": lambda path: torch.from_file(path, size=SIZE, dtype=torch.uint8),
    "shared": lambda path: torch.from_file(path, shared=True, size=SIZE, dtype=torch.uint8),
    "array": lambda path: np.asarray(np.memmap(path, mode="r+")),
    "converted": lambda path: torch.from_numpy(np.memmap(path, mode="c")),
}


def mapped(tmp_path, kind):
    with (tmp_path / "shard").open("wb") as file:
        file.truncate(SIZE)
    return MAPPED[kind](str(tmp_path / "shard"))


def touched_pages(data):
    """The highest bit of an entry shows that this process has the page."""
    with open("/proc/self/pagemap", "rb") as file:
        file.seek(8 * (torch.as_tensor(data).data_ptr() // mmap.PAGESIZE))
        return sum(it >> 63 for it in memoryview(file.read(8 * SIZE // mmap.PAGESIZE)).cast("Q"))


@pytest.mark.parametrize("kind", MAPPED)
def test_a_mapped_file_is_never_read(tmp_path, kind):
    whole = mapped(tmp_path, kind)
    data = {"whole": whole, "part": whole[8:99], "rows": [{"x": whole[at : at + 9]} for at in range(4200)]}
    (watch := watching(data)).capture(is_audit=True)
    beginning.read(watch), digest_of(data, {})
    for is_process in (False, True):
        (state := DataState({"dataset": data}, is_process=is_process)).load(id, [0, 1])
        assert (state.read(is_audit=True), state.left_out, state.unread()) == (b"", {}, {})
    names = watch.add([("", top := {"shard": whole[99:]}, GraphPart.OBJECTS)], tag="@")
    EpochTop(watch, names, top, {"shard": None}, (), early=()).record(tmp_path / "top")
    assert touched_pages(whole) == 0
    whole.sum()
    assert touched_pages(whole) > 0


def test_torch_shows_the_change_of_a_mapped_file(tmp_path):
    watch = watching(data := mapped(tmp_path, "tensor"))
    data[7] = 1
    watch.capture(is_audit=False)
    assert list(watch.large()) == ["data.rows"]


def test_a_mapped_weight_that_changes_through_its_data_is_carried(tmp_path):
    watch = watching(weight := torch.nn.Parameter(mapped(tmp_path, "tensor"), requires_grad=False))
    watch.capture(is_audit=False)
    weight.data.add_(1)
    watch.capture(is_audit=False)
    assert list(watch.large()) == ["data.rows"]


def test_shared_memory_is_no_file():
    values = torch.multiprocessing.RawArray(ctypes.c_float, 9)
    assert not any(it in memory.MappedFiles() for it in (torch.ones(9).share_memory_(), np.frombuffer(values, "f4")))


def test_a_digest_of_release_0_6_still_fits(tmp_path):
    data = [mapped(tmp_path, "tensor")]
    assert has_digest(data, {}, saved := ContentDigests({}, reads_all=True).of(data))
    assert digest_of(data, {}) != saved


def after_loads(data, load, count=4):
    with allowance.within(4):
        state = DataState({"dataset": {"rows": data}}, is_process=True)
    for at in range(count):
        state.load(lambda indexes: list(map(load, indexes)), [7777 + at])
        state.read(is_audit=False)
    return state


@kinds
def test_a_loaders_process_reads_no_more_of_ten_times_the_rows(read, kind):
    few, many = DATA[kind](20_000), DATA[kind](200_000)
    assert read(lambda: after_loads(many, id)) <= 1.2 * read(lambda: after_loads(few, id))


def test_a_loaders_process_keeps_no_reference_to_other_rows():
    rows = DATA["rows"](20_000)
    index = {"list": rows, "dict": dict(enumerate(rows)), "groups": defaultdict(list, enumerate(zip(rows)))}
    before = sys.getrefcount(rows[9999])
    state = after_loads(index, id)
    assert (sys.getrefcount(rows[9999]) - before, state.left_out) == (0, {})


@kinds
def test_a_loaders_process_names_a_change_of_the_rows_that_it_loads(kind):
    data = DATA[kind](20_000)
    assert list(after_loads(data, lambda at: CHANGES[kind](data, at)).left_out) == ["dataset.rows"]


def test_it_names_changes_under_other_indexes_once_they_reach_an_end():
    rows = DATA["rows"](20_000)
    assert list(after_loads(rows, lambda at: rows[7780 - at].update(seen=1)).left_out) == ["dataset.rows"]


def test_it_carries_a_column_of_fewer_rows():
    rows, other = DATA["rows"](8000), DATA["rows"](8000)
    state = DataState({"dataset": rows}, is_process=True)
    state.load(lambda at: rows[at].update(seen=1), 7)
    DataState({"dataset": other}, is_process=True).put(state.read(is_audit=True))
    assert (other == rows, state.left_out) == (True, {})
