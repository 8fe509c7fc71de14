"""Whether an unchanged trainer continues its checkpoint at another size (One training)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from rdzv.integrations.global_batch import FREE, Batch, Fixed, describe_sizes
from rdzv.integrations.training import Training, can_keep, continues, plan_obstacle, schedule_sum, sizes_of

pytestmark = pytest.mark.smoke

BATCH = Batch(workers=2, per_worker=4, asked=2, accumulated=2)
SAVED = Training(batch=BATCH, job="ours", plan={"steps": 100, "rate": 0.1})


@pytest.mark.parametrize(
    ("job", "is_elastic", "per_worker", "expected"),
    [
        ("ours", True, 4, True),
        ("ours", True, 3, True),  # the script computes it from the size
        ("requeued", True, 4, True),
        ("new", True, 16, False),
        ("new", False, 4, False),
        ("new", False, 2, True),  # the same global batch
    ],
)
def test_one_training_only_a_range_with_the_same_numbers_gets_the_batch(job, is_elastic, per_worker, expected):
    now = replace(BATCH, workers=4, per_worker=per_worker)
    assert continues(SAVED, now, job, is_elastic=is_elastic) == expected


@pytest.mark.parametrize(
    ("job", "workers", "plan", "part"),
    [
        ("ours", 4, {"steps": 100, "rate": 0.1}, ""),
        ("ours", 4, {"steps": 99}, "number of steps"),
        ("ours", 2, {"steps": 50}, ""),  # at the same size, its user has changed it
        ("requeued", 4, {"steps": 50}, "number of steps"),
        ("requeued", 4, {"rate": 0.1414}, "learning rate"),
        ("extended", 4, {"steps": 300}, ""),
    ],
)
def test_a_number_that_follows_the_size_is_an_obstacle(job, workers, plan, part):
    why = plan_obstacle(SAVED, Training(batch=replace(BATCH, workers=workers), job=job, plan=plan))
    assert (bool(why), part in why) == (bool(part), True)


@pytest.mark.parametrize(
    ("fixed", "nodes"),
    [
        (FREE, "1, 2, 4 or 8 nodes"),
        (Fixed(micro_batch="why"), "1, 2 or 4 nodes, because why"),
        (Fixed(workers="why"), "2 nodes, because why"),
    ],
)
def test_the_line_names_the_sizes_that_the_daemon_is_asked_for(fixed, nodes):
    counts = [count for count in range(1, 9) if can_keep(BATCH, count, fixed)]
    multiple_of, divisor_of = sizes_of(BATCH, fixed)
    assert counts == [count for count in range(1, 9) if count % multiple_of == divisor_of % count == 0]
    assert describe_sizes(BATCH, counts, fixed).endswith(f"16 samples, which it can keep on {nodes}")


def test_the_length_inside_of_a_schedule_is_seen_without_a_call():
    def with_closure(length):
        return lambda step: pytest.fail(f"{step} of {length}")

    def sums(length):
        functions = (with_closure(length), partial(pytest.fail, steps=length))
        return [schedule_sum([SimpleNamespace(lr_lambdas=[function]), object()]) for function in functions]

    assert (sums(100), sums(50)) == ([100, 100], [50, 50])


def test_a_record_of_the_callback_and_one_of_a_later_release_are_read():
    assert Training.from_json({"batch": BATCH.to_json()}) == Training(batch=BATCH)
    later = SAVED.to_json() | {"more": 1, "plan": {**SAVED.plan, "other": "text"}}
    assert Training.from_json(later) == SAVED


def test_a_record_keeps_its_stored_keys():
    batch = {"workers": 2, "per_worker": 4, "asked": 2, "accumulated": 2, "reduced": 0, "steps": 0}
    plan = dict.fromkeys(("steps", "epoch", "warmup", "rate", "schedule", "samples"), 1.0)
    stored = {"batch": batch, "job": "ours", "plan": plan}
    assert Training.from_json(stored).to_json() == stored
