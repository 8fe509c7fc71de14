"""A change in data that is too large for each step is carried or named. No rescue that lacks it is used."""

import copy
import os
import random
import subprocess
import sys
import weakref
from contextlib import suppress
from functools import reduce
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import torch

import rdzv
from rdzv.api import stopping
from rdzv.rescue.observer.contents import TableContent
from rdzv.rescue.observer.tensor_watch import Idle, TensorWatch
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.capture import large_state
from rdzv.rescue.worker.stores.slots import mapped
from tests.rescue.unit.worker.loop_job import Notes, Script
from tests.support.slow import mostly_slow, slow

NAMED = "`rows` (a change deep inside one of its items) is not carried"
LARGE = {
    "array": lambda: np.ones(4_000_000),
    "list": lambda: [1.0] * 300_000,
    "weight": lambda: torch.nn.Parameter(torch.ones(9999), requires_grad=False),
    "table": lambda: pd.Series(np.ones(4_000_000)),
    "rows": lambda: [[1.0] * 900 for _ in range(300)],
    "arrays": lambda: [np.ones(9) for _ in range(900)][::-1],
}


def with_change(make, at):
    def run(script):
        table = make()
        for i, _ in rdzv.batches(script.state, range(20)):
            row = table[-2] if type(table) is list and type(table[0]) is not float else table
            script.trained.append(i)
            script.learn(torch.rand(2, 4) * row[7])
            if i == at:
                (row.data if torch.is_tensor(row) else row)[7] = 0.5

    return run


@pytest.mark.parametrize(
    "make",
    [
        lambda: np.ones(100_000),
        lambda: [1.0] * 10_000,
        lambda: dict.fromkeys(range(10_000), 1.0),
        lambda: [[1.0] * 9 for _ in range(1000)],
    ],
)
def test_a_first_change_of_one_element_is_carried_between_two_audits(job, make):
    job.resume(with_change(make, 10), ("backward", 11))


@pytest.mark.parametrize("kind", mostly_slow(LARGE, 6))
def test_a_survivor_finds_the_change_that_a_rescue_lacks(job, caplog, kind):
    job.fail(run := with_change(LARGE[kind], 9), Script(("backward", 10)))
    with suppress(SystemExit):  # if the check fails
        run(second := Script())
    if "(its first change was found too late)" not in caplog.text and not job.said("unfit"):  # its turn was in time
        found = second.result()
        job.restart()
        with mock.patch.object(launcher_link, "is_open", bool):
            run(plain := Script())
        assert found == plain.result()


@pytest.mark.slow
@pytest.mark.parametrize("kind", LARGE)
def test_a_change_that_was_found_late_is_carried_from_then_on(job, monkeypatch, kind):
    for limit in ("AUDIT_MIN_S", "PAUSE_S"):  # the audit of step 16 compares all data
        monkeypatch.setattr(meter, limit, 100)
    assert job.resume(with_change(LARGE[kind], 9), ("backward", 18)).trained[0] == 17


def test_a_first_change_that_each_step_would_see_raises_no_doubt(job):
    def run(script):
        array, tensor, items = np.ones(4_000_000), torch.ones(4_000_000), [1] * 300_000
        for i, _ in rdzv.batches(script.state, range(14)):
            if i == 10:
                array *= 2
                tensor[7], items[:] = 2, [2]
            script.learn(torch.rand(2, 4) * array[7] * tensor[7] * items[0])

    job.resume(run, ("backward", 10))


@pytest.mark.parametrize("make", [np.zeros, torch.zeros, lambda count: [0] * count])
def test_each_step_may_change_another_one_of_many_rows(job, make):
    def run(script):
        rows = [make(300) for _ in range(400)]
        for i, _ in rdzv.batches(script.state, range(14)):
            rows[-1 - i][7] = 1
            script.learn(torch.rand(2, 4) * sum(it[7] for it in rows[-14:]))

    job.resume(run, ("backward", 11))


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: {"seen": 0}, lambda it: it.update(seen=1)),
        (lambda: SimpleNamespace(label="cat"), lambda it: setattr(it, "label", "horse")),
        (dict, lambda it: it.update(cached=torch.ones(2))),
        (lambda: {"text": ""}, lambda it: it.pop("text")),
        pytest.param(lambda: {"losses": []}, lambda it: it["losses"].append(1), marks=pytest.mark.slow),
    ],
)
def test_a_change_inside_the_rows_of_a_long_list_is_carried(job, make, change):
    def run(script):
        rows = [make() for _ in range(4200)]
        for _ in rdzv.epochs(script.state, range(2)):
            rows.reverse()
            for i, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch * len(repr(rows[:9] + rows[-9:])))
                change(rows[i])

    job.fail(run, Script(("backward", 3)))
    job.resume(run, ("backward", 9))


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: ("a", {"losses": []}), lambda it: it[1]["losses"].append(1)),
        (lambda: np.zeros(2), lambda it: it.fill(1)),
        (lambda: torch.zeros(2, dtype=torch.int8), lambda it: it.add_(1)),
    ],
)
def test_a_change_inside_other_items_is_named(job, caplog, make, change):
    script, rows = Script(), tuple(make() for _ in range(4200))
    for i, batch in rdzv.batches(script.state, script.loader):
        script.learn(batch)
        change(rows[i + 77])
    assert NAMED in caplog.text


