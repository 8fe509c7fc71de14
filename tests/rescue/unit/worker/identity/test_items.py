"""A saved step serves only a training whose enclosing `for` statements are at equal items (Same call)."""

import calendar
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from rdzv.rescue.storage.core.recognition import Identity, Item, Known, recognise
from rdzv.rescue.worker.identity import clock
from rdzv.rescue.worker.identity.loop_items import describe, item_of
from tests.rescue.unit.worker.gaps import each_driver, resumed_steps
from tests.rescue.unit.worker.loop_job import Script

pytestmark = [pytest.mark.filterwarnings("ignore")]

TODAY = "20270104"
NOW = calendar.timegm((2027, 1, 4, 16, 2, 30))


@pytest.fixture
def _in_the_afternoon(monkeypatch):
    """The process has begun at 16:01:30."""
    monkeypatch.setattr(clock, "life", lambda: (NOW - 60, NOW))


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
        ("sub-100307", "sub-100408"),
        (f"fold0_{TODAY}_160137", f"fold1_{TODAY}_160137"),
        ("SRR1234567", "SRR1234568"),
        ("scan_20190501_160137", "scan_20190501_160201"),
        ("rows100000", "rows200000"),
        ("mlp-64-32-16", "mlp-128-64-32"),
        ("session_20190501_120000.h5", "session_20190502_093000.h5"),
        ("2019-01-01_2019-06-30", "2019-07-01_2019-12-31"),
        (1e9, 2e9),
        ("x" * 200 + "a", "x" * 200 + "b"),
    ],
)
@pytest.mark.usefixtures("_in_the_afternoon")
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
        ("run-2027-01-04", "run-2027-01-03"),
        ("run-04.01.2027", "run-03.01.2027"),
        (f"resnet50_{TODAY}_1601", f"resnet50_{TODAY}_1602"),
        (f"lr0.001_{TODAY}", "lr0.001_20270103"),
        ("Jan04_16-01-37", "Jan04_16-02-01"),
        ("run-0104_1601", "run-0104_1602"),
        ("run-270104-1601", "run-270104-1602"),
        (f"run-{NOW - 1}", f"run-{NOW}123"),
        (1799075094, 1799075095.5),
        ({"out": f"runs/{TODAY}-160137"}, {"out": f"runs/{TODAY}-160201"}),
        (object(), object()),
    ],
)
@pytest.mark.usefixtures("_in_the_afternoon")
def test_these_items_are_equal(one, other):
    assert describe(one) == describe(other)


@pytest.mark.parametrize("form", ["%Y%m%d-%H%M%S", "%H%M%S", "%H-%M-%S", "%s"])
def test_the_real_clock_gives_a_stamp(form):
    assert describe(time.strftime(f"run-{form}")) == "'run-*'"


@pytest.mark.usefixtures("_in_the_afternoon")
def test_a_fixed_date_stays_the_same_item_after_its_day(monkeypatch):
    saved = item_of("out", f"runs/{TODAY}-160137")
    later = NOW + 7 * 86400
    monkeypatch.setattr(clock, "life", lambda: (later, later))
    present = item_of("out", f"runs/{TODAY}-160137")
    assert present.text != saved.text
    assert present.equals(saved)


@pytest.mark.parametrize(
    ("saved", "present", "is_same"),
    [(0, 1, False), (3407, 1337, False), (52_811, 52_812, False), (7, 81_537, True), (52_811, 81_537, True)],
)
def test_only_a_drawn_seed_may_differ(monkeypatch, saved, present, is_same):
    monkeypatch.setattr(sys, "argv", ["train.py", "--seeds=3407,1337"])
    old = Identity(output="out", shapes="s", items=[item_of("seed", saved)])
    known = Known(name="old", identity=old, is_of_this_job=True, is_of_this_submission=True)
    assert recognise(replace(old, items=[item_of("seed", present)]), [known], asks_newest=False).is_same == is_same


def test_large_seeds_are_compared_if_they_are_given_and_named_otherwise(monkeypatch):
    drawn = item_of("seed", 123_456_789), item_of("seed", 987_654_321)
    assert drawn[0].equals(drawn[1])
    assert drawn[0].digest != drawn[1].digest
    monkeypatch.setattr(sys, "argv", ["train.py", "--seeds=123456789,987654321"])
    assert not item_of("seed", 123_456_789).equals(item_of("seed", 987_654_321))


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
        ([Item("seed", "7")], [Item("seed", "81537")], {}, True),
        ([Item("seed", "7")], [Item("seed", "81537")], {"has_ended": True}, False),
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


@each_driver
@pytest.mark.usefixtures("gaps")
def test_a_seed_that_counts_as_drawn_is_named(job, caplog, train):
    def sweep(script):
        for _seed in [52_811 if script.breaks_at else 81_537]:
            train(script)

    job.fail(sweep, Script(("begin", 17)))
    exec("run(script)", {"run": sweep, "script": Script()})
    assert len(resumed_steps(caplog)) == 1
    assert "the loop's `_seed` has another value than at the saved step" in caplog.text
