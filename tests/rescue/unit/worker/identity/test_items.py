"""A saved step serves only a training whose enclosing `for` statements are at equal items (Same call)."""

import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from rdzv.rescue.storage.core.recognition import Identity, Item, Known, recognise
from rdzv.rescue.worker.identity import loop_items
from rdzv.rescue.worker.identity.loop_items import describe, item_of
from tests.rescue.unit.worker.gaps import each_driver, resumed_steps
from tests.rescue.unit.worker.loop_job import Script

pytestmark = [pytest.mark.xdist_group("optimizers"), pytest.mark.filterwarnings("ignore")]

TODAY = time.strftime("%Y%m%d")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("north", "south"),
        (Path("a"), Path("b")),
        (("a", (1, 0.5)), ("a", (1, 0.25))),
        (min, max),
        (torch.nn.L1Loss, torch.nn.MSELoss),
        (torch.nn.L1Loss(), torch.nn.MSELoss()),
        ("2019-05-01", "2019-05-02"),
        ("shard-000001", "shard-000002"),
        ("rate0.000001", "rate0.000002"),
        (f"cosine-{TODAY}-160137", f"step-{TODAY}-160137"),
        ("202401", "202402"),
        ("rows100000", "rows200000"),
        ("mlp-64-32-16", "mlp-128-64-32"),
        ("session_20190501_120000.h5", "session_20190502_093000.h5"),
        ("2019-01-01_2019-06-30", "2019-07-01_2019-12-31"),
        (1e9, 2e9),
        ("x" * 200 + "a", "x" * 200 + "b"),
    ],
)
def test_these_items_differ(one, other):
    assert describe(one) != describe(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (f"runs/{TODAY}-160137", f"runs/{TODAY}-160201"),
        ("runs/160137", "runs/160201"),
        ("runs/16-01-37", "runs/16-02-01"),
        (Path("logs/version_1"), "logs/version_12"),
        ("run-0123456789abcdef", "run-fedcba9876543210"),
        (time.strftime("run-%Y-%m-%d"), time.strftime("run-%Y-%m-%d", time.localtime(time.time() - 86400))),
        (1799075094, 1799075095.5),
        ([1], [2]),
        (object(), object()),
    ],
)
def test_these_items_are_equal(one, other):
    assert describe(one) == describe(other)


def test_a_fixed_date_stays_the_same_item_after_its_day(monkeypatch):
    saved = item_of("out", f"runs/{TODAY}-160137")
    later = time.time() + 7 * 86400
    monkeypatch.setattr(loop_items, "_began_at", later)
    monkeypatch.setattr(time, "time", lambda: later)
    present = item_of("out", f"runs/{TODAY}-160137")
    assert present.text != saved.text
    assert present.equals(saved)


@pytest.mark.parametrize(
    ("saved", "present", "is_same"), [(0, 1, False), (3407, 1337, False), (7, 81_537, True), (52_811, 81_537, True)]
)
def test_only_a_drawn_seed_may_differ(monkeypatch, saved, present, is_same):
    monkeypatch.setattr(sys, "argv", ["train.py", "--seeds=3407,1337"])
    old = Identity(output="out", shapes="s", items=[item_of("seed", saved)])
    known = Known(name="old", identity=old, is_of_this_job=True, is_of_this_submission=True)
    assert recognise(replace(old, items=[item_of("seed", present)]), [known], asks_newest=False).is_same == is_same


NORTH = [Item("site", "'north'")]
SOUTH = [Item("site", "'south'")]


@pytest.mark.parametrize(
    ("saved", "present", "fields", "is_same"),
    [
        (NORTH, [Item("renamed", "'north'")], {}, True),
        (NORTH, SOUTH, {}, False),
        (NORTH, SOUTH, {"has_ended": True}, False),
        (NORTH, [], {}, False),
        (None, SOUTH, {}, True),
        ([Item("seed", "7")], [Item("seed", "8")], {}, True),
        ([Item("seed", "7")], [Item("seed", "8")], {"has_ended": True}, False),
    ],
)
def test_the_recognition(saved, present, fields, is_same):
    old = Identity(output="out", shapes="s", items=saved)
    known = Known(name="old", identity=old, is_of_this_job=True, is_of_this_submission=True, **fields)
    assert recognise(replace(old, items=present), [known], asks_newest=False).is_same == is_same


@pytest.mark.parametrize(("present", "is_same"), [([], True), (NORTH, True), (SOUTH, False)])
def test_a_named_rescue_serves_an_edited_script_without_the_loop(present, is_same):
    old = Identity(output="out", shapes="s", script="first", items=NORTH)
    known = Known(name="old", identity=old, is_of_this_job=True, is_of_this_submission=False, is_named=True)
    assert recognise(replace(old, script="edited", items=present), [known], asks_newest=False).is_same == is_same


@each_driver
@pytest.mark.usefixtures("gaps")
def test_the_next_site_does_not_get_the_interrupted_training(job, caplog, train):
    def sweep(script):
        for _site in ["north"] if script.breaks_at else ["south"]:
            train(script)

    job.fail(sweep, Script(("begin", 17)))
    exec("run(script)", {"run": sweep, "script": Script()})
    assert resumed_steps(caplog) == []
    assert "its loop has `_site` at 'south' and not at 'north'" in caplog.text