def test_a_row_keeps_its_key_and_its_other_owners(job):
    def run(script):
        rows, hard = {at: {"weight": 1} for at in range(4200)[:: 1 if script.breaks_at else -1]}, []
        for i, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch * rows[0]["weight"])
            hard.append(rows[i])
            hard[0]["weight"] += 1

    job.resume(run, ("backward", 3))


def test_a_replay_buffer_is_carried_whole_if_the_next_round_begins_with_other_rows(job):
    has_failed = []

    def run(script):
        rows = [{"weight": at + 7 * any(has_failed)} for at in range(4200)]
        has_failed.append(bool(script.breaks_at))
        for i, batch in rdzv.batches(script.state, script.loader):
            assert rows.pop(0) == {"weight": i}
            rows.append({"weight": -1})
            script.learn(batch)

    job.resume(run, ("backward", 3))


def test_a_change_at_the_end_of_a_long_chain_is_carried(job):
    def run(script):
        chain = reduce(lambda it, _: SimpleNamespace(next=it), range(30), [])
        for _, batch in rdzv.batches(script.state, script.loader):
            reduce(getattr, ["next"] * 30, chain).append(1)
            script.learn(batch * len(repr(chain)))

    job.resume(run, ("backward", 3))


def test_an_old_tensor_of_a_growing_list_may_change(job):
    def run(script):
        log = []
        for _ in rdzv.batches(script.state, range(14)):
            log.extend(torch.zeros(()) for _ in range(20))
            script.learn(torch.rand(2, 4) * log[0].add_(1))

    job.resume(run, ("backward", 12))


def test_an_array_that_each_epoch_makes_raises_no_doubt(job):
    def run(script):
        for _ in rdzv.epochs(script.state, range(4)):
            losses = np.zeros(4_000_000)
            for i, batch in rdzv.batches(script.state, script.loader):
                losses[i + 7] = 1
                script.learn(batch * losses[:20].sum())

    job.resume(run, ("backward", 21))


def test_a_stop_waits_for_a_step_that_has_the_change(job, monkeypatch):
    first = Script()
    run = with_change(LARGE["array"], 9)
    with monkeypatch.context() as patch:
        patch.setattr(stopping.StopCaller, "should_stop", lambda _: first.state.step >= 10)
        patch.setattr(stopping, "leave", sys.exit)
        with pytest.raises(SystemExit):
            run(first)
    job.restart()
    run(second := Script())
    assert second.trained[0] == 11


def test_a_watch_frees_its_tensors_without_a_collection():
    (watch := TensorWatch()).add("frozen", torch.ones(9), Idle(), is_weight=True)
    watch.look(is_audit=True)
    frozen = weakref.ref(watch.all["frozen"])
    del watch
    assert frozen() is None


def test_reading_a_table_is_no_change():
    days = pd.date_range("2020", periods=2, tz="UTC")
    table = pd.DataFrame({"day": days, "n": pd.array([1, None]), "kind": pd.Categorical(["a", "b"]), "text": "c"})
    (content := TableContent(table)).begin()
    table.iloc[1], table.describe(), table.sample(1), repr(table)
    assert not content.has_changed()
    for column, cell in {"day": days[1], "n": None, "kind": "b", "text": "d"}.items():
        table.loc[0, column] = cell
        assert content.has_changed()


def test_all_cells_of_a_table_that_has_changed_are_compared():
    (content := TableContent(table := pd.Series([[] for _ in range(9000)]))).begin()
    for at in (0, 1):
        table[at].append(1)
        assert any(map(content.has_changed, range(content.slices)))


def test_a_view_of_a_column_stays_one(job):
    def run(script):
        table = pd.DataFrame({"weight": np.ones(9)})
        view = table["weight"].to_numpy()
        for i, batch in rdzv.batches(script.state, script.loader):
            table.iloc[i, 0] = 2.0
            script.learn(batch * view.sum())

    job.resume(run, ("backward", 3))


