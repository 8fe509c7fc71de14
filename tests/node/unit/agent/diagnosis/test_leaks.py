"""Which growth of memory gets an alert, and which process it names (Memory growth)."""

import os

import pytest

from rdzv.node.agent.diagnosis.leaks import SAMPLE_S, SAMPLES_KEPT, RankProcess, Trend, alert, trend_of
from rdzv.node.launcher.watch.leaks import sizes_of

pytestmark = pytest.mark.smoke

GB = 10**9
WORKER = RankProcess(3, 70, is_worker=True)
LOADER = RankProcess(3, 71, is_worker=False)


@pytest.mark.parametrize(
    ("used_gb", "has_steps", "first_minute"),
    [
        (lambda minute: minute / 2, True, 140),
        (lambda minute: minute / 2 + 5 * (minute % 0.5 < 0.2), True, 129),
        (lambda minute: 20 * minute, True, 1),
        (lambda minute: min(40 * minute, 80), False, None),
        (lambda minute: 90 * (minute > 20), True, None),
        (lambda minute: minute / 10, True, None),
    ],
    ids=["a leak", "with peaks", "a quick one", "the load of a model", "one jump", "hours are left"],
)
def test_memory_growth_counts_if_it_is_steady_and_reaches_the_limit_within_an_hour(used_gb, has_steps, first_minute):
    free = [int((100 - used_gb(sample * SAMPLE_S / 60)) * GB) for sample in range(2000)]
    ends = (end for end in range(len(free)) if trend_of(free[:end][-SAMPLES_KEPT:], has_steps=has_steps))
    assert next((round(end * SAMPLE_S / 60) for end in ends), None) == first_minute


def test_the_alert_names_the_process_that_grows_most_unless_another_job_takes_the_memory():
    trend = Trend(bytes_a_s=GB / 60, left_s=1860, part_s=60)
    before = {WORKER: 9 * GB, LOADER: GB}
    text = alert(trend, before, {WORKER: 9 * GB, LOADER: 2 * GB}, "gpu1", 64 * GB)
    assert text.startswith("a child process of rank 3 on gpu1 (pid 71) grows by 1.0 GB a minute")
    assert alert(trend, before, before, "gpu1", 64 * GB) == ""


def test_the_size_of_a_process_follows_its_allocations():
    own = RankProcess(0, os.getpid(), is_worker=True)
    before = sizes_of({0: own.pid})[own]
    leak = b"x" * (64 << 20)
    assert sizes_of({0: own.pid})[own] - before > len(leak) / 2