ROWS = {
    "dict": lambda at: {"x": at, "tags": {"a", str(at)}},
    "tuple": lambda at: (at, "text"),
    "tensor": lambda at: torch.tensor([at, 0]),
    "object": lambda at: SimpleNamespace(x=np.full(1, at)),
    "equal": lambda at: {"x": at % 7},
}


def x_of(row):
    return float(row["x"] if type(row) is dict else row.x[0] if type(row) is SimpleNamespace else row[0]) / 4200


def with_own_checkpoint(make, change=lambda *_: 1):
    saved = Notes()

    def run(script):
        rows, hard = saved[0] if len(saved) else list(map(make, range(4200))), []
        for epoch in rdzv.epochs(script.state, range(3)):
            random.Random(epoch).shuffle(rows)
            for i, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch * x_of(rows[i]) * change(rows, i, hard))
            if script.breaks_at:
                saved.append(copy.deepcopy(rows))

    return run


@pytest.mark.parametrize("kind", ["tuple", *map(slow, ["dict", "tensor", "object", "equal"])])
def test_shuffled_rows_are_found_in_the_order_of_a_checkpoint(job, caplog, kind):
    job.resume(with_own_checkpoint(ROWS[kind]), ("backward", 9))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("kind", ["dict", slow("equal")])
def test_so_are_their_columns_and_their_other_owners(job, kind):
    def change(rows, i, hard):
        hard.append(rows[i])
        hard[0]["seen"] = hard[0].get("seen", 0) + 1
        if len(hard) > 6:
            rows[5]["late"] = i
        return sum(x_of(it) * (it.get("seen", 0) + it.get("late", 0)) for it in (*rows, *hard))

    job.resume(with_own_checkpoint(ROWS[kind], change), ("backward", 9))


@pytest.mark.parametrize("use", ["order", slow("item"), slow("column")])
def test_other_first_rows_are_named(job, caplog, use):
    def run(script):
        rows, hard = [{"x": at} for at in range(4200)], []
        if not script.breaks_at:
            rows[77:79] = [{"x": -1}, rows[78]] if use == "order" else [rows[78], rows[77]]
        for i, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch * len(hard) * len(rows))
            rows.reverse() if use == "order" else hard.append(rows[i]) if use == "item" else rows[i].update(seen=1)

    job.fail(run, Script(("backward", 3)))
    with suppress(SystemExit):  # if they change the repeated steps
        run(Script())
    assert "has made other rows" in caplog.text or job.said("unfit")


@pytest.mark.slow
def test_a_digest_holds_in_another_process():
    code = """if True:
        import types, numpy, pandas, torch
        from rdzv.rescue.observer.rows import ContentDigests
        row = types.SimpleNamespace(tags=set("abcdefg"), x=torch.ones(2), table=pandas.DataFrame({"a": ["b"]}))
        row.own, row.texts = row, numpy.array(["a", None])
        print(ContentDigests({}).of(row))"""
    found = [
        subprocess.check_output([sys.executable, "-c", code], env=os.environ | {"PYTHONHASHSEED": it}) for it in "12"
    ]
    assert found[0] == found[1]


@pytest.mark.slow
def test_a_short_list_of_nested_rows_is_carried_as_a_long_one(job, caplog):
    def run(script):
        rows = [{"x": at / 100, "seen": 0, "turns": [[{}, {}, {}] for _ in range(50)]} for at in range(100)]
        for _ in rdzv.epochs(script.state, range(3)):
            rows[:] = [rows[at] for at in torch.randperm(len(rows))]
            for _, row in rdzv.batches(script.state, rows[:4] * 2):
                row["seen"] += 1
                script.learn(torch.rand(2, 4) + row["x"] + row["seen"])

    job.resume(run, ("backward", 13))
    assert ["resuming" in it for it in caplog.messages] == [True]


@pytest.mark.parametrize("period", [1, 5])
def test_a_replaced_shard_of_tokens_is_staged_only_if_that_is_frequent_and_no_slot_is_mapped_again(
    job, monkeypatch, period
):
    def run(script):
        tokens, shards = torch.rand(40_000), Notes()  # so no address is used twice
        for step, _ in rdzv.batches(script.state, range(22)):
            if step % period == 0:
                shards.append(tokens := torch.rand(40_000))
            script.learn(tokens[step : step + 8].view(2, 4))

    monkeypatch.setattr(large_state, "MOVING_STEPS", 3)
    state = large_state.LargeState
    with (
        mock.patch.object(state, "_stage", autospec=True, side_effect=state._stage) as stage,
        mock.patch.object(mapped, "MappedSlot", wraps=mapped.MappedSlot) as map_slot,
    ):
        job.resume(run, ("backward", 18))
    assert stage.called == (period == 1)
    assert map_slot.call_count <= 2 * len(job.slots)
